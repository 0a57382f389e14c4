"""Measures client latency and extra memory while a node writes a snapshot.

``python -m benchmarks.pause`` fills one node, loads it with writes, and compares one client's write latency before and
during BGSAVE. The node forks, which stalls it once. After that, each page is copied on its first write.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import threading
import time
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Final

from benchmarks.single import OneRaftKV, OneRedis, fill
from benchmarks.systems import ThreadGroup, wait_until
from benchmarks.tools import BenchError
from raftkv.admin.connection import Connection
from raftkv.admin.topology import LOOPBACK

BASELINE_S: Final = 5.0
"""How long the baseline latency is measured before the snapshot."""
MEMORY_POLL_S: Final = 0.05
SNAPSHOT_WITHIN_S: Final = 300.0


@dataclass(slots=True)
class Latency:
    """The latency distribution of single commands, in milliseconds."""

    p50: float
    p99: float
    worst: float
    above_20: int
    """Commands that took more than 20 ms."""

    @classmethod
    def of(cls, seconds: list[float]) -> Latency:
        """Summarize a non-empty list of samples."""
        ordered = sorted(second * 1000 for second in seconds)
        return cls(
            statistics.median(ordered),
            ordered[int(len(ordered) * 0.99)],
            ordered[-1],
            sum(item > 20 for item in ordered),
        )

    def __str__(self) -> str:
        return f"p50 {self.p50:.2f}  p99 {self.p99:.2f}  max {self.worst:.1f} ms, {self.above_20} above 20 ms"


@dataclass(slots=True)
class Pause:
    """The result of one measurement."""

    baseline: Latency
    during: Latency
    seconds: float
    """The duration of the snapshot."""
    copied_mib: float
    """The peak extra memory of parent and child together (proportional set size)."""


@dataclass(slots=True)
class _Probe:
    """One client that writes, one command at a time."""

    port: int
    keys: int
    stop: threading.Event
    samples: list[tuple[float, float]] = field(default_factory=list)
    """(when it was sent, seconds)"""

    def run(self) -> None:
        rng = Random(3)  # noqa: S311 -- which key is written
        with Connection(LOOPBACK, self.port, timeout_s=60.0) as connection:
            while not self.stop.is_set():
                began = time.monotonic()
                connection.request("SET", f"key:{rng.randrange(self.keys):012d}", "y" * 64)
                self.samples.append((began, time.monotonic() - began))

    def between(self, start: float, end: float) -> list[float]:
        """Return the latencies of the commands in flight at any time between ``start`` and ``end``."""
        return [took for began, took in self.samples if began + took >= start and began <= end]


def _load(port: int, keys: int, pipeline: int, stop: threading.Event) -> None:
    """Write random keys, so that pages are copied. Short pauses keep the machine from being saturated."""
    rng = Random(4)  # noqa: S311 -- which keys are written
    with Connection(LOOPBACK, port, timeout_s=60.0) as connection:
        while not stop.wait(0.002):
            for _ in range(pipeline):
                connection.send(b"*3\r\n$3\r\nSET\r\n$16\r\nkey:%012d\r\n$2\r\nzz\r\n" % rng.randrange(keys))
            for _ in range(pipeline):
                connection.read()


def _pss_mib(pid: int) -> float:
    """Return the proportional set size, which splits shared pages so that parent and child can be added."""
    try:
        text = Path(f"/proc/{pid}/smaps_rollup").read_text()
    except OSError:
        return 0.0
    return next((int(line.split()[1]) / 1024 for line in text.splitlines() if line.startswith("Pss:")), 0.0)


def _children(pid: int) -> list[int]:
    try:
        return [int(part) for part in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    except OSError:
        return []


def measure(system: OneRaftKV | OneRedis, keys: int, pipeline: int) -> Pause:
    """Measure one snapshot, with a background load of ``pipeline`` commands at a time (0: none)."""
    pid, workers = system.pids()[0], ThreadGroup()
    probe = _Probe(system.port, keys, workers.stop)
    workers.threads.append(threading.Thread(target=probe.run))
    if pipeline:
        workers.threads.append(threading.Thread(target=_load, args=(system.port, keys, pipeline, workers.stop)))
    with workers:
        start = time.monotonic()
        time.sleep(BASELINE_S)
        before, most = _pss_mib(pid), 0.0
        requested = time.monotonic()
        system.call("BGSAVE")
        wait_until(lambda: _children(pid), "the snapshot begins", SNAPSHOT_WITHIN_S)
        while children := _children(pid):
            most = max(most, _pss_mib(pid) + sum(map(_pss_mib, children)))
            time.sleep(MEMORY_POLL_S)
        ended = time.monotonic()
    if not probe.samples:
        raise BenchError("the client wrote nothing")
    return Pause(
        Latency.of(probe.between(start, requested)),
        Latency.of(probe.between(requested, ended)),
        ended - requested,
        most - before,
    )


def main() -> None:
    """Measure raftkv and Redis, each without and with load."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.pause", description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        for kind in (OneRaftKV, OneRedis):
            with kind(Path(directory)) as system:
                fill(system.port, arguments.keys)
                for pipeline in (0, 50):
                    for _ in range(arguments.rounds):
                        found = measure(system, arguments.keys, pipeline)
                        print(
                            f"{system.name}, load {pipeline}: calm {found.baseline}; snapshot of {found.seconds:.1f} s {found.during}; {found.copied_mib:.0f} MiB more",
                            flush=True,
                        )


if __name__ == "__main__":
    main()
