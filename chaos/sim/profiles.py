"""Simulation profiles: how the network, disks and clocks behave, which workloads run, and which faults occur
how often.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Final, NamedTuple

CHUNK_BYTES: Final = 1500
"""Small, so that compaction and chunked transfer happen with little data."""


class ScheduledFault(NamedTuple):
    """One fault of a run."""

    number: int
    """Seeds the fault's own choices, such as its victim. In a sharded run, it also selects the shard."""
    at_s: float
    """The time since the start of the fault phase."""
    kind: str
    waits: bool = False
    """Whether the fault is deferred until a node is receiving a snapshot."""


@dataclass(frozen=True, slots=True)
class Profile:
    """The environment, workload and fault mix of a run. All times are virtual seconds."""

    name: str
    summary: str
    faults: Mapping[str, int] = field(default_factory=lambda: MappingProxyType({}))
    """The weight of each kind of fault (see :mod:`chaos.sim.faults.basic`)."""
    fault_gap_s: float = 0.8
    """Mean time between two faults."""
    storm_s: float = 10.0
    """The duration of the fault phase (the "storm")."""
    calm_s: float = 3.0
    """How long clients keep running after all faults have been healed."""
    latency_s: float = 0.0008
    jitter_s: float = 0.0012
    """Mean of the exponential part of the latency."""
    round_trip_s: float = 0.0
    """The round-trip time that nodes believe their links to have, which sets the depth of their pipelines."""
    loss: float = 0.0
    duplicates: float = 0.0
    reorder: float = 0.0
    """Shares of messages that are lost, delivered twice, or overtaken on a connection."""
    fsync_s: float = 0.0006
    everysec: bool = False
    """Whether nodes acknowledge entries before they sync them."""
    clock_rate: float = 0.0
    """Clocks run up to this share too fast or too slow."""
    skew_ms: int = 200
    """The maximum wall clock error of a node."""
    read_lease: bool = False
    election_s: tuple[float, float] = (0.4, 0.8)
    """The election timeout range. A narrow range starts elections as soon as stickiness allows."""
    request_s: float = 5.0
    trust: float = 0.95
    """The probability that a client sends a write to its leader hint instead of a random node."""
    relaxed: float = 0.0
    """The share of reads that use a weaker mode than linearizable."""
    hot: float = 0.0
    """Share of reads that go to the key that all session clients write."""
    snapshot_entries: int = 400
    retain_bytes: int = 4096
    hold_bytes: int = 0
    """The log bytes retained for lagging followers."""
    segment_bytes: int = 32 << 10
    cache_bytes: int = 16 << 10
    preallocate: bool = False
    clients: int = 4
    expiring: int = 0
    """The number of expiring keys, each with one writer and two readers."""
    waiting: int = 0
    """The number of producers in the blocking workload, each with several consumers."""
    retries: bool = False
    """Whether the consumers of the blocking workload have sessions, and retry their pops on other nodes."""
    pop_batches: bool = False
    """Whether the consumers of the blocking workload try their pops in batches first."""
    publishers: int = 0
    """The number of publishers, each with several subscribers."""
    pipelines: int = 0
    """Plain clients that pipeline their writes through one node."""
    maxmemory: int = 0
    """The memory limit in bytes. It enables the clients of :mod:`chaos.sim.workloads.memory`; other clients expect no
    eviction.
    """
    eviction_function: bool = False
    """Whether a Lua function chooses the victims, instead of a built-in policy."""
    tiering: float = 0.0
    """The probability that a node runs with a disk tier (:mod:`chaos.sim.cluster.tier`), drawn at each start."""
    think_s: float = 0.1
    value_bytes: int = 24
    documents: int = 0
    """Clients that write JSON documents and search for them."""
    series: int = 0
    """Clients that write time series and query them by label."""
    sketches: int = 0
    """Clients that write and read the probabilistic types."""
    history: int = 0
    """Clients that change keys with a history, and read their past."""
    branches: int = 0
    """Clients that write to a branch and its parent, and merge."""
    hooks: int = 0
    """Clients whose writes pass hooks and a schema."""
    administrators: int = 0
    """Clients that change an ACL user."""
    scripts: bool = False
    """Whether clients write through Lua scripts."""
    mixed: bool = False
    """Whether members allow different cluster versions (:mod:`chaos.sim.workloads.upgrades`)."""
    toil: float = 0.0
    """The share of entries that are long commands, which keep every node busy for up to a few seconds."""
    large_share: float = 0.0
    """Share of list elements that have ``large_bytes`` instead."""
    large_bytes: int = 1 << 20
    bandwidth: int = 0
    """A link's bandwidth for entries and snapshots, in bytes per second; 0 for unlimited."""
    chunk_bytes: int = CHUNK_BYTES
    """The chunk size of snapshot transfers."""
    ambush: float = 0.0
    """The share of faults that are deferred until a node is receiving a snapshot."""
    reserve: int = 0
    """The number of spare nodes that may join. Without any, no member is removed or replaced either."""
    drain_s: float = 9.0
    """The time after the last request within which all nodes must converge."""
    priorities: tuple[int, ...] = ()
    """The leader priorities of the first nodes."""
    stable_s: float = 0.3
    """How long a preferred node must be ready before it gets leadership. It is short, so that faults hit transfers."""
    steady_leader: bool = False
    """Whether a leader change during the run is a violation."""
    schedule: tuple[ScheduledFault, ...] | None = None
    """The faults to inject instead of random ones."""

    @property
    def needs_server_layer(self) -> bool:
        """Whether the workloads use blocking commands, pub/sub or pipelines.

        If so, each simulated node must also run the server code in :mod:`chaos.sim.cluster.server_layer`. That code
        relies on TCP's ordered, lossless delivery.
        """
        return bool(self.waiting or self.publishers or self.pipelines)


