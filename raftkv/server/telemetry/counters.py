"""A node's counters and histograms. On the hot path they cost a plain addition.

The server increments attributes of :class:`Metrics`; INFO and Prometheus (:mod:`raftkv.server.monitoring.metrics`) read
them.

Threading: only the event loop thread uses this module, except for :meth:`Metrics.observe_fsync`, which the log's fsync
thread calls.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from operator import attrgetter
from threading import Lock
from typing import Final

from raftkv.commands.registry import Command
from raftkv.server.telemetry.timing import SlowSyncs

LATENCY_BOUNDS_S: Final = (
    50e-6,
    100e-6,
    200e-6,
    500e-6,
    1e-3,
    2e-3,
    5e-3,
    10e-3,
    20e-3,
    50e-3,
    100e-3,
    200e-3,
    500e-3,
    1.0,
    2.0,
    5.0,
)
"""Bucket bounds in seconds. A histogram has one more bucket for larger values."""
SNAPSHOT_BOUNDS_S: Final = (0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0, 100.0, 300.0)
# These are integers, like the values that are compared with them for every entry.
BATCH_COMMANDS_BOUNDS: Final = tuple(2**power for power in range(15))
BATCH_BYTES_BOUNDS: Final = tuple(64 * 4**power for power in range(11))
OVERFLOW_MICROS: Final = 3_600_000_000
"""The bound shown for the overflow bucket: the maximum request_timeout_ms, which no call can exceed."""
_ERROR_CODE_LENGTH_MAX: Final = 128
ERROR_CODES_MAX: Final = 128
"""Error codes counted by name, as in Redis; any further one counts as ``OTHER``."""
RATE_SAMPLES_MAX: Final = 16
"""Samples that INFO's rates are averaged over; the oldest is dropped."""
_LATENCY_COUNTS: Final = attrgetter("latency.counts")


@dataclass(frozen=True, slots=True)
class CommandStatistics:
    """One command's figures for INFO commandstats, INFO latencystats and LATENCY HISTOGRAM."""

    calls: int
    micros: int
    """Time spent in all calls together."""
    rejected: int = 0
    """Calls rejected before execution (arity, NOAUTH, ...)."""
    failed: int = 0
    """Calls that ran and returned an error."""
    histogram: tuple[tuple[int, int], ...] = ()
    """(upper bound in microseconds, calls at or below it), ascending; only bounds that add calls."""


@dataclass(frozen=True, slots=True)
class Statistics:
    """Counters of this node since it started or since CONFIG RESETSTAT."""

    commands_processed: int = 0
    ops_per_s: float = 0.0
    """Commands per second over the last few seconds."""
    net_input_bytes: int = 0
    net_output_bytes: int = 0
    input_kbps: float = 0.0
    output_kbps: float = 0.0
    expired_keys: int = 0
    keyspace_hits: int = 0
    keyspace_misses: int = 0
    commands: dict[str, CommandStatistics] = field(default_factory=dict)
    """By lower-case name, a sub-command as ``config|get``."""
    errors: dict[str, int] = field(default_factory=dict)
    """Error replies by code: ``ERR``, ``WRONGTYPE``."""


class Histogram:
    """Counts of values at or below each bound, and the sum of all values."""

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: tuple[float, ...]) -> None:
        self.bounds = tuple(map(float, bounds))
        self.counts = [0] * (len(bounds) + 1)
        self.total = 0.0

    def observe(self, value: float) -> None:
        """Count one value."""
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value

    def observe_many(self, count: int, value: float) -> None:
        """Count ``value`` ``count`` times."""
        self.counts[bisect_left(self.bounds, value)] += count
        self.total += count * value

    @property
    def count(self) -> int:
        """The number of values observed."""
        return sum(self.counts)

    def cumulative(self) -> list[tuple[float, int]]:
        """Return (upper bound, number of values at or below it) for each bucket, in ascending order. The last bound is
        infinity.
        """
        rows, seen = [], 0
        for bound, count in zip((*self.bounds, float("inf")), self.counts, strict=True):
            seen += count
            rows.append((bound, seen))
        return rows

    def quantile(self, share: float) -> float:
        """Return the upper bound of the bucket that holds the quantile, or the last bound if it lies beyond that."""
        wanted = share * self.count
        return min(next(bound for bound, seen in self.cumulative() if seen >= wanted), self.bounds[-1])

    def reset(self) -> None:
        self.counts = [0] * len(self.counts)
        self.total = 0.0


