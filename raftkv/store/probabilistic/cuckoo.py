"""A cuckoo filter (Fan et al., 2014) that grows by adding sub-filters.

An item is a one-byte fingerprint in either of two buckets, and 0 marks a free slot. Each bucket follows from the other
and the fingerprint, so a fingerprint can move without its item. The header is the first chunk of Redis's CF.SCANDUMP.
"""

from __future__ import annotations

import re
import struct
from typing import Final, Self

from raftkv.fast import murmur
from raftkv.store.probabilistic.pages import PAGE_BYTES, Pages
from raftkv.store.probabilistic.sketch import BYTES_MAX, Sketch, require
from raftkv.work import WorkBudget

BUCKET_SIZE_MAX: Final = 255
ITERATIONS_MAX: Final = 65535
EXPANSION_MAX: Final = 32768
FILTERS_MAX: Final = 1024
_COUNT_MAX: Final = 2**62
"""The counts stop here, because a snapshot with higher ones would not load."""
_SCATTER: Final = 0x5BD1E995
_FILTER_STEPS: Final = 8
"""The work of looking at an item's two buckets in one sub-filter."""
_KICK_STEPS: Final = 10
_OCCUPIED: Final = re.compile(rb"[^\0]")
_HEADER: Final = struct.Struct("<QQQQHHH")


def power_of_two(number: int) -> int:
    """Round up to a power of two. Zero stays zero."""
    return number and 1 << (number - 1).bit_length()


def locate(item: bytes) -> tuple[int, int]:
    """Return an item's hash, which selects its first bucket, and its fingerprint."""
    hashed = murmur(item, 0)
    return hashed, hashed % 255 + 1


