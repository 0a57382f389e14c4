"""The steps of a pipeline. Each is charged for the values that it creates, so the work budget also bounds memory."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from itertools import product
from typing import Any, Final, NamedTuple, TypeAlias

from raftkv.commands.search.pipeline.reducers import Reducer
from raftkv.commands.search.pipeline.rows import ROW_STEPS, Batch, Row, key_of
from raftkv.indexes.expressions.parser import Expression
from raftkv.indexes.expressions.values import Value, size_of
from raftkv.work import BYTES_PER_UNIT, WorkBudget

Summary: TypeAlias = tuple[list[Value], list[Any]]
"""The values that identify a group, and each reducer's summary of some of its rows."""

_SORT_STEPS: Final = 2
_REDUCER_STEPS: Final = 4
"""The cost of one reducer for one group, besides a step for each row."""


def sort_rows(rows: list[Row], value_of: Callable[[Row], Value], work: WorkBudget, *, descending: bool) -> list[Row]:
    """Sort stably. Rows without a value come last in both directions."""
    work.spend(_SORT_STEPS * len(rows))
    ranked = [row for row in rows if value_of(row) is not None]
    ranked.sort(key=lambda row: key_of(value_of(row), work), reverse=descending)
    return ranked + [row for row in rows if value_of(row) is None]


class Apply(NamedTuple):
    """APPLY."""

    name: bytes
    expression: Expression

    def run(self, batch: Batch, work: WorkBudget) -> Batch:
        for row in batch.rows:
            row.values[self.name] = value = self.expression.evaluate(row.values, work)
            row.texts.pop(self.name, None)
            work.produce(1 + (len(self.name) + size_of(value)) // BYTES_PER_UNIT)
        return batch


class Filter(NamedTuple):
    """FILTER."""

    expression: Expression

    def run(self, batch: Batch, work: WorkBudget) -> Batch:
        rows = [row for row in batch.rows if self.expression.evaluate(row.values, work)]
        return Batch(batch.total if batch.is_page else len(rows), rows, batch.is_page)


class Page(NamedTuple):
    """SORTBY and LIMIT, which form one step, as in Redis."""

    order: tuple[tuple[bytes, bool], ...]
    """The names to sort by, each with whether it descends."""
    start: int
    size: int

    def run(self, batch: Batch, work: WorkBudget) -> Batch:
        return Batch(batch.total, self.leading(batch.rows, work)[self.start :], is_page=True)

    def leading(self, rows: list[Row], work: WorkBudget) -> list[Row]:
        """Return the rows up to the end of the page."""
        if not self.size:
            return []
        for name, descending in reversed(self.order):
            rows = sort_rows(rows, _getter(name), work, descending=descending)
        return rows[: self.start + self.size]


def _getter(name: bytes) -> Callable[[Row], Value]:
    """Return the value to sort by. Only a missing property comes last, while null sorts as the least number."""
    return lambda row: -math.inf if (value := row.values.get(name)) is None and name in row.values else value


class Group(NamedTuple):
    """GROUPBY. A row with an array joins the group of each element. The groups are ordered by their values."""

    properties: tuple[bytes, ...]
    reducers: dict[bytes, Reducer]

    def run(self, batch: Batch, work: WorkBudget) -> Batch:
        return self.merge(self.summarize(batch.rows, work), work)

    def summarize(self, rows: list[Row], work: WorkBudget) -> list[Summary]:
        """Return a summary for each group among ``rows``."""
        groups: dict[tuple[Any, ...], tuple[list[Value], list[Row]]] = {}
        steps = 1 + len(self.properties) + len(self.reducers)
        names = sum(map(len, [*self.properties, *self.reducers]))
        for row in rows:
            values = [row.values.get(name) for name in self.properties]
            choices = [(value or [None]) if isinstance(value, list) else [value] for value in values]
            work.spend(steps * math.prod(map(len, choices)))
            for chosen in product(*choices):
                key = tuple([key_of(value, work) for value in chosen])
                if key not in groups:
                    size = names + size_of([*chosen])
                    work.produce(_REDUCER_STEPS * len(self.reducers) + size // BYTES_PER_UNIT)
                    groups[key] = [*chosen], []
                groups[key][1].append(row)
        return [(chosen, self._summaries(members, work)) for chosen, members in groups.values()]

    def _summaries(self, rows: list[Row], work: WorkBudget) -> list[Any]:
        summaries = []
        for reducer in self.reducers.values():
            summaries.append(reducer.summarize(rows, work))
            work.produce(size_of(summaries[-1]) // BYTES_PER_UNIT)
        return summaries

    def merge(self, summaries: Iterable[Summary], work: WorkBudget) -> Batch:
        """Return a row for each group, given all summaries of its rows."""
        groups: dict[tuple[Any, ...], tuple[list[Value], list[list[Any]]]] = {}
        for chosen, parts in summaries:
            work.spend(ROW_STEPS + len(chosen) + len(parts))
            groups.setdefault(tuple([key_of(value, work) for value in chosen]), (chosen, []))[1].append(parts)
        rows = []
        for position, key in enumerate(sorted(groups)):
            chosen, found = groups[key]
            values = dict(zip(self.properties, chosen, strict=True))
            for at, (name, reducer) in enumerate(self.reducers.items()):
                values[name] = reducer.result([parts[at] for parts in found], work)
            rows.append(Row(position.to_bytes(4), values))
        return Batch(len(rows), rows)


Step: TypeAlias = Apply | Filter | Page | Group
