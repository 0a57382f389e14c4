"""Selects the few operations that explain a violation, including the writes of the values that were read."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from itertools import combinations
from typing import Any, Final

import msgspec

from chaos.history import NEVER, Operation
from chaos.report.results import OperationRecord, Violation

CHOSEN_MAX: Final = 7
"""The number of operations drawn for a violation, unless it has more witnesses than that."""


def add_writers(violations: Sequence[Violation], operations: Iterable[Operation]) -> tuple[Violation, ...]:
    """Return the violations with extra context: for each value that an offending operation returned, the operation that
    wrote that value. That write may be much earlier in the history.
    """
    missing: dict[tuple[str, str], Operation | None] = {}
    for violation in violations:
        if violation.of_transactions:
            continue
        here = {value for record in (*violation.witnesses, *violation.context) for value in _written(record.argument)}
        missing |= dict.fromkeys((violation.key, value) for value in observed_values(violation.witnesses) - here)
    keys = {key for key, _ in missing}
    for operation in operations:
        if operation.key in keys and operation.outcome != "fail":
            for value in _written(operation.argument):
                if (operation.key, value) in missing:
                    missing[operation.key, value] = operation
    completed = []
    for violation in violations:
        values = () if violation.of_transactions else sorted(observed_values(violation.witnesses))
        writers = (missing.get((violation.key, value)) for value in values)
        records = [_to_record(writer) for writer in writers if writer is not None]
        completed.append(msgspec.structs.replace(violation, context=(*records, *violation.context)))
    return tuple(completed)


def choose(violation: Violation) -> list[OperationRecord]:
    """Return the operations to draw for a violation, in invocation order: the operations that demonstrate it, the
    writes of the values that those returned, and the operations closest in time.
    """
    witnesses = violation.witnesses
    if violation.of_transactions:  # the checker of transactions names the writers itself
        return sorted(witnesses, key=lambda record: record.invoked)
    values = observed_values(witnesses)
    last_end = max(map(end, witnesses), default=math.inf)  # operations invoked later explain nothing
    others = sorted(
        (record for record in violation.context if record not in witnesses and record.invoked <= last_end),
        key=lambda record: min((_distance(record, other) for other in witnesses), default=0.0),
    )
    writers = [record for record in others if not values.isdisjoint(_written(record.argument))]
    near = (
        [record for record in others if record not in writers] if first_difference(witnesses) is None else []
    )  # two conflicting lists need no further context
    chosen = [*witnesses, *(writers + near)[: max(CHOSEN_MAX - len(witnesses), 0)]]
    return sorted(chosen, key=lambda record: record.invoked)


def observed_values(witnesses: Sequence[OperationRecord]) -> set[str]:
    """Return the ``repr`` of each value returned by ``witnesses``, the operations that demonstrate a violation.

    Of a list reply, only one element counts: the element at which the lists first differ, or else the last element.
    """
    at = first_difference(witnesses)
    values = set()
    for record in witnesses:
        if record.outcome == "ok" and isinstance(record.result, list):
            values |= {repr(value) for value in (record.result[-1:] if at is None else record.result[at : at + 1])}
        elif record.outcome == "ok" and record.result is not None:
            values.add(repr(record.result))
    return values


def first_difference(records: Iterable[OperationRecord]) -> int | None:
    """Return the first index at which two list reads differ, or None if each is a prefix of the next."""
    lists = [record.result for record in records if isinstance(record.result, list)]
    indexes = [
        next((at for at, (a, b) in enumerate(zip(one, other, strict=False)) if a != b), None)
        for one, other in combinations(lists, 2)
    ]
    return min((index for index in indexes if index is not None), default=None)


def end(one: OperationRecord) -> float:
    """Return the completion time, which is infinite for an indeterminate operation."""
    return math.inf if one.completed is None else one.completed


def _written(argument: Any) -> set[str]:
    """Return the values that an operation may have written: its argument, and the first item of a list argument."""
    if argument is None:
        return set()
    return {repr(argument), repr(argument[0])} if isinstance(argument, list) and argument else {repr(argument)}


def _distance(one: OperationRecord, other: OperationRecord) -> float:
    """Return the seconds between two operations, or 0 if they overlap."""
    return max(one.invoked - end(other), other.invoked - end(one), 0.0)


def _to_record(one: Operation) -> OperationRecord:
    return OperationRecord(
        process=one.process,
        action=one.action,
        key=one.key,
        model=one.model,
        argument=one.argument,
        outcome=one.outcome,
        result=one.result,
        invoked=one.invoked,
        completed=None if one.completed == NEVER else one.completed,
    )
