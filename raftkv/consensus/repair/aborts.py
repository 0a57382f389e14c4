"""Abort records: log entries that make every replica skip one command of an earlier entry.

An abort record comes after the entry that it refers to, so code that replays a log has to look ahead: first collect the
records in an :class:`Aborts`, then apply the entries with :meth:`Aborts.replay`.
:mod:`raftkv.consensus.repair.apply_recovery` decides when a record is written.

    record = u8 4 | u8 format | u64 entry | i32 group | i32 command      (network order)
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple, Protocol, Self

from raftkv.consensus.journal import REGULAR
from raftkv.errors import InvariantError, Position
from raftkv.util.callbacks import ignore

ABORT: Final = 4
"""First byte of an abort record. pysyncobj reserves 0 to 3."""
VERSION: Final = 1
_RECORD: Final = struct.Struct("!BBQii")


class Abortable(Protocol):
    """A state machine that can skip commands of an entry."""

    def apply(
        self,
        index: int,
        entry: bytes,
        aborted: Sequence[Position] = ...,
        on_step: Callable[[Position], None] | None = ...,
    ) -> object:
        """Apply one log entry. The commands at the ``aborted`` positions are skipped and get an error reply. Raises
        ApplyFailedError.
        """
        ...

    def confirm_abort(self, index: int) -> bool:
        """Apply an abort record, which orders every replica to skip a command of the earlier entry ``index``.

        Return False if this state machine applied that entry without skipping the command.
        """
        ...


class AbortRecord(NamedTuple):
    """Instructs every replica to skip the command at ``position`` of log entry ``entry``."""

    entry: int
    position: Position

    def encode(self) -> bytes:
        return _RECORD.pack(ABORT, VERSION, self.entry, *self.position)

    @classmethod
    def decode(cls, payload: bytes) -> Self:
        """Parse a record. Raises InvariantError if ``payload`` is corrupt or has a newer format."""
        if len(payload) != _RECORD.size or payload[1] != VERSION:
            msg = f"abort record of {len(payload)} bytes is damaged, or newer than format {VERSION}: upgrade this node"
            raise InvariantError(msg)
        _, _, entry, group, command = _RECORD.unpack(payload)
        return cls(entry, Position(group, command))


class Aborts:
    """A log's abort records (orders to skip a command that fails to apply), indexed by the entry that holds the
    command.
    """

    def __init__(self) -> None:
        self.by_entry: dict[int, dict[int, Position]] = {}
        """Maps the index of an entry to its abort records: each record's own log index, and the position of the command
        to skip.
        """
        self.stepwise: set[int] = set()
        """The entries that were retried one command at a time. A replay on the fast path could fail again."""

    def add(self, index: int, payload: bytes) -> None:
        """Remember log entry ``index`` if it is an abort record, that is, an order to skip a command of an earlier
        entry.
        """
        if payload and payload[0] == ABORT:
            record = AbortRecord.decode(payload)
            self.by_entry.setdefault(record.entry, {})[index] = record.position

    def add_all(self, entries: Iterable[tuple[bytes, int, int]]) -> None:
        """Call :meth:`add` for each log entry, given as (payload, index, term). Only abort records are remembered."""
        for payload, index, _ in entries:
            self.add(index, payload)

    def truncate(self, first: int) -> None:
        """Forget the requests to skip a command that were logged at index ``first`` or later."""
        for entry, records in list(self.by_entry.items()):
            self.by_entry[entry] = {index: position for index, position in records.items() if index < first}
            if not self.by_entry[entry]:
                del self.by_entry[entry]

    def positions(self, entry: int) -> list[Position]:
        """Return the positions of the commands that must be skipped when log entry ``entry`` is applied."""
        return list(self.by_entry.get(entry, {}).values())

    def last_record(self, entry: int) -> int:
        """Return the log index of the last abort record for ``entry``, or 0."""
        return max(self.by_entry.get(entry, ()), default=0)

    def replay(self, machine: Abortable, index: int, payload: bytes) -> None:
        """Apply a committed log entry of any kind to ``machine``."""
        kind = payload[0] if payload else None
        if kind == REGULAR:
            machine.apply(index, payload, self.positions(index), ignore if index in self.stepwise else None)
        elif kind == ABORT:
            machine.confirm_abort(AbortRecord.decode(payload).entry)
