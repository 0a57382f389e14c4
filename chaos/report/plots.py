"""Plots that share one time axis: faults, latency, throughput and node roles.

A plot is stretched to the available width. Its labels are separate HTML elements, so that they keep their size.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final
from xml.etree.ElementTree import Element

from chaos.report.formatting import format_count, format_duration, format_number, truncate
from chaos.report.lanes import pack_rows
from chaos.report.markup import element
from chaos.report.results import Fault, Results
from chaos.report.series import COLUMNS, ROWS_PER_DECADE, Series, ticks

HEIGHT: Final = 100
"""The height of each plot in SVG units."""
SHADES: Final = 3
"""The number of shades of points. The more operations fall into a cell, the darker its point."""
ROLES: Final = ("leader", "follower", "candidate", "down")
"""The roles that have their own style. Any other role is shown as text."""
FEW_POINTS: Final = 500
"""Up to this many points are drawn larger."""
MIN_FRACTION: Final = 0.002
"""The smallest fraction of the time axis that is drawn, about one line width.

Shorter roles are merged into the role that follows, and shorter gaps between faults are closed.
"""
SEPARATE_FAULTS_MAX: Final = 300
"""The maximum number of faults of one kind that are drawn separately. More are merged into intervals."""
LABELLED_MAX: Final = 60
"""The maximum number of faults of one kind that get labels. More are named only in tooltips and in the table."""
CHARACTER_SHARE: Final = 0.008
"""Share of the time axis reserved for each character of a label. On a narrow screen labels wrap."""
_TIME_UNITS: Final = ((3600.0, " h"), (60.0, " min"), (1.0, " s"), (1e-3, " ms"), (1e-6, " µs"))


class Axis:
    """The time axis. It maps times to horizontal positions and draws the ticks and fault bands behind every plot."""

    def __init__(self, until: float, faults: Sequence[Fault]) -> None:
        self.until = until
        self.ticks = ticks(until)
        self._bands = merged(map(self.interval, faults), MIN_FRACTION * until)

    def interval(self, fault: Fault) -> tuple[float, float]:
        """Return the start and end of a fault. A fault from which the cluster never recovered lasts until the end of
        the axis.
        """
        return fault.begin, fault.end if fault.end is not None and fault.recovered else self.until

    def percent(self, moment: float) -> float:
        return round(100 * min(max(moment / self.until, 0.0), 1.0), 3)

    def style(self, begin: float, end: float) -> str:
        """Return the CSS position of a box from ``begin`` to ``end``."""
        left = self.percent(begin)
        return f"left:{left:g}%;width:{self.percent(end) - left:.4g}%"

    def backdrop(self) -> list[Element]:
        """Return the fault bands and tick lines that are drawn behind a plot."""
        lines = [element("i", class_="tick", style=f"left:{self.percent(tick):g}%") for tick in self.ticks[1:]]
        return [element("i", class_="band", style=self.style(*band)) for band in self._bands] + lines

    def panel(self, label: Element | str, *content: Element, labels: Iterable[Element] = (), kind: str = "") -> Element:
        """Build a plot with its label on the left."""
        name = element("div", label, labels, class_="name")
        return element("div", name, element("div", self.backdrop(), content, class_=f"plot {kind}"), class_="panel")

    def scale(self) -> Element:
        """Build the time labels that go under a group of panels."""
        unit, name = next((unit for unit in _TIME_UNITS if self.ticks[-1] >= 3 * unit[0]), _TIME_UNITS[-1])
        marks = [
            element("span", f"{tick / unit:g}{'' if index else name}", style=f"left:{self.percent(tick):g}%")
            for index, tick in enumerate(self.ticks)
        ]
        return element("div", element("div", class_="name"), element("div", marks, class_="scale"), class_="panel")


def merged(spans: Iterable[tuple[float, float]], least: float) -> list[tuple[float, float]]:
    """Merge intervals that overlap or are separated by at most ``least``."""
    found: list[tuple[float, float]] = []
    for begin, end in sorted(spans):
        if found and begin <= found[-1][1] + least:
            found[-1] = (found[-1][0], max(found[-1][1], end))
        else:
            found.append((begin, end))
    return found


def _svg(*shapes: Element | None) -> Element:
    shown = [shape for shape in shapes if shape is not None]
    return element("svg", shown, viewBox=f"0 0 {COLUMNS} {HEIGHT}", preserveAspectRatio="none", aria_hidden="true")


# ----------------------------------------------------------------- faults
def faults(axis: Axis, results: Results) -> Element:
    """Plot the faults as bars on the time axis, with one row per kind of fault and extra rows where bars
    would overlap.
    """
    lanes = []
    for name in dict.fromkeys(fault.name for fault in results.faults):
        alike = [fault for fault in results.faults if fault.name == name]
        if len(alike) > SEPARATE_FAULTS_MAX:
            alike = [Fault(name, *span) for span in merged(map(axis.interval, alike), MIN_FRACTION * axis.until)]
        labelled = len(alike) <= LABELLED_MAX
        for index, line in enumerate(pack_rows(alike, partial(_extent, axis) if labelled else axis.interval)):
            bars = [part for fault in line for part in _fault(axis, fault)]
            captions = [_caption(axis, fault) for fault in line if labelled]
            lanes.append(axis.panel("" if index else element("span", name), *bars, *captions, kind="lane faults"))
    description = "Faults over time; the table below lists them"
    return element("figure", lanes, axis.scale(), role="group", aria_label=description)


def _label(one: Fault) -> str:
    return truncate(one.what) + (" (never recovered)" if one.recovered is False else "")


def _extent(axis: Axis, one: Fault) -> tuple[float, float]:
    """Return the interval that a fault's bar and label occupy. At the right edge, the label extends to the left."""
    begin, end = axis.interval(one)
    width = min((len(_label(one)) + 2) * CHARACTER_SHARE, 1.0) * axis.until
    left = min(begin, axis.until - width)
    return left, max(end, left + width)


