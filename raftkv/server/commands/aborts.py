"""RAFT.ABORT and RAFT.QUARANTINE: the operator's part in recovering from a failed apply."""

from __future__ import annotations

from collections.abc import Callable

from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, command
from raftkv.errors import RaftKVError
from raftkv.machine.quarantine import CLASSES, clearing
from raftkv.protocol.replies import OK, Reply
from raftkv.server.clients import GroupTicket, completed
from raftkv.server.commands.common import declare_help
from raftkv.server.commands.membership import require_leader
from raftkv.server.context import ServerContext

_SINCE = "raftkv 0.1.0"


@command(
    "RAFT.ABORT",
    arity=2,
    flags="admin noscript",
    group="raft",
    since=_SINCE,
    scope="server",
    syntax="index",
    summary="Skip the command at which log entry index fails, without waiting for voters that are down. Send it to the "
    "leader, with the failed_index of RAFT.STATUS.",
)
async def raft_abort(context: ServerContext, argv: Argv) -> Reply:
    index = parse_int(argv[1], low=1)
    require_leader(context.node)

    def start(done: Callable[[None, RaftKVError | None], None]) -> None:
        context.node.replicator.abort_entry(index, lambda error: done(None, error))

    await completed(start)
    return OK


@command(
    "RAFT.QUARANTINE LIST",
    arity=2,
    flags="loading stale",
    group="raft",
    since=_SINCE,
    scope="server",
    summary="The commands that are refused because one like them was aborted: name, which calls, and until when.",
    complexity="O(N) with N the number of recent aborts",
)
def quarantine_list(context: ServerContext, _argv: Argv) -> Reply:
    return [
        {b"command": one.name, b"refused_with": CLASSES[one.width].encode(), b"until_ms": one.until_ms}
        for one in context.node.machine.quarantine.strikes.values()
        if one.refuses
    ]


@command(
    "RAFT.QUARANTINE CLEAR",
    arity=2,
    flags="admin noscript",
    group="raft",
    since=_SINCE,
    scope="server",
    summary="Accept all commands again, on every member; answers how many refusals that ended.",
)
async def quarantine_clear(context: ServerContext, _argv: Argv) -> Reply:
    node = context.node
    await completed(node.replicator.read_barrier)
    if not node.machine.quarantine.strikes:
        return 0  # members of an older release have never aborted anything, and would halt on the entry

    def start(done: Callable[[object, RaftKVError | None], None]) -> None:
        node.forwarder.submit(GroupTicket(clearing(), [], 2, done))

    return int(str(await completed(start)))


declare_help("RAFT.QUARANTINE", "raft", _SINCE)
