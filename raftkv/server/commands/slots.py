"""What raftkv's own client needs on a sharded cluster: the slot map, and a way to use keys in several slots.

Unlike CLUSTER SLOTS, RAFT.SLOTS numbers the shards, lists those without slots, and is open to every user.
"""

from __future__ import annotations

from raftkv.commands.args import syntax_error
from raftkv.commands.registry import Argv, command
from raftkv.errors import CommandError
from raftkv.protocol.replies import OK, Reply
from raftkv.rules import versioned
from raftkv.server.context import ServerContext
from raftkv.server.shards import ShardView


@versioned
def orders_pipelines(_version: int) -> bool:
    """Return whether a shard can keep the order of a pipeline across slots."""
    return True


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
    view, database = node.shards.control.view, context.client.db
    is_spread = state.number is not None and database in state.directory.by_slot
    placed = () if is_spread else node.machine.keyspace.placement.prefixes_in(database)
    return (
        {
            b"shard": number,
            b"eventual": int(
                database in (state.directory.eventual if number else node.machine.eventual) and not is_spread
            ),
            b"sharded": int(state.number is not None),
            b"orders_pipelines": int(state.number is not None and orders_pipelines(node.machine.cluster_version)),
            b"transactions": int(state.number is not None and _owners_have_transactions(context, number)),
            b"shards": [_describe(shard) for listed in view.directory.shards if (shard := view.shard(listed.number))],
            b"incarnations": [
                [item.number, item.incarnation.encode()] for item in view.directory.shards if item.incarnation
            ],
            b"slots": [[item.first, item.last, item.shard] for item in node.shards.ranges()],
        }
        | ({b"placed": [[*pair] for pair in placed]} if placed else {})
        | ({b"recovered": view.directory.revision} if view.directory.abandoned else {})
        | ({b"spread": 1} if is_spread else {})
    )


@command(
    "RAFT.KEYSPACE",
    arity=2,
    flags="noscript no_multi loading stale fast",
    group="raft",
    since="raftkv 0.2.0",
    scope="server",
    syntax="<ALL | SHARD | STRICT | FIRST | RETRY | UNSHARDED | ANY>",
    summary="With ALL, run this connection's commands and transactions on the keys of all shards, as the proxy port "
    "does. SHARD returns to the rules of Redis Cluster. STRICT does too, but rolls back a script that would take one "
    "shard's keys for all keys. FIRST and RETRY are like ALL, and say whether a blocking command in a session is sent "
    "for the first time; a pop may then be redirected to the shard of any of its keys. Independently of these, "
    "UNSHARDED has the connection's commands refused once the cluster is sharded, or from a temporary error until "
    "it is sent again. ANY ends that.",
)
def raft_keyspace(context: ServerContext, argv: Argv) -> Reply:
    if (mode := argv[1].upper()) in {b"UNSHARDED", b"ANY"}:
        context.client.assumes_unsharded = mode == b"UNSHARDED" and not context.client.standalone
        context.client.is_stopped = False
        return OK
    if mode not in {b"ALL", b"SHARD", b"STRICT", b"FIRST", b"RETRY"}:
        raise syntax_error()
    context.client.whole_keyspace = mode not in {b"SHARD", b"STRICT"} and not context.client.standalone
    context.client.strict_scripts = mode == b"STRICT"
    context.client.is_first_attempt = {b"FIRST": True, b"RETRY": False}.get(mode)
    return OK


@command(
    "RAFT.PIPELINE",
    arity=2,
    flags="noscript no_multi",
    group="raft",
    since="raftkv 0.3.0",
    scope="server",
    syntax="commands",
    summary="After RAFT.KEYSPACE ALL, run RESP-encoded data commands as one transaction across shards, and return their "
    "replies. If any of them writes, this command must be inside RAFT.SESSION RUN.",
    complexity="Depends on the commands",
)
def raft_pipeline(_context: ServerContext, _argv: Argv) -> Reply:
    raise CommandError("RAFT.PIPELINE needs RAFT.KEYSPACE ALL, and a linearizable database of a sharded cluster")


def _owners_have_transactions(context: ServerContext, own: int) -> bool:
    """Return whether each shard with slots is known to run transactions across shards.

    An incarnation proves that, but the directory learns of it with a delay. So does a version that orders pipelines.
    """
    node, view = context.node, context.node.shards.control.view
    versions = {item.shard: view.cluster_version(item.shard) for item in node.shards.ranges()}
    versions[own] = node.machine.cluster_version
    return all(
        view.identity(number).incarnation or (version and orders_pipelines(version))
        for number, version in versions.items()
    )


def _describe(shard: ShardView) -> Reply:
    addresses = {member.node_id: member.client_address.encode() for member in shard.members if member.client_address}
    return [shard.number, int(shard.state == "retired"), addresses.get(shard.leader, b""), list(addresses.values())]
