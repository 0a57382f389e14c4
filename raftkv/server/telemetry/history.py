"""The last 15 minutes of a node's throughput, latency and notable events, for METRICS.HISTORY.

Samples are differences between the totals in :class:`Metrics`, so the hot path does no extra work. They carry wall-clock
times and whole histograms, so that a reader can add up the samples of several nodes before it computes percentiles.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from itertools import takewhile
from operator import sub
from typing import Final, Literal, NamedTuple, TypeAlias

from raftkv.server.telemetry.counters import LATENCY_BOUNDS_S, Metrics

HISTORY_S: Final = 15 * 60
EVENTS_MAX: Final = 1000

EventKind: TypeAlias = Literal["start", "election", "snapshot", "snapshot_installed", "cut", "heal"]


class HistorySample(NamedTuple):
    """The data commands that finished in one second. Server commands, such as INFO, are left out."""

    time_ms: int
    """The start of the second."""
    reads: int
    writes: int
    """Like ``reads``, only commands that succeeded. Scripts count as writes unless they are read-only."""
    errors: int
    """Error replies to any command."""
    latency: tuple[int, ...]
    """The number of commands in each bucket of LATENCY_BOUNDS_S, with EXEC but without blocking commands."""


class HistoryEvent(NamedTuple):
    """Something that may explain a change in throughput or latency."""

    time_ms: int
    kind: EventKind
    member: str
    """The new leader, or the peer at the other end of a link."""
    number: int
    """The term of an election, or the index of a snapshot."""


class History:
    """Bounded rings of samples and events. A second without commands has no sample."""

    def __init__(self, metrics: Metrics, wall_ms: Callable[[], int]) -> None:
        self._metrics = metrics
        self._wall_ms = wall_ms
        self._samples: deque[HistorySample] = deque(maxlen=HISTORY_S)
        self._events: deque[HistoryEvent] = deque(maxlen=EVENTS_MAX)
        self._totals = self._read_totals()
        self._activity = (0, 0)
        self.started_ms = wall_ms()
        self.until_ms = self.started_ms // 1000 * 1000
        """The start of the current second. The history before it is complete."""
        self.record("start")

    def record(self, kind: EventKind, member: str = "", number: int = 0) -> None:
        """Record an event that has just happened."""
        self._events.append(HistoryEvent(self._wall_ms(), kind, member, number))

    def step(self) -> None:
        """Take a sample if a second has ended. Call this after :meth:`Metrics.sample`."""
        second_ms = self._wall_ms() // 1000 * 1000
        if second_ms == self.until_ms:
            return
        self.until_ms, began_ms = second_ms, second_ms - 1000
        while self._samples and self._samples[-1].time_ms >= began_ms:  # the clock was set back
            self._samples.pop()
        activity = (self._metrics.sampled_calls, sum(self._metrics.errors.values()))
        if activity == self._activity:
            return
        totals = self._read_totals()
        # A command's error may be counted a moment before its call, which makes one difference negative.
        reads, writes, errors, *latency = (max(0, change) for change in map(sub, totals, self._totals))
        self._activity, self._totals = activity, totals
        if reads or writes or errors:
            self._samples.append(HistorySample(began_ms, reads, writes, errors, tuple(latency)))

    def rebase(self) -> None:
        """Count from the current totals, after they have been reset."""
        self._totals, self._activity = self._read_totals(), (0, 0)

    def since(self, from_ms: int) -> tuple[list[HistorySample], list[HistoryEvent]]:
        """Return the samples and events from ``from_ms`` up to :attr:`until_ms`, oldest first."""
        from_ms = max(from_ms, self.until_ms - HISTORY_S * 1000)
        samples = list(takewhile(lambda sample: sample.time_ms >= from_ms, reversed(self._samples)))
        return samples[::-1], [event for event in self._events if from_ms <= event.time_ms < self.until_ms]

    def _read_totals(self) -> list[int]:
        """Return the totals in the order of a sample's fields."""
        reads = writes = 0
        histograms = [[0] * (len(LATENCY_BOUNDS_S) + 1)]
        for stat in self._metrics.commands:
            if stat.name == "exec":  # the commands of a transaction are timed only until they are queued
                histograms.append(stat.latency.counts)
            if stat.command.scope != "data":
                continue
            if "readonly" in stat.command.flags:
                reads += stat.calls - stat.errors
            else:
                writes += stat.calls - stat.errors
            if stat.command.blocking is None:
                histograms.append(stat.latency.counts)
        return [reads, writes, sum(self._metrics.errors.values()), *map(sum, zip(*histograms, strict=True))]