def _caption(axis: Axis, one: Fault) -> Element:
    left, right = _extent(axis, one)
    aligned = ";text-align:right" if left < one.begin else ""
    return element("bdi", _label(one), class_="caption", style=axis.style(left, right) + aligned)


def _fault(axis: Axis, one: Fault) -> list[Element]:
    """Build the bar of a fault, with the recovery period hatched."""
    now = f"{one.name} {one.what}".strip()
    begin, end = axis.interval(one)
    bar = element(
        "b", class_="fault", style=axis.style(begin, end), title=f"{now}, {format_interval(one)}", data_now=now
    )
    return [bar] if one.undone is None else [bar, element("i", class_="recovery", style=axis.style(one.undone, end))]


def format_interval(fault: Fault) -> str:
    """Format the start and end of a fault."""
    if fault.end is None or not fault.recovered:
        return f"from {fault.begin:.1f} s on"
    return f"{fault.begin:.1f} s to {fault.end:.1f} s"


# ---------------------------------------------------------------- latency
class _LatencyScale:
    """A logarithmic latency scale between two powers of ten, with the highest latency at the top."""

    def __init__(self, rows: Iterable[int]) -> None:
        """Fit the scale to ``rows``, the latency buckets of :class:`Series`."""
        found = list(rows) or [-3 * ROWS_PER_DECADE]
        self._low = math.floor(min(found) / ROWS_PER_DECADE)
        self._high = math.floor(max(found) / ROWS_PER_DECADE) + 1
        self.decades = range(self._low, self._high + 1)

    def height(self, row: float) -> float:
        share = (row / ROWS_PER_DECADE - self._low) / (self._high - self._low)
        return round(HEIGHT * (1 - share), 1)

    def line(self, name: str, series: Series, values: Iterable[float | None]) -> Element:
        """Draw a line through the centres of the time slices, with a gap where there is no value."""
        steps, joined = "", False
        for index, value in enumerate(values):
            if value is not None:
                x = min((index + 0.5) * series.width / series.until, 1.0) * COLUMNS
                point = f"{x:.1f} {self.height(ROWS_PER_DECADE * math.log10(value)):g}"
                steps += f"L{point}" if joined else f"M{point}h0"  # h0 makes an isolated value visible as a dot
            joined = value is not None
        return element("path", class_=name, d=steps)

    def points(self, name: str, cells: Iterable[tuple[int, int]]) -> Element:
        """Draw a point at each (time column, latency row) of the plot's grid in ``cells``. A point is a zero-length SVG
        line, of which only the round or square cap is visible.
        """
        steps, x, y = "M0 0", 0, 0.0
        for column, row in sorted(cells):
            height = self.height(row)
            steps += f"m{column - x} {height - y:.4g}h0"
            x, y = column, height
        return element("path", class_=f"point {name}", d=steps)


def latency(axis: Axis, series: Series) -> Element:
    """Plot each operation's latency as a point, with the median and p99 of acknowledged operations as lines."""
    scale = _LatencyScale(row for points in series.points.values() for _, row in points)
    marks = [(scale.height(decade * ROWS_PER_DECADE), format_duration(10.0**decade)) for decade in scale.decades]
    few = " few" if sum(map(len, series.points.values())) <= FEW_POINTS else ""
    drawn = _svg(
        element("path", class_="grid", d="".join(f"M0 {height:g}h{COLUMNS}" for height, _ in marks)),
        *(scale.points(f"ok depth{depth}{few}", some) for depth, some in enumerate(_by_shade(series.points["ok"]))),
        scale.points(f"fail{few}", series.points["fail"]),
        scale.line("slow", series, (item.p99_s for item in series.slices)),
        scale.line("median", series, (item.median_s for item in series.slices)),
    )
    labels = [element("span", text, style=f"top:{height:g}%") for height, text in marks]
    description = (
        f"Latency over time. For {format_count(series.outcomes['ok'], 'acknowledged operation')}, the median was "
        f"{format_duration(series.median_s)}, the p99 {format_duration(series.p99_s)} and the maximum {format_duration(series.max_s)}."
    )
    return element(
        "figure", axis.panel("", drawn, labels=labels, kind="tall"), axis.scale(), role="img", aria_label=description
    )


