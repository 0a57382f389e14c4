"""What hashes and sorted sets share in Python: a dict that can undo its changes, and finds its names by CRC-32."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, TypeVar

from raftkv.fast.containers.crc_index import CrcIndexed
from raftkv.fast.containers.positions import Positions
from raftkv.fast.containers.undoable import UNDO_SLOTS, Undoable

_Value = TypeVar("_Value")


class Rows(dict[bytes, _Value], Undoable, CrcIndexed):
    """A dict that may be changed only through :meth:`set_row`, :meth:`pop` and :meth:`popitem`."""

    __slots__ = (*UNDO_SLOTS, "_crc_index", "_positions")

    def __init__(self, rows: Mapping[bytes, _Value] | Iterable[tuple[bytes, _Value]] = (), /) -> None:
        super().__init__(rows)
        self._log = None
        self._crc_index = None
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
