"""A scalable Bloom filter (Almeida et al., 2007).

It is a chain of sub-filters. When the newest is full, a larger one with half its error rate is added, so that the sum of
all error rates stays below the requested one. The header is the first chunk of Redis's BF.SCANDUMP.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Sequence
from functools import lru_cache
from typing import Final, NamedTuple, Self

from raftkv.fast import murmur
from raftkv.store.probabilistic.hashing import Murmur2
from raftkv.store.probabilistic.pages import OFFSET_MASK, PAGE_BITS
from raftkv.store.probabilistic.sketch import Sketch, logarithm, require
from raftkv.util.undo import UndoLog

EXACT_SIZE: Final = 1
WIDE_HASH: Final = 4
NONSCALING: Final = 8
"""The option flags of a filter. Only old releases of RedisBloom made filters that lack the first two."""
TIGHTENING: Final = 0.5
FILTERS_MAX: Final = 1100
"""A bound on the sub-filters and on their hash functions: a double cannot be halved more often."""
_CAPACITY_MAX: Final = 2**40
_LN2: Final = 0.693147180559945
_LN2_SQUARED: Final = 0.480453013918201
"""Redis rounds these two constants in the same way."""
_WIDE_SEED: Final = 0xC6A4A7935BD1E995
_NARROW_HASH: Final = Murmur2([0x9747B28C])
_64_BITS: Final = 2**64 - 1
_PAGE_SHIFT: Final = PAGE_BITS + 3
_HEADER: Final = struct.Struct("<QIII")
_SUB_FILTER: Final = struct.Struct("<QQQddIQB")


class SubFilter(NamedTuple):
    """The dimensions of one sub-filter."""

    size: int
    bits: int
    error_rate: float
    bits_per_item: float
    hashes: int
    capacity: int
    bits_log2: int = 0
    """If not 0, the sub-filter uses two to this power of bits."""

    def is_valid(self) -> bool:
        """Return whether decoded dimensions are safe to use."""
        return (
            0 < self.bits <= 8 * self.size
            and 1 << self.bits_log2 <= 8 * self.size
            and 0 < self.error_rate < 1
            and 0 < self.bits_per_item < math.inf
            and 0 < self.hashes <= FILTERS_MAX
            and 0 < self.capacity <= _CAPACITY_MAX
        )


@lru_cache(maxsize=256)
def dimensions(capacity: int, error_rate: float) -> SubFilter:
    """Return the optimal sub-filter for a positive capacity and an error rate between 0 and 1."""
    bits_per_item = -logarithm(error_rate) / _LN2_SQUARED
    size = (max(int(capacity * bits_per_item), 1) + 63) // 64 * 8
    return SubFilter(size, 8 * size, error_rate, bits_per_item, math.ceil(_LN2 * bits_per_item), capacity)


class BloomFilter(Sketch):
    """A set that may report an absent item as present, but never the reverse."""

    __slots__ = ("_probes", "counts", "expansion", "filters", "options")

    def __init__(self, options: int, expansion: int, filters: Sequence[SubFilter], counts: Sequence[int]) -> None:
        """Create a filter whose bits are clear. Raises ValueError."""
        super().__init__()
        require(not options & ~(EXACT_SIZE | WIDE_HASH | NONSCALING), "it has unknown options")
        require(expansion < 2**32 and (expansion or options & NONSCALING), "its expansion is invalid")
        require(0 < len(filters) <= FILTERS_MAX, "the number of sub-filters is invalid")
        for sub, count in zip(filters, counts, strict=True):
            require(sub.bits_log2 < 64 and sub.is_valid() and count <= sub.capacity, "a sub-filter is invalid")
        self.options, self.expansion = options, expansion
        self.filters, self.counts = tuple(filters), list(counts)
        self._probes = sum(sub.hashes for sub in filters)
        self._add_tables(*(sub.size for sub in filters))

    def header(self) -> bytes:
        rows = [_HEADER.pack(sum(self.counts), len(self.filters), self.options, self.expansion)]
        rows += (_SUB_FILTER.pack(*sub[:2], n, *sub[2:]) for sub, n in zip(self.filters, self.counts, strict=True))
        return b"".join(rows)

    @classmethod
    def from_header(cls, header: bytes) -> Self:
        total, count, options, expansion = _HEADER.unpack_from(header)
        require(count <= FILTERS_MAX and len(header) == _HEADER.size + count * _SUB_FILTER.size, "wrong header size")
        rows = list(_SUB_FILTER.iter_unpack(header[_HEADER.size :]))
        counts = [row[2] for row in rows]
        require(total == sum(counts), "its counts disagree")
        return cls(options, expansion, [SubFilter(*row[:2], *row[3:]) for row in rows], counts)

    def copy(self) -> Self:
        other = super().copy()
        other.counts = self.counts.copy()
        return other

    def save(self, log: UndoLog) -> bool:
        super().save(log)
        self.counts = self.counts.copy()
        return True

    def steps(self, item: bytes) -> int:
        """Return the most work that adding or finding an item takes."""
        return 10 + self._probes + (len(item) >> 6 if self.options & WIDE_HASH else 20 + len(item))

    def hash(self, item: bytes) -> tuple[int, int]:
        """Return the start and the stride of an item's bit positions."""
        if self.options & WIDE_HASH:
            start = murmur(item, _WIDE_SEED)
            return start, murmur(item, start)
        (start,) = _NARROW_HASH(item)
        return start, Murmur2([start])(item)[0]

    def contains(self, start: int, stride: int) -> bool:
        """Return whether some sub-filter has all the bits of a hashed item."""
        for number in range(len(self.filters) - 1, -1, -1):
            _, bits, _, _, hashes, _, bits_log2 = self.filters[number]
            pages, modulus, position = self.tables[number].pages, 1 << bits_log2 if bits_log2 else bits, start
            for _ in range(hashes):
                bit = position % modulus
                if not pages[bit >> _PAGE_SHIFT][bit >> 3 & OFFSET_MASK] >> (bit & 7) & 1:
                    break
                position = position + stride & _64_BITS
            else:
                return True
        return False

    @property
    def is_full(self) -> bool:
        """Whether the newest sub-filter has reached its capacity."""
        return self.counts[-1] >= self.filters[-1].capacity

    def next_filter(self) -> SubFilter | None:
        """Return the sub-filter to add when this filter is full, or None if the error rate cannot be tightened."""
        newest = self.filters[-1]
        error_rate = newest.error_rate * TIGHTENING
        is_possible = error_rate > 0 and len(self.filters) < FILTERS_MAX
        return dimensions(newest.capacity * self.expansion, error_rate) if is_possible else None

    def grow(self, sub: SubFilter) -> None:
        """Add the result of :meth:`next_filter`."""
        self._add_tables(sub.size)
        self.filters += (sub,)
        self.counts.append(0)
        self._probes += sub.hashes

    def insert(self, start: int, stride: int) -> None:
        """Add a hashed item that is not present. The filter must not be full."""
        _, bits, _, _, hashes, _, bits_log2 = self.filters[-1]
        writable, modulus = self.tables[-1].writable, 1 << bits_log2 if bits_log2 else bits
        for _ in range(hashes):
            bit = start % modulus
            writable(bit >> 3)[bit >> 3 & OFFSET_MASK] |= 1 << (bit & 7)
            start = start + stride & _64_BITS
        self.counts[-1] += 1