class CuckooFilter(Sketch):
    """A multiset that may report an absent item as present, and from which items can be deleted."""

    __slots__ = ("bucket_size", "buckets", "deletes", "expansion", "items", "iterations")

    def __init__(self, buckets: int, bucket_size: int, iterations: int, expansion: int) -> None:
        """Create a filter with one sub-filter of ``buckets`` buckets. Raises ValueError."""
        super().__init__()
        require(buckets and buckets == power_of_two(buckets), "the number of buckets is not a power of two")
        require(expansion <= EXPANSION_MAX and expansion == power_of_two(expansion), "its expansion is invalid")
        require(0 < bucket_size <= BUCKET_SIZE_MAX and 0 < iterations <= ITERATIONS_MAX, "its options are invalid")
        self.buckets, self.bucket_size, self.iterations, self.expansion = buckets, bucket_size, iterations, expansion
        self.items = self.deletes = 0
        self._add_tables(buckets * bucket_size)

    @classmethod
    def from_fields(cls, filters: int, buckets: int, items: int, deletes: int, *options: int) -> Self:
        """Return a filter with empty tables. ``options`` are the constructor's last three. Raises ValueError."""
        value = cls(buckets, *options)
        require(0 < filters <= (FILTERS_MAX if value.expansion else 1), "the number of sub-filters is invalid")
        require(max(items, deletes) <= _COUNT_MAX, "its counts are invalid")
        value.items, value.deletes = items, deletes
        sizes = [value.tables[0].size]
        while len(sizes) < filters and sizes[-1] <= BYTES_MAX:
            sizes.append(sizes[-1] * value.expansion)
        value._add_tables(*sizes[1:])
        return value

    def header(self) -> bytes:
        options = self.bucket_size, self.iterations, self.expansion
        return _HEADER.pack(self.items, self.buckets, self.deletes, len(self.tables), *options)

    @classmethod
    def from_header(cls, header: bytes) -> Self:
        items, buckets, deletes, filters, *options = _HEADER.unpack(header)
        return cls.from_fields(filters, buckets, items, deletes, *options)

    def steps(self, item: bytes) -> int:
        """Return the most work that finding an item or a free slot for it takes."""
        return 5 + _FILTER_STEPS * len(self.tables) + (len(item) >> 6)

    def _starts(self, table: Pages, hashed: int, fingerprint: int) -> tuple[int, int]:
        size = self.bucket_size
        mask = table.size // size - 1
        return (hashed & mask) * size, ((hashed ^ fingerprint * _SCATTER) & mask) * size

    def _find(self, table: Pages, hashed: int, fingerprint: int, wanted: int) -> int | None:
        """Return the position of the first slot that holds ``wanted`` in an item's two buckets."""
        for start in self._starts(table, hashed, fingerprint):
            if (slot := table.read(start, self.bucket_size).find(wanted)) >= 0:
                return start + slot
        return None

    def _replace(self, tables: list[Pages], hashed: int, fingerprint: int, old: int, new: int) -> bool:
        for table in tables:
            if (at := self._find(table, hashed, fingerprint, old)) is not None:
                table.put(at, new)
                return True
        return False

    def contains(self, hashed: int, fingerprint: int) -> bool:
        """Return whether an item's buckets hold its fingerprint."""
        return any(self._find(table, hashed, fingerprint, fingerprint) is not None for table in self.tables)

    def count(self, hashed: int, fingerprint: int) -> int:
        """Return how often an item's buckets hold its fingerprint."""
        return sum(
            table.read(start, self.bucket_size).count(fingerprint)
            for table in self.tables
            for start in self._starts(table, hashed, fingerprint)
        )

    def insert(self, hashed: int, fingerprint: int, work: WorkBudget) -> bool:
        """Add an item if there is room. Nothing changes if the result is False or CommandError is raised."""
        is_placed = self._replace(self.tables[::-1], hashed, fingerprint, 0, fingerprint)
        is_placed = is_placed or self._displace(hashed, fingerprint, work)
        self.items = min(self.items + is_placed, _COUNT_MAX)
        return is_placed

    def _displace(self, hashed: int, fingerprint: int, work: WorkBudget) -> bool:
        """Make room in the newest sub-filter by moving fingerprints to their other buckets."""
        table, size = self.tables[-1], self.bucket_size
        mask = table.size // size - 1
        bucket = hashed & mask
        moved: dict[int, int] = {}
        for iteration in range(self.iterations):
            work.spend(_KICK_STEPS)
            at = bucket * size + iteration % size
            moved[at], fingerprint = fingerprint, moved.get(at) or table.read(at, 1)[0]
            bucket = (bucket ^ fingerprint * _SCATTER) & mask
            if (slot := table.read(bucket * size, size).find(0)) >= 0:
                moved[bucket * size + slot] = fingerprint
                for at, byte in moved.items():
                    table.put(at, byte)
                return True
        return False

    @property
    def next_size(self) -> int:
        """The size of the sub-filter that :meth:`grow` would add, or 0 if the filter does not scale."""
        return self.tables[-1].size * self.expansion

    def grow(self) -> None:
        """Add a sub-filter."""
        self._add_tables(self.next_size)

    def delete(self, hashed: int, fingerprint: int) -> bool:
        """Remove one copy of an item's fingerprint, and return whether there was one."""
        if not self._replace(self.tables[::-1], hashed, fingerprint, fingerprint, 0):
            return False
        self.items = max(self.items - 1, 0)  # a loaded count may be too low
        self.deletes = min(self.deletes + 1, _COUNT_MAX)
        return True

    @property
    def needs_compaction(self) -> bool:
        """Whether enough items were deleted that the newest sub-filter may have become unnecessary."""
        return len(self.tables) > 1 and self.deletes > self.items * 0.1

    def compact(self, steps_max: int, *, thorough: bool) -> int:
        """Move fingerprints to older sub-filters, and drop the newest ones if they become empty. Return the steps.

        It stops after about ``steps_max`` steps and, unless ``thorough``, at the first sub-filter that has to stay.
        """
        steps = self.deletes = 0
        for number in range(len(self.tables) - 1, 0, -1):
            table, older, is_empty = self.tables[number], self.tables[:number], True
            for index, page in enumerate(table.pages):
                if (steps := steps + 5 + len(page) // 16) > steps_max:
                    return steps
                for found in _OCCUPIED.finditer(bytes(page)):
                    if (steps := steps + 5 + _FILTER_STEPS * number) > steps_max:
                        return steps
                    at, fingerprint = index * PAGE_BYTES + found.start(), found[0][0]
                    if self._replace(older, at // self.bucket_size, fingerprint, 0, fingerprint):
                        table.put(at, 0)
                    else:
                        is_empty = False
            if is_empty and table is self.tables[-1]:
                self._drop_table()
            elif not thorough:
                break
        return steps
