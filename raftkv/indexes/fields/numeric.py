"""The index of a NUMERIC field."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from operator import itemgetter
from typing import Any, Final

from raftkv.indexes.collection import RANKS, AfterAllKeys, SortedIndex
from raftkv.indexes.fields.base import FieldIndex, InvalidValueError, scalars
from raftkv.indexes.numbering import Column, Numbering, Numbers, take
from raftkv.indexes.schema import Field, parse_number
from raftkv.work import WorkBudget

_COMPARISONS_PER_STEP: Final = 64
_ENTRIES_PER_STEP: Final = 4


class NumericIndex(FieldIndex):
    """A NUMERIC field. Its values are doubles."""

    def __init__(self, field: Field, numbering: Numbering) -> None:
        super().__init__(field)
        self._numbering = numbering
        self.ranks: Column = numbering.column("d", math.nan)
        self._several: set[bytes] = set()
        """The documents with more than one value."""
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
        self.ranks[self._numbering.numbers[key]] = values[0] if values else math.nan
        if len(self._sorted.by_key.get(key, ())) > 1:
            self._several.add(key)
        else:
            self._several.discard(key)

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

    def in_range(self, low: float, high: float, within: Numbers | None, work: WorkBudget) -> Numbers:
        """Return the documents with a value in a range. Those outside ``within`` may be left out."""
        numbering, count = self._numbering, self.count_between(low, high)
        candidates = len(numbering.numbers if within is None else within)
        scan_steps = candidates // _COMPARISONS_PER_STEP + (2 * candidates if self._several else 0)
        work.spend(min(scan_steps, count // _ENTRIES_PER_STEP))
        if count // _ENTRIES_PER_STEP <= scan_steps:
            return numbering.numbers_of({*self.between(low, high)})
        within = numbering.all() if within is None else within
        if not self._several:
            values = take(self.ranks, within)
            return within.compress((low <= values) & (values <= high))
        entries = {key: self._sorted.by_key.get(key, ()) for key in numbering.keys_of(within)}
        work.spend(sum(map(len, entries.values())) // _ENTRIES_PER_STEP)
        return numbering.numbers_of(
            [key for key, own in entries.items() if any(low <= item[1] <= high for item in own)]
        )

    def count_between(self, low: float, high: float) -> int:
        """Return the number of values in a range."""
        return max(0, self._position(high, after=True) - self._position(low, after=False))

    def _position(self, value: float, *, after: bool) -> int:
        rank = RANKS[float]
        return int(self._sorted.entries.bisect_left((rank, value, AfterAllKeys()) if after else (rank, value)))
