"""The CRDT state of a single string, hash field, set member or list element.

A cell is a multi-value register combined with a counter. It holds the *writes* that no later write has superseded.
Usually there is one. If there are concurrent writes, the newest is visible (last-writer-wins). The cell also holds one
*sum* for each replica that has incremented it, and the sums are added to the visible write. An overwrite or delete
*cuts* each sum at the total that it has observed, so concurrent increments survive.

A fully cut sum is kept as a tombstone until every member has received the cut, because the replica that owns the sum
may still be adding to it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec

from raftkv.eventual import exact_numbers
from raftkv.eventual.exact_numbers import ExactNumber
from raftkv.eventual.operations import CellRow, Change, Cut, Payload, SumRow
from raftkv.eventual.timestamps import Timestamp, VersionVector, covers, replica_of
from raftkv.fast import murmur


class Sum(msgspec.Struct, gc=False, frozen=True):
    """The running total of one replica's increments to a CRDT counter.

    Once overwrites or deletes have cancelled the whole total, the replica's next increment starts a new Sum.
    """

    stamp: Timestamp
    """The timestamp of the latest increment."""
    total: ExactNumber
    cut_stamp: Timestamp = b""
    cut_total: ExactNumber = 0
    """The total that the latest overwrite or delete observed, which no longer counts."""

    @property
    def alive(self) -> bool:
        """Whether the replica has made an increment that no overwrite or delete has cancelled."""
        return self.stamp > self.cut_stamp


class Cell(msgspec.Struct, gc=False, eq=False):
    """The CRDT state of one string or container element: a multi-value register combined with a counter.

    ``writes`` holds the register's values by timestamp. ``sums`` holds each replica's total of increments, keyed by the
    timestamp of its first increment. Cells and sums are hidden from Python's cycle collector, whose pauses would
    otherwise grow with their number.
    """

    writes: dict[Timestamp, Payload]
    sums: dict[Timestamp, Sum]
    digest: int = 0
    """What the cell contributed to a digest when it was last stored.

    The cell is changed in place, so this hash cannot be recomputed when it has to be removed from the digest.
    """
    queued: frozenset[tuple[Timestamp, Timestamp]] = frozenset()
    """The fully cancelled sums that are already queued for garbage collection, as (key in ``sums``, ``cut_stamp``)."""

    @classmethod
    def from_row(cls, row: CellRow) -> Cell:
        """Build a cell from its serialized form."""
        sums = {
            row.epoch: Sum(
                row.stamp, exact_numbers.unpacked(row.total), row.cut_stamp, exact_numbers.unpacked(row.cut_total)
            )
            for row in row.sums
        }
        return cls(dict(row.writes), sums)

    def copy(self) -> Cell:
        return Cell(self.writes.copy(), self.sums.copy(), self.digest, self.queued)

    def hashed(self, element: bytes) -> int:
        """Return the cell's contribution to the digest that replicas compare.

        It is the XOR of one hash per write and one hash per increment total. Totals that overwrites or deletes have
        fully cancelled are left out.
        """
        total = 0
        for stamp in self.writes:
            total ^= murmur(element + stamp, 0)
        for epoch, item in self.sums.items():
            if item.stamp > item.cut_stamp:
                total ^= murmur(element + epoch + item.stamp + item.cut_stamp, 1)
        return total

    def row(self, element: bytes) -> CellRow:
        """Return the serialized form of the cell, for a full sync or a snapshot."""
        sums = [
            SumRow(
                epoch,
                item.stamp,
                exact_numbers.packed(item.total),
                item.cut_stamp,
                exact_numbers.packed(item.cut_total),
            )
            for epoch, item in self.sums.items()
        ]
        return CellRow(element, list(self.writes.items()), sums)

    # ------------------------------------------------------------ queries
    @property
    def alive(self) -> bool:
        """Whether the cell has a visible value."""
        return bool(self.writes) or any(item.alive for item in self.sums.values())

    @property
    def newest(self) -> Timestamp:
        """The timestamp of the cell's newest write or increment, ignoring increments that have been cancelled."""
        return max([*self.writes, *(item.stamp for item in self.sums.values() if item.alive)], default=b"")

    @property
    def counted(self) -> bool:
        """Whether the cell has any per-replica increment totals (:class:`Sum`), including cancelled ones."""
        return bool(self.sums)

    def holds(self, stamp: Timestamp) -> bool:
        """Return whether the write or increment with timestamp ``stamp`` is still untouched by overwrites and deletes.

        A replica's total of increments (:class:`Sum`) is identified by the timestamp of its first increment.
        """
        return stamp in self.writes or (stamp in self.sums and not self.sums[stamp].cut_stamp)

    @property
    def held(self) -> list[Timestamp]:
        """The timestamps of this CRDT cell's current writes and per-replica increment totals. A total is left out if an
        overwrite or delete has cancelled any part of it.
        """
        return [*self.writes, *(epoch for epoch, item in self.sums.items() if not item.cut_stamp)]

    # ------------------------------------------------------------ preparing local changes
    def overwrite(self, element: bytes, value: Payload | None) -> Change:
        """Return the CRDT change that overwrites this cell with ``value``: it supersedes the cell's current writes and
        cancels its increments. A ``value`` of None deletes the element.
        """
        cuts = [
            Cut(epoch, item.stamp, exact_numbers.packed(item.total)) for epoch, item in self.sums.items() if item.alive
        ]
        return Change(element, value, list(self.writes), cuts)

    def add(self, element: bytes, stamp: Timestamp, amount: ExactNumber) -> Change | None:
        """Return the CRDT change that increments this cell by ``amount``.

        Each replica has its own running total, and the timestamp ``stamp`` identifies the incrementing replica. Return
        None if the new total would have too many digits to encode.
        """
        epoch, total = stamp, amount
        for started, item in self.sums.items():
            if item.alive and replica_of(started) == replica_of(stamp):
                epoch, total = started, item.total + amount
                break
        return Change(element, total=(epoch, exact_numbers.packed(total))) if exact_numbers.can_pack(total) else None

    # ------------------------------------------------------------ applying and merging
    def apply(self, change: Change, stamp: Timestamp) -> None:
        """Apply a change from the local or remote operation with timestamp ``stamp``."""
        for gone in change.gone:
            self.writes.pop(gone, None)
        for cut in change.cuts:
            one = self.sums.get(cut.epoch)
            if one is not None and one.cut_stamp < cut.stamp:
                self.sums[cut.epoch] = Sum(one.stamp, one.total, cut.stamp, exact_numbers.unpacked(cut.total))
        if change.value is not None:
            self.writes[stamp] = change.value
        if change.total is not None:
            epoch, total = change.total
            if epoch == stamp:
                self.sums[epoch] = Sum(stamp, exact_numbers.unpacked(total))
            elif epoch in self.sums:  # otherwise the total was cancelled, and its tombstone was garbage-collected
                one = self.sums[epoch]
                self.sums[epoch] = Sum(stamp, exact_numbers.unpacked(total), one.cut_stamp, one.cut_total)

    def merge(self, other: Cell, mine: VersionVector, theirs: VersionVector) -> None:
        """Merge another replica's cell into this cell. ``mine`` and ``theirs`` are the two replicas' version vectors.

        If a replica has seen a write, according to its version vector, but no longer holds it, then the write was
        overwritten or deleted there. The merge drops such writes.
        """
        ours, seen = self.writes, other.writes
        self.writes = {stamp: value for stamp, value in ours.items() if stamp in seen or not covers(theirs, stamp)}
        self.writes |= {stamp: value for stamp, value in seen.items() if stamp not in ours and not covers(mine, stamp)}
        sums = {epoch: item for epoch, item in self.sums.items() if epoch in other.sums or not covers(theirs, epoch)}
        for epoch, one in other.sums.items():
            known = sums.get(epoch)
            if known is not None:
                cut = max((known.cut_stamp, known.cut_total), (one.cut_stamp, one.cut_total))
                sums[epoch] = Sum(*max((known.stamp, known.total), (one.stamp, one.total)), *cut)
            elif not covers(mine, epoch):
                sums[epoch] = one
        self.sums = sums

    def wipe(self, context: VersionVector) -> None:
        """Remove the writes that the version vector ``context`` covers."""
        self.writes = {stamp: value for stamp, value in self.writes.items() if not covers(context, stamp)}


class NumberCodec(NamedTuple):
    """Converts between the stored values of one type and exact numbers."""

    read: Callable[..., ExactNumber | None]
    show: Callable[[ExactNumber], Payload]


STRING_CODEC: Final = NumberCodec(exact_numbers.from_text, exact_numbers.to_text)
SCORE_CODEC: Final = NumberCodec(exact_numbers.from_score, exact_numbers.to_score)


def visible_value(cell: Cell, numbers: NumberCodec) -> Payload | None:
    """Return the value that clients see: the newest write plus all uncancelled increments, or None for an
    empty cell.
    """
    value = cell.writes[max(cell.writes)] if cell.writes else None
    counted = [item.total - item.cut_total for item in cell.sums.values() if item.alive]
    if not counted:
        return value
    base = 0 if value is None else numbers.read(value)
    return value if base is None else numbers.show(sum(counted, base))
