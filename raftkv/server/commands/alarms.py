"""RAFT.ALARM: list and clear member alarms, which block data growth cluster-wide (:mod:`raftkv.machine.alarms`)."""

from __future__ import annotations

from functools import partial

from raftkv.commands.registry import Argv, command
from raftkv.errors import CommandError
from raftkv.machine.alarms import KINDS, NODE_BYTES_MAX, clear_command
from raftkv.protocol.replies import Reply
from raftkv.server.client_state import completed
from raftkv.server.commands.common import declare_help
from raftkv.server.context import Node, ServerContext

_SINCE = "raftkv 0.1.0"


def alarm_texts(node: Node) -> list[str]:
    """Return each active alarm known to this node, formatted as ``n2 NOSPACE: reason``."""
    return [f"{alarm.node} {alarm.kind}: {alarm.reason}" for alarm in node.machine.alarms.active]


@command(
    "RAFT.ALARM LIST",
    arity=2,
    flags="loading stale",
    group="raft",
    since=_SINCE,
    scope="server",
    summary="List the active alarms known to this node: member, kind, reason and start time.",
    complexity="O(N) with N the number of alarms",
)
def alarm_list(context: ServerContext, _argv: Argv) -> Reply:
    return [
        {
            b"node": alarm.node.encode(),
            b"kind": alarm.kind.encode(),
            b"reason": alarm.reason.encode(),
            b"since_ms": alarm.since_ms,
        }
        for alarm in context.node.machine.alarms.active
    ]


@command(
    "RAFT.ALARM CLEAR",
    arity=4,
    flags="admin noscript",
    group="raft",
    since=_SINCE,
    scope="server",
    syntax="member kind",
    summary="Clear an alarm on every member, and return the number cleared. A member whose disk is still full raises it again.",
)
async def alarm_clear(context: ServerContext, argv: Argv) -> Reply:
    node, kind = (word.decode("utf-8", "backslashreplace") for word in argv[2:4])
    if kind.upper() not in KINDS:
        raise CommandError(f"unknown alarm kind '{kind[:32]}'; valid kinds: {', '.join(KINDS)}")
    if len(node.encode()) > NODE_BYTES_MAX:
        raise CommandError(f"a member's id has at most {NODE_BYTES_MAX} bytes")
    return int(str(await completed(partial(context.node.propose_alarm, clear_command(node, kind.upper())))))


declare_help("RAFT.ALARM", "raft", _SINCE)
