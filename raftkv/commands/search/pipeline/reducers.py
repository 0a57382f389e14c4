"""The functions of REDUCE.

Each has two halves, so that shards need not send their rows: one summarizes some rows of a group, and the other computes
the result from all summaries. A single node makes one summary. No result depends on how the rows were divided, except
for the last bits of a standard deviation.
"""

from __future__ import annotations

import heapq
import math
from abc import ABC, abstractmethod
from collections.abc import Iterable
from itertools import chain
from operator import itemgetter
from typing import Any, Final

from xxhash import xxh3_64_intdigest

from raftkv.commands.args import parse_int, printable_arg
from raftkv.commands.search.pipeline.rows import Row, key_of
from raftkv.errors import module_error
from raftkv.indexes.expressions.values import Value, to_number
from raftkv.rules import versioned
from raftkv.work import WorkBudget

SAMPLE_MAX: Final = 1000


class Reducer(ABC):
    """One REDUCE clause. The constructor raises CommandError."""

    arguments: tuple[int, ...] = (1,)
    """The permitted numbers of arguments."""

    def __init__(self, name: bytes, args: list[bytes]) -> None:
        if len(args) not in self.arguments:
            if name == b"COUNT":
                raise module_error("Count accepts 0 values only")
            problem = "Missing" if len(args) < max(self.arguments) else "Too many"
            raise module_error(f"{problem} arguments for {name.decode()}")
        self.name = name
        self.properties = [arg.removeprefix(b"@") for arg in args[:1]]
        """The names that it reads."""

    @abstractmethod
    def summarize(self, rows: list[Row], work: WorkBudget) -> Any:
        """Return a summary of one or more rows, which MessagePack can encode."""

    @abstractmethod
    def result(self, summaries: list[Any], work: WorkBudget) -> Value:
        """Return the value for a group."""

    def _numbers(self, rows: list[Row]) -> list[float]:
        """Return the values that are numbers or spell one."""
        name = self.properties[0]
        numbers = [to_number(row.values.get(name)) for row in rows]
        return [number for number in numbers if number is not None and not math.isnan(number)]


def _add(numbers: list[float]) -> float:
    """Return the correctly rounded sum, which does not depend on the order."""
    try:
        return math.fsum(numbers)
    except ValueError:  # both infinities
        return math.nan
    except OverflowError:
        return _add([number * 2.0**-64 for number in numbers]) * 2.0**64


@versioned
def _without_numbers(name: bytes, _version: int) -> float:
    """Return the statistic of a group that has no number. Summaries leave it out, since another shard may have one."""
    return {b"MIN": math.inf, b"MAX": -math.inf}.get(name, math.nan)


class _Count(Reducer):
    arguments = (0,)

    def summarize(self, rows: list[Row], _work: WorkBudget) -> Any:
        return len(rows)

    def result(self, summaries: list[Any], _work: WorkBudget) -> Value:
        return float(sum(summaries))


class _Sum(Reducer):
    """SUM and AVG. A summary also has the rounding error of its sum."""

    def summarize(self, rows: list[Row], _work: WorkBudget) -> Any:
        total = _add(numbers := self._numbers(rows))
        return len(numbers), total, _add([*numbers, -total]) if math.isfinite(total) else 0.0

    def result(self, summaries: list[Any], work: WorkBudget) -> Value:
        if not (count := sum(map(itemgetter(0), summaries))):
            return _without_numbers(self.name, work.version)
        total = _add([part for _, *parts in summaries for part in parts])
        return total / count if self.name == b"AVG" else total


class _Extreme(Reducer):
    """MIN and MAX."""

    def summarize(self, rows: list[Row], work: WorkBudget) -> Any:
        numbers = self._numbers(rows)
        return [self.result([numbers], work)] if numbers else []

    def result(self, summaries: list[Any], work: WorkBudget) -> Value:
        if not any(summaries):
            return _without_numbers(self.name, work.version)
        return float((min if self.name == b"MIN" else max)(chain.from_iterable(summaries)))


class _Deviation(Reducer):
    """STDDEV, of a sample. A summary is the count, the mean and the sum of the squared differences from it."""

    def summarize(self, rows: list[Row], _work: WorkBudget) -> Any:
        numbers = self._numbers(rows)
        mean = _add(numbers) / max(len(numbers), 1)
        return len(numbers), mean, _add([(number - mean) * (number - mean) for number in numbers])

    def result(self, summaries: list[Any], _work: WorkBudget) -> Value:
        total = sum(map(itemgetter(0), summaries))
        if total < 2:
            return 0.0
        origin = max(summaries, key=itemgetter(0))[1]  # small offsets from it lose less precision than the means
        offsets = [(count, mean - origin) for count, mean, _ in summaries if count]
        shift = _add([count * offset for count, offset in offsets]) / total
        between = [count * (offset - shift) * (offset - shift) for count, offset in offsets]
        return math.sqrt(_add([*between, *map(itemgetter(2), summaries)]) / (total - 1))


