"""Lets a dict take back a removed key at its old place in the insertion order."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import count
from typing import Any


class Positions(dict[bytes, int]):
    """Ascending numbers for the keys of another dict, whose owner reports every key that it adds or removes.

    The owner creates this when it first needs a position, and then keeps it, so a position costs amortized O(1).
    """

    __slots__ = ("_is_sorted", "_numbers")

    def __init__(self, keys: Iterable[bytes]) -> None:
        self._numbers, self._is_sorted = count(), True
        super().__init__(zip(keys, self._numbers, strict=False))

    def copy(self) -> Positions:
        copied = Positions(())
        copied.update(self)
        copied._numbers = self._numbers
        return copied

    def append(self, key: bytes) -> None:
        self[key] = next(self._numbers)

    def put_back(self, key: bytes, position: int) -> None:
        """Give a key its old position. It takes that place at the next :meth:`sort`."""
        self[key], self._is_sorted = position, False

    def sort(self, rows: dict[bytes, Any]) -> None:
        """Reorder the other dict in place. This is O(n) if a key was put back, and otherwise free."""
        if not self._is_sorted:
            ordered = {key: rows[key] for key in sorted(rows, key=self.__getitem__)}
            dict.clear(rows)
            dict.update(rows, ordered)
            self._is_sorted = True
