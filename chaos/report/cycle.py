"""Draws a cycle of dependencies as Elle does, and explains each of its edges.

Each transaction is a row of micro-operations. An arrow leads down from a micro-operation to the one that depends on it,
and the last arrow returns to the first row. The font has a fixed width, so the layout needs no browser.
"""

from __future__ import annotations

import unicodedata
from collections import Counter
from collections.abc import Sequence
from typing import Final, NamedTuple
from xml.etree.ElementTree import Element

from chaos.report.blocks import collapsible, table
from chaos.report.formatting import format_count, format_number, truncate
from chaos.report.markup import Node, element, visible
from chaos.report.results import Dependency, OperationRecord, Violation
from chaos.report.transactions import OUTCOMES, Line, ends_of, format_key, lines_of

DRAWN_MAX: Final = 12
"""The maximum number of transactions drawn. A dotted arrow stands for a run of others."""
_KINDS: Final = ("ww", "wr", "rw", "realtime")
# Lengths in pixels.
_CHARACTER: Final = 7.9
_PADDING: Final = 9
_ROW: Final = 28
_GAP: Final = 48
_LEFT: Final = 30
_TOP: Final = 28
_TURN: Final = 8
_HEAD: Final = 8


class _Row(NamedTuple):
    """A transaction as it is drawn."""

    drawing: Element
    top: int
    right: int
    centers: dict[int | None, int]
    """The horizontal center of each micro-operation by its position, and of the transaction's name under None."""


def draw(violation: Violation) -> list[Node]:
    """Return the drawing of a violation's cycle, followed by the explanations of its edges."""
    cycle, lines = violation.cycle, lines_of(violation)
    drawn = choose([edge.kind for edge in cycle])
    rows = [
        _row(f"T{index + 1}", violation.witnesses[index], lines[index], _TOP + place * (_ROW + _GAP))
        for place, index in enumerate(drawn)
    ]
    arrows, explained, right = [], [], max(row.right for row in rows)
    for place, (index, following) in enumerate(zip(drawn, [*drawn[1:], len(cycle)], strict=True)):
        edges = cycle[index:following]
        leaves, enters = ends_of(violation, index) if len(edges) == 1 else (None, None)
        source, target = rows[place], rows[(place + 1) % len(rows)]
        start = (source.centers.get(leaves, source.centers[None]), source.top + _ROW)
        arrow, label_end = _arrow(edges, start, (target.centers.get(enters, target.centers[None]), target.top))
        arrows.append(arrow)
        right = max(right, label_end)
        if len(edges) == 1:
            explained.append(index)
    description = f"A cycle of {format_count(len(cycle), 'transaction')}; the list below explains each arrow"
    size = {"width": right + _PADDING, "height": rows[-1].top + _ROW + _GAP}
    picture = element("svg", (row.drawing for row in rows), arrows, class_="cycle", role="img", **size)
    picture.set("aria-label", description)
    return [
        element("div", picture, class_="wide", tabindex="0"),
        element("ol", (_explanation(cycle, index) for index in explained), class_="edges"),
        _all_edges(cycle) if len(explained) < len(cycle) else None,
    ]


def choose(cycle: Sequence[str]) -> list[int]:
    """Return the indexes of the transactions to show, given the kind of each edge: the first, the last, and the ends of
    the edges of the rarest kinds, which decide the name of the anomaly.
    """
    kinds = Counter(cycle)
    chosen = {0, len(cycle) - 1}
    for index in sorted(range(len(cycle)), key=lambda index: kinds[cycle[index]]):
        if len(more := chosen | {index, (index + 1) % len(cycle)}) <= DRAWN_MAX:
            chosen = more
    return sorted(chosen)


