"""What hashes and sorted sets share in Python: a dict that finds its names by CRC-32, for HSCAN and ZSCAN."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from itertools import chain
from typing import Any, Final, TypeVar
from zlib import crc32

from raftkv.fast.containers.positions import Positions
from raftkv.fast.containers.undoable import UNDO_SLOTS, Undoable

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
    """A dict that may be changed only through :meth:`set_row`, :meth:`pop` and :meth:`popitem`.

    The first query of a large dict builds an index. That is a cache: no reply depends on it, and it is dropped once the
    dict has doubled or halved.
    """

    __slots__ = (*UNDO_SLOTS, "_crc_index", "_positions")

    def __init__(self, rows: Mapping[bytes, _Value] | Iterable[tuple[bytes, _Value]] = (), /) -> None:
        super().__init__(rows)
        self._log = None
        self._crc_index: _CrcIndex | None = None
        self._positions: Positions | None = None

    def __sizeof__(self) -> int:
        return super().__sizeof__() + (0 if self._positions is None else self._positions.__sizeof__())

    def set_row(self, name: bytes, value: _Value) -> None:
        if name not in self:
            self._note(self._drop, name)
            self._index_name(name)
            if self._positions is not None:
                self._positions.append(name)
        elif self._log is not None:
            self._note(self.__setitem__, name, self[name])
        self[name] = value

    def pop(self, name: bytes, /, *default: Any) -> Any:
        if self._log is not None and name in self:
            if self._positions is None:
                self._positions = Positions(self)
            self._note(self._put_back, name, self[name], self._positions[name])
        return self._drop(name, *default)

    def popitem(self) -> tuple[bytes, _Value]:
        if self._log is not None and self:
            name = next(reversed(self))
            return name, Rows.pop(self, name)
        name, value = super().popitem()
        self._drop(name, None)
        return name, value

    def _drop(self, name: bytes, *default: Any) -> Any:
        if self._positions is not None:
            self._positions.pop(name, None)
        return super().pop(name, *default)

    # ---------------------------------------------------------------- undo
    def _put_back(self, name: bytes, value: _Value, position: int) -> None:
        assert self._positions is not None
        self._positions.put_back(name, position)
        self._index_name(name)
        self[name] = value

    def _finish_undo(self) -> None:
        if self._positions is not None:
            self._positions.sort(self)

    def _snapshot(self) -> tuple[dict[bytes, _Value], Positions | None]:
        return dict(self), None if self._positions is None else self._positions.copy()

    def _restore(self, snapshot: tuple[dict[bytes, _Value], Positions | None], /) -> None:
        rows, self._positions = snapshot
        self._crc_index = None
        self.clear()
        super().update(rows)

    # ---------------------------------------------------------------- by CRC-32
    def _index_name(self, name: bytes) -> None:
        if (index := self._crc_index) is not None:
            index.add((name,))
            if index.count > 2 * index.built_for:
                self._crc_index = None

    def names_by_crc(self, low: int, high: int) -> list[bytes]:
        """Return the names whose CRC-32 is at least ``low`` and below ``high``, in no particular order."""
        if self._crc_index is not None and 2 * len(self) < self._crc_index.built_for:
            self._crc_index = None
        if len(self) <= UNINDEXED_MAX:
            return [name for name in self if low <= crc32(name) < high]
        if self._crc_index is None:
            self._crc_index = _CrcIndex(self)
        return [name for name in self._crc_index.candidates(low, high) if low <= crc32(name) < high and name in self]
