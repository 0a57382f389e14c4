"""Aggregates a history of any length into a bounded summary: throughput, latencies and error reasons.

An operation is counted at its completion time. An indeterminate operation has none and is counted at its invocation
time.
"""

from __future__ import annotations

import math
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from chaos.history import NEVER, Operation, Outcome

SLICES_MAX: Final = 120
"""The maximum number of time slices, each with its own rates and quantiles."""
SLICE_MIN_S: Final = 0.1
"""The minimum width of a slice. Rates over shorter periods are mostly noise."""
COLUMNS: Final = 600
"""The number of cells for points along the time axis."""
ROWS_PER_DECADE: Final = 20
"""The number of cells for points per power of ten on the latency axis."""
LATENCY_MIN_S: Final = 1e-6
_NUMBERS: Final = re.compile(r"\d+")


class Slice(NamedTuple):
    """The operation counts and latencies of one time slice."""

    begin: float
    acknowledged: int
    failed: int
    unknown: int
    median_s: float | None
    """The median latency of acknowledged operations, or None if there were none."""
    p99_s: float | None
    """The 99th percentile latency of acknowledged operations."""


class Reason(NamedTuple):
    """A group of failed or indeterminate operations with the same error message."""

    example: str
    """The most frequent message of the group. The other messages differ from it only in numbers."""
    texts: int
    operations: int
    first: float
    last: float


@dataclass(slots=True)
class Series:
    """The summary of a history that the report plots."""

    until: float
    """The end of the time axis, which begins at 0."""
    width: float
    """The width of a slice in seconds."""
    slices: list[Slice]
    outcomes: Counter[Outcome]
    points: dict[Outcome, Counter[tuple[int, int]]]
    """The number of operations per cell. A cell is a column out of COLUMNS and the row ROWS_PER_DECADE *
    log10(latency).
    """
    reasons: dict[Outcome, list[Reason]]
    """The error reasons by outcome, most frequent first."""
    median_s: float | None = None
    p99_s: float | None = None
    max_s: float | None = None


def summarize(operations: Sequence[Operation], until: float = 0.0) -> Series:
    """Summarize a history. ``until`` can extend the time axis beyond the last operation."""
    ends = (operation.invoked if operation.completed == NEVER else operation.completed for operation in operations)
    until = max(until, max(ends, default=0.0)) or 1.0
    width = max(round_up(until / SLICES_MAX), SLICE_MIN_S)
    gathered = _Accumulator(until, width)
    for operation in operations:
        gathered.add(operation)
    everything = sorted(latency for some in gathered.latencies for latency in some)
    return Series(
        until=until,
        width=width,
        slices=[gathered.slice(index) for index in range(len(gathered.latencies))],
        outcomes=Counter({outcome: points.total() for outcome, points in gathered.counts.items()}),
        points=gathered.points,
        reasons={outcome: _grouped(found) for outcome, found in gathered.reasons.items()},
        median_s=quantile(everything, 0.5),
        p99_s=quantile(everything, 0.99),
        max_s=everything[-1] if everything else None,
    )


class _Accumulator:
    """The counts and latencies that are collected in one pass over the operations."""

    def __init__(self, until: float, width: float) -> None:
        self.until = until
        self.width = width
        self.latencies: list[list[float]] = [[] for _ in range(math.ceil(until / width - 1e-9))]
        """The latencies of acknowledged operations, by slice."""
        self.counts: dict[Outcome, Counter[int]] = {"ok": Counter(), "fail": Counter(), "info": Counter()}
        self.points: dict[Outcome, Counter[tuple[int, int]]] = {"ok": Counter(), "fail": Counter()}
        self.reasons: dict[Outcome, dict[str, list[float]]] = {"fail": defaultdict(list), "info": defaultdict(list)}

    def add(self, one: Operation) -> None:
        at = one.invoked if one.completed == NEVER else one.completed
        index = min(int(at / self.width), len(self.latencies) - 1)
        self.counts[one.outcome][index] += 1
        if one.outcome != "ok":
            self.reasons[one.outcome][str(one.result)].append(at)
        if one.completed == NEVER:
            return
        latency = max(one.completed - one.invoked, LATENCY_MIN_S)
        column = min(int(at / self.until * COLUMNS), COLUMNS - 1)
        self.points[one.outcome][column, round(ROWS_PER_DECADE * math.log10(latency))] += 1
        if one.outcome == "ok":
            self.latencies[index].append(latency)

    def slice(self, index: int) -> Slice:
        ordered = sorted(self.latencies[index])
        counts = (self.counts["ok"][index], self.counts["fail"][index], self.counts["info"][index])
        return Slice(index * self.width, *counts, quantile(ordered, 0.5), quantile(ordered, 0.99))


def quantile(ordered: Sequence[float], share: float) -> float | None:
    """Return the nearest-rank quantile of sorted values, or None if there are no values."""
    return ordered[max(0, math.ceil(share * len(ordered)) - 1)] if ordered else None


def round_up(value: float) -> float:
    """Round up to 1, 2 or 5 times a power of ten."""
    power = 10.0 ** math.floor(math.log10(value))
    return next(step * power for step in (1, 2, 5, 10) if step * power >= value * (1 - 1e-9))


def _grouped(found: dict[str, list[float]]) -> list[Reason]:
    """Group messages that differ only in numbers, such as ports, log indexes and times, into one reason."""
    alike: defaultdict[str, list[str]] = defaultdict(list)
    for text in found:
        alike[_NUMBERS.sub("0", text)].append(text)
    reasons = []
    for texts in alike.values():
        times = [moment for text in texts for moment in found[text]]
        example = max(texts, key=lambda text: len(found[text]))
        reasons.append(Reason(example, len(texts), len(times), min(times), max(times)))
    return sorted(reasons, key=lambda reason: (-reason.operations, reason.example))


def ticks(until: float, most: int = 8) -> list[float]:
    """Return round times for axis ticks, starting at 0 and spanning at most ``most`` intervals."""
    steps: Iterable[float] = (1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1200, 1800, 3600, 7200, 14400, 43200, 86400)
    step = next((step for step in steps if until / step <= most), 0.0) if until > most / 2 else 0.0
    step = step or round_up(until / most)
    return [number * step for number in range(int(until / step + 1e-9) + 1)]
