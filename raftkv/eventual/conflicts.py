"""A log of the writes that conflict resolution has discarded, for operators to inspect.

The log is local to one node, bounded, and not part of the replicated state.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from typing import Final, Literal, NamedTuple, TypeAlias

from xxhash import xxh3_64_hexdigest

from raftkv.eventual.contents import LIST
from raftkv.eventual.operations import Payload
from raftkv.eventual.timestamps import Timestamp

KEPT_MAX: Final = 10_000
"""The maximum number of conflicts kept. The oldest are dropped first."""
POPPED_MAX: Final = 10_000
"""The maximum number of locally popped list elements that are remembered to detect a concurrent pop on another node."""

Reason: TypeAlias = Literal["older write", "other type", "popped twice", "internal error"]


class Conflict(NamedTuple):
    """A write that conflict resolution discarded. ``lost`` is its timestamp, and ``won`` is the timestamp of the
    concurrent write that was kept.

    If two nodes popped the same list element, ``lost`` and ``won`` are the timestamps of the two pops.
    """

    database: int
    key: bytes
    element: bytes
    reason: Reason
    value: Payload
    lost: Timestamp
    won: Timestamp
    kind: int | None = None
    """The type of the value that the write belonged to. None for an internal error."""

    @property
    def id(self) -> bytes:
        """Identifies the discarded write within its key. It is the same on every node that recorded the conflict."""
        return xxh3_64_hexdigest(self.lost + self.reason.encode() + self.element).encode()


class ConflictLog:
    """The conflicts that this node has observed, oldest first."""

    def __init__(self) -> None:
        self._conflicts: OrderedDict[Conflict, None] = OrderedDict()
        self._popped: OrderedDict[bytes, tuple[bytes, Timestamp]] = OrderedDict()
        self.count = 0
        """The number of conflicts since startup, including those that were dropped."""

    def record(self, conflict: Conflict) -> None:
        """Record a conflict unless it is already recorded."""
        if conflict not in self._conflicts:
            self._conflicts[conflict] = None
            self.count += 1
            if len(self._conflicts) > KEPT_MAX:
                self._conflicts.popitem(last=False)

    def record_local_pop(self, position: bytes, value: bytes, stamp: Timestamp) -> None:
        """Remember that a local command popped a list element."""
        self._popped[position] = (value, stamp)
        if len(self._popped) > POPPED_MAX:
            self._popped.popitem(last=False)

    def record_remote_pop(self, database: int, key: bytes, position: bytes, stamp: Timestamp) -> None:
        """Handle a remote pop of an element that is already gone. Record a conflict if it was also popped locally."""
        found = self._popped.pop(position, None)
        if found is not None:
            value, ours = found
            self.record(Conflict(database, key, b"", "popped twice", value, min(ours, stamp), max(ours, stamp), LIST))

    def find(self, database: int, key: bytes | None = None) -> Iterator[Conflict]:
        """Return the conflicts of one database, or of one key in it, newest first."""
        return (found for found in reversed(self._conflicts) if found.database == database and key in (None, found.key))
