"""The time of a snapshot and of a restart, beside Redis 8.8: ``python -m benchmarks.compare --only recovery``.

For each shape, one fresh node and one fresh Redis receive the same commands. Each then runs SAVE, is killed, and is timed
from its launch until it answers DBSIZE. The start of an empty server is subtracted from that. It is timed anew for
each shape, because it drifts by more than the smaller shapes take to load.
"""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from benchmarks import tools
from benchmarks.run import FULL, Run
from benchmarks.single import RECOVERY_WITHIN_S
from benchmarks.systems import LoadedSystem, Redis8
from benchmarks.tools import BenchError
from raftkv.admin.connection import Connection
from raftkv.admin.topology import LOOPBACK, free_ports
from raftkv.errors import RaftKVError
from raftkv.protocol.encoder import encode_commands
from raftkv.protocol.typed import ErrorText

PIPELINE: Final = 500
POLL_S: Final = 0.01
SHORTEST_S: Final = 0.1
"""Shorter times count as this in a ratio, since the start of an empty node varies by as much."""
DOCUMENTS: Final = "JSON documents"
"""This Redis has no JSON module."""


def _each(template: str, count: int, first: int) -> str:
    return " ".join([template.format(i=i, n=first + i, score=(first + i) % 977) for i in range(count)])


SHAPES: Final[dict[str, tuple[int, Callable[[int], str]]]] = {
    "strings with TTLs": (500_000, lambda n: f"SET k{n} {n:064} EX {90_000 + n}"),
    "hashes of 10": (250_000, lambda n: f"HSET k{n} " + _each("f{i} v{n}", 10, n)),
    "hashes of 200": (5000, lambda n: f"HSET k{n} " + _each("f{i} {n}", 200, 200 * n)),
    "lists of 5": (250_000, lambda n: f"RPUSH k{n} " + _each("item{n}", 5, n)),
    "sets of 5 integers": (250_000, lambda n: f"SADD k{n} " + _each("{n}", 5, n)),
    "sorted sets of 5": (250_000, lambda n: f"ZADD k{n} " + _each("{n} m{i}", 5, n)),
    "one large hash": (20_000, lambda n: "HSET k " + _each("f{n} v{n}", 50, 50 * n)),
    "one long list": (20_000, lambda n: "RPUSH k " + _each("item{n}", 50, 50 * n)),
    "one large set": (20_000, lambda n: "SADD k " + _each("m{n}", 50, 50 * n)),
    "one large sorted set": (20_000, lambda n: "ZADD k " + _each("{score} m{n}", 50, 50 * n)),
    "one long stream": (500_000, lambda n: f"XADD k * user {n} event click"),
    "streams of 3": (150_000, lambda n: f"XADD k{n // 3} * user {n} event click"),
    DOCUMENTS: (100_000, lambda n: f'JSON.SET k{n} $ {{"id":{n},"name":"user{n}","tags":["a","b"]}}'),
}
"""The number of commands of each shape, and the n-th command."""


class Times(NamedTuple):
    """In seconds."""

    snapshot: float
    restart: float


class _Server(LoadedSystem):
    """One process, launched as a user would launch it."""

    def command(self) -> list[str]:
        raise NotImplementedError

    def connect(self) -> Connection:
        return Connection(LOOPBACK, self.ports[0], timeout_s=RECOVERY_WITHIN_S)

    def start(self) -> None:
        self.ports = free_ports(3)
        self._serve()

    def _serve(self) -> int:
        """Launch the process, and return its number of keys as soon as it tells."""
        self.launch(0, self.command())
        deadline = time.monotonic() + RECOVERY_WITHIN_S
        while self.pids() and time.monotonic() < deadline:
            with suppress(OSError, RaftKVError), self.connect() as connection:
                if isinstance(keys := connection.call("DBSIZE"), int):
                    return keys
            time.sleep(POLL_S)
        raise BenchError(f"{self.name} does not start: {self.log()}")

    def fill(self, pipelines: Iterable[tuple[int, bytes]]) -> None:
        with self.connect() as connection:
            for count, data in pipelines:
                connection.send(data)
                for _ in range(count):
                    if isinstance(reply := connection.read(), ErrorText):
                        raise BenchError(f"{self.name} replied {reply}")

    def save_and_restart(self) -> Times:
        with self.connect() as connection:
            self.wait_quiet()
            connection.request("INCR", "saves")  # a node does not save the same state twice
            keys, began = connection.request("DBSIZE"), time.monotonic()
            connection.request("SAVE")
            snapshot_s = time.monotonic() - began
        self.processes[0].kill()
        self.processes[0].wait()
        began = time.monotonic()
        if (found := self._serve()) != keys:
            raise BenchError(f"{self.name} has {found} of {keys!r} keys after the restart")
        return Times(snapshot_s, time.monotonic() - began)


class Node(_Server):
    """A node with the default settings."""

    name = "raftkv"

    def command(self) -> list[str]:
        ports = zip(("listen", "peer-listen", "http-listen"), self.ports, strict=True)
        return [
            sys.executable,
            "-m",
            "raftkv",
            "server",
            "--data=data",
            *(f"--{flag}={LOOPBACK}:{port}" for flag, port in ports),
        ]


class Redis(_Server):
    """A Redis that saves only on request."""

    name = "redis8"

    def command(self) -> list[str]:
        return [Redis8.program, "--bind", LOOPBACK, "--port", str(self.ports[0]), "--save", ""]


def encode_pipelines(count: int, command: Callable[[int], str]) -> list[tuple[int, bytes]]:
    """Return the length and the bytes of each pipeline."""
    runs = [range(start, min(start + PIPELINE, count)) for start in range(0, count, PIPELINE)]
    return [(len(run), encode_commands([command(number).encode().split() for number in run])) for run in runs]


def best_times(server: _Server, pipelines: Sequence[tuple[int, bytes]], rounds: int) -> Times:
    with server:
        server.fill(pipelines)
        return Times(*map(min, zip(*[server.save_and_restart() for _ in range(rounds)], strict=True)))


def _compare(run: Run) -> None:
    tools.install_extra_peer("redis-server", "8.8")
    extent, servers = run.extent, [Node(run.directory), Redis(run.directory)]
    empty_s: dict[str, list[float]] = {}
    ratios: dict[str, list[float]] = {}
    for shape in filter(extent.includes, SHAPES):
        count, command = SHAPES[shape]
        pipelines, times = encode_pipelines(count * extent.memory_keys // FULL.memory_keys, command), []
        for server in servers[:1] if shape == DOCUMENTS else servers:
            empty, best = (best_times(server, data, extent.rounds) for data in ([], pipelines))
            empty_s.setdefault(server.name, []).append(empty.restart)
            times.append(Times(best.snapshot, max(best.restart - empty.restart, 0.0)))
            for step, seconds in times[-1]._asdict().items():
                run.figures_of_keys(f"recovery/{server.name} {step} of {shape} s", [seconds])
        for step, ours, theirs in zip(Times._fields, *times, strict=True) if shape != DOCUMENTS else ():
            ratios.setdefault(step, []).append(max(ours, SHORTEST_S) / max(theirs, SHORTEST_S))
    for name, starts in empty_s.items():
        run.figures(f"recovery/{name} empty start s", starts)
    for step, found in ratios.items():
        run.figures_of_keys(f"recovery/{step} : Redis 8.8, geometric mean", [statistics.geometric_mean(found)])
        run.figures_of_keys(f"recovery/{step} : Redis 8.8, worst", [max(found)])


def measure(run: Run) -> None:
    """Record the times for every shape, and the summaries of their ratios."""
    run.attempt("recovery", partial(_compare, run))
