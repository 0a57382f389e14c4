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
from raftkv.errors import CommandError, InvariantError

NOSPACE: Final = "NOSPACE"
KINDS: Final = (NOSPACE,)
RAISE: Final = b"RAISE"
CLEAR: Final = b"CLEAR"
ALARMS_MAX: Final = 64
"""The maximum number of active alarms, which exceeds any cluster size. Further alarms are ignored."""
NODE_BYTES_MAX: Final = 32
REASON_BYTES_MAX: Final = 200
DENIED: Final = "denyoom"
"""Redis' flag for commands that may use memory. The same commands may use disk space."""


class Alarm(NamedTuple):
    """An active alarm."""

    node: str
    kind: str
    reason: str
    since_ms: int
    """The timestamp of the log entry that raised the alarm."""


class NoSpaceError(CommandError):
    """The command was refused because a member's disk is full."""

    code = "NOSPACE"


class Alarms:
    """The active alarms, at most one per node and kind, in the order in which they were raised."""

    def __init__(self, standing: tuple[Alarm, ...] = ()) -> None:
        self.standing = standing

    def raise_(self, node: str, kind: str, reason: str, now_ms: int) -> None:
        """Raise an alarm. If it is already active, only its reason is updated."""
        known = {(one.node, one.kind): one for one in self.standing}
        if (node, kind) not in known and len(known) >= ALARMS_MAX:
            return
        before = known.get((node, kind))
        known[node, kind] = Alarm(node, kind, reason, now_ms if before is None else before.since_ms)
        self.standing = tuple(known.values())

    def clear(self, node: str, kind: str) -> int:
        """Clear an alarm and return the number of alarms cleared (0 or 1)."""
        before = self.standing
        self.standing = tuple(one for one in before if (one.node, one.kind) != (node, kind))
        return len(before) - len(self.standing)

    def of(self, node: str) -> Alarm | None:
        """Return the NOSPACE alarm of ``node``, or None."""
        return next((one for one in self.standing if one.node == node and one.kind == NOSPACE), None)

    def refusal(self) -> NoSpaceError | None:
        """Return the error for commands that may use space, or None if no NOSPACE alarm is active."""
        for one in self.standing:
            if one.kind == NOSPACE:
                others = len(self.standing) - 1
                more = f" (and {others} more)" if others else ""
                return NoSpaceError(
                    f"the disk of {one.node} is full ({one.reason}){more}: only commands that take no space are run until "
                    f"there is room; delete keys, make room on that disk, see RAFT.ALARM LIST"
                )
        return None

    def apply(self, words: Argv, now_ms: int) -> int:
        """Apply the command of an ALARM group. Return the number of alarms raised or cleared (0 or 1)."""
        if words[0] == CLEAR:
            return self.clear(_text(words[1]), _text(words[2]))
        before = len(self.standing)
        self.raise_(_text(words[1]), _text(words[2]), _text(words[3]), now_ms)
        return len(self.standing) - before


def raising(node: str, kind: str, reason: str) -> Argv:
    """Build the command that raises an alarm. A long reason is truncated."""
    return [RAISE, node.encode(), kind.encode(), reason.encode()[:REASON_BYTES_MAX]]


def clearing(node: str, kind: str) -> Argv:
    """Build the command that clears an alarm."""
    return [CLEAR, node.encode(), kind.encode()]


def check(words: Argv) -> None:
    """Raise InvariantError unless ``args`` is a valid command for an ALARM group."""
    wanted = {RAISE: 4, CLEAR: 3}.get(words[0]) if words else None
    if wanted != len(words) or len(words[1]) > NODE_BYTES_MAX or _text(words[2]) not in KINDS:
        msg = f"malformed alarm command with {len(words)} arguments, starting with {words[:3]!r}"
        raise InvariantError(msg)
    if len(words) > 3 and len(words[3]) > REASON_BYTES_MAX:
        msg = f"alarm reason of {len(words[3])} bytes exceeds the limit of {REASON_BYTES_MAX}"
        raise InvariantError(msg)


def takes_space(command: Command) -> bool:
    """Return whether a command is refused while a member's disk is full."""
    return DENIED in command.flags


def first_denied(commands: Sequence[Argv]) -> bool:
    """Return whether any of the commands may use space. Unknown commands do not."""
    for argv in commands:
        try:
            if takes_space(lookup(argv)):
                return True
        except CommandError:
            continue
    return False


def _text(word: bytes) -> str:
    return word.decode("utf-8", "replace")
