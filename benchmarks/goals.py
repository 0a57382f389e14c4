"""raftkv's performance goals, as ratios between measurements from the same run."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple, TypeAlias

from benchmarks.default_tests import PREFIX, TESTS

Medians: TypeAlias = Mapping[str, float]
"""Medians over the rounds, by name: ``system/case`` in operations per second, ``system/case, p50 ms``, and
``system/figure`` in its own unit. Anything that was not measured is absent.
"""


@dataclass(frozen=True, slots=True)
class Target:
    """A lower or upper bound for a ratio."""

    wanted: float
    at_most: bool = False

    def reached(self, ratio: float) -> bool:
        """Return whether the ratio is within the bound."""
        return ratio <= self.wanted if self.at_most else ratio >= self.wanted

    def __str__(self) -> str:
        return f"{'<=' if self.at_most else '>='} {self.wanted:g}"


# The targets of the main table (benchmarks.table). The goals below reuse them where they compare the same things.
ONE_SET_TO_WAIT: Final = Target(0.7)
SET_TO_WAIT: Final = Target(1.5)
SET_TO_ETCD: Final = Target(4.0)
GET_TO_REDIS: Final = Target(0.8)
PIPELINED_SET_TO_REDIS: Final = Target(0.5)
TOKEN_BUCKET_TO_REDIS: Final = Target(0.25)
CJSON_TO_REDIS: Final = Target(0.3)
CLIENT_TO_REDIS_PY: Final = Target(1.0)
CLIENT_TASKS_TO_REDIS_PY: Final = Target(3.0)
IDLE_TO_ONE_CORE: Final = Target(0.01, at_most=True)


@dataclass(frozen=True, slots=True)
class Goal:
    """Requires ``subject`` divided by ``other`` to be at least (or at most) ``wanted``."""

    title: str
    subject: str
    other: tuple[str, ...]
    """The baselines, of which the highest is used. If empty, the subject itself is compared with ``wanted``."""
    wanted: float
    at_most: bool = False

    def ratio(self, medians: Medians) -> float | None:
        """Return the measured ratio, or None if a measurement is missing."""
        others = [medians[name] for name in self.other if name in medians]
        if self.subject not in medians or len(others) != len(self.other) or 0 in others:
            return None
        return medians[self.subject] / max(others) if others else medians[self.subject]

    @property
    def target(self) -> Target:
        return Target(self.wanted, self.at_most)

    def reached(self, ratio: float) -> bool:
        """Return whether the ratio meets the goal."""
        return self.target.reached(ratio)


ETCD_PUTS: Final = ("etcd/put 50x1", "etcd/put 200x1", "etcd/put 1000x1")

COST_GOALS: Final = tuple(
    Goal(
        f"cost of {feature}, {case} : that in Redis",
        f"raftkv/{feature} {case}, on : off",
        (f"redis/{feature} {case}, on : off",),
        1.0,
        at_most=True,
    )
    for feature in ("TLS", "eviction")
    for case in ("SET 50x1", "SET 50x16", "GET 50x1", "GET 50x16")
)
"""Enabling a feature must not multiply the CPU time per command by more than in Redis (``benchmarks.costs``)."""

COMMAND_GOALS: Final = tuple(
    Goal(f"commands: {figure}", f"commands/{figure}", (), wanted, at_most=True)
    for figure, wanted in (
        ("CPU : Redis 8.8, geometric mean", 2.5),
        ("CPU : Redis 8.8, worst", 8.0),
        ("CPU in production : Redis 8.8, geometric mean", 2.5),
        ("CPU in production : Redis 8.8, worst", 8.0),
        ("CPU, production : default, worst", 1.2),
    )
)

RECOVERY_GOALS: Final = tuple(
    Goal(f"{step} : Redis 8.8, {summary}", f"recovery/{step} : Redis 8.8, {summary}", (), wanted, at_most=True)
    for step in ("snapshot", "restart")
    for summary, wanted in (("geometric mean", 1.5), ("worst", 3.0))
)

TO_REDIS: Final = "CPU, three nodes : Redis 8.8"
TO_ONE_SHARD: Final = "CPU, three shards : one"
BUSIEST: Final = "busiest node, three shards : one"
ONE_KEY_WORKLOADS: Final = (
    "Cache, 90% reads",
    "Values of 100 KB",
    "Session in MULTI",
    "WATCH and EXEC",
    "Lock and unlock",
    "Connection per request",
)

CLUSTER_GOALS: Final = (
    *(
        Goal(figure, f"applications/{figure}", (), wanted, at_most=True)
        for figure, wanted in (
            (f"geometric mean: {TO_REDIS}", 2.0),
            (f"worst: {TO_REDIS}", 4.0),
            (f"geometric mean: {TO_ONE_SHARD}", 2.5),
            (f"worst: {TO_ONE_SHARD}", 6.0),
            *((f"{workload}: {BUSIEST}", 0.6) for workload in ONE_KEY_WORKLOADS),
        )
    ),
    Goal("capacity, Python client, three shards : one", "capacity/Python client, three shards : one", (), 2.0),
    Goal("capacity, proxy port, three shards : one", "capacity/proxy port, three shards : one", (), 1.5),
    Goal("goodput at ten times the load : at saturation, worst", "overload/goodput kept, worst", (), 0.8),
    Goal("elections under overload", "overload/elections", (), 0.0, at_most=True),
)

SHARD_GOALS: Final = (
    Goal("rebalance of 1 M keys, errors", "shards/rebalance errors", (), 0.0, at_most=True),
    Goal("rebalance of 1 M keys, p99, ms", "shards/rebalance worst p99 ms", (), 50.0, at_most=True),
    Goal("rebalance of 1 M keys, keys a second", "shards/rebalance lowest keys /s", (), 20_000.0),
)

TRANSACTION_GOALS: Final = tuple(
    Goal(title, f"transactions/{figure}", (), wanted, at_most=True)
    for title, figure, wanted in (
        ("coordinator killed: locks released, seconds", "coordinator killed, longest lock s", 3.0),
        ("shard down: other slots blocked, not in doubt", "shard down, other slots blocked", 0.0),
    )
)

TIER_GOALS: Final = (
    *(
        Goal(f"tiering: {figure}", f"tier/{figure}", (), wanted)
        for figure, wanted in (
            ("hot reads, tiered : resident", 0.9),
            ("Zipf reads, raftkv : kvrocks", 1.0),
            ("uniform reads, raftkv : kvrocks", 0.5),
        )
    ),
    *(
        Goal(f"tiering: {figure}", f"tier/{figure}", (), wanted, at_most=True)
        for figure, wanted in (
            ("resident memory above idle : maxmemory", 1.25),
            ("hot reads p99, beside cold : alone", 2.0),
            ("elections", 0.0),
        )
    ),
)

TIME_SERIES_GOALS: Final = (
    Goal("TS.ADD 50x1 : SET", "timeseries/TS.ADD : SET, 50x1", (), 0.5),
    Goal("TS.ADD 50x16 : SET", "timeseries/TS.ADD : SET, 50x16", (), 0.5),
    Goal("time series, bytes per sample", "timeseries/bytes per sample", (), 20.0, at_most=True),
    Goal("TS.RANGE of 100 samples, long series : short", "timeseries/TS.RANGE, long series : short", (), 0.8),
)

NEAR_MS: Final = 2
FAR_MS: Final = 40


class LatencyCase(NamedTuple):
    """A row of the table in ``benchmarks.latency``."""

    title: str
    operation: str
    """A method of the clients in ``benchmarks.arrivals``."""
    at_leader: bool
    round_trips: float
    """The highest median latency at ``FAR_MS``."""
    beside_writes: bool

    def figure(self, system: str, round_trip_ms: int) -> str:
        """Return the name of the case's median latency."""
        return f"{system}/{self.title}, {round_trip_ms} ms, round trips"


