"""Small values in an eventual database, beside a linearizable one: ``python -m benchmarks.compare --only eventual-values``.

For each shape, a fresh node of either kind receives the same commands, in pipelines. The figures are the growth of its
resident memory and its CPU time, per key. Hashes are then edited, each once, so that every edit finds a packed key.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from benchmarks.processor import exact_cpu_s
from benchmarks.run import FULL, Run
from benchmarks.systems import FILL_WITHIN_S, Eventual, resident_mib
from benchmarks.tools import BenchError
from benchmarks.values import FLUSHED, PIPELINE, SHAPES
from raftkv.admin.connection import Connection
from raftkv.admin.topology import LOOPBACK
from raftkv.eventual.recent_keys import IDLE_MS
from raftkv.protocol.encoder import encode_commands
from raftkv.protocol.typed import ErrorText

KEYS: Final = 200_000
STRING, HASH = "string of 64 bytes", "hash of 10 fields"
EDITED: Final = "edited hash of 10 fields"


class _OneNode(Eventual):
    """Database 0 is linearizable, and database 1 is eventual."""

    settings: Mapping[str, object] = {"eventual": 1, "fsync": "no"}


def _send(connection: Connection, count: int, command: Callable[[int], str]) -> None:
    for start in range(0, count, PIPELINE):
        numbers = range(start, min(start + PIPELINE, count))
        connection.send(encode_commands([command(number).encode().split() for number in numbers]))
        for _ in numbers:
            if isinstance(reply := connection.read(), ErrorText):
                raise BenchError(f"the server replied {reply}")


def _costs(
    run: Run, database: int, count: int, passes: Mapping[str, Callable[[int], str]]
) -> dict[str, tuple[float, float]]:
    """Return, for each pass over the keys, the bytes per key after it and its microseconds of CPU time per key."""
    found = {}
    with _OneNode(run.directory) as system, Connection(LOOPBACK, system.port, timeout_s=FILL_WITHIN_S) as connection:
        (pid,) = system.pids()
        connection.request("SELECT", str(database))
        system.wait_quiet()
        empty_mib = resident_mib(pid)
        for name, command in passes.items():
            before_s = exact_cpu_s(pid)
            _send(connection, count, command)
            used_s = exact_cpu_s(pid) - before_s
            time.sleep(IDLE_MS / 1000)
            system.wait_quiet()
            found[name] = (resident_mib(pid) - empty_mib) * 2**20 / count, used_s * 1e6 / count
    return found


def _compare(run: Run) -> None:
    count, ratios = KEYS * run.extent.memory_keys // FULL.memory_keys, []
    for shape in (STRING, *FLUSHED):
        passes = {shape: SHAPES[shape][1]}
        if shape == HASH:
            passes[EDITED] = lambda number: f"HSET h:{number} field3 other{number}"
        linearizable, eventual = (_costs(run, database, count, passes) for database in (0, 1))
        for name in passes:
            for kind, (size, cpu_us) in ("linearizable", linearizable[name]), ("eventual", eventual[name]):
                run.figures_of_keys(f"eventual-values/{kind} bytes per {name}", [size])
                run.figures_of_keys(f"eventual-values/{kind} CPU us per {name}", [cpu_us])
            ratios.append(eventual[name][0] / linearizable[name][0])
    run.figures_of_keys("eventual-values/memory : linearizable, worst", [max(ratios)])


def measure(run: Run) -> None:
    """Record the bytes and the CPU time per key of every shape."""
    run.attempt("small values in an eventual database", partial(_compare, run))
