"""Measures the memory that sharing (:mod:`raftkv.store.database.sharing`) uses beyond what the ledgers count.

Each value counts once, in the ledger of the oldest database of its family that holds it. When that database drops a
value that is still shared, nothing tells the others, so that writes pay nothing for it. A sweep over the slots finds such
values instead, and enters each in the ledger of its next holder. It also adds up what no ledger counts: copied tables,
changed deadlines, and the values that only a base or a view still holds.

Copies that Python makes count at once, until the sweep reaches their slot.

The sweep is paced by the clock. A lap takes about 20 seconds once all slots of a million keys have been copied.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from contextlib import suppress
from sys import getsizeof
from typing import Any, Final

from raftkv.fast import ColdValue
from raftkv.store.cold import paged_bytes
from raftkv.store.database.sharing import SharingTables, items_beyond
from raftkv.store.memory import DEADLINE_BYTES
from raftkv.store.pages import Pager
from raftkv.store.slots import SLOTS

WORK_PER_MS: Final = 300
WORK_MAX: Final = 30_000
"""The pace of the sweep and its longest step. Comparing one key is one unit of work, which takes about 0.2 µs."""
_SLOT_WORK: Final = 60
_MEASURE_WORK: Final = 10
_PAGED_BYTES: Final = 512 * 1024
_PAGED_BYTES_PER_WORK: Final = 128
_SAMPLES: Final = 64
"""The elements from which the size of a container that no database uses any more is extrapolated."""


class SharedUsage:
    """The sweep over all families of one keyspace."""

    def __init__(self, *, is_behind: bool = False) -> None:
        self.is_behind = is_behind
        """Whether the databases may have differed before the first lap, which is then as fast as the calls allow."""
        self.used = 0
        """The bytes that no ledger counts."""
        self.pager: Pager | None = None
        """If set, it takes the rest of a paged collection that only a base holds, which the tier never chooses."""
        self.swept_slots = 0
        self._by_slot = array("q", bytes(8 * SLOTS))
        self._credit = self._swept_ms = 0
        self._has_paged = False

    def refresh(self, families: Sequence[Sequence[SharingTables]], now_ms: int) -> None:
        """Sweep as many slots as the time since the last call allows."""
        self._credit = min(self._credit + max(now_ms - self._swept_ms, 0) * WORK_PER_MS, WORK_MAX)
        self._swept_ms = now_ms
        if self.is_behind:
            self._credit = WORK_MAX
        for slot, size in families[0][0].take_copied_bytes().items():
            self.used += size
            self._by_slot[slot] += size
        while self._credit > 0:
            slot = self.swept_slots % SLOTS
            self._has_paged = False
            size = sum([self._sweep(family, slot) for family in families])
            self.swept_slots += not self._has_paged  # the slot may have more to page
            self.used += size - self._by_slot[slot]
            self._by_slot[slot] = size
        self.is_behind &= self.swept_slots < SLOTS

    def _sweep(self, family: Sequence[SharingTables], slot: int) -> int:
        first = family[0]
        buckets = first.held_buckets(slot)
        self._credit -= _SLOT_WORK
        size = 0
        for number in range(0 if first.is_copy else 1, len(buckets)):
            bucket = buckets[number]
            items = [item for item in items_beyond(bucket, buckets[:number]) if type(item[1]) is not ColdValue]
            self._credit -= len(bucket) * max(number, 1) + _MEASURE_WORK * len(items)
            size += getsizeof(bucket) if bucket else 0
            holder = next((member for member in family if member.bucket(slot) is bucket), None)
            if holder is None:
                for _, value in items:
                    if self.pager is not None and paged_bytes(value) and not self._has_paged:
                        freed = value.page_out(self.pager, _PAGED_BYTES)
                        self._credit -= freed // _PAGED_BYTES_PER_WORK
                        self._has_paged = freed > 0
                size += _measure(first, items)
            elif (ledger := holder.ledger) is not None:
                for key, value in items:
                    if not ledger.row(key)[0] and key not in ledger.changed:
                        ledger.stored(key, value)
            if bucket.expiring:  # a database that is no copy counts its deadlines itself
                known = buckets[0].deadlines() if number else {}
                size += DEADLINE_BYTES * len(bucket.deadlines().items() - known.items())
        return size


def _measure(database: SharingTables, items: list[tuple[bytes, Any]]) -> int:
    size = 0
    for key, value in items:
        with suppress(Exception):  # a value corrupted by a bug must not stop apply
            size += database.weigh(key, value, _SAMPLES) - paged_bytes(value)
    return size
