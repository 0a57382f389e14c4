"""Measures how the cost of a write depends on the number of keys, including snapshots and state digests.

One cluster per database size is overwritten at random, in alternating turns. A cluster is suspended between its turns
together with its forked children, so it sees an uninterrupted load.

- Pipelined SETs run for one snapshot cycle: from the start of a snapshot until the nodes start the next by themselves.
- Unpipelined SETs would need minutes for a cycle. They run between snapshots, and are charged the same snapshot time
  per SET, because the size of the log decides when a snapshot is due. This understates their share if the pipelined
  load starves a snapshot until the next one is overdue.
- Digests of a large database are minutes apart, so a short window would hold either none or far more than its share.
  Automatic ones are therefore turned off. One is timed, and charged at the interval that a loaded node keeps by default.
"""

from __future__ import annotations

import re
import statistics
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks import tools
from benchmarks.lineup import Lineup
from benchmarks.processor import children_cpu_s, exact_cpu_s
from benchmarks.ratios import WriteCost
from benchmarks.run import Run
from benchmarks.systems import FILL_WITHIN_S, READY_WITHIN_S, RaftKV, wait_until
from benchmarks.tools import BenchError, Sample
from benchmarks.turns import alternate, send_command, verified
from benchmarks.workloads import CLIENTS, Commands
from raftkv.admin.connection import Connection
from raftkv.admin.topology import LOOPBACK
from raftkv.consensus.repair.verification import CPU_SHARE, INTERVAL_MIN_S, PERIOD_S

PIPELINE: Final = 16
CYCLE_TURNS: Final = 2
"""The length of a turn of the snapshot cycle, in ordinary turns. The load pauses briefly between turns."""
RANDOM_SET: Final = ("SET", "key:__key__", "__random__")
"""Values that the log cannot compress, so that snapshots come as often as they can."""
BYTES_PER_KEY: Final = 1500
"""The memory that three nodes need for a key, if their snapshot children cause every page to be copied."""
NO_AUTOMATIC_DIGESTS: Final = {"digest_interval": 2**31 - 1}


@dataclass(slots=True)
class Usage:
    """The turns of one load on one cluster."""

    samples: list[Sample] = field(default_factory=list)
    nodes_s: float = 0.0
    """The CPU time of the nodes' own processes."""

    @property
    def commands(self) -> int:
        return sum(sample.commands for sample in self.samples)

    @property
    def seconds(self) -> float:
        return sum(sample.commands / sample.per_second for sample in self.samples)


class Database:
    """A cluster with a given number of keys, and its measurements so far."""

    def __init__(self, system: RaftKV, keys: int) -> None:
        self.system = system
        self.keys = keys
        self.usage = {1: Usage(), PIPELINE: Usage()}
        """By pipeline depth."""
        self.is_cycle_complete = False
        self._digest_cores = 0.0
        """The average number of cores that the digests of all nodes would occupy."""
        self._snapshots_before: list[int] = []
        self._children_before_s = 0.0
        self._leader = 0
        self.elections = 0
        """The changes of the leader. They are reported, but leave the CPU time of all nodes together valid."""

    def prepare(self) -> None:
        """Fill the running cluster, time a digest and suspend the cluster."""
        system = self.system
        Commands(CLIENTS, keys=self.keys).prepare(system)
        system.settle()
        system.wait_quiet()
        self._time_digest()
        system.wait_quiet()
        self._leader = system.leader()
        system.suspend()

    def _time_digest(self) -> None:
        system = self.system
        began = time.monotonic()
        with Connection(LOOPBACK, system.port, timeout_s=READY_WITHIN_S) as leader:
            # The command is refused while the comparison that follows every start is in progress.
            wait_until(lambda: leader.call("RAFT.VERIFY") == "OK", "RAFT.VERIFY is accepted")

        def has_ended() -> bool:
            time.sleep(0.1)  # rendering the metrics takes CPU time from the digests
            ages = [_metric(port, "raftkv_digest_verified_age_seconds") for port in system.ports]
            return max(ages) < time.monotonic() - began

        wait_until(has_ended, "the replicas have compared their digests", FILL_WITHIN_S)
        cpu_s = [_metric(port, "raftkv_digest_cpu_seconds") for port in system.ports]
        self._digest_cores = sum(cpu_s) / digest_interval_s(cpu_s[system.leader()])

    def _snapshots_begun(self) -> list[int]:
        nodes = (self.system.info(node, "persistence") for node in range(self.system.nodes))
        return [int(fields["rdb_saves"]) + int(fields["rdb_bgsave_in_progress"]) for fields in nodes]

    def _load(self, pipeline: int, seconds: float) -> None:
        system, usage = self.system, self.usage[pipeline]
        sample = tools.resp(
            system.port, "set", clients=CLIENTS, pipeline=pipeline, seconds=seconds, keys=self.keys, command=RANDOM_SET
        )
        usage.samples.append(verified(system, sample))
        leader = system.leader()
        self.elections += leader != self._leader
        self._leader = leader

    def _nodes_cpu_s(self) -> float:
        return sum(map(exact_cpu_s, self.system.pids()))

    def unpipelined_turn(self, seconds: float) -> None:
        """Send single SETs while no snapshot is being written."""
        with self.system.resumed():
            self.system.wait_quiet()
            before_s = self._nodes_cpu_s()
            self._load(1, seconds)
            self.usage[1].nodes_s += self._nodes_cpu_s() - before_s

    def cycle_turn(self, seconds: float) -> None:
        """Send pipelined SETs. The first turn starts a snapshot on every node."""
        system, usage = self.system, self.usage[PIPELINE]
        if not usage.samples:
            with system.resumed():
                system.wait_quiet()
                self._snapshots_before = self._snapshots_begun()
            self._children_before_s = children_cpu_s(system.pids())
        before_s = self._nodes_cpu_s()
        with system.resumed():
            if not usage.samples:
                for port in system.ports:
                    send_command(port, "BGSAVE")
            self._load(PIPELINE, seconds)
            begun = zip(self._snapshots_begun(), self._snapshots_before, strict=True)
            self.is_cycle_complete = all(now >= before + 2 for now, before in begun)
        usage.nodes_s += self._nodes_cpu_s() - before_s

    def costs(self) -> list[WriteCost]:
        """Return the cost of each load. If the cycle was cut short, its snapshot is first allowed to finish."""
        system, cycle = self.system, self.usage[PIPELINE]
        if not self.is_cycle_complete:
            with system.resumed():
                system.wait_quiet()
        snapshots_s = children_cpu_s(system.pids()) - self._children_before_s
        suffix = "" if system.name == RaftKV.name else f", {system.title}"
        return [
            WriteCost(
                load=f"SET {CLIENTS}x{pipeline}{suffix}",
                keys=self.keys,
                per_second=usage.commands / usage.seconds,
                p99_ms=statistics.median(sample.p99_ms for sample in usage.samples),
                nodes_us=1e6 * usage.nodes_s / usage.commands,
                snapshots_us=1e6 * snapshots_s / cycle.commands,
                digests_us=1e6 * self._digest_cores * usage.seconds / usage.commands,
                snapshot_every=cycle.commands,
                is_whole_cycle=self.is_cycle_complete,
            )
            for pipeline, usage in self.usage.items()
        ]


