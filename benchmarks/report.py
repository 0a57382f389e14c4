"""Summarizes benchmark results as medians, ratios, tables and files."""

from __future__ import annotations

import json
import os
import platform
import statistics
from contextlib import suppress
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from rich.console import Console
from rich.markup import escape
from rich.table import Table

from benchmarks.default_tests import CLIENTS, PIPELINE, PREFIX, TESTS
from benchmarks.goals import DEFAULT_TEST_GOALS, GOALS, Goal
from benchmarks.ratios import Ratio, WriteCost, ratios_table, write_costs_table
from benchmarks.tools import BenchError, Sample, version

OUT: Final = Path(__file__).parent / "out"
SYSTEMS: Final = {
    "raftkv": "tab:blue",
    "raftkv-other": "tab:purple",
    "redis": "tab:gray",
    "redis-wait": "tab:green",
    "redis-always": "tab:olive",
    "valkey": "silver",
    "valkey-wait": "lightgreen",
    "etcd": "tab:orange",
    "etcd-extra": "gold",
    "raftkv-eventual": "tab:cyan",
    "redis-everysec": "tab:brown",
}
"""The systems in the order of the tables, with their colors in the plot."""


class Results:
    """All samples and single figures of a run."""

    def __init__(self) -> None:
        self.samples: dict[str, list[Sample]] = {}
        """The samples of each ``system/case``, one per round."""
        self.figures: dict[str, list[float]] = {}
        """All values of each ``system/figure unit``."""
        self.problems: list[str] = []
        """The failed measurements, with their reasons."""
        self.ratios: list[Ratio] = []
        """The rows of the main table."""
        self.write_costs: list[WriteCost] = []
        self.versions: dict[str, str] = {}
        """The version of each system that was measured."""

    def add(self, system: str, case: str, sample: Sample) -> None:
        """Add one round's sample."""
        self.samples.setdefault(f"{system}/{case}", []).append(sample)

    def medians(self) -> dict[str, float]:
        """Return the medians of throughput, latency and single figures. A case with error replies is left out."""
        found: dict[str, float] = {}
        for name, samples in self.samples.items():
            if not any(sample.errors for sample in samples):
                found[name] = statistics.median(sample.per_second for sample in samples)
                found[f"{name}, p50 ms"] = statistics.median(sample.p50_ms for sample in samples)
        return found | {name: statistics.median(values) for name, values in self.figures.items()}

    def processor_us(self, name: str) -> dict[str, tuple[float, float]]:
        """Return a case's median (user, system) CPU time per command for each role."""
        costs = [sample.processor_us for sample in self.samples.get(name, ()) if sample.processor_us]
        return {
            role: (
                statistics.median(cost[role][0] for cost in costs),
                statistics.median(cost[role][1] for cost in costs),
            )
            for role in (costs[0] if costs else ())
        }

    def passed(self) -> bool:
        """Return whether every measurement succeeded and every goal and target that was measured is met."""
        medians = self.medians()
        ratios = [(goal, goal.ratio(medians)) for goal in (*GOALS, *DEFAULT_TEST_GOALS)]
        return (
            not self.problems
            and not any(sample.errors for samples in self.samples.values() for sample in samples)
            and all(ratio is None or goal.reached(ratio) for goal, ratio in ratios)
            and not any(ratio.missed for ratio in self.ratios)
        )

    def as_dict(self) -> dict[str, Any]:
        """Return all results in a JSON-serializable form."""
        medians = self.medians()
        return {
            "machine": machine(),
            "samples": {name: [sample.as_dict() for sample in samples] for name, samples in self.samples.items()},
            "figures": self.figures,
            "versions": self.versions,
            "table": [asdict(ratio) | {"ratio": ratio.median} for ratio in self.ratios],
            "write_costs": [asdict(cost) for cost in self.write_costs],
            "medians": medians,
            "processor_us": {name: self.processor_us(name) for name in self.samples},
            "goals": [
                {"goal": goal.title, "wanted": goal.wanted, "at_most": goal.at_most, "ratio": goal.ratio(medians)}
                for goal in (*GOALS, *DEFAULT_TEST_GOALS)
            ],
            "problems": self.problems,
        }


def machine() -> dict[str, str]:
    """Return the date, hardware and software versions, which are needed to interpret the results."""
    cpu = next(
        (
            line.partition(":")[2].strip()
            for line in Path("/proc/cpuinfo").read_text().splitlines()
            if "model name" in line
        ),
        platform.processor(),
    )
    memory = next(line for line in Path("/proc/meminfo").read_text().splitlines() if line.startswith("MemTotal"))
    facts = {
        "date": datetime.now(UTC).strftime("%Y-%m-%d %H:%M UTC"),
        "cpu": f"{os.cpu_count()} x {cpu}",
        "memory": f"{int(memory.split()[1]) / 2**20:.1f} GiB",
        "kernel": platform.release(),
        "python": platform.python_version(),
    }
    for name, program in (("redis", "redis-server"), ("etcd", "etcd")):
        with suppress(BenchError):  # it is not installed
            facts[name] = version(program)
    return facts


