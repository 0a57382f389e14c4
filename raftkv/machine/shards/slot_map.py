"""The owner of each hash slot. Every move raises the epoch of its slots, so two maps merge without coordination."""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Iterable
from itertools import groupby
from operator import attrgetter

from msgspec import Struct
from msgspec.structs import replace

from raftkv.machine.shards.directory import Natural, ShardNumber, Slot
from raftkv.store.slots import SLOTS


class SlotRange(Struct, frozen=True, array_like=True):
    """The slots from ``first`` to ``last`` inclusive, which have the same owner and epoch."""

    first: Slot
    last: Slot
    shard: ShardNumber
    epoch: Natural


class SlotMap:
    """Maps slots to shards. At first, shard 0 owns every slot at epoch 0."""

    def __init__(self, ranges: Iterable[SlotRange] = ()) -> None:
        self.owners = array("H", bytes(2 * SLOTS))
        self.epochs = array("q", bytes(8 * SLOTS))
        self._ranges: list[SlotRange] | None = None
        for item in ranges:
            self.assign(item)

    def owner(self, slot: int) -> int:
        """Return the number of the shard that owns ``slot``."""
        return self.owners[slot]

    def ranges(self) -> list[SlotRange]:
        """Return the whole map in slot order. The caller must not modify the list."""
        if self._ranges is None:
            self._ranges, first = [], 0
            for (shard, epoch), run in groupby(zip(self.owners, self.epochs, strict=True)):
                end = first + len([*run])
                self._ranges.append(SlotRange(first, end - 1, shard, epoch))
                first = end
        return self._ranges

    def assign(self, item: SlotRange) -> None:
        """Set the owner and epoch of a range, whatever they were."""
        count, span = item.last + 1 - item.first, slice(item.first, item.last + 1)
        self.owners[span] = array("H", [item.shard]) * count
        self.epochs[span] = array("q", [item.epoch]) * count
        if self._ranges is not None and count > 0:  # a scan of all slots would lengthen the pause of every move
            self._ranges = _with_range(self._ranges, item)

    def merge(self, ranges: Iterable[SlotRange], *, keep: int | None = None) -> bool:
        """Adopt the owner of each slot whose epoch in ``ranges`` is higher, and return whether anything changed.

        The shard ``keep`` neither gains nor loses a slot.
        """
        owners, epochs, changed = self.owners, self.epochs, False
        for item in ranges:
            if item.shard == keep or min(epochs[item.first : item.last + 1], default=item.epoch) >= item.epoch:
                continue
            for slot in range(item.first, item.last + 1):
                if epochs[slot] < item.epoch and owners[slot] != keep:
                    owners[slot], epochs[slot], changed = item.shard, item.epoch, True
                    self._ranges = None
        return changed


def _with_range(ranges: list[SlotRange], item: SlotRange) -> list[SlotRange]:
    """Return a copy of the whole map ``ranges`` in which ``item`` has replaced what it overlaps."""
    start, end = (
        bisect_right(ranges, slot, key=attrgetter("first")) - 1 for slot in (max(item.first - 1, 0), item.last + 1)
    )
    left, right = ranges[start], ranges[end]
    before, after = [], []
    if (left.shard, left.epoch) == (item.shard, item.epoch):
        item = replace(item, first=left.first)
    elif left.first < item.first:
        before.append(replace(left, last=item.first - 1))
    if (right.shard, right.epoch) == (item.shard, item.epoch):
        item = replace(item, last=right.last)
    elif right.last > item.last:
        after.append(replace(right, first=item.last + 1))
    return [*ranges[:start], *before, item, *after, *ranges[end + 1 :]]
