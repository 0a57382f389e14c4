"""The index of a NUMERIC field."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from operator import itemgetter
from typing import Any

from raftkv.indexes.collection import RANKS, AfterAllKeys, SortedIndex
from raftkv.indexes.fields.base import FieldIndex, InvalidValueError, scalars
from raftkv.indexes.schema import Field, parse_number


class NumericIndex(FieldIndex):
    """A NUMERIC field. Its values are doubles."""

    def __init__(self, field: Field) -> None:
        super().__init__(field)
        self._sorted = SortedIndex()

    def size_of(self, values: Sequence[float]) -> int:
        return 16 * len(values)

    def _from_hash(self, raw: bytes) -> Sequence[float]:
        number = parse_number(raw)
        if number is None:
            raise InvalidValueError("not a number")
        return (number,)

    def _from_json(self, found: list[Any]) -> Sequence[float]:
        values = scalars(found)
        if not {int, float}.issuperset(map(type, values)):
            raise InvalidValueError("not a number")
        return [*map(float, values)]

    def set_values(self, key: bytes, values: Sequence[float]) -> None:
        self._sorted.set_values(key, values)
        self.document_bytes = self._sorted.memory

    def has(self, key: bytes) -> bool:
        return key in self._sorted.by_key

    def sort_value(self, key: bytes, load: Callable[[bytes], Any]) -> float | None:  # noqa: ARG002 -- an override
        entries = self._sorted.by_key.get(key)
        return None if entries is None else float(entries[0][1])

    def values_of(self, key: bytes) -> tuple[float, ...]:
        """Return the distinct values of a document."""
        return tuple([float(value) for _, value, _ in self._sorted.by_key.get(key, ())])

    def between(self, low: float, high: float) -> Iterator[bytes]:
        """Return the key of each value in a range, ordered by value and key."""
        start, stop = self._position(low, after=False), self._position(high, after=True)
        return map(itemgetter(2), self._sorted.entries.islice(start, stop))

    def count_between(self, low: float, high: float) -> int:
        """Return the number of values in a range."""
        return max(0, self._position(high, after=True) - self._position(low, after=False))

    def _position(self, value: float, *, after: bool) -> int:
        rank = RANKS[float]
        return int(self._sorted.entries.bisect_left((rank, value, AfterAllKeys()) if after else (rank, value)))
