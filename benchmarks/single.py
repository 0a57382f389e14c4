"""A single raftkv node and a single Redis with the same data, for the persistence benchmarks."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterator, Mapping
from random import Random
from typing import ClassVar, Final

from benchmarks.systems import RaftKV, RedisStandalone, kill_now, wait_until
from benchmarks.tools import BenchError
from raftkv.admin.connection import Connection
from raftkv.admin.topology import LOOPBACK

RECOVERY_WITHIN_S: Final = 300.0
FILL_TIMEOUT_S: Final = 60.0
BATCH: Final = 1000
"""Commands in one pipeline of :func:`fill`."""
_OK: Final = b"+OK\r\n"
_RECOVERED: Final = re.compile(r" recovered .*keys=(\d+) log_s=([\d.]+) snapshot_s=([\d.]+) replay_s=([\d.]+)")
_REDIS_LOADED: Final = re.compile(r"DB loaded from [a-z ]+: ([\d.]+) seconds")


def batches(keys: int) -> Iterator[tuple[int, bytes]]:
    """Yield (count, encoded commands) that SET each key once to a reproducible, half-random 64-byte value."""
    rng = Random(1)  # noqa: S311 -- the same values for every system
    for start in range(0, keys, BATCH):
        stop = min(keys, start + BATCH)
        noise = rng.randbytes(16 * (stop - start)).hex().encode()
        yield (
            stop - start,
            b"".join(
                b"*3\r\n$3\r\nSET\r\n$16\r\nkey:%012d\r\n$64\r\n%b%032d\r\n"
                % (key, noise[32 * index : 32 * index + 32], key)
                for index, key in enumerate(range(start, stop))
            ),
        )


def fill(port: int, keys: int) -> None:
    """Write each key once. Raises BenchError if a write is rejected."""
    with socket.create_connection((LOOPBACK, port), timeout=FILL_TIMEOUT_S) as connection:
        for commands, data in batches(keys):
            connection.sendall(data)
            missing = len(_OK) * commands
            while missing:
                reply = connection.recv(missing)
                if not reply or b"-" in reply:
                    raise BenchError(f"a write was refused: {reply[:200]!r}")
                missing -= len(reply)


class OneRaftKV(RaftKV):
    """A one-node cluster with fsync always, which takes snapshots only on request."""

    name = "raftkv-one"
    nodes = 1
    has_api = False
    settings: Mapping[str, object] = {"snapshot_entries": 100_000_000, "snapshot_log_bytes": "64gb"}

    @property
    def port(self) -> int:
        return self.ports[0]

    def recover(self) -> tuple[float, float, float]:
        """SIGKILL and restart the node. Return the (log, snapshot, replay) seconds that it reports."""
        self.kill(0)
        self.members[0].log.unlink()
        self.cluster.start(0)
        found = wait_until(lambda: _RECOVERED.search(self.cluster.log(0)), "the node recovers", RECOVERY_WITHIN_S)
        return float(found[2]), float(found[3]), float(found[4])

    def call(self, *args: str) -> None:
        """Run a command that must succeed."""
        with self.cluster.connect(0, RECOVERY_WITHIN_S) as connection:
            connection.request(*args)


class OneRedis(RedisStandalone):
    """A single Redis that saves only on request."""

    name = "redis-one"

    def recover(self) -> float:
        """SIGKILL and restart Redis. Return the load time in seconds that it reports."""
        kill_now(self.processes[0].pid)
        self.processes[0].wait()
        (self.directory / "log0").unlink()
        args = [str(word) for word in self.processes[0].args]  # type: ignore[union-attr]  # we gave a list
        self.launch(0, args)
        return float(wait_until(lambda: _REDIS_LOADED.search(self.log()), "redis loads", RECOVERY_WITHIN_S)[1])

    def call(self, *args: str) -> None:
        """Run a command that must succeed."""
        with Connection(LOOPBACK, self.port, timeout_s=RECOVERY_WITHIN_S) as connection:
            connection.request(*args)


class OneRedisWithAof(OneRedis):
    """A single Redis with an append-only file."""

    name = "redis-aof"
    options: ClassVar[tuple[str, ...]] = (
        "--appendonly",
        "yes",
        "--appendfsync",
        "no",
        "--auto-aof-rewrite-percentage",
        "0",
    )
