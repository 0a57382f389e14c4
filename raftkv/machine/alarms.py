"""Cluster-wide alarms about individual members, as in etcd. Alarms are replicated state and are kept in snapshots.

While a NOSPACE alarm is active, no replica runs a command that may use space (Redis' ``denyoom`` flag), because a
member whose disk is nearly full could not store what the others acknowledge. A node raises and clears its own alarm,
and an operator may clear any alarm. All replicas have the same alarms at each log index, so they refuse the same
commands.

In a log entry, an alarm is a group of kind ALARM whose command is ``RAISE node kind reason`` or ``CLEAR node kind``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from raftkv.commands.registry import Argv, Command, lookup
from raftkv.errors import CommandError, InvariantError, LimitError
from raftkv.machine.packed import declarations_in, is_packed
from raftkv.rules import versioned

NOSPACE: Final = "NOSPACE"
KINDS: Final = (NOSPACE,)
RAISE: Final = b"RAISE"
CLEAR: Final = b"CLEAR"
ALARMS_MAX: Final = 64
"""The maximum number of active alarms, which exceeds any cluster size. Further alarms are ignored."""
NODE_BYTES_MAX: Final = 32
REASON_BYTES_MAX: Final = 200
DENYOOM: Final = "denyoom"
"""Redis' flag for commands that may use memory. The same commands may use disk space."""


class Alarm(NamedTuple):
    """An active alarm."""

    node: str
    kind: str
    reason: str
    since_ms: int
    """The timestamp of the log entry that raised the alarm."""


class NoSpaceError(LimitError):
    """The command was refused because a member's disk is full."""

    code = "NOSPACE"


class Alarms:
    """The active alarms, at most one per node and kind, in the order in which they were raised."""

    def __init__(self, active: tuple[Alarm, ...] = ()) -> None:
        self.active = active

    def raise_(self, node: str, kind: str, reason: str, now_ms: int) -> None:
        """Raise an alarm. If it is already active, only its reason is updated."""
        known = {(alarm.node, alarm.kind): alarm for alarm in self.active}
        if (node, kind) not in known and len(known) >= ALARMS_MAX:
            return
        before = known.get((node, kind))
        known[node, kind] = Alarm(node, kind, reason, now_ms if before is None else before.since_ms)
        self.active = tuple(known.values())

    def clear(self, node: str, kind: str) -> int:
        """Clear an alarm and return the number of alarms cleared (0 or 1)."""
        before = self.active
        self.active = tuple(alarm for alarm in before if (alarm.node, alarm.kind) != (node, kind))
        return len(before) - len(self.active)

    def nospace_alarm(self, node: str) -> Alarm | None:
        """Return the NOSPACE alarm of ``node``, or None."""
        return next((alarm for alarm in self.active if alarm.node == node and alarm.kind == NOSPACE), None)

    def refusal(self) -> NoSpaceError | None:
        """Return the error for commands that may use space, or None if no NOSPACE alarm is active."""
        for alarm in self.active:
            if alarm.kind == NOSPACE:
                others = len(self.active) - 1
                more = f" (and {others} more)" if others else ""
                return NoSpaceError(
                    f"the disk of {alarm.node} is full ({alarm.reason}){more}: only commands that take no space are run until "
                    f"there is room; delete keys, make room on that disk, see RAFT.ALARM LIST"
                )
        return None

    def apply(self, args: Argv, now_ms: int) -> int:
        """Apply a RAISE or CLEAR command from the log. Return the number of alarms raised or cleared (0 or 1)."""
        if args[0] == CLEAR:
            return self.clear(_text(args[1]), _text(args[2]))
        before = len(self.active)
        self.raise_(_text(args[1]), _text(args[2]), _text(args[3]), now_ms)
        return len(self.active) - before


def raise_command(node: str, kind: str, reason: str) -> Argv:
    """Build the command that raises an alarm. A long reason is truncated."""
    return [RAISE, node.encode(), kind.encode(), reason.encode()[:REASON_BYTES_MAX]]


def clear_command(node: str, kind: str) -> Argv:
    """Build the command that clears an alarm."""
    return [CLEAR, node.encode(), kind.encode()]


def check(args: Argv) -> None:
    """Raise InvariantError unless ``args`` is a well-formed command to raise or clear an alarm."""
    wanted = {RAISE: 4, CLEAR: 3}.get(args[0]) if args else None
    if wanted != len(args) or len(args[1]) > NODE_BYTES_MAX or _text(args[2]) not in KINDS:
        msg = f"malformed alarm command with {len(args)} arguments, starting with {args[:3]!r}"
        raise InvariantError(msg)
    if len(args) > 3 and len(args[3]) > REASON_BYTES_MAX:
        msg = f"alarm reason of {len(args[3])} bytes exceeds the limit of {REASON_BYTES_MAX}"
        raise InvariantError(msg)


def command_of(commands: Sequence[Argv]) -> Argv:
    """Return the only command of an ALARM group. Raise InvariantError if the group is malformed."""
    if len(commands) != 1:
        msg = f"an alarm of {len(commands)} commands"
        raise InvariantError(msg)
    check(commands[0])
    return commands[0]


def takes_space(command: Command) -> bool:
    """Return whether a command is refused while a member's disk is full."""
    return DENYOOM in command.flags


@versioned
def needs_free_memory(command: Command, argv: Argv, _version: int) -> bool:
    """Return whether a call is refused at ``maxmemory``. Libraries have a limit of their own, and a full node must
    accept the repair of its eviction function.
    """
    return takes_space(command) and not (command.full_name == "FUNCTION LOAD" and len(argv) > 3)


def any_takes_space(commands: Sequence[Argv]) -> bool:
    """Return whether any of the commands may use space. Unknown commands do not."""
    if is_packed(commands):
        return any(map(takes_space, declarations_in(commands[0])))
    for argv in commands:
        try:
            if takes_space(lookup(argv)):
                return True
        except CommandError:
            continue
    return False


def _text(word: bytes) -> str:
    return word.decode("utf-8", "replace")
