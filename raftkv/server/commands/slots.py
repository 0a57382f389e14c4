"""RAFT.SLOTS: the slot map for raftkv's own client.

Unlike CLUSTER SLOTS, it numbers the shards, lists those without slots, and is open to every user.
"""

from __future__ import annotations

from itertools import groupby
from operator import attrgetter

from raftkv.commands.args import syntax_error
from raftkv.commands.registry import Argv, command
from raftkv.protocol.replies import Reply
from raftkv.server.commands.topology import members
from raftkv.server.context import ServerContext


@command(
    "RAFT.SLOTS",
    arity=-1,
    flags="noscript no_multi stale",
    group="raft",
    since="raftkv 0.1.0",
    scope="server",
    syntax="[OWNED]",
    summary="Return the shards (number, retired, leader, members) and slot ranges (first, last, shard) as this node "
    "knows them. With OWNED, return the ranges (first, last, epoch) whose keys this node holds.",
    complexity="O(N) with N the number of nodes and slot ranges",
)
def raft_slots(context: ServerContext, argv: Argv) -> Reply:
    node, state = context.node, context.node.machine.shards
    number = state.number or 0
    if len(argv) > 1:
        if [word.upper() for word in argv[1:]] != [b"OWNED"]:
            raise syntax_error()
        return [[item.first, item.last, item.epoch] for item in state.map.ranges() if item.shard == number]
    leader = node.replicator.status().leader_id
    own = [member.address.encode() for member in members(node) if member.address]
    shards: list[Reply] = [
        [
            shard.number,
            int(shard.state == "retired"),
            node.client_address(leader).encode() if leader and shard.number == number else b"",
            own if shard.number == number else [m.client_address.encode() for m in shard.members if m.client_address],
        ]
        for shard in state.directory.shards
    ]
    runs = [list(run) for _, run in groupby(state.map.ranges(), attrgetter("shard"))]
    return {
        b"shard": number,
        b"eventual": int(context.client.db in state.directory.eventual),
        b"shards": shards or [[0, 0, b"", own]],
        b"slots": [[run[0].first, run[-1].last, run[0].shard] for run in runs],
    }