class _Quantile(Reducer):
    """QUANTILE, which is exact, so the resolution in the third argument has no effect."""

    arguments = (2, 3)

    def __init__(self, name: bytes, args: list[bytes]) -> None:
        super().__init__(name, args)
        share = to_number(args[1])
        if share is None or not 0 <= share <= 1:
            raise module_error("Percentage must be between 0.0 and 1.0")
        if args[2:]:
            parse_int(args[2], "Invalid resolution", low=1, high=SAMPLE_MAX)
        self._share = share

    def summarize(self, rows: list[Row], _work: WorkBudget) -> Any:
        return self._numbers(rows)

    def result(self, summaries: list[Any], work: WorkBudget) -> Value:
        numbers: list[float] = sorted(chain.from_iterable(summaries))
        if not numbers:
            return _without_numbers(self.name, work.version)
        return numbers[max(math.ceil(self._share * len(numbers)) - 1, 0)]


def _distinct(values: Iterable[Value], work: WorkBudget) -> list[Value]:
    found = {key_of(value, work): value for value in values if value is not None}
    return [found[key] for key in sorted(found)]


class _Distinct(Reducer):
    """TOLIST, COUNT_DISTINCT and COUNT_DISTINCTISH, which is exact too."""

    def summarize(self, rows: list[Row], work: WorkBudget) -> Any:
        return _distinct([row.values.get(self.properties[0]) for row in rows], work)

    def result(self, summaries: list[Any], work: WorkBudget) -> Value:
        values = _distinct(chain.from_iterable(summaries), work) if summaries[1:] else summaries[0]
        return values if self.name == b"TOLIST" else float(len(values))


class _First(Reducer):
    """FIRST_VALUE. A summary is the key of the first row, the value that it is ordered by, and its value."""

    arguments = (1, 3, 4)

    def __init__(self, name: bytes, args: list[bytes]) -> None:
        super().__init__(name, args)
        words = [*map(bytes.upper, args[1::2])]
        if words not in ([], [b"BY"], [b"BY", b"ASC"], [b"BY", b"DESC"]):
            raise module_error("Bad arguments for FIRST_VALUE: expected property [BY property [ASC | DESC]]")
        self.properties += [arg.removeprefix(b"@") for arg in args[2:3]]
        self._choose = max if b"DESC" in words else min

    def summarize(self, rows: list[Row], work: WorkBudget) -> Any:
        name, by = self.properties[0], self.properties[1:]
        candidates = [(row.key, row.values.get(by[0]) if by else None, row.values.get(name)) for row in rows]
        return self._first(candidates, work)

    def result(self, summaries: list[Any], work: WorkBudget) -> Value:
        value: Value = self._first(sorted(summaries, key=itemgetter(0)), work)[2]
        return value

    def _first(self, candidates: list[Any], work: WorkBudget) -> Any:
        ranked = [candidate for candidate in candidates if candidate[1] is not None]
        return self._choose(ranked, key=lambda candidate: key_of(candidate[1], work), default=candidates[0])


class _Sample(Reducer):
    """RANDOM_SAMPLE. It takes the rows whose keys have the lowest hashes, so every replica draws the same."""

    arguments = (2,)

    def __init__(self, name: bytes, args: list[bytes]) -> None:
        super().__init__(name, args)
        self._size = parse_int(args[1], "Bad arguments for <sample size>: expected a whole number", low=0)
        if self._size > SAMPLE_MAX:
            raise module_error(f"Sample size too large, the most is {SAMPLE_MAX}")

    def summarize(self, rows: list[Row], _work: WorkBudget) -> Any:
        name = self.properties[0]
        drawn = [(xxh3_64_intdigest(row.key), row.values[name]) for row in rows if name in row.values]
        return heapq.nsmallest(self._size, drawn, key=itemgetter(0))

    def result(self, summaries: list[Any], _work: WorkBudget) -> Value:
        return [value for _, value in heapq.nsmallest(self._size, chain.from_iterable(summaries), key=itemgetter(0))]


_REDUCERS: Final[dict[bytes, type[Reducer]]] = {
    b"AVG": _Sum,
    b"COUNT": _Count,
    b"COUNT_DISTINCT": _Distinct,
    b"COUNT_DISTINCTISH": _Distinct,
    b"FIRST_VALUE": _First,
    b"MAX": _Extreme,
    b"MIN": _Extreme,
    b"QUANTILE": _Quantile,
    b"RANDOM_SAMPLE": _Sample,
    b"STDDEV": _Deviation,
    b"SUM": _Sum,
    b"TOLIST": _Distinct,
}


def parse_reducer(name: bytes, args: list[bytes]) -> Reducer:
    """Return the reducer of a REDUCE clause. Raises CommandError."""
    if name.upper() not in _REDUCERS:
        raise module_error(f"No such reducer: {printable_arg(name)}")
    return _REDUCERS[name.upper()](name.upper(), args)
