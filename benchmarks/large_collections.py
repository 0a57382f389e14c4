"""Measures one collection of each type that is 16 times ``maxmemory``, on a node with the documented RAM."""

from __future__ import annotations

import os
import time
from array import array
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from hashlib import shake_128
from random import Random
from typing import Final

from benchmarks import tools
from benchmarks.cgroup import MemoryGroup
from benchmarks.run import Run
from benchmarks.systems import LoadedSystem, resident_mib
from benchmarks.tiering import WITHIN_S, Kvrocks, Nodes, Tiering, peak
from benchmarks.tools import BenchError, Sample
from benchmarks.turns import send_command, verified
from benchmarks.workloads import CLIENTS
from raftkv.admin.connection import Connection
from raftkv.admin.resp import encode
from raftkv.admin.topology import LOOPBACK
from raftkv.protocol.typed import ErrorText
from raftkv.util.setting_types import MIB

ELEMENT_BYTES: Final = 1024
SAMPLES: Final = ELEMENT_BYTES // 16
BATCH: Final = 500
READ_LINES: Final = 100_000
_ELEMENT: Final = "x" * ELEMENT_BYTES

_Command = tuple[str | int | bytes, ...]


@dataclass(frozen=True)
class Kind:
    """The commands for one type, given the number of an element of 1 KiB."""

    add: Callable[[int], _Command]
    read: Callable[[int], str]
    ends: Callable[[int], list[str]] | None = None
    """The commands that add at one end and remove at the other, given the length."""
    reply: str = "$1"
    """How the reply of a read begins."""


def _samples(at: int) -> _Command:
    times = range(at * SAMPLES, (at + 1) * SAMPLES)
    return "TS.LOADCHUNK", "k", array("q", times).tobytes(), array("d", array("i", os.urandom(4 * SAMPLES))).tobytes()