class CommandStat:
    """One command's counters. Callers on the hot path keep a reference to this object, to avoid looking it up for every
    call.
    """

    __slots__ = ("command", "errors", "latency", "name", "rejected", "rejected_late")

    def __init__(self, command: Command) -> None:
        self.command = command
        """Keeps the command alive, so that its ``id()``, the key in :meth:`Metrics.stat`, is not reused."""
        self.name = command.full_name.lower().replace(" ", "|")
        """The name in INFO format: ``get``, ``config|set``."""
        self.latency = Histogram(LATENCY_BOUNDS_S)
        """The time from reading the command's last byte until its reply is ready. Includes replication for a write."""
        self.errors = 0
        """Calls that ran (or were replicated) and returned an error. Included in :attr:`calls`."""
        self.rejected = 0
        """Calls rejected before execution: arity, NOAUTH, MULTI errors, no leader. Not included in :attr:`calls`."""
        self.rejected_late = 0
        """The part of :attr:`rejected` that was submitted first, and so is in :attr:`latency`."""

    def count_error(self, *, was_rejected: bool) -> None:
        """Count the error reply to a call whose latency is recorded too."""
        if was_rejected:
            self.rejected += 1
            self.rejected_late += 1
        else:
            self.errors += 1

    def observe_many(self, count: int, seconds: float) -> None:
        """Record ``count`` commands of one pipeline, each with a latency of ``seconds``."""
        latency = self.latency
        latency.counts[bisect_left(LATENCY_BOUNDS_S, seconds)] += count
        latency.total += count * seconds

    @property
    def calls(self) -> int:
        """The number of calls that ran."""
        return max(0, self.latency.count - self.rejected_late)  # an error may be counted before its latency

    @property
    def micros(self) -> int:
        """The total latency of all calls, in microseconds."""
        return round(self.latency.total * 1e6)

    def statistics(self) -> CommandStatistics:
        """Return the figures for INFO and LATENCY HISTOGRAM."""
        rows: list[tuple[int, int]] = []
        for bound, seen in self.latency.cumulative():
            if seen > (rows[-1][1] if rows else 0):
                rows.append((OVERFLOW_MICROS if bound == float("inf") else round(bound * 1e6), seen))
        return CommandStatistics(
            calls=self.calls, micros=self.micros, rejected=self.rejected, failed=self.errors, histogram=tuple(rows)
        )


