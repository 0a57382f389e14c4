"""Formats the transactions of an anomaly: a short line for each micro-operation, with the elements that matter marked."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from itertools import groupby
from typing import Any, Final, NamedTuple
from xml.etree.ElementTree import Element

from chaos.checkers.signatures import excerpt
from chaos.report.formatting import format_count, format_value
from chaos.report.markup import element, visible
from chaos.report.results import OperationRecord, Violation

OUTCOMES: Final = {"ok": "committed", "fail": "failed", "info": "indeterminate"}
LINES_MAX: Final = 6
"""A transaction with more micro-operations than this shows only those that take part in the anomaly."""
ELEMENTS_MAX: Final = 4
"""A longer list shows only its marked elements with their neighbors, and its end."""
MARKED_MAX: Final = 3
"""The maximum number of marked elements shown of a list."""
KEY_CHARACTERS: Final = 20


class Step(NamedTuple):
    """A micro-operation: an append of ``value``, or a read that returned it."""

    function: str
    key: str
    value: Any


class Line(NamedTuple):
    """The text of a micro-operation, or of several that are left out."""

    parts: Sequence[tuple[str, bool]]
    """Each piece of the text, and whether it is an element that the anomaly is about."""
    involved: bool = False
    step: int | None = None
    """The position of the micro-operation in its transaction."""

    @property
    def text(self) -> str:
        return visible("".join(text for text, _ in self.parts))

    def spans(self, tag: str) -> list[Element | str]:
        """Return the text, with each marked element in a ``tag`` of its own."""
        return [element(tag, text, class_="element") if marked else text for text, marked in self.parts]


def steps_of(record: OperationRecord) -> list[Step]:
    """Return the micro-operations of a transaction. Only a committed transaction has the results of its reads."""
    found = record.result if record.outcome == "ok" else record.argument
    items = [item for item in found if _is_list(item) and len(item) == 3] if _is_list(found) else []
    return [Step(str(function), excerpt(key), value) for function, key, value in items]


def ends_of(violation: Violation, index: int) -> tuple[int | None, int | None]:
    """Return the positions of the micro-operations that edge ``index`` of a cycle leaves and enters. A real-time edge
    joins whole transactions, and has None for both.
    """
    edge, witnesses = violation.cycle[index], violation.witnesses

    def append_of(record: OperationRecord, value: Any) -> int | None:
        return next((at for at, step in enumerate(steps_of(record)) if step == ("append", edge.key, value)), None)

    def read_of(record: OperationRecord, value: Any, *, seen: bool) -> int | None:
        reads = ((at, step.value) for at, step in enumerate(steps_of(record)) if step[:2] == ("r", edge.key))
        return next((at for at, found in reads if (_is_list(found) and value in found) == seen), None)

    first, second = witnesses[index], witnesses[(index + 1) % len(witnesses)]
    if edge.kind == "realtime":
        return None, None
    return (
        read_of(first, edge.later, seen=False) if edge.kind == "rw" else append_of(first, edge.earlier),
        read_of(second, edge.earlier, seen=True) if edge.kind == "wr" else append_of(second, edge.later),
    )


def lines_of(violation: Violation) -> list[list[Line]]:
    """Return the lines of each witness of a violation."""
    transactions = [steps_of(record) for record in violation.witnesses]
    marked: defaultdict[str, list[Any]] = defaultdict(list)
    for key, value in violation.elements:
        marked[excerpt(key)].append(value)
    involved = [{at for at, step in enumerate(steps) if step.key in marked} for steps in transactions]
    for index in range(len(violation.cycle)):
        for place, at in zip((index, (index + 1) % len(transactions)), ends_of(violation, index), strict=True):
            if at is not None:
                involved[place].add(at)
                if (step := transactions[place][at]).function == "append":
                    marked[step.key].append(step.value)
    if not any(involved):
        involved = [set(range(len(steps))) for steps in transactions]
    return [
        _lines(steps, positions, marked, committed=record.outcome == "ok")
        for record, steps, positions in zip(violation.witnesses, transactions, involved, strict=True)
    ]


def format_key(key: Any) -> str:
    """Format the key of a list. The keys of a run differ at their ends, so a long one loses its beginning."""
    text = str(key)
    return text if len(text) <= KEY_CHARACTERS else "…" + text[1 - KEY_CHARACTERS :]


def _lines(
    steps: Sequence[Step], involved: Collection[int], marked: dict[str, list[Any]], *, committed: bool
) -> list[Line]:
    shown = range(len(steps)) if len(steps) <= LINES_MAX else sorted(involved)[: 2 * LINES_MAX]
    lines = []
    for is_shown, run in groupby(range(len(steps)), key=shown.__contains__):
        if is_shown:
            for at in run:
                parts = _parts(steps[at], marked.get(steps[at].key, ()), committed=committed)
                lines.append(Line(parts, at in involved, at))
        else:
            lines.append(Line([(f"… {len(list(run)):,} more", False)]))
    return lines


def _parts(step: Step, marked: Collection[Any], *, committed: bool) -> list[tuple[str, bool]]:
    head = (f"{step.function} {format_key(step.key)} ", False)
    if step.function != "r":
        return [head, (format_value(step.value), step.value in marked)]
    if not committed:
        return [head, ("?", False)]
    return [head, *_list_parts(step.value if _is_list(step.value) else [], marked)]


def _list_parts(values: Sequence[Any], marked: Collection[Any]) -> list[tuple[str, bool]]:
    count = len(values)
    shown = set(range(count))
    if count > ELEMENTS_MAX:
        found = [at for at, value in enumerate(values) if value in marked][:MARKED_MAX]
        shown &= {count - 2, count - 1, *(near for at in found for near in (at - 1, at, at + 1))}
    items: list[tuple[str, bool]] = []
    for at in sorted(shown):
        if at and at - 1 not in shown:
            items.append(("…", False))
        items.append((format_value(values[at]), values[at] in marked))
    spaced = [part for item in items for part in ((" ", False), item)][1:]
    length = f" ({format_count(count, 'value')})" if len(shown) < count else ""
    return [("[", False), *spaced, (f"]{length}", False)]


def _is_list(value: Any) -> bool:
    return isinstance(value, list | tuple)