def _name(at: int, size: int = ELEMENT_BYTES) -> str:
    return shake_128(b"%d" % at).hexdigest(size // 2)


KINDS: Final = {
    "list": Kind(
        lambda _at: ("RPUSH", "k", os.urandom(ELEMENT_BYTES)),
        lambda at: f"LINDEX k {at}",
        lambda _length: [f"RPUSH k {_ELEMENT} ; LPOP k"],
    ),
    "stream": Kind(
        lambda at: ("XADD", "k", f"{at}-1", "f", os.urandom(ELEMENT_BYTES)),
        lambda at: f"XRANGE k {at} + COUNT 1",
        lambda length: [f"XADD k MAXLEN ~ {length} * f {_ELEMENT}"],
        "*1",
    ),
    "series": Kind(_samples, lambda at: f"TS.RANGE k {at * SAMPLES} {at * SAMPLES}"),
    "hash": Kind(
        lambda at: ("HSET", "k", _name(at, 32), os.urandom(ELEMENT_BYTES)), lambda at: f"HGET k {_name(at, 32)}"
    ),
    "set": Kind(lambda at: ("SADD", "k", _name(at)), lambda at: f"SISMEMBER k {_name(at)}", reply=":1"),
    "sorted set": Kind(  # a schedule, whose scores are times up to 65,536 ahead
        lambda at: ("ZADD", "k", at + int(_name(at, 4), 16), _name(at)), lambda at: f"ZSCORE k {_name(at)}", reply="$"
    ),
}


class LargeCollections(Tiering):
    """The measurements of one type."""

    def __init__(self, run: Run, name: str) -> None:
        super().__init__(run)
        self.name, self.kind, self.length = name, KINDS[name], self.size.data_bytes // ELEMENT_BYTES
        self.maxmemory = self.size.maxmemory // 2
        self.has_life_cycle = run.extent.includes(f"{name} life cycle")
        self.has_rates = name != "series" and run.extent.includes(f"{name} rates")  # Kvrocks lacks TS.LOADCHUNK

    def record(self, figure: str, *values: float) -> None:
        super().record(f"one {self.name}, {figure}", *values)

    def _fill(self, system: LoadedSystem) -> None:
        if self.name == "series":
            send_command(system.port, "TS.CREATE", "k")
        with Connection(LOOPBACK, system.port, timeout_s=WITHIN_S) as connection:
            for first in range(0, self.length, BATCH):
                batch = range(first, min(first + BATCH, self.length))
                connection.send(b"".join([encode(self.kind.add(at)) for at in batch]))
                replies = [connection.read() for _ in batch]
                if errors := [reply for reply in replies if isinstance(reply, ErrorText)]:
                    raise BenchError(f"{system.name} refused element {first}: {errors[0]}")
        system.wait_quiet()

    def _load(
        self, system: LoadedSystem, lines: list[str], expect: str, pipeline: int = 1
    ) -> Callable[[float], Sample]:
        path = self.run.directory / "requests"
        path.write_text("".join(line + "\n" for line in lines))
        load = partial(
            tools.resp, system.port, "set", keys=1, clients=CLIENTS, pipeline=pipeline, lines=path, expect=expect
        )
        return lambda seconds: verified(system, load(seconds=seconds))

    def _group(self, stack: ExitStack, name: str) -> MemoryGroup:
        group = stack.enter_context(MemoryGroup(name))
        group.limit(max(2 * self.maxmemory + 128 * MIB, 384 * MIB))
        return group

    def measure(self) -> None:
        """Write the collection once, because that takes minutes, and then run the selected measurements on it."""
        with ExitStack() as stack:
            first, second = self._group(stack, "first"), self._group(stack, "second")
            with first.entered():
                nodes = stack.enter_context(Nodes(self.run.directory, 1, self.maxmemory))
            began = time.monotonic()
            with peak(partial(resident_mib, nodes.pids()[0])) as highest:
                self._fill(nodes)
            self.record("load, s", time.monotonic() - began)
            self.record("highest resident MiB", *highest)
            if self.has_rates:
                self._rates(nodes)
            if self.has_life_cycle:
                self._life_cycle(nodes, first, second)
            self.record("processes killed for lack of memory", first.kills + second.kills)

    def _life_cycle(self, nodes: Nodes, first: MemoryGroup, second: MemoryGroup) -> None:
        """Take a snapshot, restart, and send the collection to a new member."""
        reads = [self.kind.read(at).split() for at in range(0, self.length, self.length // 100)]
        before = [send_command(nodes.port, *read) for read in reads]
        self.record("snapshot, s", nodes.snapshot(0))
        with first.entered():
            self.record("restart, s", nodes.restart(0))
        with second.entered():
            self.record("adding a member, s", nodes.add_member())
        with nodes.cluster.connect(1, WITHIN_S) as connection:
            if not all(before) or [connection.request(*read) for read in reads] != before:
                raise BenchError("the new member has other elements")

    def _rates(self, tiered: Nodes) -> None:
        """Compare reads of random elements with Kvrocks, and the ends with a node that holds all in memory."""
        tools.install_extra_peer(Kvrocks.name)
        with ExitStack() as stack:
            with self._group(stack, Kvrocks.name).entered():
                kvrocks = stack.enter_context(Kvrocks(self.run.directory, self.maxmemory))
            self._fill(kvrocks)
            reads = [*map(self.kind.read, Random(0).choices(range(self.length), k=READ_LINES))]  # noqa: S311 -- a workload
            self._compare_rates(
                "cold reads", {system.name: self._load(system, reads, self.kind.reply) for system in (tiered, kvrocks)}
            )
        if self.kind.ends is None:
            return
        with Nodes(self.run.directory, 1) as resident:
            self._fill(resident)
            for pipeline in (1, 16):
                loads = [
                    self._load(system, self.kind.ends(self.length), "$1", pipeline) for system in (tiered, resident)
                ]
                self._compare_rates(
                    f"ends at {CLIENTS}x{pipeline}", dict(zip(("tiered", "resident"), loads, strict=True))
                )


def measure(run: Run) -> None:
    """Run all measurements, or those that ``--workloads`` selects by the words ``cycle`` and ``rates`` or a type."""
    for name in KINDS:
        if (one := LargeCollections(run, name)).has_life_cycle or one.has_rates:
            run.attempt(f"large collections, {name}", one.measure)