def legend() -> Element:
    """Build the legend of the latency plot."""
    marks = {
        "acknowledged": element("path", class_="point ok depth2", d="M20 50h0M50 50h0M80 50h0"),
        "failed": element("path", class_="point fail", d="M30 50h0M70 50h0"),
        "median": element("path", class_="median", d="M0 50H100"),
        "99th percentile": element("path", class_="slow", d="M0 50H100"),
    }
    samples = {
        name: element("svg", mark, viewBox="0 0 100 100", preserveAspectRatio="none") for name, mark in marks.items()
    }
    return _legend(
        {**samples, "fault active": element("span", element("i", class_="band", style="width:100%"), class_="plot")}
    )


def _legend(samples: dict[str, Element]) -> Element:
    return element(
        "ul", (element("li", sample, name) for name, sample in samples.items()), class_="key", aria_hidden="true"
    )


def _by_shade(points: Counter[tuple[int, int]]) -> list[list[tuple[int, int]]]:
    """Group the grid cells of the latency plot by the shade in which they are drawn. The more operations a cell holds,
    the darker its shade.
    """
    most = math.log(max(points.values(), default=1) + 1)
    shades: list[list[tuple[int, int]]] = [[] for _ in range(SHADES)]
    for cell, count in points.items():
        shades[min(int(SHADES * math.log(count + 1) / most), SHADES - 1)].append(cell)
    return shades


# ------------------------------------------------------------------ rates
def rates(axis: Axis, series: Series) -> Element:
    """Plot the rates of acknowledged, failed and indeterminate operations in three panels. Each panel has its own
    scale, so that a few indeterminate operations stay visible.
    """
    panels = [
        _rate(axis, series, "acknowledged", "ok", [item.acknowledged for item in series.slices]),
        _rate(axis, series, "failed", "fail", [item.failed for item in series.slices]),
        _rate(axis, series, "indeterminate", "info", [item.unknown for item in series.slices]),
    ]
    description = "Operations per second by outcome; the table below has the numbers"
    return element("figure", panels, axis.scale(), role="group", aria_label=description)


def _rate(axis: Axis, series: Series, name: str, outcome: str, counts: Sequence[int]) -> Element:
    highest = max(counts, default=0) / series.width
    steps = ""
    for index, count in enumerate(counts):
        if count:
            left, right = (min(item * series.width / series.until, 1.0) * COLUMNS for item in (index, index + 1))
            height = HEIGHT * count / series.width / highest
            steps += f"M{left:.4g} {HEIGHT}V{HEIGHT - height:.4g}H{right:.4g}V{HEIGHT}z"
    top = f"up to {highest:.2g}/s" if highest < 10 else f"up to {format_number(highest)}/s"
    label = element("em", name, element("small", top if highest else "none"))
    drawn = _svg(element("path", class_=f"area {outcome}", d=steps))
    return axis.panel(label, drawn, kind="middle" if outcome == "ok" else "low")


# ------------------------------------------------------------------ roles
def role_legend(*, raft: bool) -> Element:
    """Build the legend of the roles plot, for Raft or for a primary with replicas."""
    named = {"leader": "leader, with its term", "follower": "follower", "candidate": "candidate", "down": "down"}
    if not raft:
        named = {"leader": "leader (primary)", "follower": "follower (replica)", "down": "down"}
    bar = {role: element("b", class_=f"role {role}", style="left:0;width:100%") for role in named}
    return _legend({named[role]: element("span", bar[role], class_="plot") for role in named})


def roles(axis: Axis, results: Results) -> Element:
    """Plot each node's Raft role over time in a row of its own: a full bar with the term for a leader, thinner bars for
    other roles, and a dotted line while the node is down.
    """
    lanes = []
    for node, changes in results.roles.items():
        bars = []
        drawn = changes[0][0] if changes else 0.0
        ends = [*(change[0] for change in changes[1:]), axis.until][: len(changes)]
        for (_, role, term), end in zip(changes, ends, strict=True):
            if end - drawn >= MIN_FRACTION * axis.until:
                bars.append(_role(axis, node, role, term, drawn, end))
                drawn = end
        lanes.append(axis.panel(element("span", node, title=node), *bars, kind="lane"))
    description = "Roles of the nodes over time; the table below has the leaders"
    return element("figure", lanes, axis.scale(), role="group", aria_label=description)


def _role(axis: Axis, node: str, role: str, term: int | None, begin: float, end: float) -> Element:
    text = role if term is None else f"{role}, term {term}"
    inside = "" if role in ROLES else text
    if role == "leader" and term is not None:
        inside = str(term)
    return element(
        "b",
        element("span", inside) if inside else None,
        class_=f"role {role if role in ROLES else 'other'}",
        style=axis.style(begin, end),
        title=f"{node}: {text}, {begin:.1f} s to {end:.1f} s",
        data_now=f"{node} {text}",
    )
