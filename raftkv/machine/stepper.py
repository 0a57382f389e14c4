"""Applies a log entry one command at a time. This mode is used to find the command that makes an entry fail, and to
skip commands that the cluster has aborted because they failed.

Normally an entry's commands run in bulk, without tracking which one is running. Both modes give the same state and
replies.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from raftkv.access.permissions import SCRIPTS
from raftkv.access.scripts import unwrap_script
from raftkv.commands.registry import Argv
from raftkv.errors import HOUSEKEEPING, WHOLE_GROUP, AbortedError, InvariantError, Position
from raftkv.machine.batch import ORDER, WAITING, Group, commands_in
from raftkv.machine.quarantine import DURATION_MS, Quarantine
from raftkv.rules import versioned
from raftkv.store.keyspace import Keyspace

HOUSEKEEPING_COMMAND: Final[Argv] = [b"(EXPIRY)"]
"""The pseudo-command that stands for an entry's expiry work, so that this work can be quarantined like a command."""
_RUN_LUA: Final = SCRIPTS | {b"FUNCTION"}
_REQUESTS: Final = frozenset({WAITING, ORDER})
"""The kinds of internal log record that a client can trigger repeatedly. The quarantine checks their last command."""

# Sessions store these replies in the replicated state, so changing a text changes the result of replaying a log.
ABORTED: Final = "the command failed on every replica and was aborted; it had no effect. The server log has the cause"
SCRIPT_ABORTED: Final = (
    "the script was aborted by SCRIPT KILL, the time limit or an internal error, and has written nothing. The server log "
    "has the cause"
)
HOOK_ABORTED: Final = (
    "the command or one of its hooks was aborted by SCRIPT KILL, the time limit or an internal error, and has written "
    "nothing. The server log has the cause"
)
QUARANTINED: Final = (
    f"the command was not executed, because one like it was aborted in the last {DURATION_MS // 60_000} minutes. "
    "See RAFT.QUARANTINE"
)


@versioned
def _lua_abort_text(commands: Sequence[Argv], _version: int, *, has_hooks: bool) -> str:
    """Return the reply to aborted commands that may have run Lua code, or else an empty string.

    An abort record does not give its cause. Without Lua code, that can only be a fault.
    """
    if any(unwrap_script(argv)[0].upper() in _RUN_LUA for argv in commands):
        return SCRIPT_ABORTED
    return HOOK_ABORTED if has_hooks else ""


def aborted_error(commands: Sequence[Argv], keyspace: Keyspace, version: int) -> AbortedError:
    """Return the error for a command or a transaction that was aborted."""
    text = _lua_abort_text(commands, version, has_hooks=keyspace.write_gate is not None)
    return AbortedError(text or ABORTED, is_internal=not text)


def quarantined_error(commands: Sequence[Argv], keyspace: Keyspace, version: int) -> AbortedError:
    """Return the error for commands that the quarantine refuses."""
    text = _lua_abort_text(commands, version, has_hooks=keyspace.write_gate is not None)
    return AbortedError(f"{QUARANTINED}; nothing was done" if text else QUARANTINED, is_internal=not text)


class Stepper:
    """Tracks which command of a log entry is being applied. Skips the commands that were aborted after failing to
    apply, and similar commands that are quarantined (:mod:`raftkv.machine.quarantine`).
    """

    def __init__(
        self,
        quarantine: Quarantine,
        keyspace: Keyspace,
        version: int,
        now_ms: int,
        aborted: Sequence[Position],
        on_step: Callable[[Position], None] | None,
        is_retry: Callable[[int, Sequence[Argv]], bool],
    ) -> None:
        """``on_step`` is called with each command's position in the entry before the command runs.

        ``is_retry`` returns whether a group of commands repeats a request that was already executed. The quarantine
        lets a retry pass, because its client must get the first reply, not an error that says nothing was done.
        """
        self._quarantine = quarantine
        self._keyspace = keyspace
        self._version = version
        self._now_ms = now_ms
        self._aborted = aborted
        self._on_step = on_step
        self._is_retry = is_retry
        self.position = HOUSEKEEPING
        self._first = self._next = 0

    def admit_housekeeping(self) -> bool:
        """Return whether the housekeeping step of the current log entry may run. Housekeeping expires keys, sessions
        and blocked clients.

        The step is skipped if it failed earlier and the cluster has aborted or quarantined it, as happens to a failing
        command.
        """
        self.move_to(HOUSEKEEPING)
        return self._refusal([(HOUSEKEEPING, HOUSEKEEPING_COMMAND)]) is None

    def admit_group(self, ordinal: int, group: Group) -> AbortedError | None:
        """Advance to the log entry's next :class:`Group` of commands, such as a pipeline or transaction. Return the
        error to reply with if the whole group must be skipped, otherwise None.
        """
        self._next = 0
        self.move_to(Position(ordinal, WHOLE_GROUP))
        if group.kind not in _REQUESTS:
            return self._refusal([(self.position, None)])
        try:
            commands = commands_in(group)
            command = None if self._is_retry(group.kind, commands) else commands[-1]
        except (InvariantError, IndexError, ValueError):
            command = None  # applying the group fails, unless it is aborted
        return self._refusal([(self.position, command)])

    def admit(self, commands: Sequence[Argv]) -> AbortedError | None:
        """Advance to the next command, or to all commands of a transaction. Return None if they may run.

        Otherwise return the error to reply with. A command may not run if it was aborted after failing to apply, or is
        quarantined because it resembles an aborted command.
        """
        group, self._first = self.position.group, self._next
        self._next += len(commands)
        self.enter(0)
        return self._refusal([(Position(group, at), argv) for at, argv in enumerate(commands, self._first)])

    def admit_each(self, commands: Sequence[Argv]) -> dict[int, AbortedError]:
        """Advance to the commands of a transaction that can no longer be refused. Return the errors of those that were
        aborted, by offset. The offset behind the last command stands for the work that follows it.
        """
        group, self._first = self.position.group, self._next
        self._next += len(commands) + 1
        self.enter(0)
        steps = ((Position(group, at), argv) for at, argv in enumerate([*commands, None], self._first))
        found = ((step[0], self._refusal([step])) for step in steps if step[0] in self._aborted)
        return {position.command - self._first: error for position, error in found if error is not None}

    def enter(self, offset: int) -> None:
        """Set the current position to the command at ``offset`` among the commands last passed to :meth:`admit`."""
        self.move_to(Position(self.position.group, self._first + offset))

    def move_to(self, position: Position) -> None:
        self.position = position
        if self._on_step is not None:
            self._on_step(position)

    def _refusal(self, commands: Sequence[tuple[Position, Argv | None]]) -> AbortedError | None:
        for position, argv in commands:
            if position in self._aborted:
                if argv is not None:
                    self._quarantine.strike(argv, self._now_ms)
                return aborted_error([argv] if argv else [], self._keyspace, self._version)
        if refused := [argv for _, argv in commands if argv is not None and self._quarantine.refuses(argv)]:
            return quarantined_error(refused, self._keyspace, self._version)
        return None
