"""Measures a data set that is eight times ``maxmemory``: reads beside Kvrocks, memory, snapshots, restarts and churn.

Values are random, so that compression does not shrink the data. While reads are measured, each server and its page
cache share a control group of 1.6 times ``maxmemory``, which is a fifth of the data.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, Unpack

from benchmarks import tools
from benchmarks.cgroup import MemoryGroup
from benchmarks.processor import children
from benchmarks.run import FULL, Run
from benchmarks.systems import LoadedSystem, RaftKV, ThreadGroup, resident_mib, wait_until
from benchmarks.tools import BenchError, LoadOptions, Sample
from benchmarks.turns import alternate, send_command, verified
from benchmarks.workloads import CLIENTS
from raftkv.admin import probe
from raftkv.admin.topology import LOOPBACK, free_ports
from raftkv.util.setting_types import MIB

VALUE_BYTES: Final = 4096
ZIPF: Final = 0.99
WITHIN_S: Final = 900.0
CHURN_PASSES: Final = 10
SAMPLE_S: Final = 0.25


@dataclass(frozen=True)
class Size:
    """The size of the data, and what follows from it."""

    keys: int

    @property
    def data_bytes(self) -> int:
        return self.keys * VALUE_BYTES

    @property
    def maxmemory(self) -> int:
        """256 MiB for the full size of 500,000 keys."""
        return 256 * MIB * self.keys // FULL.tier_keys

    @property
    def group_bytes(self) -> int:
        """The limit of a server and its page cache. What exceeds ``maxmemory`` is mostly the idle process."""
        return self.maxmemory + 144 * MIB

    @property
    def hot_keys(self) -> int:
        return self.keys // 25


class Nodes(RaftKV):
    """raftkv nodes with default timeouts. One spare node can join."""

    spares = 1
    has_api = False
    ready_within_s = WITHIN_S

    def __init__(self, directory: Path, count: int, maxmemory: int = 0) -> None:
        """Without a ``maxmemory``, tiering is off."""
        super().__init__(directory / f"{count}-nodes-{maxmemory}")
        self.nodes = count
        self.settings = {"maxmemory": maxmemory, "maxmemory_policy": "tier"} if maxmemory else {}

    def snapshot(self, node: int) -> float:
        """Write a new snapshot, and return the seconds that it took."""
        send_command(self.port, "DEL", "absent")  # a new entry, or the last snapshot would do
        self.wait_quiet()
        began = time.monotonic()
        with self.cluster.connect(node, WITHIN_S) as connection:
            connection.request("RAFT.SNAPSHOT")
        return time.monotonic() - began

    def restart(self, node: int) -> float:
        """Kill a node, and return the seconds from its start until it serves."""
        self.cluster.kill(node)
        began = time.monotonic()
        self.start_nodes()
        return time.monotonic() - began

    def add_member(self) -> float:
        """Start the spare node, and return the seconds until it is a voter."""
        began, cluster, (spare,) = time.monotonic(), self.cluster, self.cluster.absent
        cluster.join(spare)
        member = cluster.members[spare]
        wait_until(lambda: cluster.status(spare), "the new member listens")
        send_command(self.port, "RAFT.ADD", member.node_id, f"{LOOPBACK}:{member.peer_port}", "LEARNER")
        cluster.wait_ready(WITHIN_S)
        wait_until(partial(self._promote, member.node_id), "the new member has caught up")
        return time.monotonic() - began

    def _promote(self, node_id: str) -> bool:
        try:
            send_command(self.port, "RAFT.PROMOTE", node_id)
        except BenchError as error:
            if "has not caught up" not in str(error):
                raise
            return False
        return True

    def term(self) -> int:
        return int((self.cluster.status(self.cluster.leader()) or {})["term"])


class Kvrocks(LoadedSystem):
    """Kvrocks with LZ4, a block cache of ``maxmemory``, and small write buffers so that it fits its control group."""

    name = "kvrocks"

    def __init__(self, directory: Path, maxmemory: int) -> None:
        super().__init__(directory)
        self._maxmemory = maxmemory

    def start(self) -> None:
        self.ports = free_ports(1)
        settings = {
            "bind": LOOPBACK,
            "port": self.port,
            "dir": self.directory,
            "rocksdb.block_cache_size": self._maxmemory // MIB,
            "rocksdb.write_buffer_size": 16,
            "rocksdb.compression": "lz4",
        }
        config = self.directory / "kvrocks.conf"
        config.write_text("".join(f"{name} {value}\n" for name, value in settings.items()))
        self.launch(0, [str(tools.EXTRA_PEERS / "bin" / self.name), "-c", str(config)])
        wait_until(partial(probe.serves, (LOOPBACK, self.port)), "Kvrocks serves")

    @property
    def port(self) -> int:
        return self.ports[0]


# ---------------------------------------------------------------------- loads
def fill(system: LoadedSystem, keys: int, first_key: int = 0, mode: str = "fill") -> Sample:
    """Write ``keys`` values, in order or (``set``) at random."""
    command = ("SET", "key:__key__", "__random__")
    options: LoadOptions = {"clients": CLIENTS, "pipeline": 4, "command": command, "value_bytes": VALUE_BYTES}
    options |= {"first_key": first_key, "requests": keys}
    return verified(system, tools.resp(system.port, mode, seconds=WITHIN_S, keys=keys, **options))


def read(system: LoadedSystem, keys: int, seconds: float, **options: Unpack[LoadOptions]) -> Sample:
    """Read random keys. Raises BenchError if a reply is not a value."""
    options["value_bytes"] = VALUE_BYTES
    return verified(system, tools.resp(system.port, "get", seconds=seconds, keys=keys, **options))


@contextmanager
def peak(measure: Callable[[], float]) -> Iterator[list[float]]:
    """Yield a list whose one item is the highest result of ``measure`` during the block."""
    highest, group = [0.0], ThreadGroup()

    def watch() -> None:
        while not group.stop.wait(SAMPLE_S):
            with suppress(FileNotFoundError):  # a file was deleted while the directory was being read
                highest[0] = max(highest[0], measure())

    group.threads.append(threading.Thread(target=watch))
    with group:
        yield highest


def _resident_outside_snapshots(pid: int) -> float:
    return 0.0 if children([pid]) else resident_mib(pid)


def _uncache_snapshots(directory: Path) -> None:
    """Drop the snapshots from the page cache, as on a machine whose memory is smaller than the data."""
    for path in directory.rglob("*.snap"):
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _disk_bytes(directory: Path) -> float:
    return sum(512 * path.stat().st_blocks for path in directory.rglob("*"))


# ---------------------------------------------------------------------- parts
class Tiering:
    """The measurements, each of which starts its own systems."""

    def __init__(self, run: Run) -> None:
        self.run = run
        self.size = Size(run.extent.tier_keys)

    def record(self, figure: str, *values: float) -> None:
        """Store a figure. A smaller data set gets another name, so that no goal applies."""
        suffix = "" if self.size.keys == FULL.tier_keys else f", {self.size.keys} keys"
        self.run.figures(f"tier/{figure}{suffix}", list(values))

    def _compare(
        self, case: str, loads: Mapping[str, Callable[[float], Sample]], warm_up: int = 2
    ) -> dict[str, list[Sample]]:
        """Run each load for ``warm_up`` times the usual duration, to fill its caches, and then all in short turns."""
        extent = self.run.extent
        for load in loads.values():
            load(warm_up * extent.seconds)
        samples = alternate({name: partial(load, 2 * extent.turn_s) for name, load in loads.items()}, extent.turns)
        for name, found in samples.items():
            self.record(f"{case}, {name} /s", *(sample.per_second for sample in found))
            self.record(f"{case}, {name} p99 ms", *(sample.p99_ms for sample in found))
        return samples

    def _compare_rates(self, case: str, loads: Mapping[str, Callable[[float], Sample]], warm_up: int = 2) -> None:
        ours, theirs = self._compare(case, loads, warm_up).values()
        ratios = [one.per_second / other.per_second for one, other in zip(ours, theirs, strict=True)]
        self.record(f"{case}, {' : '.join(loads)}", *ratios)

    def reads(self) -> None:
        """Compare one tiered node with one that holds only the hot keys, and with Kvrocks."""
        size, directory = self.size, self.run.directory
        tools.install_extra_peer(Kvrocks.name)
        self.run.results.versions[Kvrocks.name] = tools.version(str(tools.EXTRA_PEERS / "bin" / Kvrocks.name))
        tiered, kvrocks = Nodes(directory, 1, size.maxmemory), Kvrocks(directory, size.maxmemory)
        with ExitStack() as stack:
            for system in (tiered, kvrocks):
                group = stack.enter_context(MemoryGroup(system.name))
                with group.entered():
                    stack.enter_context(system)
                self.record(f"load, {system.name} /s", fill(system, size.keys).per_second)
                system.wait_quiet()
                group.limit(size.group_bytes)
            self._hot_reads(tiered, stack.enter_context(Nodes(directory, 1)))
            for case, zipf in (("Zipf reads", ZIPF), ("uniform reads", 0.0)):
                loads = {
                    system.name: partial(read, system, size.keys, clients=CLIENTS, zipf=zipf)
                    for system in (tiered, kvrocks)
                }
                self._compare_rates(case, loads, 10 if zipf else 2)

    def _hot_reads(self, tiered: Nodes, resident: Nodes) -> None:
        hot, cold = self.size.hot_keys, self.size.keys - self.size.hot_keys
        fill(resident, hot)
        alone = partial(read, tiered, hot, clients=CLIENTS)
        self._compare_rates("hot reads", {"tiered": alone, "resident": partial(read, resident, hot, clients=CLIENTS)})

        def disturbed(seconds: float) -> Sample:
            options: LoadOptions = {"clients": 1, "first_key": hot, "value_bytes": VALUE_BYTES}
            with tools.background_resp(tiered.port, "get", seconds=WITHIN_S, keys=cold, **options) as finish:
                sample = alone(seconds)
                verified(tiered, finish())
            return sample

        pairs = zip(*self._compare("hot reads", {"beside cold": disturbed, "alone": alone}).values(), strict=True)
        self.record("hot reads p99, beside cold : alone", *(one.p99_ms / other.p99_ms for one, other in pairs))

    def growth(self) -> None:
        """Time a snapshot and a restart of one node at three sizes, then overwrite and read at random."""
        size = self.size
        with Nodes(self.run.directory, 1, size.maxmemory) as node:
            idle_mib = resident_mib(node.pids()[0])
            written, resident, seconds_per_gb = 0, 0.0, []
            for keys in (size.keys // 10, size.keys // 2, size.keys):
                with peak(partial(_resident_outside_snapshots, node.pids()[0])) as highest:
                    fill(node, keys - written, written)
                written, resident = keys, max(resident, *highest)
                times = node.snapshot(0), node.restart(0)
                seconds_per_gb.append([seconds * 1e9 / (keys * VALUE_BYTES) for seconds in times])
                for what, seconds in zip(("snapshot", "restart"), times, strict=True):
                    self.record(f"{what} of {keys * VALUE_BYTES / 1e9:.1f} GB, s", seconds)
            for what, small, large in zip(("snapshot", "restart"), seconds_per_gb[0], seconds_per_gb[-1], strict=True):
                self.record(f"{what} time per GB, full size : a tenth", large / small)
            with peak(partial(_resident_outside_snapshots, node.pids()[0])) as highest:
                fill(node, size.keys, mode="set")
                read(node, size.keys, 4 * self.run.extent.seconds, clients=CLIENTS)
            resident = max(resident, *highest)
            self.record("resident memory, idle and highest MiB", idle_mib, resident)
            self.record("resident memory above idle : maxmemory", (resident - idle_mib) * MIB / size.maxmemory)

    def churn(self) -> None:
        """Overwrite a fifth of the data again and again, and record the highest disk use during each pass."""
        size, peaks = Size(self.size.keys // 5), []
        with Nodes(self.run.directory, 1, size.maxmemory) as node:
            fill(node, size.keys)
            data = node.members[0].data
            for _ in range(CHURN_PASSES):
                with peak(partial(_disk_bytes, data / "tier")) as tier, peak(partial(_disk_bytes, data)) as whole:
                    fill(node, size.keys, mode="set")
                peaks.append((tier[0] / size.data_bytes, whole[0] / size.data_bytes))
        for what, values in zip(("tier", "data directory"), zip(*peaks, strict=True), strict=True):
            self.record(f"{what} : data, highest in each pass of overwrites", *values)

    def elections(self) -> None:
        """Count the elections of three nodes during a load, snapshots, a follower's restart and a new member's sync."""
        with Nodes(self.run.directory, 3, self.size.maxmemory) as nodes:
            cluster, term = nodes.cluster, nodes.term()
            self.record("load, three nodes /s", fill(nodes, self.size.keys).per_second)
            for node in cluster.running:
                nodes.snapshot(node)
            nodes.restart(cluster.follower())
            _uncache_snapshots(nodes.directory)
            self.record("adding a member, s", nodes.add_member())
            self.record("elections", nodes.term() - term)


def measure(run: Run) -> None:
    """Run all measurements."""
    tiering = Tiering(run)
    for part in (tiering.reads, tiering.growth, tiering.churn, tiering.elections):
        run.attempt(f"tiering, {part.__name__}", part)
