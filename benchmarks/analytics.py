"""Measures the CPU cost of key analytics: ``python -m benchmarks.analytics`` (a little over a minute).

The cost is smaller than the variation between two runs of the same load. So the node itself measures the CPU time of
the functions that pick, parse and count samples. That covers all of analytics except one comparison and one subtraction
per batch of commands.
"""

from __future__ import annotations

import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from chaos.cluster import Cluster
from chaos.patches import Patch, inject
from raftkv.admin.connection import Connection, as_fields
from raftkv.admin.topology import free_layout
from raftkv.commands.registry import command
from raftkv.server.analytics import Sampler
from raftkv.server.client_state import Accounting

CASES: Final = (("get", 1, 1), ("get", 50, 1), ("get", 50, 100), ("set", 50, 1), ("set", 50, 16))
"""(redis-benchmark test, clients, pipeline depth)."""
WARM_S: Final = 3.0
"""Long enough to use up the sampler's initial budget for exact counts."""
MEASURED_S: Final = 10.0
"""One full analytics window, including the cost of closing it."""


def instrument() -> None:
    """Add CPU timers to the analytics functions. Runs inside the node before it starts."""
    spent = 0

    def timed(function: Callable[..., None]) -> Callable[..., None]:
        def call(*arguments: Any) -> None:
            nonlocal spent
            began = time.thread_time_ns()
            function(*arguments)
            spent += time.thread_time_ns() - began

        return call

    for owner, name in ((Accounting, "_sample"), (Sampler, "step")):
        inject(owner, name, timed(getattr(owner, name)))
    declare = command("SPENT", arity=1, flags="", group="server", since="", summary="", scope="server")
    declare(lambda *_: {b"counting": spent, b"process": time.process_time_ns()})


def _measure(node: Connection) -> tuple[float, float, float]:
    """Return the analytics share of CPU time, and the total CPU time in microseconds per command and in cores."""
    readings = []
    for seconds in (WARM_S, MEASURED_S):
        time.sleep(seconds)
        readings.append(as_fields(node.request("SPENT")) | as_fields(node.request("STATS")))
    counting, process, commands = (
        int(readings[1][item]) - int(readings[0][item]) for item in ("counting", "process", "commands")
    )
    return counting / process, process / commands / 1000, process / 1e9 / MEASURED_S


def main() -> None:
    """Print a table."""
    print("| load | µs per command | cores used | of that, analytics |\n|---|---|---|---|")
    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(free_layout(1, Path(folder)), fsync="no")
        try:
            cluster.start_patched(0, Patch.of(instrument))
            cluster.wait_ready()
            for test, clients, pipeline in CASES:
                command_line = f"redis-benchmark -p {cluster.ports[0]} -t {test} -c {clients} -P {pipeline} -d 64 -r 100000 -n 2000000000"
                with (
                    cluster.connect(0) as node,
                    subprocess.Popen(command_line.split(), stdout=subprocess.DEVNULL) as load,
                ):
                    try:
                        share, micros, cores = _measure(node)
                    finally:
                        load.kill()
                print(f"| {test.upper()} {clients}x{pipeline} | {micros:.2f} | {cores:.2f} | {share:.1%} |", flush=True)
        finally:
            cluster.close()


if __name__ == "__main__":
    main()