def _row(name: str, record: OperationRecord, lines: Sequence[Line], top: int) -> _Row:
    left = _LEFT
    cells: list[Element] = []
    centers: dict[int | None, int] = {}
    for line in (Line([(name, False)]), *lines):
        width = _width(line.text)
        box = element("rect", x=left, y=top, width=width + 2 * _PADDING, height=_ROW)
        # textLength keeps the text in its box if a character is missing from the font.
        text = element("text", line.spans("tspan"), x=left + _PADDING, y=top + 18, textLength=width)
        kind = "title" if not cells else "involved" if line.involved else "aside"
        cells.append(element("g", box, text, class_=kind))
        centers.setdefault(line.step, left + _PADDING + width // 2)
        left += width + 2 * _PADDING
    about = f"process {format_key(record.process)}"
    if record.outcome != "ok":
        about += f", {OUTCOMES.get(record.outcome, 'indeterminate')}"
    caption = element("text", about, x=left + _PADDING, y=top + 18, class_="about")
    return _Row(element("g", cells, caption), top, left + _width(about), centers)


def _arrow(edges: Sequence[Dependency], start: tuple[int, int], end: tuple[int, int]) -> tuple[Element, int]:
    """Return an arrow that stands for ``edges``, and the right end of its label."""
    (x0, y0), (x1, y1) = start, end
    middle = y0 + _GAP // 2 - _HEAD // 2
    if y1 > y0:
        corners = [(x0, middle), (x1, middle)] if x0 != x1 else []
        label_x = max(x0, x1) + _PADDING
    else:  # back to the first row, along the left edge
        corners = [(x0, middle + _TURN), (_TURN, middle + _TURN), (_TURN, _TURN // 2), (x1, _TURN // 2)]
        label_x = x0 + _PADDING
    if len(edges) == 1:
        kind, style = edges[0].kind, _style(edges[0])
        detail = "" if kind == "realtime" else f" on key {format_key(edges[0].key)}"
    else:
        counts = ", ".join(f"{count:,} {name}" for name, count in Counter(edge.kind for edge in edges).most_common())
        kind, style, detail = "", "edge omitted", f"through {format_count(len(edges) - 1, 'transaction')} ({counts})"
    arrow = element(
        "g",
        element("path", d=_rounded([start, *corners, (x1, y1 - _HEAD)])),
        element("polygon", points=f"{x1},{y1} {x1 - 5},{y1 - _HEAD - 1} {x1 + 5},{y1 - _HEAD - 1}"),
        element("text", element("tspan", kind, class_="kind"), detail, x=label_x, y=middle + 5),
        class_=style,
    )
    return arrow, label_x + _width(kind + detail)


def _rounded(points: Sequence[tuple[int, int]]) -> str:
    """Return the SVG path along horizontal and vertical segments, with rounded corners."""

    def toward(corner: tuple[int, int], other: tuple[int, int]) -> str:
        x, y = (a + max(-_TURN, min(_TURN, (b - a) / 2)) for a, b in zip(corner, other, strict=True))
        return f"{x:g},{y:g}"

    turns = (
        f"L{toward(corner, before)} Q{corner[0]},{corner[1]} {toward(corner, after)}"
        for before, corner, after in zip(points, points[1:], points[2:], strict=False)
    )
    return " ".join([f"M{points[0][0]},{points[0][1]}", *turns, f"L{points[-1][0]},{points[-1][1]}"])


def _width(text: str) -> int:
    columns = sum(2 if unicodedata.east_asian_width(item) in {"W", "F"} else 1 for item in visible(text))
    return round(columns * _CHARACTER)


def _style(edge: Dependency) -> str:
    return f"edge {edge.kind}" if edge.kind in _KINDS else "edge"


def _explanation(cycle: Sequence[Dependency], index: int) -> Element:
    edge = cycle[index]
    name = element("b", f"{edge.kind}:", class_=_style(edge))
    return element("li", name, " ", element("bdi", truncate(edge.explanation), class_="words"), value=index + 1)


def _all_edges(cycle: Sequence[Dependency]) -> Element:
    rows: list[list[Node]] = [
        [format_number(number), edge.kind, element("bdi", truncate(edge.explanation), class_="words")]
        for number, edge in enumerate(cycle, 1)
    ]
    return collapsible(f"{format_number(len(cycle))} edges as a table", table(["edge", "kind", "reason"], rows, "f t"))
