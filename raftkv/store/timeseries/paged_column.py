"""The timestamps or the values of a chunk of samples that is on disk (:mod:`raftkv.store.pages`)."""

from __future__ import annotations

from array import array
from functools import partial
from typing import Any

from raftkv.store.pages import Page, Pager


class PagedColumn(Page):
    """Can be indexed and sliced like the array that it holds. Its first and last numbers need no read."""

    __slots__ = ("_first", "_last", "typecode")

    def __init__(self, pager: Pager, column: array[Any]) -> None:
        super().__init__(pager, column.tobytes())
        self._first, self._last, self.typecode = column[0], column[-1], column.typecode

    def __len__(self) -> int:
        return len(self.record) // 8

    def __getitem__(self, at: Any) -> Any:
        if at in (0, -1):
            return self._last if at else self._first
        return self.decoded(partial(array, self.typecode))[at]
