"""The server CPU that BullMQ and ``limits`` take, beside Redis 8.8: ``python -m benchmarks.compare --only queues``.

One node and one Redis both sync every write. The unmodified Python packages (:mod:`benchmarks.queue_clients`) use them
in alternating turns. The figure is the CPU time of the server's process per job or per check of a rate limit.
"""

from __future__ import annotations

import os
import select
import statistics
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Final

from benchmarks import queue_clients, tools
from benchmarks.processor import exact_cpu_s
from benchmarks.run import Run
from benchmarks.systems import READY_WITHIN_S, SYNCED, LoadedSystem, RaftKV, Redis8
from benchmarks.tools import BenchError

PACKAGES: Final = ("bullmq==3.4.4", "limits==5.8.0")
INSTALLED: Final = tools.BUILD / "-".join(PACKAGES).replace("==", "-")
CLIENTS: Final = (1, 32)
"""A single client pays for a log entry with each script, while concurrent ones can share it."""
OPERATIONS_PER_TURN: Final = 400


class _OneNode(RaftKV):
    nodes = 1


class _SyncedRedis(Redis8):
    options = SYNCED


def _install() -> None:
    if not INSTALLED.exists():
        tools.run([sys.executable, "-m", "pip", "install", "--quiet", "--target", INSTALLED, *PACKAGES])


@contextmanager
def _client(system: LoadedSystem, workload: str, clients: int) -> Iterator[Callable[[], float]]:
    """Start a workload, and yield a function that runs one turn and returns the server's microseconds per operation."""

    def turn() -> float:
        assert process.stdin is not None
        assert process.stdout is not None
        before = exact_cpu_s(pid)
        process.stdin.write(b"%d\n" % OPERATIONS_PER_TURN)
        if not (select.select([process.stdout], [], [], READY_WITHIN_S)[0] and process.stdout.readline()):
            raise BenchError(f"{workload} did not finish on {system.name}")
        return 1e6 * (exact_cpu_s(pid) - before) / OPERATIONS_PER_TURN

    (pid,) = system.pids()
    command = [sys.executable, "-P", queue_clients.__file__, workload, str(system.port), str(clients)]
    env = os.environ | {"PYTHONPATH": str(INSTALLED)}
    with subprocess.Popen(command, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=env) as process:
        try:
            turn()  # loads the scripts and opens the connections
            yield turn
        finally:
            process.kill()


def _ratio(run: Run, systems: tuple[LoadedSystem, LoadedSystem], workload: str, clients: int) -> float:
    with ExitStack() as stack:
        ours, theirs = (stack.enter_context(_client(system, workload, clients)) for system in systems)
        turns = [(ours(), theirs()) for _ in range(run.extent.turns)]
    for system, costs in zip(systems, zip(*turns, strict=True), strict=True):
        run.figures(f"queues/{system.name} {workload}, concurrency {clients}, CPU µs", [*costs])
    return statistics.median(our_us / their_us for our_us, their_us in turns)


def _compare(run: Run) -> None:
    tools.install_extra_peer("redis-server", "8.8")
    _install()
    with _OneNode(run.directory) as ours, _SyncedRedis(run.directory) as theirs:
        ours.wait_quiet()
        for clients in CLIENTS:
            ratios: dict[str, list[float]] = {}
            for workload in queue_clients.WORKLOADS:
                package = workload.partition(",")[0]
                ratios.setdefault(package, []).append(_ratio(run, (ours, theirs), workload, clients))
            for package, found in ratios.items():
                mean = statistics.geometric_mean(found)
                run.figures(f"queues/CPU of {package}, concurrency {clients} : Redis 8.8", [mean])


def measure(run: Run) -> None:
    """Record the CPU time of each workload on both servers, and the ratio for each package."""
    run.attempt("queues and rate limits", partial(_compare, run))