class Metrics:
    """The server's counters. Callers increment the attributes directly. All are totals since startup or a reset."""

    __slots__ = (
        "_fsync",
        "_fsync_lock",
        "_samples",
        "_stats",
        "access_denied",
        "apply_seconds",
        "auth_failures",
        "batch_bytes",
        "batch_commands",
        "bytes_in",
        "bytes_out",
        "commands_forwarded",
        "commands_moved",
        "errors",
        "evicted_clients",
        "grpc_calls",
        "idle_clients_closed",
        "long_reads",
        "plugin_fuel",
        "plugin_runs",
        "protocol_errors",
        "raft_events",
        "slow_readers_closed",
        "slow_syncs",
        "snapshot_bytes_last",
        "snapshot_seconds",
        "snapshots_failed",
    )

    def __init__(self) -> None:
        self._stats: dict[int, CommandStat] = {}
        self.errors: dict[str, int] = {}
        self.grpc_calls: Counter[tuple[str, str]] = Counter()
        """By method and status."""
        self.bytes_in = 0
        self.bytes_out = 0
        self.commands_forwarded = 0
        self.commands_moved = 0
        self.plugin_runs = dict.fromkeys(("ok", "error", "conflict"), 0)
        self.plugin_fuel = 0
        self.long_reads = dict.fromkeys(("forked", "blocking"), 0)
        self.protocol_errors = 0
        self.auth_failures = 0
        self.access_denied = 0
        self.slow_readers_closed = 0
        self.idle_clients_closed = 0
        self.evicted_clients = 0
        self.batch_commands = Histogram(BATCH_COMMANDS_BOUNDS)
        self.batch_bytes = Histogram(BATCH_BYTES_BOUNDS)
        self.apply_seconds = Histogram(LATENCY_BOUNDS_S)
        self.snapshot_seconds = Histogram(SNAPSHOT_BOUNDS_S)
        self.snapshot_bytes_last = 0
        self.snapshots_failed = 0
        self.raft_events: Mapping[str, int] = {}
        """How often the Raft core has seen each notable event, such as a pre-vote or a triggered safety check. The
        node's Raft group sets this mapping, and it is never reset.
        """
        self._fsync = Histogram(LATENCY_BOUNDS_S)
        self._fsync_lock = Lock()
        self.slow_syncs = SlowSyncs()
        self._samples: deque[tuple[float, int, int, int]] = deque(maxlen=RATE_SAMPLES_MAX)

    # ---------------------------------------------------------------- hot path
    def stat(self, command: Command) -> CommandStat:
        """Return the counters of ``command``. Every call with the same ``command`` object returns the same counters
        object.
        """
        found = self._stats.get(id(command))
        if found is None:
            found = self._stats[id(command)] = CommandStat(command)
        return found

    def error(self, code: str, count: int = 1) -> None:
        """Count ``count`` error replies with the given code (``ERR``, ``WRONGTYPE``)."""
        if code.endswith(":"):  # the name of a search index, which would crowd out real codes
            code = "ERR"
        if code not in self.errors and (len(self.errors) >= ERROR_CODES_MAX or len(code) > _ERROR_CODE_LENGTH_MAX):
            code = "OTHER"
        self.errors[code] = self.errors.get(code, 0) + count

    def observe_batch(self, commands: int, size_bytes: int) -> None:
        """Record a log entry that this node has proposed."""
        by_commands, by_bytes = self.batch_commands, self.batch_bytes  # inlined: this runs for every entry
        by_commands.counts[bisect_left(BATCH_COMMANDS_BOUNDS, commands)] += 1
        by_commands.total += commands
        by_bytes.counts[bisect_left(BATCH_BYTES_BOUNDS, size_bytes)] += 1
        by_bytes.total += size_bytes

    def observe_fsync(self, seconds: float) -> None:
        """Record an fsync of the log. This is the only method that another thread may call."""
        with self._fsync_lock:
            self._fsync.observe(seconds)
            self.slow_syncs.observe(seconds)

    def observe_snapshot(self, seconds: float, size_bytes: int) -> None:
        """Record a written snapshot."""
        self.snapshot_seconds.observe(seconds)
        self.snapshot_bytes_last = size_bytes

    # ---------------------------------------------------------------- reading
    @property
    def commands(self) -> list[CommandStat]:
        """Every command that was called or rejected, by name."""
        used = (stat for stat in self._stats.values() if stat.rejected or stat.calls)
        return sorted(used, key=lambda stat: stat.name)

    def fsync_copy(self) -> Histogram:
        """Return a consistent copy of the fsync histogram."""
        copy = Histogram(LATENCY_BOUNDS_S)
        with self._fsync_lock:
            copy.counts, copy.total = list(self._fsync.counts), self._fsync.total
        return copy

    def sample(self, now: float) -> None:
        """Record the totals at ``now`` (Clock.monotonic()). Call this a few times a second for INFO's rates."""
        calls = sum(map(sum, map(_LATENCY_COUNTS, self._stats.values())))
        self._samples.append((now, calls, self.bytes_in, self.bytes_out))

    @property
    def sampled_calls(self) -> int:
        """The total number of calls at the last :meth:`sample`."""
        return self._samples[-1][1] if self._samples else 0

    def statistics(self, *, expired_keys: int = 0, keyspace_hits: int = 0, keyspace_misses: int = 0) -> Statistics:
        """Return the statistics for INFO. The caller supplies the keyspace counters. Per-second rates are computed from
        the totals that :meth:`sample` has recorded.
        """
        first, last = (self._samples[0], self._samples[-1]) if self._samples else ((0.0, 0, 0, 0),) * 2
        span_s = last[0] - first[0]
        ops, read, written = (((last[at] - first[at]) / span_s if span_s > 0 else 0.0) for at in (1, 2, 3))
        stats = self.commands
        return Statistics(
            commands_processed=sum(stat.calls for stat in stats),
            ops_per_s=ops,
            net_input_bytes=self.bytes_in,
            net_output_bytes=self.bytes_out,
            input_kbps=read / 1024,
            output_kbps=written / 1024,
            expired_keys=expired_keys,
            keyspace_hits=keyspace_hits,
            keyspace_misses=keyspace_misses,
            commands={stat.name: stat.statistics() for stat in stats},
            errors=dict(sorted(self.errors.items())),
        )

    def reset(self) -> None:
        """CONFIG RESETSTAT: zero everything in place, because callers hold references to :class:`CommandStat`
        objects.
        """
        for stat in self._stats.values():
            stat.latency.reset()
            stat.errors = stat.rejected = stat.rejected_late = 0
        self.errors.clear()
        self.grpc_calls.clear()
        self.plugin_runs, self.plugin_fuel = dict.fromkeys(self.plugin_runs, 0), 0
        self._samples.clear()
        self.bytes_in = self.bytes_out = self.commands_forwarded = self.commands_moved = 0
        self.access_denied = self.evicted_clients = 0
        self.protocol_errors = self.auth_failures = self.slow_readers_closed = self.idle_clients_closed = 0
        self.snapshots_failed, self.long_reads = 0, dict.fromkeys(self.long_reads, 0)
        for histogram in (self.batch_commands, self.batch_bytes, self.apply_seconds, self.snapshot_seconds):
            histogram.reset()
        with self._fsync_lock:
            self._fsync.reset()
