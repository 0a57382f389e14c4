"""The memory of every type at all sizes, beside Redis 8.8: ``python -m benchmarks.compare --only value-sizes``.

A case is a type, a kind of element, a size and a way of building the value. Its figure is the growth of resident memory
while enough such values are built to take a few megabytes. Fresh servers for each case would take hours, so the cases of
a type and a way follow each other on the same servers. One case can then pay for memory that the next one uses, so
those that come near the goal are measured again, on fresh servers and with more values.
"""

from __future__ import annotations

import socket
import statistics
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, count, islice, product
from typing import Final, NamedTuple

from benchmarks import tools
from benchmarks.run import FULL, Run
from benchmarks.systems import FILL_WITHIN_S, LoadedSystem, Redis8, resident_mib
from benchmarks.tools import BenchError
from benchmarks.values import OneNode
from raftkv.admin.connection import Connection
from raftkv.admin.topology import LOOPBACK
from raftkv.protocol.encoder import encode_commands

Command = list[bytes]

CASE_BYTES: Final = 2 * 2**20
KEY_BYTES: Final = 32
"""What a key takes in Redis beyond its MEMORY USAGE."""
SUSPECT_RATIO: Final = 1.7
SUSPECT_FACTOR: Final = 6
"""How many times as many values the second measurement builds."""
PIPELINE_BYTES: Final = 32 * 1024
KEY: Final = b"key:????????"
"""Stands for each key, which has the same length, in encoded commands."""
SOURCE: Final = b"source"
ELEMENTS: Final[dict[str, Callable[[int], bytes]]] = {
    "numbers": lambda n: b"%d" % n,
    "long numbers": lambda n: b"%d" % (10**18 + n),
    "short text": lambda n: b"item:%011d" % n,
    "long text": lambda n: b"item:%0295d" % n,
}
SIZES: Final = (1, 10, 64, 128, 200, 512, 600, 5000)
"""Redis keeps its compact forms up to 128 or 512 elements, so those sizes are the hardest to match."""


class Type(NamedTuple):
    """How commands build a type. They take elements by their numbers."""

    add: Callable[[dict[int, bytes]], list[Command]]
    remove: Callable[[dict[int, bytes]], Command] | None
    store: Command


def _hset(items: dict[int, bytes]) -> Command:
    return [b"HSET", KEY, *chain.from_iterable((item, item) for item in items.values())]


def _hexpire(items: dict[int, bytes]) -> Command:
    return [b"HEXPIRE", KEY, b"100000", b"FIELDS", b"%d" % len(items), *items.values()]


def _with_elements(name: bytes, items: dict[int, bytes]) -> Command:
    return [name, KEY, *items.values()]


def _entry_id(number: int) -> bytes:
    return b"%d-0" % (1_700_000_000_000 + number)


_COPY: Final = [b"COPY", SOURCE, KEY]
TYPES: Final = {
    "string": Type(lambda items: [[b"APPEND", KEY, b"".join(items.values())]], None, _COPY),
    "hash": Type(lambda items: [_hset(items)], partial(_with_elements, b"HDEL"), _COPY),
    "hash with field TTLs": Type(
        lambda items: [_hset(items), _hexpire(items)], partial(_with_elements, b"HDEL"), _COPY
    ),
    "list": Type(
        lambda items: [_with_elements(b"RPUSH", items)],
        lambda items: [b"LTRIM", KEY, b"%d" % len(items), b"-1"],
        [b"SORT", SOURCE, b"BY", b"nosort", b"STORE", KEY],
    ),
    "set": Type(
        lambda items: [_with_elements(b"SADD", items)], partial(_with_elements, b"SREM"), [b"SUNIONSTORE", KEY, SOURCE]
    ),
    "sorted set": Type(
        lambda items: [[b"ZADD", KEY, *chain.from_iterable((b"%d" % n, item) for n, item in items.items())]],
        partial(_with_elements, b"ZREM"),
        [b"ZUNIONSTORE", KEY, b"1", SOURCE],
    ),
    "stream": Type(
        lambda items: [[b"XADD", KEY, _entry_id(n), b"value", item] for n, item in items.items()],
        lambda items: [b"XDEL", KEY, *map(_entry_id, items)],
        _COPY,
    ),
}
WAYS: Final = ("at once", "one by one", "shrunk", "stored", "restored")