LATENCY_CASES: Final = tuple(
    LatencyCase(title.format("the leader" if at_leader else "a follower"), operation, at_leader, target, beside_writes)
    for title, operation, targets, beside_writes in (
        ("Write at {}", "write", (1.3, 2.4), False),
        ("Read at {}", "read", (1.3, 1.4), False),
        ("Read at {}, beside writes", "read", (1.3, 1.4), True),
        ("BRPOP of a full list at {}", "pop", (1.3, 2.4), False),
        ("WATCH, GET, EXEC at {}", "check_and_set", (3.8, 6.2), False),
    )
    for at_leader, target in zip((True, False), targets, strict=True)
)

LATENCY_GOALS: Final = (
    *(
        Goal(f"{case.title}, round trips of {FAR_MS} ms", case.figure("raftkv", FAR_MS), (), case.round_trips, True)
        for case in LATENCY_CASES
    ),
    *(
        Goal(
            f"{case.title}, {NEAR_MS} ms : etcd",
            case.figure("raftkv", NEAR_MS),
            (case.figure("etcd", NEAR_MS),),
            1.0,
            True,
        )
        for case in LATENCY_CASES
    ),
)

GOALS: Final = (
    Goal("commands that grow too fast", "complexity/rows that grow faster than declared", (), 0, at_most=True),
    Goal("commands that stall other clients", "stalls/rows with too long a wait", (), 0, at_most=True),
    Goal("memory of values : Redis 8.8, mean", "values/memory : Redis 8.8, geometric mean", (), 1.2, at_most=True),
    Goal("memory of values : Redis 8.8, worst", "values/memory : Redis 8.8, worst", (), 2.0, at_most=True),
    Goal("memory at all sizes : Redis 8.8, worst", "value-sizes/memory : Redis 8.8, worst", (), 2.0, at_most=True),
    Goal("idle snapshot, % of the data", "values/raftkv extra memory of an idle snapshot, %", (), 10.0, at_most=True),
    Goal("SET 50x16 : plain Redis", "raftkv/set 50x16", ("redis/set 50x16",), PIPELINED_SET_TO_REDIS.wanted),
    Goal("SET 50x100 : plain Redis", "raftkv/set 50x100", ("redis/set 50x100",), 0.5),
    Goal("GET 50x1 : plain Redis", "raftkv/get 50x1", ("redis/get 50x1",), GET_TO_REDIS.wanted),
    Goal("GET 200x1 : plain Redis", "raftkv/get 200x1", ("redis/get 200x1",), 0.7),
    Goal("GET 50x16 : plain Redis", "raftkv/get 50x16", ("redis/get 50x16",), 0.85),
    Goal("GET 50x100 : plain Redis", "raftkv/get 50x100", ("redis/get 50x100",), 1.0),
    Goal("SET 50x1 : Redis SET + WAIT", "raftkv/set 50x1", ("redis-wait/setwait 50x1",), SET_TO_WAIT.wanted),
    Goal("SET 50x16 : Redis SET + WAIT", "raftkv/set 50x16", ("redis-wait/setwait 50x16",), 3.0),
    Goal("SET 50x1 : etcd put", "raftkv/set 50x1", ("etcd/put 50x1",), SET_TO_ETCD.wanted),
    Goal("SET 200x1 : etcd put", "raftkv/set 200x1", ("etcd/put 200x1",), 6.0),
    Goal("SET 50x16 : etcd put, best client count", "raftkv/set 50x16", ETCD_PUTS, 25.0),
    Goal("GET 50x1 : etcd get", "raftkv/get 50x1", ("etcd/get 50x1",), 4.0),
    Goal("GET 200x1 : etcd get", "raftkv/get 200x1", ("etcd/get 200x1",), 4.0),
    Goal("one client's SET, p50 : etcd put", "raftkv/set 1x1, p50 ms", ("etcd/put 1x1, p50 ms",), 0.4, at_most=True),
    Goal(
        "one client's SET, p50 : Redis alone, synced",
        "raftkv/set 1x1, p50 ms",
        ("redis-always/set 1x1, p50 ms",),
        2.0,
        at_most=True,
    ),
    Goal("EVAL 50x16 : plain Redis", "raftkv/EVAL 50x16", ("redis/EVAL 50x16",), 0.3),
    Goal("XADD 50x16 : SET", "raftkv/XADD 50x16", ("raftkv/SET 50x16",), 1.0),
    Goal("BRPOP 50x1 : RPOP", "raftkv/BRPOP 50x1", ("raftkv/RPOP 50x1",), 0.8),
    Goal("PUBLISH to 100 : plain Redis", "raftkv/PUBLISH 50x1", ("redis/PUBLISH 50x1",), 0.3),
    Goal(
        "RPUSH to BLPOP, p50 : SET",
        "raftkv/RPUSH to BLPOP 1x1, p50 ms",
        ("raftkv/SET at rest 1x1, p50 ms",),
        1.5,
        at_most=True,
    ),
    Goal(
        "memory of a node, 1 M keys : Redis",
        "raftkv/memory MiB",
        ("redis/memory MiB",),
        1.3,
        at_most=True,
    ),
    Goal(
        "the same after a restart : Redis",
        "raftkv/memory after snapshot load MiB",
        ("redis/memory after RDB load MiB",),
        1.3,
        at_most=True,
    ),
    Goal("leader killed: first ack again, seconds", "raftkv/failover s", (), 1.0, at_most=True),
    Goal(
        "log syncs of one writer : plain fdatasync",
        "raftkv/log fsync batches /s, 1 writers",
        ("disk/plain fdatasync /s",),
        0.8,
    ),
    Goal("log replay, commands a second", "raftkv/log replay commands /s", (), 150_000.0),
    Goal("log replay : Redis' AOF load", "raftkv/log replay commands /s", ("redis/AOF load commands /s",), 0.25),
    Goal("snapshot of 1 M keys, worst latency, ms", "raftkv/snapshot max ms, load 0", (), 20.0, at_most=True),
    Goal("snapshot of 1 M keys, size : Redis' RDB", "raftkv/snapshot MiB", ("redis/RDB MiB",), 1.0, at_most=True),
    *(
        Goal(f"eventual {case} : Redis, everysec", f"raftkv-eventual/{case}", (f"redis-everysec/{case}",), wanted)
        for case, wanted in (
            ("set 50x1", 0.9),
            ("set 50x16", 0.5),
            ("set 50x100", 0.5),
            ("get 50x1", 0.9),
            ("get 50x16", 0.5),
            ("get 50x100", 0.5),
        )
    ),
    Goal(
        "eventual, memory of 1 M keys : linearizable",
        "raftkv-eventual/memory MiB",
        ("raftkv/memory MiB",),
        1.6,
        at_most=True,
    ),
    Goal(
        "eventual, memory of small values : linearizable, worst",
        "eventual-values/memory : linearizable, worst",
        (),
        2.0,
        at_most=True,
    ),
    Goal("leader killed: raftkv : etcd", "raftkv/failover s", ("etcd/failover s",), 1.0, at_most=True),
    *RECOVERY_GOALS,
    *COMMAND_GOALS,
    *COST_GOALS,
    *CLUSTER_GOALS,
    *SHARD_GOALS,
    *TRANSACTION_GOALS,
    *TIER_GOALS,
    *LATENCY_GOALS,
    *TIME_SERIES_GOALS,
    *(
        Goal(
            f"{figure}, 10 M keys : 1 M",
            f"large-database/{figure}, ten million keys : one million",
            (),
            1.5,
            at_most=True,
        )
        for figure in ("load", "memory", "snapshot", "restart", "memory after the restart", "failover")
    ),
    Goal("BRANCH.CREATE of a million keys, ms", "branches/BRANCH.CREATE ms", (), 100.0, at_most=True),
    Goal("VSIM, recall@10", "vectors/raftkv recall@10", (), 0.95),
    Goal("VSIM, queries a second : Redis 8.8", "vectors/queries, raftkv : Redis 8.8", (), 0.5),
)

DEFAULT_TEST_GOALS: Final = tuple(
    Goal(f"{test.name} : plain Redis", f"raftkv/{PREFIX}{test.name}", (f"redis/{PREFIX}{test.name}",), 0.4)
    for test in TESTS
)
"""One goal for each of redis-benchmark's default tests."""

OUTAGES: Final = {
    "killed s": "leader killed: until the next acknowledged write",
    "cut off s": "leader cut off: until the next acknowledged write",
    "healed s": "partition healed: until the next acknowledged write",
    "healed, longest s": "partition healed: longest time without one until all nodes serve",
    "back s": "partition healed: until the node that was cut off serves",
}
"""The figures that ``benchmarks.outage`` measures for each system, with their descriptions."""

OUTAGE_GOALS: Final = tuple(
    Goal(title, f"raftkv/{figure}", (f"etcd/{figure}",), 1.0, at_most=True) for figure, title in OUTAGES.items()
)
