"""Measures write downtime when the leader is stopped gracefully or transfers leadership under load.

Each writer uses raftkv's own client with one connection and writes sequentially. No write may fail. The gap is the
longest time between two acknowledgements around the change. It is reported for all writers together and for the writer
that waited longest. ``python -m benchmarks.handover`` measures both methods, ten times each.
"""

from __future__ import annotations

import argparse
import itertools
import os
import signal
import statistics
import tempfile
import threading
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

from benchmarks.systems import RaftKV, ThreadGroup, wait_until
from benchmarks.tools import BenchError
from raftkv import client
from raftkv.errors import RaftKVError

WRITERS: Final = 6
WARM_ACKS: Final = 300
"""Acknowledged writes before the change, and after it."""

Method = Literal["stop", "transfer"]


@dataclass(frozen=True, slots=True)
class Gap:
    """Seconds without an acknowledgement."""

    all: float
    worst: float
    """The gap of the writer that waited longest."""


class Writers(ThreadGroup):
    """Threads that write, each through its own client, until the context exits."""

    def __init__(self, addresses: list[str]) -> None:
        super().__init__()
        self._addresses = addresses
        self.threads = [threading.Thread(target=self._run, args=(number,)) for number in range(WRITERS)]
        self.acks: list[list[float]] = [[] for _ in range(WRITERS)]
        """time.perf_counter() of each writer's acknowledgements."""
        self.errors: list[RaftKVError] = []

    def count(self) -> int:
        """Acknowledged writes so far."""
        return sum(map(len, self.acks))

    def wait(self, more: int) -> None:
        """Wait until ``more`` further writes have been acknowledged."""
        target = self.count() + more
        wait_until(lambda: self.count() >= target, "writes are acknowledged")

    def gap(self, since: float) -> Gap:
        """Return the longest gap after ``since``."""
        lists = [[since, *(ack for ack in acks if ack >= since)] for acks in self.acks]
        return Gap(_longest([moment for acks in lists for moment in acks]), max(map(_longest, lists)))

    def _run(self, number: int) -> None:
        with client.RaftKV(self._addresses, max_connections=1) as db:
            while not self.stop.is_set():
                try:
                    db.incr(f"handover:{number}")
                except RaftKVError as error:
                    self.errors.append(error)
                else:
                    self.acks[number].append(time.perf_counter())


def _longest(moments: list[float]) -> float:
    ordered = sorted(moments)
    return max((later - earlier for earlier, later in itertools.pairwise(ordered)), default=0.0)


def measure(system: RaftKV, method: Method, times: int) -> list[Gap]:
    """Change the leader ``times`` times and return each gap. Raises BenchError if a write fails."""
    found = []
    for _ in range(times):
        system.heal()
        leader = system.leader()
        with Writers(system.cluster.addresses) as writers:
            writers.wait(WARM_ACKS)
            since = time.perf_counter()
            if method == "stop":
                os.kill(system.pid(leader), signal.SIGTERM)
            else:
                with client.RaftKV([system.cluster.addresses[leader]]) as admin:
                    admin.transfer_leadership()
            wait_until(lambda place=leader: system.leader() != place, "another node leads")  # type: ignore[misc]  # bound now
            writers.wait(WARM_ACKS)
            found.append(writers.gap(since))
        if method == "stop":
            wait_until(lambda: len(system.pids()) < system.nodes, "the former leader exits")
        if writers.errors:
            raise BenchError(f"{len(writers.errors)} writes failed, the first with: {writers.errors[0]}")
    return found


def describe(gaps: list[Gap]) -> str:
    """Format the median and worst gap in ms, for all writers and for the slowest writer."""
    views = {"all writers": [gap.all for gap in gaps], "the writer that waited longest": [gap.worst for gap in gaps]}
    return "; ".join(
        f"{name}: median {statistics.median(values) * 1000:.0f} ms, worst {max(values) * 1000:.0f} ms"
        for name, values in views.items()
    )


def main() -> None:
    """Print the gaps of both methods."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--times", type=int, default=10)
    times = parser.parse_args().times
    methods: tuple[Method, ...] = ("transfer", "stop")
    with tempfile.TemporaryDirectory() as directory, RaftKV(Path(directory)) as system:
        for method in methods:
            print(f"{method} x {times}: {describe(measure(system, method, times))}", flush=True)


if __name__ == "__main__":
    main()
