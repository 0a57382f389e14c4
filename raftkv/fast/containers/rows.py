"""What hashes and sorted sets share in Python: a dict that finds its names by CRC-32, for HSCAN and ZSCAN."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import chain
from typing import Final, TypeVar
from zlib import crc32

from raftkv.fast.containers.undoable import Undoable

_Value = TypeVar("_Value")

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


class Rows(dict[bytes, _Value], Undoable):
    """A dict whose owner calls :meth:`index_names` before it adds names.

    The first query of a large dict builds an index. That is a cache: no reply depends on it, and it is dropped once the
    dict has doubled or halved.
    """

    __slots__ = ("_crc_index",)
    _crc_index: _CrcIndex

    def index_names(self, names: Iterable[bytes]) -> None:
        """Add those names to the index that are not in the dict yet."""
        if (index := getattr(self, "_crc_index", None)) is not None:
            index.add([name for name in names if name not in self])
            if index.count > 2 * index.built_for:
                del self._crc_index

    def _snapshot(self) -> dict[bytes, _Value]:
        return dict(self)

    def _restore(self, snapshot: dict[bytes, _Value], /) -> None:
        self.clear()
        self.index_names(snapshot)
        dict.update(self, snapshot)

    def names_by_crc(self, low: int, high: int) -> list[bytes]:
        """Return the names whose CRC-32 is at least ``low`` and below ``high``, in no particular order."""
        if hasattr(self, "_crc_index") and 2 * len(self) < self._crc_index.built_for:
            del self._crc_index
        if len(self) <= UNINDEXED_MAX:
            return [name for name in self if low <= crc32(name) < high]
        if not hasattr(self, "_crc_index"):
            self._crc_index = _CrcIndex(self)
        return [name for name in self._crc_index.candidates(low, high) if low <= crc32(name) < high and name in self]