class Case(NamedTuple):
    """A value of ``size`` elements. The other members are names from TYPES, WAYS and ELEMENTS."""

    type: str
    way: str
    elements: str
    size: int

    def __str__(self) -> str:
        return f"{self.type}, {self.way}, {self.size} of {self.elements}"

    def key_count(self, port: int, total_bytes: int) -> int:
        """Return how many values take about ``total_bytes`` in the Redis at ``port``."""
        with Connection(LOOPBACK, port, timeout_s=FILL_WITHIN_S) as redis:
            redis.request("DEL", KEY)
            _send(port, _pipelines(self.steps(redis.request), [KEY]))
            usage = redis.request("MEMORY", "USAGE", KEY)
        assert isinstance(usage, int)
        return max(2, total_bytes // (KEY_BYTES + usage))

    def steps(self, call: Callable[..., object]) -> list[list[Command]]:
        """Return the commands of each step. All keys take a step before any takes the next, which fragments memory."""
        kind, element = TYPES[self.type], ELEMENTS[self.elements]
        items = {n: element(n) for n in range(self.size * (2 if self.way == "shrunk" else 1))}
        if self.way == "at once":
            return [kind.add(items)]
        if self.way == "one by one":
            return [kind.add({n: item}) for n, item in items.items()]
        if self.way == "shrunk":
            assert kind.remove is not None
            return [[*kind.add(items), kind.remove({n: item for n, item in items.items() if n % 2})]]
        call("DEL", SOURCE)
        for name, _, *arguments in kind.add(items):
            call(name, SOURCE, *arguments)
        if self.way == "stored":
            return [[kind.store]]
        dump = call("DUMP", SOURCE)
        assert isinstance(dump, bytes)
        return [[[b"RESTORE", KEY, b"0", dump]]]


def cases(name: str, way: str) -> list[Case]:
    """Return the cases of a type that is built in one way."""
    is_possible = way != "shrunk" or TYPES[name].remove is not None
    return [Case(name, way, elements, size) for elements, size in product(ELEMENTS, SIZES) if is_possible]


def _pipelines(steps: Iterable[list[Command]], keys: Sequence[bytes]) -> Iterator[bytes]:
    for step in map(encode_commands, steps):
        parts, depth = step.split(KEY), max(1, PIPELINE_BYTES // len(step))
        for start in range(0, len(keys), depth):
            yield b"".join([key.join(parts) for key in keys[start : start + depth]])


def _send(port: int, pipelines: Iterable[bytes]) -> None:
    """Send commands without parsing their replies, which would take longer than the servers do."""
    with socket.create_connection((LOOPBACK, port), FILL_WITHIN_S) as link:
        unsent = b""
        for pipeline in chain(pipelines, [b""]):
            unsent += pipeline
            if pipeline and len(unsent) < PIPELINE_BYTES // 2:
                continue
            link.sendall(unsent + encode_commands([[b"SET", b"end", b"end"], [b"SET", b"end", b"end", b"GET"]]))
            unsent, replies = b"", b"\n"
            while not replies.endswith(b"end\r\n"):
                replies += (received := link.recv(2**16))
                if not received or b"\n-" in replies:
                    raise BenchError(f"the server replied {replies[replies.find(b'-') :][:200]!r}")


def _bytes_each(system: LoadedSystem, chosen: Sequence[tuple[Case, int]]) -> list[float]:
    """Return the bytes per key of each case. A part of the first is built beforehand, to fill the server's buffers."""
    found, numbers = [], count()
    with system, Connection(LOOPBACK, port := system.port, timeout_s=FILL_WITHIN_S) as connection:
        (pid,) = system.pids()
        system.wait_quiet()
        for case, key_count in [(chosen[0][0], chosen[0][1] // 4 + 1), *chosen]:
            keys = [b"key:%08d" % number for number in islice(numbers, key_count)]
            steps, before = case.steps(connection.request), resident_mib(pid)
            _send(port, _pipelines(steps, keys))
            found.append(max(1.0, (resident_mib(pid) - before) * 2**20 / len(keys)))
    return found[1:]


def _measure(run: Run, chosen: Sequence[Case], factor: int) -> dict[Case, tuple[float, float]]:
    total_bytes = factor * CASE_BYTES * run.extent.memory_keys // FULL.memory_keys
    with Redis8(run.directory) as redis:
        counted = [(case, case.key_count(redis.port, total_bytes)) for case in chosen]
    ours, theirs = (_bytes_each(kind(run.directory), counted) for kind in (OneNode, Redis8))
    return dict(zip(chosen, zip(ours, theirs, strict=True), strict=True))


def _compare(run: Run) -> None:
    tools.install_extra_peer("redis-server", "8.8")
    ratios = []
    for name, way in product(TYPES, WAYS):
        if chosen := [case for case in cases(name, way) if run.extent.includes(str(case))]:
            for case, first in _measure(run, chosen, 1).items():
                is_suspect = first[0] > SUSPECT_RATIO * first[1]
                ours, theirs = _measure(run, [case], SUSPECT_FACTOR)[case] if is_suspect else first
                run.figures_of_keys(f"value-sizes/memory : Redis 8.8, {case}", [ours / theirs])
                ratios.append(ours / theirs)
    if ratios:
        run.figures_of_keys("value-sizes/memory : Redis 8.8, median", [statistics.median(ratios)])
        run.figures_of_keys("value-sizes/memory : Redis 8.8, worst", [max(ratios)])


def measure(run: Run) -> None:
    """Record each case's memory as a multiple of Redis's."""
    run.attempt("memory of values at all sizes", partial(_compare, run))
