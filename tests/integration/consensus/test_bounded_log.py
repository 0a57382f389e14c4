"""Under sustained writes the log and memory stay bounded, and snapshots do not stall clients."""

from __future__ import annotations

import contextlib
import itertools
import re
import secrets
import threading
import time
from pathlib import Path

import pytest

from chaos.cluster import Cluster
from raftkv.protocol.encoder import encode_commands
from tests.repetition import in_soak, scaled

MIB = 1024 * 1024
SMALL = {"segment_bytes": MIB, "snapshot_log_bytes": 4 * MIB, "log_retain_bytes": 2 * MIB}
LOG_BYTES_MAX = 16 * MIB
"""Covers the snapshot threshold (4 MiB), writes during a snapshot, retained log (2 MiB), and active and spare
segments.
"""
SNAPSHOT_S = 0.7
"""The expected snapshot time. On a busy machine snapshots take longer, and the extra writes are added to the bound."""
KEYS = 4000
VALUE_BYTES = 1024


class Writer(threading.Thread):
    """Overwrites the same keys repeatedly, one pipeline at a time."""

    def __init__(self, cluster: Cluster, place: int, pipeline: int = 20) -> None:
        super().__init__(name="writer")
        self._connection = cluster.connect(place, timeout_s=30)
        self._pipeline = pipeline
        self._values = [secrets.token_bytes(VALUE_BYTES) for _ in range(5 * pipeline)]  # all distinct within an entry
        self.bytes = 0
        self.failure: BaseException | None = None
        self.stopped = threading.Event()

    def run(self) -> None:
        keys, values = itertools.cycle(range(KEYS)), itertools.cycle(self._values)
        try:
            while not self.stopped.is_set():
                request = encode_commands(
                    [b"SET", b"key:%04d" % next(keys), next(values)] for _ in range(self._pipeline)
                )
                self._connection.send(request)
                for _ in range(self._pipeline):
                    assert self._connection.read() == "OK"
                self.bytes += self._pipeline * VALUE_BYTES
        except BaseException as error:  # noqa: BLE001 -- reported by finish()
            self.failure = error

    def finish(self) -> None:
        self.stopped.set()
        self.join(30)
        self._connection.close()
        if self.failure is not None:
            raise self.failure


class LatencyProbe(threading.Thread):
    """Sends small writes one at a time, and records the start time and latency of each."""

    def __init__(self, cluster: Cluster, place: int, pause_s: float = 0.002) -> None:
        super().__init__(name="pulse")
        self._connection = cluster.connect(place, timeout_s=30)
        self._pause_s = pause_s
        self.latencies: list[tuple[float, float]] = []
        self.stopped = threading.Event()

    def run(self) -> None:
        while not self.stopped.wait(self._pause_s):
            began = time.monotonic()
            assert self._connection.call("INCR", "pulse") == len(self.latencies) + 1
            self.latencies.append((began, time.monotonic() - began))

    def finish(self) -> list[tuple[float, float]]:
        self.stopped.set()
        self.join(30)
        self._connection.close()
        return self.latencies


def log_bytes(cluster: Cluster, place: int) -> int:
    """Return the size of the log files on disk, including spare segments."""
    total = 0
    for path in (cluster.members[place].directory / "data" / "log").iterdir():
        with contextlib.suppress(FileNotFoundError):  # deleted concurrently
            total += path.stat().st_size
    return total


def resident_bytes(pid: int) -> int:
    fields = Path(f"/proc/{pid}/status").read_text().split("VmRSS:")[1].split()
    return int(fields[0]) * 1024


def snapshot_index(cluster: Cluster, place: int) -> int:
    return int((cluster.status(place) or {}).get("snapshot_index", "0"))


def run_until(cluster: Cluster, writer: Writer, written: int, samples: list[tuple[int, int]]) -> None:
    """Sample the nodes' largest log and memory sizes until ``writer`` has written ``written`` bytes."""
    while writer.bytes < written:
        assert writer.is_alive(), writer.failure
        logs = max(log_bytes(cluster, place) for place in cluster.running)
        memory = max(resident_bytes(pid) for pid in cluster.pids if pid)
        samples.append((logs, memory))
        time.sleep(0.1)  # the sampling interval, not a wait for a condition


