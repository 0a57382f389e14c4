"""Ten million small collections beside one million: ``python -m benchmarks.compare --only large-database``.

For each size, three fresh nodes receive equal numbers of hashes, lists, sets and sorted sets, with automatic snapshots on.
Then the leader writes a snapshot, a follower writes one and restarts from it, and the leader is killed. Times and memory
are per key, except for the downtime. It needs about 12 GiB of memory.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from functools import partial
from typing import Final

from benchmarks import failover, tools
from benchmarks.run import Run
from benchmarks.systems import RaftKV, resident_mib
from benchmarks.tools import BenchError

FACTOR: Final = 10
WITHIN_S: Final = 1200.0
COMMANDS: Final = (
    ("HSET", "h:__key__", *(word for n in range(10) for word in (f"field{n}", f"value{n}"))),
    ("RPUSH", "l:__key__", *(f"item{n}" for n in range(5))),
    ("SADD", "s:__key__", *(f"{100_000 + n}" for n in range(10))),
    ("ZADD", "z:__key__", *(word for n in range(10) for word in (f"{n}", f"member{n}"))),
)
PER_KEY: Final = ("load, µs", "memory, bytes", "snapshot, µs", "restart, µs", "memory after the restart, bytes")
"""The figures that should not depend on the number of keys."""
DOWNTIME: Final = "failover, s"


class _Cluster(RaftKV):
    ready_within_s = WITHIN_S


def _load(system: RaftKV, keys: int) -> float:
    began = time.monotonic()
    for command in COMMANDS:
        each = keys // len(COMMANDS)
        sample = tools.resp(
            system.port, "fill", clients=16, pipeline=64, seconds=WITHIN_S, keys=each, command=command, expect=":"
        )
        if sample.errors:
            raise BenchError(f"{sample.errors} writes failed: {sample.error}")
    system.settle()
    return time.monotonic() - began


def _snapshot(system: RaftKV, node: int) -> float:
    system.wait_quiet()
    with system.cluster.connect(node, WITHIN_S) as connection:
        began = time.monotonic()
        connection.request("SAVE")
        return time.monotonic() - began


def _restart(system: RaftKV, node: int, keys: int) -> float:
    _snapshot(system, node)
    system.kill(node)
    began = time.monotonic()
    system.heal()
    seconds = time.monotonic() - began
    if f"keys={keys}," not in (found := system.info(node, "keyspace")["db0"]):
        raise BenchError(f"the restarted node has {found}, not {keys} keys")
    return seconds


def _figures(system: RaftKV, keys: int) -> Iterator[float]:
    """Yield the figures of :data:`PER_KEY`, and then the downtime."""
    system.wait_quiet()
    empty_mib = resident_mib(system.pid(system.leader()))

    def bytes_per_key(node: int) -> float:
        system.wait_quiet()
        return (resident_mib(system.pid(node)) - empty_mib) * 2**20 / keys

    yield 1e6 * _load(system, keys) / keys
    yield bytes_per_key(system.leader())
    system.write(system.leader(), WITHIN_S)(b"last")  # so that the last automatic snapshot is out of date
    yield 1e6 * _snapshot(system, system.leader()) / keys
    follower = system.cluster.follower()
    yield 1e6 * _restart(system, follower, keys + 1) / keys
    yield bytes_per_key(follower)
    yield failover.kill_leader(system)


def _compare(run: Run) -> None:
    found: dict[str, list[float]] = {name: [] for name in (*PER_KEY, DOWNTIME)}
    for keys in run.extent.memory_keys, FACTOR * run.extent.memory_keys:
        with _Cluster(run.directory) as system:
            for name, value in zip(found, _figures(system, keys), strict=True):
                found[name].append(value)
                run.figures(f"large-database/{keys:,} keys, {name}", [value])
    for name, (small, large) in found.items():
        run.figures_of_keys(f"large-database/{name.partition(',')[0]}, ten million keys : one million", [large / small])


def measure(run: Run) -> None:
    """Record each figure at both sizes, and their ratio."""
    run.attempt("a large database", partial(_compare, run))
