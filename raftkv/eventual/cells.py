"""One place where something can be written: a string, a field, a member, an element.

It holds the *writes* that none has taken the place of. Usually that is one; two were made without knowledge of each other,
and the newer is shown. Beside them stand *sums*, one for each replica that has counted here, which are added to what is
shown. Writing or deleting cuts off as much of each sum as was seen; what was counted meanwhile stays.

A sum that was cut off altogether is kept until every member has heard of the cut: it may be in the middle of counting.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec

from raftkv.eventual import figures
from raftkv.eventual.figures import Figure
from raftkv.eventual.operations import CellRow, Change, Cut, Payload, SumRow
from raftkv.eventual.stamps import Stamp, Vector, covers, replica_of
from raftkv.fast import murmur


class Sum(msgspec.Struct, gc=False, frozen=True):
    """All that one replica has added, since nothing of it was left for the last time."""

    stamp: Stamp
    """When it added last."""
    total: Figure
    cut_stamp: Stamp = b""
    cut_total: Figure = 0
    """What it was when it was cut off."""

    @property
    def alive(self) -> bool:
        """Something was added since."""
        return self.stamp > self.cut_stamp


class Cell(msgspec.Struct, gc=False, eq=False):
    """``writes`` by stamp, ``sums`` by epoch (the stamp of the first addition).

    Cells and sums are hidden from Python's cycle collector, whose pauses would grow with their number.
    """

    writes: dict[Stamp, Payload]
    sums: dict[Stamp, Sum]
    digest: int = 0
    """The cell's share of a digest when it was last stored. It is changed in place before it is stored again."""
    queued: frozenset[tuple[Stamp, Stamp]] = frozenset()
    """Epoch and cut of the dead sums that are already queued for collection."""

    @classmethod
    def of(cls, row: CellRow) -> Cell:
        """From a state."""
        sums = {
            one.epoch: Sum(one.stamp, figures.unpacked(one.total), one.cut_stamp, figures.unpacked(one.cut_total))
            for one in row.sums
        }
        return cls(dict(row.writes), sums)

    def hashed(self, element: bytes) -> int:
        """The XOR of the hashes of its writes and live sums."""
        total = 0
        for stamp in self.writes:
            total ^= murmur(element + stamp, 0)
        for epoch, one in self.sums.items():
            if one.stamp > one.cut_stamp:
                total ^= murmur(element + epoch + one.stamp + one.cut_stamp, 1)
        return total

    def row(self, element: bytes) -> CellRow:
        """For a state."""
        sums = [
            SumRow(epoch, one.stamp, figures.packed(one.total), one.cut_stamp, figures.packed(one.cut_total))
            for epoch, one in self.sums.items()
        ]
        return CellRow(element, list(self.writes.items()), sums)

    # ------------------------------------------------------------ what is there
    @property
    def alive(self) -> bool:
        """Whether there is anything to show."""
        return bool(self.writes) or any(one.alive for one in self.sums.values())

    @property
    def newest(self) -> Stamp:
        """The newest that is shown."""
        return max([*self.writes, *(one.stamp for one in self.sums.values() if one.alive)], default=b"")

    @property
    def counted(self) -> bool:
        """Whether somebody has added to a number here."""
        return bool(self.sums)

    def holds(self, stamp: Stamp) -> bool:
        """Whether a write is still here, or a sum that nothing was cut off."""
        return stamp in self.writes or (stamp in self.sums and not self.sums[stamp].cut_stamp)

    @property
    def held(self) -> list[Stamp]:
        """All for which :meth:`holds` is true."""
        return [*self.writes, *(epoch for epoch, one in self.sums.items() if not one.cut_stamp)]

    # ------------------------------------------------------------ here
    def overwrite(self, element: bytes, value: Payload | None) -> Change:
        """The change that writes ``value`` (None: deletes) in place of all that is here."""
        cuts = [Cut(epoch, one.stamp, figures.packed(one.total)) for epoch, one in self.sums.items() if one.alive]
        return Change(element, value, list(self.writes), cuts)

    def add(self, element: bytes, stamp: Stamp, amount: Figure) -> Change | None:
        """The change by which the replica of ``stamp`` adds ``amount``; None if its total would be too long to log."""
        epoch, total = stamp, amount
        for begun, one in self.sums.items():
            if one.alive and replica_of(begun) == replica_of(stamp):
                epoch, total = begun, one.total + amount
                break
        return Change(element, total=(epoch, figures.packed(total))) if figures.can_pack(total) else None

    # ------------------------------------------------------------ from anywhere
    def apply(self, change: Change, stamp: Stamp) -> None:
        """Do what an operation of this ``stamp`` did elsewhere, or here."""
        for gone in change.gone:
            self.writes.pop(gone, None)
        for cut in change.cuts:
            one = self.sums.get(cut.epoch)
            if one is not None and one.cut_stamp < cut.stamp:
                self.sums[cut.epoch] = Sum(one.stamp, one.total, cut.stamp, figures.unpacked(cut.total))
        if change.value is not None:
            self.writes[stamp] = change.value
        if change.total is not None:
            epoch, total = change.total
            if epoch == stamp:
                self.sums[epoch] = Sum(stamp, figures.unpacked(total))
            elif epoch in self.sums:  # else it was cut off, and all have heard of that
                one = self.sums[epoch]
                self.sums[epoch] = Sum(stamp, figures.unpacked(total), one.cut_stamp, one.cut_total)

    def merge(self, other: Cell, mine: Vector, theirs: Vector) -> None:
        """Join what another node has here; each vector says of what its side has heard.

        What one side lacks although it has heard of it was removed there.
        """
        ours, seen = self.writes, other.writes
        self.writes = {stamp: value for stamp, value in ours.items() if stamp in seen or not covers(theirs, stamp)}
        self.writes |= {stamp: value for stamp, value in seen.items() if stamp not in ours and not covers(mine, stamp)}
        sums = {epoch: one for epoch, one in self.sums.items() if epoch in other.sums or not covers(theirs, epoch)}
        for epoch, one in other.sums.items():
            known = sums.get(epoch)
            if known is not None:
                cut = max((known.cut_stamp, known.cut_total), (one.cut_stamp, one.cut_total))
                sums[epoch] = Sum(*max((known.stamp, known.total), (one.stamp, one.total)), *cut)
            elif not covers(mine, epoch):
                sums[epoch] = one
        self.sums = sums

    def wipe(self, context: Vector) -> None:
        """Forget the writes that ``context`` covers."""
        self.writes = {stamp: value for stamp, value in self.writes.items() if not covers(context, stamp)}


class Numbers(NamedTuple):
    """How payloads of one kind are numbers."""

    read: Callable[..., Figure | None]
    show: Callable[[Figure], Payload]


TEXTS: Final = Numbers(figures.of_text, figures.to_text)
SCORES: Final = Numbers(figures.of_score, figures.to_score)


def shown(cell: Cell, numbers: Numbers) -> Payload | None:
    """What the cell holds for whoever asks: the newest write, and all that was counted; None if nothing."""
    value = cell.writes[max(cell.writes)] if cell.writes else None
    counted = [one.total - one.cut_total for one in cell.sums.values() if one.alive]
    if not counted:
        return value
    base = 0 if value is None else numbers.read(value)
    return value if base is None else numbers.show(sum(counted, base))