def show(results: Results, console: Console) -> None:
    """Print the tables for which there are results, the most important last."""
    medians = results.medians()
    console.print()
    console.print("  ".join(f"{name} {value}" for name, value in machine().items()))
    console.print("; ".join(f"{name}: {version}" for name, version in results.versions.items()))
    figures = Table("system", "figure", "median", "maximum", "values", title="Single figures")
    for name, values in results.figures.items():
        system, _, figure = name.partition("/")
        figures.add_row(system, figure, f"{statistics.median(values):.3f}", f"{max(values):.3f}", str(len(values)))
    for table in (
        _loads(results),
        _default_tests(results, medians),
        figures,
        _goals(medians),
        write_costs_table(results.write_costs),
        ratios_table(results.ratios),
    ):
        if table.row_count:
            console.print(table)
    for problem in results.problems:
        console.print(f"not measured: {problem}", markup=False)


def _cost(results: Results, name: str, role: str) -> str:
    """Format the user and system CPU time per command."""
    found = results.processor_us(name).get(role)
    return f"{found[0]:.1f} + {found[1]:.1f}" if found else "-"


def _loads(results: Results) -> Table:
    table = Table(
        "system",
        "case",
        "ops/s",
        "p50 ms",
        "p99 ms",
        "leader us",
        "follower us",
        "rounds",
        "errors",
        title="Medians of the rounds; us: CPU time per command, user + system",
    )
    for system in SYSTEMS:
        for name, samples in results.samples.items():
            if name.startswith(system + "/") and PREFIX not in name:
                middle = [
                    statistics.median(values)
                    for values in zip(*((s.per_second, s.p50_ms, s.p99_ms) for s in samples), strict=True)
                ]
                table.add_row(
                    system,
                    name.partition("/")[2],
                    f"{middle[0]:,.0f}",
                    f"{middle[1]:.2f}",
                    f"{middle[2]:.2f}",
                    _cost(results, name, "leader"),
                    _cost(results, name, "follower"),
                    str(len(samples)),
                    _errors(samples),
                )
    return table


def _errors(samples: list[Sample]) -> str:
    """Format the error count and the first error."""
    count = sum(sample.errors for sample in samples)
    return escape(f"{count}: {next(sample.error for sample in samples if sample.errors)}") if count else "none"


def _default_tests(results: Results, medians: dict[str, float]) -> Table:
    table = Table(
        "test",
        "raftkv/s",
        "Redis/s",
        "ratio",
        f"wanted {DEFAULT_TEST_GOALS[0].wanted:g}",
        "leader us",
        "follower us",
        "Redis us",
        "errors of raftkv",
        title=f"redis-benchmark's default tests, {CLIENTS} clients, pipeline {PIPELINE}",
    )
    for test, goal in zip(TESTS, DEFAULT_TEST_GOALS, strict=True):
        subject, plain = goal.subject, goal.other[0]
        if subject not in results.samples and plain not in results.samples:
            continue
        rates = [f"{medians[name]:,.0f}" if name in medians else "-" for name in (subject, plain)]
        table.add_row(
            test.name,
            *rates,
            *_goal_cells(goal, medians),
            _cost(results, subject, "leader"),
            _cost(results, subject, "follower"),
            _cost(results, plain, "leader"),
            _errors(results.samples.get(subject, [])),
        )
    return table


def _goal_cells(goal: Goal, medians: dict[str, float]) -> tuple[str, str]:
    ratio = goal.ratio(medians)
    if ratio is None:
        return "-", "not measured"
    return f"{ratio:.2f}", "reached" if goal.reached(ratio) else "NOT REACHED"


def _goals(medians: dict[str, float]) -> Table:
    table = Table("goal", "wanted", "measured", "", title="Goals")
    for goal in GOALS:
        if goal.ratio(medians) is not None:
            table.add_row(goal.title, str(goal.target), *_goal_cells(goal, medians))
    return table


def save(results: Results) -> list[Path]:
    """Write the JSON results (timestamped and as ``latest.json``) and the plot. Return their paths."""
    OUT.mkdir(exist_ok=True)
    timestamp = datetime.now(UTC).strftime("%Y%m%dT%H%M%SZ")
    text = json.dumps(results.as_dict(), indent=2) + "\n"
    paths = [OUT / f"compare-{timestamp}.json", OUT / "latest.json"]
    for path in paths:
        path.write_text(text)
    plot = OUT / "compare.png"
    if any(PREFIX not in name for name in results.samples):
        _plot(results, plot)
        paths.append(plot)
    return paths


def _plot(results: Results, path: Path) -> None:
    """Plot the throughput of every case as bars grouped by system, on a logarithmic axis."""
    import matplotlib as mpl

    mpl.use("Agg")
    from matplotlib import pyplot as plt

    rows = [
        (name, statistics.median(sample.per_second for sample in samples))
        for system in SYSTEMS
        for name, samples in results.samples.items()
        if name.startswith(system + "/") and PREFIX not in name
    ][::-1]
    figure, axes = plt.subplots(figsize=(9, 0.3 * len(rows) + 1.5))
    bars = axes.barh(
        [name for name, _ in rows],
        [value for _, value in rows],
        color=[SYSTEMS[name.partition("/")[0]] for name, _ in rows],
    )
    axes.bar_label(bars, labels=[f"{value:,.0f}" for _, value in rows], padding=3, fontsize=7)
    axes.set_xscale("log")
    axes.set_xlabel("operations per second (median of the rounds)")
    facts = machine()
    axes.set_title(f"{facts['cpu']}, {facts['date']}", fontsize=8)
    axes.tick_params(axis="y", labelsize=7)
    figure.tight_layout()
    figure.savefig(path, dpi=120)
    plt.close(figure)