_NETWORK: Final = {"partition": 3, "isolate_leader": 2, "one_way": 3, "break": 3, "half_open": 2, "slow_link": 1}
_MEMBERS: Final = {"join": 4, "learner": 2, "remove": 4, "replace": 1, "wipe": 1, "move": 1}
_CRASHES: Final = {"kill": 3, "power": 3, "power_at_operation": 3, "power_all": 1, "kill_leader": 2}

_ALL: Final = (
    Profile("calm", "no faults", storm_s=6.0, think_s=0.01),
    Profile(
        "partitions", "symmetric partitions and isolated leaders", {"partition": 3, "isolate_leader": 3, "break": 1}
    ),
    Profile("asymmetric", "one-way cuts, half-open links", {"one_way": 4, "half_open": 3, "isolate_leader": 1}),
    Profile(
        "unruly",
        "lost, duplicated and reordered messages",
        {"break": 3, "partition": 1},
        1.5,
        loss=0.03,
        duplicates=0.05,
        reorder=0.15,
    ),
    Profile("crashes", "kills, power cuts between and inside file operations", _CRASHES, 1.0, snapshot_entries=60),
    Profile(
        "blackout",
        "power cuts of several nodes at once",
        {"power_all": 3, "power": 2, "power_at_operation": 2},
        1.5,
        fsync_s=0.004,
    ),
    Profile(
        "everysec",
        "power cuts of a minority that has acknowledged entries without syncing them",
        {"lose_unsynced": 6, "kill": 1, "isolate_leader": 1, "transfer": 1},
        1.0,
        everysec=True,
        snapshot_entries=100,
        think_s=0.03,
    ),
    Profile(
        "snapshots",
        "a snapshot every few entries, with lagging followers",
        _CRASHES | {"partition": 4},
        1.0,
        snapshot_entries=12,
        retain_bytes=0,
        think_s=0.02,
    ),
    Profile(
        "compactions",
        "frequent COMPACT, with crashes and lagging followers",
        _CRASHES | {"compact": 16, "partition": 4, "isolate_follower": 2, "transfer": 1},
        0.5,
        hold_bytes=1024,
        think_s=0.02,
    ),
    Profile(
        "stale_snapshots",
        "snapshots on a network that duplicates and delays messages",
        {"partition": 6, "kill": 4, "isolate_leader": 1, "break": 1},
        1.1,
        snapshot_entries=10,
        retain_bytes=0,
        duplicates=0.5,
        reorder=0.3,
        loss=0.01,
        think_s=0.02,
        value_bytes=12,
    ),
    Profile(
        "transfers",
        "leadership transfers, with other faults",
        {"transfer": 8, "partition": 1, "kill": 1, "break": 1},
        0.5,
    ),
    Profile(
        "priorities",
        "leadership returns to preferred nodes, between other faults",
        {"kill_leader": 2, "isolate_leader": 2, "transfer": 1, "one_way": 1, "break": 1, "kill": 1},
        1.5,
        priorities=(1, 0, 2),
    ),
    Profile(
        "clocks",
        "clock drift and clock jumps",
        {"clock_jump": 4, "partition": 2, "isolate_leader": 2},
        clock_rate=0.1,
    ),
    Profile(
        "disks",
        "full, slow and failing disks",
        {"disk_full": 2, "slow_disk": 4, "power": 1, "power_at_operation": 1},
        preallocate=True,
        segment_bytes=16 << 10,
    ),
    Profile(
        "stalls",
        "disks that stall for seconds, mostly the leader's",
        {"stalled_disk": 5, "kill": 1, "transfer": 1, "isolate_follower": 1},
        2.0,
        think_s=0.05,
    ),
    Profile(
        "full",
        "full disks: alarms raised and cleared, with other faults",
        {"alarm": 5, "disk_full": 1, "kill": 1, "isolate_leader": 1, "transfer": 1},
        0.8,
        snapshot_entries=60,
        think_s=0.03,
    ),
    Profile(
        "slow",
        "network latency close to the election timeout",
        {"slow_link": 3, "partition": 1, "break": 1},
        latency_s=0.02,
        jitter_s=0.03,
    ),
    Profile(
        "bulk",
        "occasional values that keep a link busy for longer than the election timeout",
        {"isolate_follower": 1},
        3.0,
        bandwidth=1 << 20,
        large_share=0.1,
        clients=6,
        think_s=0.02,
        steady_leader=True,
    ),
    Profile(
        "distant",
        "150 ms round trips at 20 Mbit/s, with large values and followers that need snapshots",
        {"isolate_follower": 1},
        3.0,
        latency_s=0.075,
        round_trip_s=0.15,
        bandwidth=2_500_000,
        large_share=0.05,
        snapshot_entries=40,
        clients=6,
        think_s=0.02,
        steady_leader=True,
    ),
    Profile(
        "toil",
        "commands that keep every node busy for seconds",
        {"isolate_follower": 1},
        3.0,
        toil=0.01,
        request_s=10.0,
        steady_leader=True,
    ),
    Profile(
        "scripts",
        "writers that send scripts, with crashes and leader changes",
        _CRASHES | {"partition": 3, "transfer": 3, "isolate_leader": 2},
        0.8,
        snapshot_entries=25,
        think_s=0.03,
        scripts=True,
    ),
    Profile(
        "apply_failures",
        "commands that raise, exhaust memory or kill the process on some replicas or all, with crashes",
        {
            "bad_command": 10,
            "kill": 2,
            "kill_leader": 1,
            "power": 1,
            "isolate_leader": 1,
            "isolate_follower": 1,
            "transfer": 1,
        },
        0.5,
        snapshot_entries=40,
        think_s=0.03,
        duplicates=0.05,
        reorder=0.05,
        drain_s=20.0,
    ),
    Profile(
        "documents",
        "JSON documents and their indexes, with crashes, snapshots and leader changes",
        _CRASHES | {"partition": 3, "transfer": 2},
        snapshot_entries=25,
        retain_bytes=0,
        think_s=0.05,
        clients=3,
        documents=2,
    ),
    Profile(
        "series",
        "time series with rules and labels, and probabilistic types, with crashes, snapshots and leader changes",
        _CRASHES | {"partition": 3, "transfer": 2},
        snapshot_entries=25,
        retain_bytes=0,
        think_s=0.05,
        clients=3,
        series=2,
        sketches=1,
    ),
    Profile(
        "extensions",
        "history, branches, hooks and schemas, with crashes, snapshots, leader changes and some disk tiers",
        _CRASHES | {"partition": 3, "transfer": 2},
        snapshot_entries=25,
        retain_bytes=0,
        think_s=0.05,
        tiering=0.3,
        clients=3,
        history=2,
        branches=2,
        hooks=1,
    ),
    Profile(
        "users",
        "concurrent ACL changes, with crashes, snapshots and leader changes",
        _CRASHES | {"partition": 3, "transfer": 2},
        snapshot_entries=25,
        retain_bytes=0,
        think_s=0.05,
        clients=3,
        administrators=3,
    ),
    Profile(
        "upgrades",
        "members restarted with higher cluster versions, with crashes and leader changes",
        {"kill": 2, "kill_leader": 2, "power_all": 2, "partition": 1, "transfer": 3, "isolate_follower": 1},
        1.5,
        snapshot_entries=40,
        retain_bytes=0,
        mixed=True,
    ),
    Profile(
        "rejoin",
        "one follower partitioned for a long time, then reconnected",
        {"isolate_follower": 1},
        3.0,
        steady_leader=True,
    ),
    Profile("deaf", "one follower that can send but not receive", {"deaf_follower": 1}, 3.0, steady_leader=True),
    Profile(
        "bursts",
        "many writers, long pipelines, links that break",
        {"break": 5, "half_open": 1, "partition": 1},
        0.7,
        think_s=0.002,
        clients=8,
        latency_s=0.004,
        jitter_s=0.004,
        value_bytes=200,
    ),
    Profile(
        "churn",
        "leaders partitioned and reconnected within an election or two",
        {"isolate_leader": 5, "partition": 3, "transfer": 2, "one_way": 1},
        0.35,
        think_s=0.01,
        fsync_s=0.003,
    ),
    Profile(
        "echoes",
        "frequent leader changes while old messages keep arriving",
        {"isolate_leader": 4, "partition": 2, "transfer": 3, "break": 2},
        0.4,
        duplicates=0.15,
        reorder=0.1,
        loss=0.02,
        think_s=0.03,
    ),
    Profile(
        "elections",
        "new leaders on slow disks, with many readers",
        {"isolate_leader": 3, "kill_leader": 3, "transfer": 2},
        0.7,
        fsync_s=0.015,
        think_s=0.008,
        clients=6,
    ),
    Profile(
        "minority",
        "leaders partitioned with a minority, and soon re-elected",
        {"minority_leader": 4, "transfer": 5, "break": 1},
        0.4,
        duplicates=0.25,
        think_s=0.02,
        fsync_s=0.002,
    ),
    Profile(
        "crowd",
        "many readers while leaders are partitioned",
        {"isolate_leader": 4, "partition": 3},
        0.9,
        clients=24,
        think_s=0.02,
    ),
    Profile(
        "distant_reads",
        "overlapping reads on all nodes of a slow, unreliable network, with leader and membership changes",
        {"isolate_leader": 3, "minority_leader": 3, "transfer": 3, "one_way": 1, "kill": 1, "learner": 1, "join": 1}
        | {"remove": 2},
        0.8,
        latency_s=0.02,
        round_trip_s=0.04,
        loss=0.01,
        duplicates=0.05,
        reorder=0.05,
        reserve=2,
        drain_s=20.0,
        clients=16,
        think_s=0.02,
        hot=0.7,
    ),
    Profile(
        "lease",
        "leases of partitioned leaders, with the maximum allowed clock drift",
        {"deaf_transfer": 3, "slow_leader": 4, "forgetful_voter": 3, "isolate_leader": 1, "pause": 2, "kill": 1},
        1.2,
        think_s=0.03,
        clients=32,
        clock_rate=0.05,
        read_lease=True,
        election_s=(0.8, 0.84),
        request_s=0.2,
        trust=0.4,
        hot=0.7,
    ),
    Profile(
        "relaxed",
        "bounded, local and token reads on nodes that are partitioned, paused or lagging",
        {
            "isolate_follower": 3,
            "isolate_leader": 2,
            "partition": 2,
            "slow_link": 2,
            "pause": 3,
            "kill": 2,
            "transfer": 1,
        },
        0.6,
        think_s=0.012,
        clients=12,
        relaxed=0.8,
        hot=0.4,
        clock_rate=0.05,
    ),
    Profile(
        "expiry",
        "keys renewed just before they expire, with changes between leaders whose clocks differ",
        {"transfer": 6, "isolate_leader": 2, "kill_leader": 1, "isolate_follower": 1, "slow_link": 1},
        0.5,
        expiring=4,
        skew_ms=3000,
        clients=2,
    ),
    Profile(
        "memory",
        "a cache at maxmemory: evictions, rejected writes and mass expiry, with crashes and leader changes",
        {"kill": 3, "kill_leader": 2, "power": 1, "isolate_leader": 2, "isolate_follower": 2, "transfer": 3},
        0.6,
        maxmemory=300_000,
        clients=0,
        snapshot_entries=15,
        retain_bytes=0,
        think_s=0.08,
        chunk_bytes=20_000,
        segment_bytes=256 << 10,
    ),
    Profile(
        "protected",
        "a cache at maxmemory whose eviction function protects some keys, and is sometimes broken or missing, with rollbacks",
        {"kill": 3, "kill_leader": 2, "isolate_leader": 2, "transfer": 3},
        0.6,
        maxmemory=300_000,
        eviction_function=True,
        clients=0,
        snapshot_entries=15,
        retain_bytes=0,
        think_s=0.08,
        chunk_bytes=20_000,
        segment_bytes=256 << 10,
    ),
    Profile(
        "tiering",
        "nodes with and without a disk tier that is slow, stalls, fills up and fails, with crashes and snapshots",
        {
            "tier_slow": 4,
            "tier_stalled": 2,
            "tier_full": 2,
            "tier_unreadable": 2,
            "tier_damaged": 2,
            "kill": 2,
            "power": 1,
            "isolate_follower": 2,
            "transfer": 3,
        },
        0.4,
        tiering=0.7,
        clients=8,
        think_s=0.05,
        value_bytes=300,
        snapshot_entries=15,
        retain_bytes=0,
        chunk_bytes=500,
        ambush=0.2,
        segment_bytes=8 << 10,
    ),
    Profile(
        "waiting",
        "blocked clients on nodes that are partitioned, killed and deposed",
        {
            "kill": 3,
            "kill_leader": 3,
            "isolate_leader": 2,
            "isolate_follower": 2,
            "partition": 1,
            "transfer": 3,
            "power": 1,
            "power_all": 1,
            "break": 5,
            "one_way": 2,
            "half_open": 2,
        },
        0.5,
        latency_s=0.004,
        retain_bytes=0,
        waiting=2,
        clients=1,
        snapshot_entries=60,
        think_s=0.1,
        request_s=1.0,
    ),
    Profile(
        "retries",
        "blocking pops retried on other nodes, while their first nodes resubmit them",
        {"break": 6, "transfer": 4, "pause": 2, "isolate_follower": 2, "isolate_leader": 1, "kill": 2, "half_open": 1},
        0.4,
        latency_s=0.004,
        retain_bytes=0,
        waiting=2,
        retries=True,
        clients=1,
        snapshot_entries=60,
        request_s=1.0,
    ),
    Profile(
        "batches",
        "batches of blocking pops, whose clients leave and whose nodes are partitioned, killed and deposed",
        {"kill": 3, "kill_leader": 3, "isolate_leader": 2, "isolate_follower": 2, "transfer": 3, "break": 5}
        | {"power": 1, "one_way": 2, "half_open": 2, "pause": 1},
        0.5,
        latency_s=0.004,
        retain_bytes=0,
        waiting=3,
        pop_batches=True,
        clients=1,
        snapshot_entries=60,
        think_s=0.08,
        request_s=1.0,
    ),
    Profile(
        "forwarding",
        "plain clients that pipeline through one node each, with leader crashes and broken links",
        {
            "kill_leader": 4,
            "isolate_leader": 2,
            "transfer": 3,
            "break": 5,
            "half_open": 1,
            "one_way": 1,
            "isolate_follower": 1,
            "kill": 1,
        },
        0.6,
        latency_s=0.004,
        snapshot_entries=80,
        pipelines=5,
        clients=1,
        think_s=0.05,
        request_s=2.0,
    ),
    Profile(
        "pipelining",
        "distant members with many entries in flight, leader changes and broken links",
        {"kill_leader": 3, "isolate_leader": 2, "transfer": 4, "break": 4, "one_way": 1, "partition": 1, "power": 1},
        0.8,
        latency_s=0.02,
        round_trip_s=0.04,
        snapshot_entries=200,
        pipelines=4,
        waiting=1,
        pop_batches=True,
        clients=2,
        think_s=0.04,
        request_s=2.0,
    ),
    Profile(
        "channels",
        "publishers and subscribers, on nodes that are partitioned, killed and deposed",
        {
            "kill": 2,
            "kill_leader": 2,
            "isolate_leader": 2,
            "partition": 1,
            "one_way": 1,
            "half_open": 1,
            "transfer": 3,
            "break": 4,
        },
        0.7,
        publishers=2,
        clients=1,
        snapshot_entries=30,
        retain_bytes=0,
        think_s=0.15,
    ),
    Profile(
        "rot",
        "damaged and removed snapshots and logs, with kills and partitions",
        {"rot": 4, "rot_log": 3, "lose_log": 2, "kill": 2, "partition": 1, "kill_leader": 1, "power_at_operation": 1},
        snapshot_entries=15,
        retain_bytes=0,
        drain_s=20.0,
        think_s=0.04,
    ),
    Profile(
        "decay",
        "damaged and removed logs, with membership and leader changes",
        {
            "rot_log": 4,
            "lose_log": 2,
            "rot": 1,
            "join": 2,
            "remove": 1,
            "isolate_leader": 2,
            "transfer": 2,
            "kill_leader": 1,
            "power_at_operation": 2,
            "break": 1,
        },
        0.7,
        reserve=2,
        drain_s=20.0,
        snapshot_entries=60,
        cache_bytes=256,
        think_s=0.03,
    ),
    Profile(
        "members",
        "nodes added, promoted and removed, including the leader, with other faults",
        _MEMBERS | {"kill": 2, "partition": 2, "isolate_leader": 1, "transfer": 2, "break": 1},
        0.6,
        reserve=3,
        drain_s=20.0,
        think_s=0.05,
    ),
    Profile(
        "replacements",
        "lost disks and replaced nodes, which catch up from the log or a snapshot",
        {"replace": 4, "wipe": 4, "join": 2, "remove": 1, "move": 2, "power": 2, "kill_leader": 1},
        1.0,
        reserve=3,
        drain_s=20.0,
        snapshot_entries=25,
        retain_bytes=0,
        think_s=0.03,
    ),
    Profile(
        "autopilot",
        "desired members, lost disks and restart permits, without manual membership changes",
        {"desire": 5, "lose_disk": 6, "restart_all": 2, "kill_leader": 1, "power": 1, "partition": 1},
        0.6,
        reserve=3,
        drain_s=145.0,  # a member that dies with the restart permit holds autopilot back for two minutes
        snapshot_entries=60,
        think_s=0.03,
    ),
    Profile(
        "learners",
        "learners added and removed during leader changes",
        {"learner": 4, "join": 2, "remove": 3, "isolate_leader": 2, "kill_leader": 1, "transfer": 2},
        0.5,
        reserve=3,
        drain_s=20.0,
        snapshot_entries=60,
        think_s=0.03,
    ),
    Profile(
        "expelled",
        "a removed node that keeps running, unaware of its removal",
        {"expel": 1},
        2.5,
        reserve=3,
        drain_s=20.0,
        steady_leader=True,
    ),
    Profile(
        "catching_up",
        "lagging followers, slow snapshot transfers and broken links",
        {
            "isolate_follower": 4,
            "kill": 4,
            "kill_leader": 1,
            "transfer": 1,
            "power": 2,
            "break": 6,
            "power_at_operation": 2,
        },
        0.35,
        snapshot_entries=15,
        retain_bytes=0,
        think_s=0.05,
        value_bytes=400,
        latency_s=0.04,
        jitter_s=0.02,
        clients=8,
        chunk_bytes=100,
        ambush=0.6,
    ),
    Profile(
        "storm",
        "everything at once",
        {**_NETWORK, **_CRASHES, "transfer": 3, "clock_jump": 1, "slow_disk": 2, "disk_full": 1},
        0.5,
        snapshot_entries=40,
        retain_bytes=1024,
        hold_bytes=2048,
        clock_rate=0.05,
        duplicates=0.02,
        reorder=0.05,
        loss=0.01,
    ),
)

PROFILES: Final[dict[str, Profile]] = {profile.name: profile for profile in _ALL}
