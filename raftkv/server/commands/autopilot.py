"""RAFT.AUTOPILOT: set the desired members and request restart permits (:mod:`raftkv.consensus.membership.autopilot`)."""

from __future__ import annotations

from functools import partial

from raftkv.commands.registry import Argv, command
from raftkv.errors import CommandError
from raftkv.protocol.replies import OK, Reply
from raftkv.replicator import SetDesired
from raftkv.server.client_state import completed
from raftkv.server.commands.common import declare_help
from raftkv.server.commands.membership import commit_change, read_members, require_leader
from raftkv.server.context import ServerContext

_SINCE = "raftkv 0.2.0"
_autopilot_command = partial(command, group="raft", since=_SINCE, scope="server")


@_autopilot_command(
    "RAFT.AUTOPILOT MEMBERS",
    arity=-3,
    flags="admin noscript",
    syntax="node=host:port [node=host:port ...]",
    summary="Turn autopilot on with these desired voters and their peer addresses. The leader then adds, promotes, "
    "readmits and removes members until they match.",
)
async def autopilot_members(context: ServerContext, argv: Argv) -> Reply:
    members = read_members(b",".join(argv[2:]).decode("utf-8", "backslashreplace"))
    if not members:
        raise CommandError("no members are listed; to turn autopilot off, use RAFT.AUTOPILOT OFF")
    return await commit_change(context, SetDesired(tuple(members.items())))


@_autopilot_command(
    "RAFT.AUTOPILOT OFF",
    arity=2,
    flags="admin noscript",
    summary="Turn autopilot off, and keep the current members.",
)
async def autopilot_off(context: ServerContext, _argv: Argv) -> Reply:
    return await commit_change(context, SetDesired(()))


@_autopilot_command(
    "RAFT.AUTOPILOT RESTART",
    arity=3,
    flags="admin noscript",
    syntax="member",
    summary="Grant a member the permit to restart, also while autopilot is off. Replies TRYAGAIN while another member "
    "holds it, or if the other voters would have no quorum.",
)
async def autopilot_restart(context: ServerContext, argv: Argv) -> Reply:
    require_leader(context.node)
    member = argv[2].decode("utf-8", "backslashreplace")[:128]
    await completed(partial(context.node.replicator.request_restart, member))
    return OK


@_autopilot_command(
    "RAFT.AUTOPILOT STATUS",
    arity=2,
    flags="loading stale",
    summary="Return the desired members, whether the voters match them, and the holder of the restart permit. Only the "
    "leader knows what the next change waits for.",
    complexity="O(N) with N the number of members",
)
def autopilot_status(context: ServerContext, _argv: Argv) -> Reply:
    status = context.node.replicator.status().autopilot
    return {
        b"desired": [f"{node_id}={address}".encode() for node_id, address in status.desired],
        b"settled": int(status.is_settled),
        b"waiting": status.waiting.encode(),
        b"restarting": status.restarting.encode(),
    }


declare_help("RAFT.AUTOPILOT", "raft", _SINCE)
