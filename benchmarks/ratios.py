"""The results of the default run, and their tables: ratios between systems, and the cost of a write by key count."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

from rich.table import Column, Table

from benchmarks.goals import Target
from benchmarks.tools import Sample


@dataclass(frozen=True, slots=True)
class Series:
    """One system's figure in each round."""

    values: Sequence[float]
    template: str
    """The format string of a value, with its unit."""
    p99_ms: float | None = None
    """The median over the rounds; None if the figure is not about requests."""

    @classmethod
    def of_throughput(cls, samples: Sequence[Sample]) -> Self:
        """Return the operations per second of ``samples``."""
        p99_ms = statistics.median(sample.p99_ms for sample in samples)
        return cls([sample.per_second for sample in samples], "{:,.0f}/s", p99_ms)

    def cells(self) -> tuple[str, str]:
        """Return the formatted median and p99 latency."""
        p99 = "n/a" if self.p99_ms is None else f"{self.p99_ms:.2f}"
        return self.template.format(statistics.median(self.values)), p99


@dataclass(frozen=True, slots=True)
class Ratio:
    """A row of the main table. The ratio is taken within each round, so that a slow phase of the machine cancels out."""

    title: str
    ours: Series
    peer: Series
    target: Target | None

    @property
    def rounds(self) -> list[float]:
        return [ours / peer for ours, peer in zip(self.ours.values, self.peer.values, strict=True)]

    @property
    def median(self) -> float:
        return statistics.median(self.rounds)

    @property
    def missed(self) -> bool:
        return self.target is not None and not self.target.reached(self.median)

    def summary(self) -> str:
        """Return the median ratio and its range over the rounds."""
        digits = 2 if self.median >= 0.1 else 3
        return f"{self.median:.{digits}f} ({min(self.rounds):.{digits}f} to {max(self.rounds):.{digits}f})"


def _table(title: str, first: str, *others: str) -> Table:
    return Table(first, *(Column(name, justify="right") for name in others), title=title)


def ratios_table(ratios: Sequence[Ratio]) -> Table:
    """Build the main table."""
    table = _table(
        "raftkv and its peers: medians of the rounds",
        "load : peer",
        *("raftkv", "p99 ms", "peer", "p99 ms", "ratio (range)", "target", "met"),
    )
    for ratio in ratios:
        verdict = (str(ratio.target), "NO" if ratio.missed else "yes") if ratio.target else ("none", "n/a")
        table.add_row(ratio.title, *ratio.ours.cells(), *ratio.peer.cells(), ratio.summary(), *verdict)
    return table


@dataclass(frozen=True, slots=True)
class WriteCost:
    """What a SET costs at one database size. CPU times are microseconds per SET, summed over the nodes."""

    load: str
    keys: int
    per_second: float
    p99_ms: float
    nodes_us: float
    """The CPU time of the nodes' own processes."""
    snapshots_us: float
    digests_us: float
    snapshot_every: int
    """The number of SETs from the start of one snapshot to the start of the next."""
    is_whole_cycle: bool
    """False if the measurement ended before the next snapshot, which makes ``snapshots_us`` an upper bound."""

    @property
    def total_us(self) -> float:
        return self.nodes_us + self.snapshots_us + self.digests_us


def write_costs_table(costs: Sequence[WriteCost]) -> Table:
    """Build a table that compares each cost with that of the same load on the smallest database."""
    table = _table(
        "The cost of a write: CPU microseconds per SET on all three nodes",
        "load",
        *("keys", "SET/s", "p99 ms", "SETs per snapshot", "nodes", "snapshots", "digests", "total", "ratio"),
    )
    for load in dict.fromkeys(cost.load for cost in costs):
        rows = sorted((cost for cost in costs if cost.load == load), key=lambda cost: cost.keys)
        for cost in rows:
            table.add_row(
                load,
                f"{cost.keys:,}",
                f"{cost.per_second:,.0f}",
                f"{cost.p99_ms:.2f}",
                f"{'' if cost.is_whole_cycle else 'over '}{cost.snapshot_every:,}",
                *(f"{value:.2f}" for value in (cost.nodes_us, cost.snapshots_us, cost.digests_us, cost.total_us)),
                f"{cost.total_us / rows[0].total_us:.2f}",
                end_section=cost is rows[-1],
            )
    return table
