"""Draws the operations around a violation as a timeline, with a lane per process and a bar per operation.

The columns are the invocations and completions in order, each as wide as its text needs. What matters is which
operation completed before another was invoked, and this layout shows that whether they took microseconds or minutes.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from xml.etree.ElementTree import Element

from chaos.report.evidence import choose, end, turning
from chaos.report.lanes import lines
from chaos.report.markup import element
from chaos.report.results import Deed, Violation
from chaos.report.words import shown


def asked(one: Deed) -> str:
    """Format an operation's action and argument."""
    return one.action if one.argument is None else f"{one.action} {shown(one.argument)}"


def answered(one: Deed, at: int | None = None) -> str:
    """Format an operation's result. For a list, ``at`` is the index to show."""
    if one.outcome == "ok":
        return "ok" if one.result is None and one.argument is not None else shown(one.result, at)
    return "failed" if one.outcome == "fail" else "indeterminate"


def draw(violation: Violation) -> Element:
    """Draw the timeline of a violation. It scrolls horizontally if it is wider than the page."""
    deeds = choose(violation)
    moments = sorted({moment for one in deeds for moment in (one.invoked, end(one))})
    column = {moment: place for place, moment in enumerate(moments, 2)}  # column 1 holds the process names
    at, clock = turning(violation.witnesses), _Clock(moments)
    cells: list[Element] = []
    row = 1
    for process in sorted({one.process for one in deeds}, key=lambda name: (isinstance(name, str), name)):
        # A process continues after an indeterminate operation, so that operation needs its own row.
        stacked = lines((one for one in deeds if one.process == process), lambda one: (one.invoked, end(one)))
        rows = f"grid-row:{row}/span {len(stacked)}"
        cells += [element("i", style=rows), element("div", f"process {process}", class_="process", style=rows)]
        for place, line in enumerate(stacked, row):
            for one in line:
                columns = f"{column[one.invoked]}/{max(column[end(one)], column[one.invoked] + 1)}"
                where = f"grid-row:{place};grid-column:{columns}"
                cells.append(_bar(one, where, at, clock, marked=one in violation.witnesses))
        row += len(stacked)
    widths = f"grid-template-columns:auto repeat({max(len(moments) - 1, 1)},minmax(1.25rem,auto))"
    told = f"{len(deeds)} operations, a lane for each process; the table below has them as text"
    drawing = element("div", cells, class_="piece", style=widths)
    return element("div", drawing, class_="wide", tabindex="0", role="group", aria_label=told)


class _Clock:
    """Formats times relative to the start of a timeline, in a suitable unit."""

    def __init__(self, moments: Sequence[float]) -> None:
        self._start = moments[0]
        longest = max(moment for moment in moments if moment < math.inf) - self._start
        self._unit, self._name, self._digits = (1.0, "s", 3) if longest >= 10 else (1e-3, "ms", 1)

    def __call__(self, one: Deed) -> str:
        begin = f"{(one.invoked - self._start) / self._unit:.{self._digits}f}"
        if one.completed is None:
            return f"from {begin} {self._name} on"
        return f"{begin} to {(one.completed - self._start) / self._unit:.{self._digits}f} {self._name}"


def _bar(one: Deed, place: str, at: int | None, clock: _Clock, *, marked: bool) -> Element:
    return element(
        "div",
        element("strong", "anomaly") if marked else None,
        element("bdi", asked(one)),
        element("bdi", f"→ {answered(one, at)}"),
        element("small", clock(one)),
        class_=f"deed {one.outcome}{' marked' if marked else ''}",
        style=place,
    )
