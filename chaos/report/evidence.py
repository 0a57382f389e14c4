"""Selects the few operations that explain a violation, including the writes of the values that were read."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from itertools import combinations
from typing import Any, Final

import msgspec

from chaos.history import NEVER, Operation
from chaos.report.results import Deed, Violation

CHOSEN_MAX: Final = 7
"""The number of operations drawn for a violation, unless it has more witnesses than that."""


def add_writers(violations: Sequence[Violation], operations: Iterable[Operation]) -> tuple[Violation, ...]:
    """Add to each violation the writes of the values that its witnesses returned, which may be much earlier in the
    history.
    """
    missing: dict[tuple[str, str], Operation | None] = {}
    for one in violations:
        here = {value for deed in (*one.witnesses, *one.context) for value in _written(deed.argument)}
        missing |= dict.fromkeys((one.key, value) for value in told(one.witnesses) - here)
    keys = {key for key, _ in missing}
    for operation in operations:
        if operation.key in keys and operation.outcome != "fail":
            for value in _written(operation.argument):
                if (operation.key, value) in missing:
                    missing[operation.key, value] = operation
    completed = []
    for one in violations:
        writers = (missing.get((one.key, value)) for value in sorted(told(one.witnesses)))
        deeds = [_deed(writer) for writer in writers if writer is not None]
        completed.append(msgspec.structs.replace(one, context=(*deeds, *one.context)))
    return tuple(completed)


def choose(violation: Violation) -> list[Deed]:
    """Return the witnesses, the writes of the values that they returned, and the nearest operations, in invocation
    order.
    """
    witnesses = violation.witnesses
    values = told(witnesses)
    over = max(map(end, witnesses), default=math.inf)  # operations invoked later explain nothing
    others = sorted(
        (one for one in violation.context if one not in witnesses and one.invoked <= over),
        key=lambda one: min((_apart(one, other) for other in witnesses), default=0.0),
    )
    writers = [one for one in others if not values.isdisjoint(_written(one.argument))]
    near = [one for one in others if one not in writers] if turning(witnesses) is None else []  # two conflicting lists need no further context
    chosen = [*witnesses, *(writers + near)[: max(CHOSEN_MAX - len(witnesses), 0)]]
    return sorted(chosen, key=lambda one: one.invoked)


def told(witnesses: Sequence[Deed]) -> set[str]:
    """Return the relevant values in the witnesses' replies.

    For a list, that is the element where it first differs from another list, or else its last element.
    """
    at = turning(witnesses)
    values = set()
    for one in witnesses:
        if one.outcome == "ok" and isinstance(one.result, list):
            values |= {repr(value) for value in (one.result[-1:] if at is None else one.result[at : at + 1])}
        elif one.outcome == "ok" and one.result is not None:
            values.add(repr(one.result))
    return values


def turning(deeds: Iterable[Deed]) -> int | None:
    """Return the first index at which two list reads differ, or None if each is a prefix of the next."""
    lists = [one.result for one in deeds if isinstance(one.result, list)]
    places = [
        next((at for at, (a, b) in enumerate(zip(one, other, strict=False)) if a != b), None)
        for one, other in combinations(lists, 2)
    ]
    return min((place for place in places if place is not None), default=None)


def end(one: Deed) -> float:
    """Return the completion time, which is infinite for an indeterminate operation."""
    return math.inf if one.completed is None else one.completed


def _written(argument: Any) -> set[str]:
    """Return the values that an operation may have written: its argument, and the first item of a list argument."""
    if argument is None:
        return set()
    return {repr(argument), repr(argument[0])} if isinstance(argument, list) and argument else {repr(argument)}


def _apart(one: Deed, other: Deed) -> float:
    """Return the seconds between two operations, or 0 if they overlap."""
    return max(one.invoked - end(other), other.invoked - end(one), 0.0)


def _deed(one: Operation) -> Deed:
    return Deed(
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
