"""``python -m benchmarks.reads``: GETs at the leader, at a follower and at all three nodes, in each READ mode.

On a machine with fewer cores than nodes and load generators, throughput shows how the cores were shared rather than
what a node can serve. The CPU time per read is therefore measured too: a node with a dedicated core serves at most
1,000,000 / (microseconds per read) reads per second.
"""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from rich.console import Console
from rich.table import Table

from benchmarks import tools
from benchmarks.processor import cpu_time
from benchmarks.systems import RaftKV
from benchmarks.tools import BenchError

KEYS: Final = 100_000
FILL_WITHIN_S: Final = 300.0
CLIENTS: Final = 48
MODES: Final = ("READ LINEARIZABLE", "READ BOUNDED 100", "READ LOCAL")


class Reads:
    """One cluster under measurement."""

    def __init__(self, system: RaftKV, seconds: float, pipeline: int, table: Table) -> None:
        self._system = system
        self._seconds = seconds
        self._pipeline = pipeline
        self._table = table
        leader = system.leader()
        self._order = [leader, *(node for node in range(system.nodes) if node != leader)]
        tools.resp(system.port, "fill", clients=50, pipeline=16, seconds=FILL_WITHIN_S, keys=KEYS)

    def measure(self, name: str, mode: str, targets: Sequence[int]) -> None:
        """Load the ``targets`` nodes concurrently (0 is the leader), and add a table row."""
        system = self._system
        before = [cpu_time(system.pid(node)).total_s for node in self._order]

        def load(at: int) -> float:
            port = system.members[self._order[at]].client_port
            sample = tools.resp(
                port,
                "get",
                clients=CLIENTS // len(targets),
                pipeline=self._pipeline,
                seconds=self._seconds,
                keys=KEYS,
                first=mode,
            )
            if sample.errors:
                raise BenchError(f"{name}, {mode}: {sample.errors} errors")
            return sample.per_second

        with ThreadPoolExecutor(len(targets)) as pool:
            rates = list(pool.map(load, targets))
        taken = [cpu_time(system.pid(node)).total_s - then for node, then in zip(self._order, before, strict=True)]
        total = sum(rates)
        reads = total * self._seconds
        own = [
            f"{1e6 * taken[at] / (rates[targets.index(at)] * self._seconds):.1f}" if at in targets else "-"
            for at in (0, 1)
        ]
        self._table.add_row(name, mode, f"{total:,.0f}", *own, f"{1e6 * sum(taken) / reads:.1f}")


def measure_all(directory: Path, seconds: float, pipeline: int, table: Table) -> None:
    """Measure every mode and target, without and with the leader lease."""
    for lease in ("no", "yes"):
        system = RaftKV(directory)
        system.settings = {"read_lease": lease}
        with system:
            reads = Reads(system, seconds, pipeline, table)
            note = ", lease" if lease == "yes" else ""
            for mode in MODES if lease == "no" else MODES[:1]:
                reads.measure(f"leader{note}", mode, [0])
                reads.measure(f"follower{note}", mode, [1])
                reads.measure(f"all three{note}", mode, [0, 1, 2])


def main() -> int:
    """Print the table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.reads", description=__doc__)
    parser.add_argument("--seconds", type=float, default=4.0, help="duration of each case")
    parser.add_argument("--pipeline", type=int, default=1, help="commands that a client sends at once")
    arguments = parser.parse_args()
    tools.build()
    table = Table(
        "where",
        "mode",
        "GET/s",
        "leader us/read",
        "follower us/read",
        "all nodes us/read",
        title=f"{CLIENTS} clients, pipeline {arguments.pipeline}; load {os.getloadavg()[0]:.1f} at the beginning",
    )
    directory = Path(tempfile.mkdtemp(prefix="reads-", dir=tools.BUILD))
    try:
        measure_all(directory, arguments.seconds, arguments.pipeline, table)
    finally:
        shutil.rmtree(directory, ignore_errors=True)
        Console(width=None if sys.stdout.isatty() else 120).print(table)
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except BenchError as error:
        sys.exit(f"benchmarks: {error}")
