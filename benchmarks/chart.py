"""Draws the chart that opens docs/benchmarks.md from that page's own tables: ``python -m benchmarks.chart``."""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.layout_engine import ConstrainedLayoutEngine

PAGE: Final = Path(__file__).parents[1] / "docs" / "benchmarks.md"
OURS: Final = "raftkv"


class Panel(NamedTuple):
    """One bar chart, with a value for each system."""

    title: str
    values: dict[str, float]


def panels(page: str) -> list[Panel]:
    """Return the headline results of the Markdown text ``page``. Raises ValueError if a table lacks one."""
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in page.splitlines() if line.startswith("| ")]

    def number(cell: str) -> float:
        return float(cell.split(maxsplit=1)[0].replace(",", ""))

    def rates(load: str) -> dict[str, float]:
        ours, *others = [row for row in rows if row[0] == load and len(row) == 7]  # the throughput table
        return {OURS: number(ours[1])} | {row[3]: number(row[4]) for row in (ours, *others)}

    def pair(measurement: str, peer: str) -> dict[str, float]:
        ((_, ours, theirs),) = (row for row in rows if row[0] == measurement)
        return {OURS: number(ours), peer: number(theirs)}

    return [
        Panel("Durable SETs per second", rates("SET 50x1")),
        Panel("GETs per second", rates("GET 50x1")),
        Panel("SETs per second, pipelines of 16", rates("SET 50x16")),
        Panel("Token bucket scripts per second", rates("EVALSHA 50x1, token bucket")),
        Panel("Failover, seconds (lower is better)", pair("Leader killed, until a write succeeds", "etcd")),
        Panel("MiB per node, 1M keys (lower is better)", pair("Resident memory", "Redis")),
    ]


def _draw(axes: Axes, panel: Panel) -> None:
    names, values = list(panel.values), list(panel.values.values())
    bars = axes.barh(names, values, height=0.7, color=["#1f6fb2" if name == OURS else "#b4b9bf" for name in names])
    axes.bar_label(bars, labels=[f"{value:,g}" for value in values], padding=4)
    axes.set_title(panel.title, loc="left", fontsize=10, fontweight="bold")
    axes.set(xlim=(0, 1.25 * max(values)), xticks=[])
    axes.invert_yaxis()
    axes.tick_params(length=0)
    axes.spines[["top", "right", "bottom"]].set_visible(False)


def main() -> None:
    """Write the picture beside the page."""
    figure = Figure(figsize=(9, 4.8), layout=ConstrainedLayoutEngine(h_pad=0.1, w_pad=0.1))
    for place, panel in enumerate(panels(PAGE.read_text(encoding="utf-8")), 1):
        _draw(figure.add_subplot(3, 2, place), panel)
    figure.supxlabel(
        "Two shared EPYC cores; rates are for 50 clients. raftkv, etcd and Redis + WAIT run three nodes that sync every "
        "write.\nPlain Redis runs alone, without persistence.",
        fontsize=9,
        color="#555555",
    )
    figure.savefig(PAGE.with_suffix(".png"), dpi=110, metadata={"Software": None})


if __name__ == "__main__":
    main()