def digest_interval_s(cpu_s: float) -> float:
    """Return the time between digests under constant writes, if one takes ``cpu_s`` on the leader."""
    return min(PERIOD_S, max(INTERVAL_MIN_S, cpu_s / CPU_SHARE))


def _metric(port: int, name: str) -> float:
    text = send_command(port, "RAFT.METRICS")
    found = re.search(rf"^{name} (\S+)", text.decode(), re.MULTILINE) if isinstance(text, bytes) else None
    if found is None:
        raise BenchError(f"RAFT.METRICS has no {name}")
    return float(found[1])


def _fitting(run: Run, checkouts: int) -> list[int]:
    """Return the key counts that fit in memory together, and report the others."""
    found = re.search(r"MemAvailable: +(\d+) kB", Path("/proc/meminfo").read_text(encoding="ascii"))
    assert found is not None
    counts: list[int] = []
    for keys in run.extent.key_counts:
        needed = (sum(counts) + keys) * checkouts * BYTES_PER_KEY
        if needed <= 1024 * int(found[1]):
            counts.append(keys)
        else:
            run.results.problems.append(f"scaling to {keys:,} keys: needs {needed / 2**30:.1f} GiB of free memory")
    return counts


def _run_cycles(databases: Sequence[Database], turn_s: float, limit_s: float) -> None:
    while databases := [
        database
        for database in databases
        if not database.is_cycle_complete and database.usage[PIPELINE].seconds < limit_s
    ]:
        for database in databases:
            database.cycle_turn(turn_s)


def _measure(run: Run, lineup: Lineup) -> None:
    extent, databases = run.extent, []
    with ExitStack() as stack:
        for keys in _fitting(run, checkouts=2 if lineup.other else 1):
            for system in lineup.checkouts(run.directory / f"{keys}-keys"):
                run.console.print(f"  filling {system.name} with {keys:,} keys")
                system.settings = NO_AUTOMATIC_DIGESTS
                databases.append(Database(stack.enter_context(system), keys))
                run.results.versions[system.name] = system.describe()
                databases[-1].prepare()
        run.console.print("  unpipelined writes")
        alternate({item: partial(item.unpipelined_turn, extent.turn_s) for item in databases}, extent.turns)
        run.console.print("  pipelined writes for one snapshot cycle")
        _run_cycles(databases, CYCLE_TURNS * extent.turn_s, extent.cycle_s)
        for database in databases:
            if database.elections:
                run.console.print(f"  the leader changed {database.elections} times at {database.keys:,} keys")
        run.results.write_costs += [cost for database in databases for cost in database.costs()]


def measure(run: Run, lineup: Lineup) -> None:
    """Measure the cost of a write at each of the run's key counts."""
    run.console.print("scaling")
    run.attempt("scaling", partial(_measure, run, lineup))
