"""The processes on which :mod:`chaos.fuzz.proxy` runs: an unsharded node, and three shards of one node each.

All four read the time from one file, which only the fuzzer changes, and their commands draw the same random numbers. So
deadlines, stream IDs, idle times and the members that SPOP takes can be compared exactly.
"""

from __future__ import annotations

import mmap
import struct
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from functools import partial
from itertools import pairwise
from pathlib import Path
from random import Random
from select import select
from tempfile import TemporaryDirectory
from typing import Final

import raftkv.server.shards  # noqa: F401 -- defines a subclass of Context
from chaos.fuzz.arguments import START_MS
from chaos.patches import NO_PATCH, Patch, inject
from chaos.shards import ShardedCluster
from raftkv.admin.connection import Connection
from raftkv.admin.topology import LOOPBACK, free_ports
from raftkv.commands.registry import Argv, Context
from raftkv.fast import advance_replies
from raftkv.protocol.encoder import encode_commands
from raftkv.server.tier import TierService
from raftkv.server.writes import LeaderTime
from raftkv.util.clock import SystemClock

SHARDS: Final = 3
TIMEOUT_S: Final = 60.0
_SILENCE_S: Final = 0.1
_TIME: Final = struct.Struct("q")
_SETTINGS: Final = {"fsync": "no", "notify_keyspace_events": "KAnm", "request_timeout_ms": int(500 * TIMEOUT_S)}


def _map_clock(path: str) -> mmap.mmap:
    with Path(path).open("r+b") as file:
        return mmap.mmap(file.fileno(), _TIME.size)


def make_repeatable(clock_path: str) -> None:
    """Patch a node to take its time from a file, and to start each random choice of a command from the same seed."""
    clock = _map_clock(clock_path)
    for owner in (SystemClock, LeaderTime):
        inject(owner, "wall_ms", lambda _self: _TIME.unpack(clock)[0])

    def reseeded(rng: Callable[[Context], Random], context: Context) -> Random:
        (found := rng(context)).seed(1)
        return found

    for context_class in (Context, *Context.__subclasses__()):
        if (rng := vars(context_class).get("rng")) is not None:
            inject(context_class, "rng", property(partial(reseeded, rng.fget)))


def run_in_memory() -> None:
    """Patch a node to start with ``--in-memory`` instead of its data directory."""
    at = sys.argv.index("--data")
    sys.argv[at : at + 2] = ["--in-memory"]


def spill_everything() -> None:
    """Patch a node to tier, and to keep no value in memory that can move to disk."""
    sys.argv += ["--maxmemory", "128mb", "--maxmemory-policy", "tier"]
    inject(TierService, "_excess", lambda service: service._budget.spillable_bytes)


def exchange(connection: Connection, commands: Sequence[Argv], on_silence: Callable[[], object] = list) -> list[bytes]:
    """Send a pipeline, and return its encoded replies. ``on_silence`` is called repeatedly while none arrives."""
    connection.send(encode_commands(commands))
    data, ends = bytearray(), [0]
    for _ in commands:
        at, missing = advance_replies(data, ends[-1], 1)
        while missing:
            for _ in range(int(TIMEOUT_S / _SILENCE_S)):
                if select([connection.stream], [], [], _SILENCE_S)[0]:
                    break
                on_silence()
            data += connection.receive()
            at, missing = advance_replies(data, at, missing)
        ends.append(at)
    return [bytes(data[start:end]) for start, end in pairwise(ends)]


class Target:
    """Starts the processes. ``patch`` is for the shards only.

    With ``features``, all create databases on first use, the unsharded node runs in memory, and shard 1 spills every
    value that it can.
    """

    def __init__(self, patch: Patch = NO_PATCH, *, features: bool = False) -> None:
        with ExitStack() as stack:
            folder = Path(stack.enter_context(TemporaryDirectory()))
            (folder / "clock").write_bytes(_TIME.pack(START_MS))
            self._clock = stack.enter_context(_map_clock(str(folder / "clock")))
            repeatable = Patch.of(make_repeatable, str(folder / "clock"))
            settings = _SETTINGS | {"create_databases": features}
            self.single = ShardedCluster(folder / "single", 1, ports=free_ports, proxy=False, **settings)
            self.sharded = ShardedCluster(folder / "sharded", 1, ports=free_ports, proxy=True, **settings)
            in_memory = Patch.of(run_in_memory) if features else NO_PATCH
            for cluster, count, own in ((self.single, 1, in_memory), (self.sharded, SHARDS, patch)):
                stack.enter_context(closing(cluster))
                for number in range(count):
                    tiering = Patch.of(spill_everything) if features and number == 1 else NO_PATCH
                    cluster.prepare().patches[0] = repeatable + own + tiering
                cluster.start(count)
            self.markers = [self.sharded.key_in(shard, "marker").encode() for shard in range(SHARDS)]
            """A key of each shard."""
            self.close = stack.pop_all().close

    def connect(self, shard: int) -> tuple[Connection, Connection]:
        """Connect to the unsharded node, and to the proxy port of a shard."""
        single, proxy = self.single[0].ports[0], self.sharded.proxy_ports[shard][0]
        return Connection(LOOPBACK, single, timeout_s=TIMEOUT_S), Connection(LOOPBACK, proxy, timeout_s=TIMEOUT_S)

    @property
    def now_ms(self) -> int:
        return int(_TIME.unpack(self._clock)[0])

    def advance(self, milliseconds: int) -> None:
        """Move all clocks forward."""
        self._clock[:] = _TIME.pack(self.now_ms + milliseconds)
