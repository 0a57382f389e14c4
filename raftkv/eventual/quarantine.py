"""Keys whose state on this node is unknown because an unexpected exception interrupted a change to them.

A quarantined key is removed from memory, so nothing half-changed is served, replicated or written to a snapshot. Its
operations are still logged and forwarded, so no write is lost. The quarantine ends when

* a peer sends its state of the stripe, and that state includes every operation on the key that this node has received;
* a client deletes the key, which produces a *purge* operation; or
* the node restarts and replays its log without the exception.

A missing key means "deleted" in a stripe's state. So snapshots and full syncs hold the key's log records instead
(:mod:`raftkv.eventual.key_logs`), and the stripe's digest is not compared. Before format 5, neither has that stripe.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

from raftkv.eventual import exact_numbers
from raftkv.eventual.cells import Cell
from raftkv.eventual.contents import NAMES, TEXT
from raftkv.eventual.entries import Entry, KeyMetadata
from raftkv.eventual.operations import CellRow, Change, Cut, KeyRow, Operation, Part, SumRow
from raftkv.eventual.timestamps import (
    Timestamp,
    VersionVector,
    advance_vector,
    covers,
    dominates,
    join_vector,
    replica_of,
)

Report: TypeAlias = Callable[[Exception, int, bytes | None], None]
"""A callback that receives an unexpected exception, the database, and the key if a key is being quarantined."""


def reraise(error: Exception, _database: int, _key: bytes | None) -> None:
    """Raise ``error``. Tools and simulators use this as their error callback (:data:`Report`), so that a bug stops them
    instead of quarantining a key.
    """
    raise error


class Quarantined:
    """What a node tracks about a quarantined key in order to restore or delete it."""

    def __init__(self, database: int, key: bytes, seen: VersionVector) -> None:
        self.database = database
        self.key = key
        self.vector = dict(seen)
        """A version vector that covers every operation received here that may have changed the key."""
        self._sums: dict[tuple[int, bytes, Timestamp], Cut] = {}
        """Each replica's latest increment total, by value type, element and the timestamp of its first increment.

        Deleting the key must cancel each total explicitly, whereas a version vector is enough to remove plain writes.
        """

    def track_metadata(self, mark: KeyMetadata | None) -> None:
        """Save the counter totals from ``mark``, the key's CRDT metadata at the moment an exception quarantined the
        key.

        A later delete of the key needs these totals in order to cancel the increments.
        """
        if isinstance(mark, Entry):
            cells = [(kind, *item) for kind, content in mark.contents.items() for item in content.marks.items()]
        else:
            cells = [(TEXT, b"", mark)]
        for kind, element, cell in cells:
            if isinstance(cell, Cell):
                for epoch, item in cell.sums.items():
                    if covers(self.vector, epoch):
                        # The interrupted change may have left a timestamp that belongs to no operation, so cap it.
                        stamp = min(item.stamp, self.vector[replica_of(epoch)])
                        self._track_sum(kind, element, Cut(epoch, stamp, exact_numbers.packed(item.total)))

    def track_operation(self, operation: Operation) -> None:
        """Record the timestamp and counter totals of an operation on the quarantined key. Such an operation is written
        to the log, but is not applied while the quarantine lasts.
        """
        advance_vector(self.vector, operation.stamp)
        for part in operation.parts:
            for change in part.changes:
                if change.total is not None:
                    self._track_sum(part.kind, change.element, Cut(change.total[0], operation.stamp, change.total[1]))

    def track_row(self, row: KeyRow, remote_vector: VersionVector) -> None:
        """Record the version vector and the counter totals from a peer's state of the quarantined key (``row``).

        That state is written to the log, but is not merged while the key is quarantined.
        """
        join_vector(self.vector, remote_vector.values())
        for kind, cells in row.parts:
            for cell in cells:
                for sum_row in cell.sums:
                    self._track_sum(kind, cell.element, Cut(sum_row.epoch, sum_row.stamp, sum_row.total))

    def track_copy(self, other: Quarantined) -> None:
        """Record all that is tracked about another copy of the key."""
        join_vector(self.vector, other.vector.values())
        for (kind, element, _), cut in other._sums.items():
            self._track_sum(kind, element, cut)

    def _track_sum(self, kind: int, element: bytes, latest: Cut) -> None:
        known = self._sums.get((kind, element, latest.epoch))
        if known is None or known.stamp <= latest.stamp:
            self._sums[kind, element, latest.epoch] = latest

    def purge(self, stamp: Timestamp, seen: VersionVector) -> Operation:
        """Return an operation that deletes the quarantined key without reading its value. The operation removes every
        write that the version vector ``seen`` covers.
        """
        parts = [Part(kind, [], wiped=True) for kind in range(len(NAMES))]
        for (kind, element, _), cut in self._sums.items():
            parts[kind].changes.append(Change(element, cuts=[cut]))
        return Operation(stamp, self.database, self.key, parts, context=list(seen.values()))

    def is_purged_by(self, operation: Operation) -> bool:
        """Return whether ``operation`` deletes this quarantined key entirely, covering every write to the key that this
        node has received.
        """
        return operation.purges and dominates({replica_of(item): item for item in operation.context}, self.vector)

    def tombstones(self) -> KeyRow:
        """Return the CRDT state to keep after the quarantined key is deleted: tombstones for the increments that the
        delete cancels.

        The tombstones are needed because another replica may be incrementing the key concurrently.
        """
        parts: dict[int, dict[bytes, CellRow]] = {}
        for (kind, element, epoch), cut in self._sums.items():
            cell = parts.setdefault(kind, {}).setdefault(element, CellRow(element, []))
            cell.sums.append(SumRow(epoch, cut.stamp, cut.total, cut.stamp, cut.total))
        return KeyRow(self.database, self.key, [(kind, list(cells.values())) for kind, cells in parts.items()])
