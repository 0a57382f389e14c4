"""Draws the operations around a violation as a timeline, with a row per client process and a bar per operation.

The columns are the invocations and completions in order, each as wide as its text needs. What matters is which
operation completed before another was invoked, and this layout shows that order whether the operations took
microseconds or minutes.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from xml.etree.ElementTree import Element

from chaos.report.evidence import choose, end, first_difference
from chaos.report.formatting import format_value
from chaos.report.lanes import pack_rows
from chaos.report.markup import Node, element
from chaos.report.results import OperationRecord, Violation
from chaos.report.transactions import OUTCOMES, Line, lines_of


def format_request(one: OperationRecord) -> str:
    """Format an operation's action and argument."""
    return one.action if one.argument is None else f"{one.action} {format_value(one.argument)}"


def format_result(one: OperationRecord, at: int | None = None) -> str:
    """Format an operation's result. If the result is a long list, it is shortened to the part around index ``at``."""
    if one.outcome == "ok":
        return "ok" if one.result is None and one.argument is not None else format_value(one.result, at)
    return "failed" if one.outcome == "fail" else "indeterminate"


def draw(violation: Violation) -> Element:
    """Draw the timeline of a violation. It scrolls horizontally if it is wider than the page."""
    records = choose(violation)
    times = sorted({moment for record in records for moment in (record.invoked, end(record))})
    column = {moment: index for index, moment in enumerate(times, 2)}  # column 1 holds the process names
    at, clock = first_difference(violation.witnesses), _TimeFormatter(times)
    lines = lines_of(violation) if violation.of_transactions else []
    cells: list[Element] = []
    row = 1
    for process in sorted({record.process for record in records}, key=lambda name: (isinstance(name, str), name)):
        # A process continues after an indeterminate operation, so that operation needs its own row.
        stacked = pack_rows(
            (record for record in records if record.process == process), lambda record: (record.invoked, end(record))
        )
        rows = f"grid-row:{row}/span {len(stacked)}"
        cells += [element("i", style=rows), element("div", f"process {process}", class_="process", style=rows)]
        for index, line in enumerate(stacked, row):
            for record in line:
                columns = f"{column[record.invoked]}/{max(column[end(record)], column[record.invoked] + 1)}"
                where = f"grid-row:{index};grid-column:{columns}"
                place = violation.witnesses.index(record) if record in violation.witnesses else None
                if place is not None and violation.of_transactions:
                    content = _transaction(record, f"T{place + 1}", lines[place])
                else:
                    content = _operation(record, at, marked=place is not None)
                classes = f"deed {record.outcome}{'' if place is None else ' marked'}"
                cells.append(element("div", content, element("small", clock(record)), class_=classes, style=where))
        row += len(stacked)
    widths = f"grid-template-columns:auto repeat({max(len(times) - 1, 1)},minmax(1.25rem,auto))"
    description = f"{len(records)} operations, a lane for each process; the table below has them as text"
    drawing = element("div", cells, class_="piece", style=widths)
    return element("div", drawing, class_="wide", tabindex="0", role="group", aria_label=description)


class _TimeFormatter:
    """Formats times relative to the start of a timeline, in a suitable unit."""

    def __init__(self, times: Sequence[float]) -> None:
        self._start = times[0]
        longest = max(moment for moment in times if moment < math.inf) - self._start
        self._unit, self._name, self._digits = (1.0, "s", 3) if longest >= 10 else (1e-3, "ms", 1)

    def __call__(self, one: OperationRecord) -> str:
        begin = f"{(one.invoked - self._start) / self._unit:.{self._digits}f}"
        if one.completed is None:
            return f"from {begin} {self._name} on"
        return f"{begin} to {(one.completed - self._start) / self._unit:.{self._digits}f} {self._name}"


def _operation(one: OperationRecord, at: int | None, *, marked: bool) -> list[Node]:
    return [
        element("strong", "anomaly") if marked else None,
        element("bdi", format_request(one)),
        element("bdi", f"→ {format_result(one, at)}"),
    ]


def _transaction(one: OperationRecord, name: str, lines: Sequence[Line]) -> list[Node]:
    return [
        element("b", f"{name} {OUTCOMES.get(one.outcome, one.outcome)}"),
        *(element("bdi", line.spans("span"), class_="involved" if line.involved else "aside") for line in lines),
    ]
