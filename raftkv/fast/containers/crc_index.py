"""How the containers in Python find their names by CRC-32, for HSCAN, SSCAN and ZSCAN."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import chain
from typing import TYPE_CHECKING, Final, cast
from zlib import crc32

UNINDEXED_MAX: Final = 256
"""Up to this size, a query hashes every name."""
_BUCKET_NAMES: Final = 16


class _CrcIndex:
    """Names in buckets by the leading bits of their CRC-32. Removed names stay in it, so a name can occur twice."""

    __slots__ = ("_buckets", "_shift", "built_for", "count")

    def __init__(self, names: Collection[bytes]) -> None:
        bits = (len(names) // _BUCKET_NAMES).bit_length()
        self._shift = 32 - bits
        self._buckets: list[list[bytes]] = [[] for _ in range(1 << bits)]
        self.built_for, self.count = len(names), 0
        self.add(names)

    def add(self, names: Collection[bytes]) -> None:
        for name in names:
            self._buckets[crc32(name) >> self._shift].append(name)
        self.count += len(names)

    def candidates(self, low: int, high: int) -> Iterable[bytes]:
        return dict.fromkeys(chain.from_iterable(self._buckets[low >> self._shift : (high >> self._shift) + 1]))


class CrcIndexed:
    """The base class of a collection that calls :meth:`_index_name` for every name that it gains.

    The first query of a large collection builds an index. That is a cache: no reply depends on it, and it is dropped
    once the collection has doubled or halved.
    """

    if not TYPE_CHECKING:  # each subclass declares ``_crc_index``, because a dict allows no second base with slots
        __slots__ = ()

    _crc_index: _CrcIndex | None

    def _index_name(self, name: bytes) -> None:
        if (index := self._crc_index) is not None:
            index.add((name,))
            if index.count > 2 * index.built_for:
                self._crc_index = None

    def names_by_crc(self, low: int, high: int) -> list[bytes]:
        """Return the names whose CRC-32 is at least ``low`` and below ``high``, in no particular order."""
        names = cast("Collection[bytes]", self)
        if self._crc_index is not None and 2 * len(names) < self._crc_index.built_for:
            self._crc_index = None
        if len(names) <= UNINDEXED_MAX:
            return [name for name in names if low <= crc32(name) < high]
        if self._crc_index is None:
            self._crc_index = _CrcIndex(names)
        return [name for name in self._crc_index.candidates(low, high) if low <= crc32(name) < high and name in names]
