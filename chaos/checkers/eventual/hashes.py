"""Checks a hash of an eventual database.

Actions: ``write([field, value])`` and ``remove(field)`` return the field's previous value, ``clear`` returns the hash
that it deleted, and ``add([field, amount])`` adds a positive amount to a counter field. ``write`` and ``remove`` are
never used on a counter field.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from chaos.checkers.convergence import final_reads
from chaos.checkers.eventual.replicas import Register, Write, divergence, unwritten
from chaos.checkers.linearizability import UndecidedError, Violation
from chaos.history import Operation

_COUNT: Final = re.compile(r"[0-9]{1,19}")


def check_hash(key: str, history: Sequence[Operation]) -> Iterator[Violation]:
    """Yield lost fields, lost increments and resurrected values. Raise UndecidedError if there are no final reads."""
    reads = final_reads(history)
    yield from divergence(key, reads)
    read = reads[0]
    writes: defaultdict[str, list[Write]] = defaultdict(list)
    increments: defaultdict[str, list[Operation]] = defaultdict(list)
    clears = []
    for operation in history:
        if operation.outcome == "fail":
            continue
        previous = operation.result if operation.outcome == "ok" else None
        if operation.action == "write":
            writes[operation.argument[0]].append(Write(operation, operation.argument[1], previous))
        elif operation.action == "remove":
            writes[operation.argument].append(Write(operation, None, previous))
        elif operation.action == "add":
            increments[operation.argument[0]].append(operation)
        elif operation.action == "clear":
            clears.append(operation)
    if writes.keys() & increments.keys():
        raise UndecidedError(
            "a field is both incremented and written or removed; this model needs separate fields for counters"
        )
    if any(operation.argument[1] <= 0 for some in increments.values() for operation in some):
        raise UndecidedError("an increment is not positive; this model needs positive ones")
    shown = [(operation, item) for operation in history if operation.outcome == "ok" for item in _observed(operation)]
    written = ((write.operation, (field, write.value)) for field, some in writes.items() for write in some)
    yield from unwritten(key, ((operation, item) for operation, item in shown if item[0] not in increments), written)
    totals = {field: sum(operation.argument[1] for operation in some) for field, some in increments.items()}
    for operation, (field, value) in shown:
        if field in totals and not (_COUNT.fullmatch(value) and int(value) <= totals[field]):
            yield Violation(key, f"counter {field!r} is {value!r}; its increments sum to {totals[field]}", (operation,))
            return
    for field in sorted({*writes, *increments}):
        if field in increments:
            yield from _check_counter(key, field, increments[field], clears, read)
        else:
            deletions = [
                Write(operation, None, operation.result.get(field) if operation.outcome == "ok" else None)
                for operation in clears
            ]
            yield from _check_field(key, field, Register([*writes[field], *deletions]), read)


def _observed(one: Operation) -> Iterable[tuple[str, str]]:
    """Return the fields and values that an acknowledged operation observed."""
    if one.action in {"read", "clear"}:
        return list(one.result.items())
    if one.action == "add" or one.result is None:
        return ()
    return [(one.argument[0] if one.action == "write" else one.argument, one.result)]


def _check_field(key: str, field: str, register: Register, read: Operation) -> Iterator[Violation]:
    value = read.result.get(field)
    if value is None:
        lost = next(register.survivors(lambda _shown, _value: True), None)
        if lost is None and not any(write.value is None for write in register.writes):
            lost = next((write for write in register.writes if write.operation.outcome == "ok"), None)
        if lost is not None:
            yield Violation(key, f"field {field!r} was acknowledged and is missing", (lost.operation, read))
    elif value in register.replaced:
        reason = f"field {field!r} has the value {value!r} again, although it was overwritten or deleted"
        yield Violation(key, reason, (register.replaced[value], read))


def _check_counter(
    key: str, field: str, increments: Sequence[Operation], clears: Sequence[Operation], read: Operation
) -> Iterator[Violation]:
    """Yield a violation if the final value of a counter field is outside the bounds that its increments allow.

    Each DEL of the hash (``clears``) cancels the increments that its node had received, and two DELs may cancel the
    same increments. The total cancelled therefore lies between the largest value that one DEL removed and the sum over
    all DELs.
    """
    deleted = [int(operation.result.get(field, 0)) for operation in clears if operation.outcome == "ok"]
    acknowledged = sum(operation.argument[1] for operation in increments if operation.outcome == "ok")
    low = max(acknowledged - sum(deleted), 0) if len(deleted) == len(clears) else 0
    high = sum(operation.argument[1] for operation in increments) - max(deleted, default=0)
    value = read.result.get(field, "0")
    if not low <= int(value) <= high:
        yield Violation(key, f"counter {field!r} is {value!r}; its increments allow {low} to {high}", (read,))
