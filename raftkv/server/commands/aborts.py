"""RAFT.ABORT and RAFT.QUARANTINE: operator commands for recovering from a log entry that fails to apply."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, command
from raftkv.errors import RaftKVError
from raftkv.machine.quarantine import CLASSES, clear_group
from raftkv.protocol.replies import OK, Reply
from raftkv.server.client_state import PendingGroup, completed, succeeded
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
    summary="Skip the failing command in the log entry at index, without waiting for voters that are down. Send it to the "
    "leader, with the failed_index of RAFT.STATUS.",
)
async def raft_abort(context: ServerContext, argv: Argv) -> Reply:
    index = parse_int(argv[1], low=1)
    require_leader(context.node)
    await succeeded(partial(context.node.replicator.abort_entry, index))
    return OK


@command(
    "RAFT.QUARANTINE LIST",
    arity=2,
    flags="loading stale",
    group="raft",
    since=_SINCE,
    scope="server",
    summary="List the commands quarantined after an abort: name, which calls are rejected, and until when.",
    complexity="O(N) with N the number of recent aborts",
)
def quarantine_list(context: ServerContext, _argv: Argv) -> Reply:
    return [
        {b"command": strikes.name, b"refused_with": CLASSES[strikes.width].encode(), b"until_ms": strikes.until_ms}
        for strikes in context.node.machine.quarantine.strikes.values()
        if strikes.refuses
    ]


@command(
    "RAFT.QUARANTINE CLEAR",
    arity=2,
    flags="admin noscript",
    group="raft",
    since=_SINCE,
    scope="server",
    summary="Lift all command quarantines on every member, and return how many were lifted.",
)
async def quarantine_clear(context: ServerContext, _argv: Argv) -> Reply:
    node = context.node
    await completed(node.replicator.read_barrier)
    if not node.machine.quarantine.strikes:
        return 0  # members running an older release never abort anything, and would halt on this entry

    def start(done: Callable[[object, RaftKVError | None], None]) -> None:
        node.forwarder.submit(PendingGroup(clear_group(), [], 2, done))

    return int(str(await completed(start)))


declare_help("RAFT.QUARANTINE", "raft", _SINCE)
