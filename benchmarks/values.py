"""The memory of typical values, beside Redis 8.8: ``python -m benchmarks.compare --only values``.

For each shape, one fresh node and one fresh Redis without persistence receive the same commands, in pipelines. The
figure is the growth of the process's resident memory per command, so it includes the key, and buffers that stay in use.

Then each holds a million small collections. It writes a snapshot while it is idle, and is flushed while another client
sends a GET every 2 ms.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks import tools
from benchmarks.processor import children
from benchmarks.run import FULL, Run
from benchmarks.systems import FILL_WITHIN_S, LoadedSystem, RaftKV, Redis8, resident_mib, wait_until
from benchmarks.tools import BenchError
from raftkv.admin.connection import Connection
from raftkv.admin.topology import LOOPBACK
from raftkv.protocol.encoder import encode_commands
from raftkv.protocol.typed import ErrorText

PIPELINE: Final = 1000
SHAPES: Final[dict[str, tuple[int, Callable[[int], str]]]] = {
    "string of 64 bytes": (500_000, lambda n: f"SET user:{n} {n:064}"),
    "counter with a TTL": (500_000, lambda n: f"SET rate:{n} {n} EX {3600 + n % 999}"),
    "hash of 10 fields": (200_000, lambda n: f"HSET h:{n} " + _words(f"field{i} value{n}" for i in range(10))),
    "list of 5": (200_000, lambda n: f"RPUSH l:{n} " + _words(f"item{n + i}" for i in range(5))),
    "set of 10 integers": (200_000, lambda n: f"SADD s:{n} " + _words(range(n, n + 10))),
    "sorted set of 10": (200_000, lambda n: f"ZADD z:{n} " + _words(f"{n + i} m{n + i}" for i in range(10))),
    "field of a large hash": (500_000, lambda n: f"HSET h field:{n} value{n}"),
    "element of a long list": (500_000, lambda n: f"RPUSH l {n:064}"),
    "member of a large set": (500_000, lambda n: f"SADD s member:{n}"),
    "member of a large sorted set": (500_000, lambda n: f"ZADD z {n * 7919 % 100_003} player:{n}"),
    "entry of a long stream": (500_000, lambda n: f"XADD x * sensor {n % 100} value reading{n}"),
}
"""The number of commands of each shape, and the n-th command."""
FLUSHED: Final = ("hash of 10 fields", "list of 5", "set of 10 integers", "sorted set of 10")
FLUSH_WATCHED_S: Final = 5.0
SNAPSHOT_POLL_S: Final = 0.02


class OneNode(RaftKV):
    """A single node that does not sync its log."""

    nodes = 1
    settings: Mapping[str, object] = {"fsync": "no"}


def _words(items: Iterable[object]) -> str:
    return " ".join(map(str, items))


def _fill(connection: Connection, count: int, command: Callable[[int], str]) -> None:
    for start in range(0, count, PIPELINE):
        commands = [command(number).encode().split() for number in range(start, min(start + PIPELINE, count))]
        connection.send(encode_commands(commands))
        for _ in commands:
            if isinstance(reply := connection.read(), ErrorText):
                raise BenchError(f"the server replied {reply}")


def _bytes_each(system: LoadedSystem, count: int, command: Callable[[int], str]) -> float:
    with system, Connection(LOOPBACK, system.port, timeout_s=FILL_WITHIN_S) as connection:
        (pid,) = system.pids()
        system.wait_quiet()
        before = resident_mib(pid)
        _fill(connection, count, command)
        system.wait_quiet()
        return (resident_mib(pid) - before) * 2**20 / count


def _private_dirty_mib(pid: int) -> float:
    """Return 0 for a process that is exiting."""
    with suppress(OSError):
        for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines():
            if line.startswith("Private_Dirty:"):
                return int(line.split()[1]) / 1024
    return 0.0


def _snapshot_mib(connection: Connection, pid: int) -> tuple[float, float]:
    """Return the peak of the private dirty pages of the server's child, and of both processes together.

    A page that either process writes to becomes private in both, so the sum also counts the original of each copy.
    """
    connection.request("BGSAVE")
    wait_until(lambda: children([pid]), "the snapshot begins", FILL_WITHIN_S)
    most = (0.0, 0.0)
    while forked := children([pid]):
        parent = _private_dirty_mib(pid)  # first, because all its pages become private when the child exits
        if child := sum(map(_private_dirty_mib, forked)):
            most = max(most[0], child), max(most[1], parent + child)
        time.sleep(SNAPSHOT_POLL_S)
    return most


def _snapshot_and_flush(system: LoadedSystem, keys: int, watched_s: float) -> dict[str, float]:
    """Return figures by name. The percentages are of the resident memory that the data has added."""
    with (
        system,
        Connection(LOOPBACK, system.port, timeout_s=FILL_WITHIN_S) as connection,
        Connection(LOOPBACK, system.port, timeout_s=FILL_WITHIN_S) as other,
    ):
        (pid,) = system.pids()
        empty = resident_mib(pid)
        for shape in FLUSHED:
            _fill(connection, keys // len(FLUSHED), SHAPES[shape][1])
        system.wait_quiet()
        added, longest_s = resident_mib(pid) - empty, 0.0
        child_mib, both_mib = _snapshot_mib(connection, pid)
        system.wait_quiet()
        connection.send(encode_commands([[b"FLUSHALL", b"ASYNC"]]))
        end = time.monotonic() + watched_s
        while (began := time.monotonic()) < end:
            _fill(other, 1, lambda _: "GET other")
            longest_s = max(longest_s, time.monotonic() - began)
            time.sleep(0.002)
        return {
            "extra memory of an idle snapshot, %": 100 * child_mib / added,
            "private pages of both processes in an idle snapshot, %": 100 * both_mib / added,
            "longest wait during a flush, ms": 1000 * longest_s,
            "memory kept after a flush, %": 100 * (resident_mib(pid) - empty) / added,
        }


def _compare(run: Run) -> None:
    tools.install_extra_peer("redis-server", "8.8")
    ratios = []
    for shape, (full_count, command) in SHAPES.items():
        count = full_count * run.extent.memory_keys // FULL.memory_keys
        ours, theirs = (_bytes_each(kind(run.directory), count, command) for kind in (OneNode, Redis8))
        run.figures_of_keys(f"values/raftkv bytes per {shape}", [ours])
        run.figures_of_keys(f"values/redis8 bytes per {shape}", [theirs])
        ratios.append(ours / theirs)
    run.figures_of_keys("values/memory : Redis 8.8, geometric mean", [statistics.geometric_mean(ratios)])
    run.figures_of_keys("values/memory : Redis 8.8, worst", [max(ratios)])
    keys = run.extent.memory_keys
    for name, kind in ("raftkv", OneNode), ("redis8", Redis8):
        figures = _snapshot_and_flush(kind(run.directory), keys, FLUSH_WATCHED_S * keys / FULL.memory_keys)
        for figure, value in figures.items():
            run.figures_of_keys(f"values/{name} {figure}", [value])


def measure(run: Run) -> None:
    """Record the bytes per key or element of every shape, and the effects of a snapshot and a flush."""
    run.attempt("memory of values", partial(_compare, run))
