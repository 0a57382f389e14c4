"""A count-min sketch (Cormode and Muthukrishnan, 2005): rows of 32-bit counters, with one hash function per row."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final, Self

from raftkv.fast import plain_numbers, sum_counters
from raftkv.store.probabilistic.hashing import row_hashes
from raftkv.store.probabilistic.pages import OFFSET_MASK, PAGE_BITS, PAGE_BYTES, Pages
from raftkv.store.probabilistic.sketch import COUNTER_MAX, DEPTH_MAX, Sketch, require
from raftkv.work import WorkBudget

COUNTER: Final = struct.Struct("<I")
TOTAL_MAX: Final = 2**63 - 1
_HEADER: Final = struct.Struct("<QQQ")


class CountMinSketch(Sketch):
    """Estimates how often each item has occurred. An estimate is never too low."""

    __slots__ = ("depth", "total", "width")

    def __init__(self, width: int, depth: int, total: int = 0) -> None:
        """Create a sketch whose counters are zero. Raises ValueError."""
        super().__init__()
        require(width and 0 < depth <= DEPTH_MAX, "its dimensions are invalid")
        self.width, self.depth, self.total = width, depth, min(total, TOTAL_MAX)
        self._add_tables(COUNTER.size * width * depth)

    def header(self) -> bytes:
        return _HEADER.pack(self.width, self.depth, self.total)

    @classmethod
    def from_header(cls, header: bytes) -> Self:
        return cls(*_HEADER.unpack(header))

    def steps(self, item: bytes) -> int:
        """Return the work of counting an item or looking it up."""
        return row_hashes(self.depth).steps(item) + 4 * self.depth

    def _positions(self, item: bytes) -> list[int]:
        width = self.width
        return [
            COUNTER.size * (row * width + hashed % width) for row, hashed in enumerate(row_hashes(self.depth)(item))
        ]

    def estimate(self, item: bytes) -> int:
        """Return the smallest of an item's counters."""
        pages = self.tables[0].pages
        return int(
            min(COUNTER.unpack_from(pages[at >> PAGE_BITS], at & OFFSET_MASK) for at in self._positions(item))[0]
        )

    def increment(self, item: bytes, amount: int) -> int:
        """Add to an item's counters, which stop at their maximum, and return its new estimate."""
        smallest = COUNTER_MAX
        for at in self._positions(item):
            page = self.tables[0].writable(at)
            count = min(COUNTER.unpack_from(page, at & OFFSET_MASK)[0] + amount, COUNTER_MAX)
            COUNTER.pack_into(page, at & OFFSET_MASK, count)
            smallest = min(smallest, count)
        self.total = min(self.total + amount, TOTAL_MAX)
        return smallest

    def merge(self, sources: Sequence[tuple[CountMinSketch, int]], work: WorkBudget) -> None:
        """Become the weighted sum of sketches of the same dimensions, which may include this one.

        Raises OverflowError if a counter would be out of range, or CommandError, with nothing changed.
        """
        fits_64_bits = sum(abs(weight) for _, weight in sources) < 2**31
        work.spend((len(sources) + 2) * (50 + self.width * self.depth // (32 if fits_64_bits else 1)))
        total = sum(source.total * weight for source, weight in sources)
        if not 0 <= total <= TOTAL_MAX:
            raise OverflowError
        merged = Pages(self.tables[0].size)
        add = sum_counters if fits_64_bits else plain_numbers.sum_counters
        for number, page in enumerate(merged.pages):
            pages = [(source.tables[0].pages[number], weight) for source, weight in sources]
            merged.write(number * PAGE_BYTES, add(len(page) // COUNTER.size, pages))
        self.tables, self.total = [merged], total
