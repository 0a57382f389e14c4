"""MurmurHash2, by Austin Appleby (public domain), for many seeds at once.

A sketch hashes each item with one seed per row. Each seed gets a 64-bit lane of one long integer, so that a single pass
over the item serves all rows.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

_FACTOR: Final = 0x5BD1E995
_32_BITS: Final = 2**32 - 1
_WORDS: Final = struct.Struct("<I").iter_unpack


class Murmur2:
    """Computes the 32-bit hashes of an item for a fixed list of seeds."""

    __slots__ = ("_lanes", "_mask", "_ones", "_seeds", "_word_steps")

    def __init__(self, seeds: Sequence[int]) -> None:
        self._lanes = struct.Struct(f"<{len(seeds)}Q")
        self._seeds = int.from_bytes(self._lanes.pack(*seeds), "little")
        self._ones = int.from_bytes(self._lanes.pack(*[1] * len(seeds)), "little")
        self._mask = self._ones * _32_BITS
        self._word_steps = 2 + len(seeds) // 12

    def steps(self, item: bytes) -> int:
        """Return the work of hashing an item."""
        return (len(item) // 4 + 4) * self._word_steps

    def __call__(self, item: bytes) -> tuple[int, ...]:
        ones, mask, whole = self._ones, self._mask, len(item) & ~3
        state = self._seeds ^ len(item) * ones
        for (read,) in _WORDS(item[:whole]):
            word = read * _FACTOR & _32_BITS
            state = state * _FACTOR & mask ^ ((word ^ word >> 24) * _FACTOR & _32_BITS) * ones
        if whole < len(item):
            state = (state ^ int.from_bytes(item[whole:], "little") * ones) * _FACTOR & mask
        state = ((state ^ state >> 13) & mask) * _FACTOR & mask
        return self._lanes.unpack(((state ^ state >> 15) & mask).to_bytes(self._lanes.size, "little"))


@lru_cache(maxsize=32)
def row_hashes(depth: int, *more_seeds: int) -> Murmur2:
    """Return the hash function whose seeds are the row numbers, followed by ``more_seeds``."""
    return Murmur2([*range(depth), *more_seeds])