def keep_writing(cluster: Cluster, total: int) -> tuple[list[tuple[int, int]], list[int]]:
    """Write ``total`` bytes, and return the samples and each node's final snapshot index."""
    writer = Writer(cluster, cluster.leader())
    writer.start()
    samples: list[tuple[int, int]] = []
    try:
        run_until(cluster, writer, total, samples)
    finally:
        writer.finish()
    cluster.wait_converged()
    return samples, [snapshot_index(cluster, place) for place in cluster.running]


def slow_snapshots_bytes(cluster: Cluster, total: int, seconds: float) -> int:
    """Return the bytes written during the time by which the slowest snapshot exceeded SNAPSHOT_S."""
    logs = "".join(cluster.members[place].log.read_text("utf-8") for place in range(3))
    slowest = max(map(float, re.findall(r"snapshot written .* seconds=([0-9.]+)", logs)))
    return int(total / seconds * max(0.0, slowest - SNAPSHOT_S))


def check_bounds(samples: list[tuple[int, int]], total: int, allowance: int) -> None:
    half = len(samples) // 2
    logs = max(log for log, _ in samples)
    early = max(memory for _, memory in samples[: half + 1])
    late = max(memory for _, memory in samples[half:])
    print(
        f"\n{total / MIB:.0f} MiB written: log at most {logs / MIB:.1f} MiB a node, memory at most {early / MIB:.0f} MiB "
        f"in the first half, {late / MIB:.0f} MiB in the second"
    )
    assert 0 < logs < LOG_BYTES_MAX + allowance
    assert late < early + min(total // 2, 32 * MIB), "memory grows although the data does not"


@pytest.mark.parametrize("mebibytes", [32, in_soak(max(64, scaled(96)))])
def test_log_and_memory_stay_bounded(make_cluster, mebibytes):
    cluster = make_cluster(**SMALL)
    total = mebibytes * MIB
    began = time.monotonic()
    samples, snapshots = keep_writing(cluster, total)
    check_bounds(samples, total, slow_snapshots_bytes(cluster, total, time.monotonic() - began))
    assert all(snapshots), "every node takes snapshots of its own"
    # The remaining files must be enough for a restart.
    cluster.kill(0, 1, 2)
    cluster.start_all()
    cluster.wait_ready()
    cluster.wait_converged()
    with cluster.connect(cluster.leader()) as connection:
        assert connection.request("DBSIZE") == KEYS


@pytest.mark.parametrize(("nodes", "snapshots"), [(1, 2), pytest.param(3, 5, marks=pytest.mark.soak)])
def test_no_client_waits_for_a_snapshot(make_cluster, nodes, snapshots):
    """Small writes continue while the leader writes consecutive snapshots of about 60 MiB."""
    cluster = make_cluster(nodes, segment_bytes=64 * MIB)
    leader = cluster.leader()
    with cluster.connect(leader, timeout_s=60) as connection:
        for part in range(60):
            words = [word for number in range(256) for word in (f"fill:{part}:{number}", secrets.token_bytes(4096))]
            assert connection.request("MSET", *words) == "OK"
        cluster.wait_converged()
        prober = LatencyProbe(cluster, leader)
        prober.start()
        spans = []
        while len(spans) < snapshots or (len(prober.latencies) < 150 and len(spans) < 20):
            began = time.monotonic()
            assert connection.request("RAFT.SNAPSHOT") > 0
            spans.append((began, time.monotonic()))
        took = prober.finish()
    during = sorted(length for began, length in took if any(first <= began <= last for first, last in spans))
    written = [last - first for first, last in spans]
    print(
        f"\n{len(spans)} snapshots, {min(written):.2f} to {max(written):.2f} s each: {len(during)} writes meanwhile, median "
        f"{during[len(during) // 2] * 1000:.1f} ms, p99 {during[int(len(during) * 0.99)] * 1000:.1f} ms, longest "
        f"{during[-1] * 1000:.0f} ms"
    )
    assert len(during) > 100
    assert during[-1] < 0.75, "the goal is 250 ms; more than this is a stall, not a slow machine"
    assert during[int(len(during) * 0.99)] < 0.25
