"""Checks a list with unique elements in an eventual database.

Actions: ``append(values)`` and ``prepend(values)`` may return the element that was at that end. ``pop`` returns an
element and ``remove(value)`` a count. ``replace([new, old])`` appends ``new``, removes ``old`` and returns the number
removed. ``clear`` returns the list that it deleted, and ``observe`` is a read that may be stale.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise

from chaos.checkers.convergence import final_reads
from chaos.checkers.eventual.replicas import divergence, unwritten
from chaos.checkers.linearizability import UndecidedError, Violation, has_duplicates
from chaos.history import Operation


def check_list(key: str, history: Sequence[Operation]) -> Iterator[Violation]:
    """Yield lost, resurrected, duplicated and reordered elements. Raise UndecidedError if there are no final reads."""
    reads = final_reads(history)
    yield from divergence(key, reads)
    read = reads[0]
    possible = [operation for operation in history if operation.outcome != "fail"]
    if has_duplicates(value for operation in possible for value in _pushed(operation)):
        raise UndecidedError("an element is pushed twice; this model needs unique elements")
    pushed = {value: operation for operation in possible for value in _pushed(operation)}
    removed = {value: operation for operation in possible if operation.outcome == "ok" for value in _removed(operation)}
    position: dict[str, int] = {}
    for index, value in enumerate(read.result):
        if position.setdefault(value, index) != index:
            yield Violation(key, f"{value!r} is in the list twice", (read,))
        elif value in removed:
            yield Violation(key, f"{value!r} was removed and reappeared", (removed[value], read))
    shown = [(operation, _observed(operation)) for operation in possible if operation.outcome == "ok"]
    yield from unwritten(
        key,
        ((operation, value) for operation, values in shown for value in values),
        ((operation, value) for value, operation in pushed.items()),
    )
    for operation, values in shown:
        if operation.result != read.result and has_duplicates(values):
            yield Violation(key, "a reply contains a duplicate element", (operation,))
    missing = {
        value: operation for value, operation in pushed.items() if operation.outcome == "ok" and value not in position
    }
    yield from _check_missing(
        key, {value: operation for value, operation in missing.items() if value not in removed}, possible, read
    )
    for operation in possible:
        for first, second in pairwise(value for value in _order(operation) if value in position):
            if position[first] > position[second]:
                yield Violation(key, f"{first!r} was before {second!r} and is now after it", (operation, read))
                break
        row = [position[value] for value in _pushed(operation) if value in position]
        if row and max(row) - min(row) >= len(row):
            yield Violation(key, "the elements of one push are interleaved with others", (operation, read))


def _check_missing(
    key: str, missing: dict[str, Operation], history: Sequence[Operation], read: Operation
) -> Iterator[Violation]:
    """Report lost list elements: those that were added successfully but are missing from the final read.

    A removal with an unknown outcome may have taken effect, so it excuses missing elements. An LREM excuses the element
    that it names, a pop excuses any one element, and a DEL excuses all of them.
    """
    unknown = [operation for operation in history if operation.outcome == "info"]
    if any(operation.action == "clear" for operation in unknown):
        return
    named = {_target(operation) for operation in unknown}
    lost = [value for value in missing if value not in named]
    pops = sum(operation.action == "pop" for operation in unknown)
    if len(lost) > pops:
        reason = (
            f"{len(lost)} acknowledged elements are missing, such as {lost[0]!r}; {pops} pops have an unknown outcome"
        )
        yield Violation(key, reason, (missing[lost[0]], read))


def _pushed(one: Operation) -> Sequence[str]:
    if one.action in {"append", "prepend"}:
        return list(one.argument)
    return one.argument[:1] if one.action == "replace" else ()


def _target(one: Operation) -> str | None:
    """Return the element that an LREM names."""
    return one.argument if one.action == "remove" else one.argument[1] if one.action == "replace" else None


def _removed(one: Operation) -> Sequence[str]:
    if one.action == "clear":
        return list(one.result)
    value = one.result if one.action == "pop" else _target(one) if one.result else None
    return () if value is None else (value,)


def _observed(one: Operation) -> Sequence[str]:
    """Return the elements that an acknowledged operation observed in the list."""
    if one.action in {"read", "observe"}:
        return list(one.result)
    return [one.result] if one.action in {"append", "prepend"} and one.result is not None else _removed(one)


def _order(one: Operation) -> Sequence[str]:
    """Return the list elements whose relative order this operation reveals, from head to tail. Elements never move, so
    that order must hold on every replica.
    """
    reply = one.result if one.outcome == "ok" else None
    if one.action in {"read", "observe", "clear"}:
        return reply or ()
    end = [] if reply is None else [reply]
    if one.action == "append":
        return [*end, *one.argument]
    return [*reversed(one.argument), *end] if one.action == "prepend" else ()
