"""The memory of every type at all sizes, beside Redis 8.8: ``python -m benchmarks.compare --only value-sizes``.

A case is a type, a kind of element, a size and a way of building the value. It is measured in up to two passes.

1. Every case is screened by its allocated bytes, which are exact even for a few values. They are traced in a state machine
   in this process, and compared with Redis's ``used_memory``.
2. Allocated bytes leave out fragmentation. So the growth of resident memory is measured too: for the worst case of each
   type and way, and for the worst way of each value that comes near the goal. Each gets fresh servers, or it would reuse
   what another had freed.
"""

from __future__ import annotations

import gc
import re
import socket
import statistics
import tracemalloc
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, product
from typing import Final, NamedTuple

from benchmarks import tools
from benchmarks.run import FULL, Run
from benchmarks.systems import FILL_WITHIN_S, LoadedSystem, Redis8, resident_mib
from benchmarks.tools import BenchError
from benchmarks.values import OneNode
from raftkv.admin.connection import Connection
from raftkv.admin.topology import LOOPBACK
from raftkv.machine.batch import PLAIN, Group, encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_commands
from raftkv.versions import LATEST

Command = list[bytes]

ALLOCATED_BYTES: Final = 32 * 1024
RESIDENT_BYTES: Final = 12 * 2**20
"""What the values of a case take in Redis, in each of the two passes."""
SUSPECT_RATIO: Final = 1.7
NOW_MS: Final = 1_712_345_678_901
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
    return b"%d-0" % (NOW_MS + number)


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
        call(b"DEL", SOURCE)
        for name, _, *arguments in kind.add(items):
            call(name, SOURCE, *arguments)
        if self.way == "stored":
            return [[kind.store]]
        dump = call(b"DUMP", SOURCE)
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


def _keys_of_one_slot(count: int) -> list[bytes]:
    """A few keys in different slots would each pay for a table, which many keys share in a real database."""
    return [b"{k}:%08d" % number for number in range(count)]


def allocated_here(case: Case, key_count: int) -> float:
    """Return the bytes that a state machine allocates per key. One value is built beforehand, to fill tables and caches."""
    machine = StateMachine()

    def apply(commands: bytes, count: int) -> object:
        entry = header(NOW_MS, LATEST) + encode_group(Group(PLAIN, 0, count, commands))
        (replies,) = machine.apply(machine.index + 1, entry)
        assert isinstance(replies, list)
        if errors := [reply for reply in replies if isinstance(reply, Exception)]:
            raise BenchError(f"{case}: {errors[0]}")
        return replies[0]

    def traced_after(keys: list[bytes]) -> int:
        for parts, count in steps:
            apply(b"".join([key.join(parts) for key in keys]), count * len(keys))
        gc.collect()  # also empties the interpreter's free lists
        return tracemalloc.get_traced_memory()[0]

    commands = case.steps(lambda *words: apply(encode_commands([words]), 1))
    steps = [(encode_commands(step).split(KEY), len(step)) for step in commands]
    first, *others = _keys_of_one_slot(1 + key_count)
    gc.freeze()
    tracemalloc.start()
    try:
        before = traced_after([first])
        return (traced_after(others) - before) / key_count
    finally:
        tracemalloc.stop()
        gc.unfreeze()


def _allocated_in_redis(port: int, case: Case, key_count: int) -> float:
    """Return the bytes per key that Redis frees in a flush. A transaction keeps its buffers from changing meanwhile."""
    with Connection(LOOPBACK, port, timeout_s=FILL_WITHIN_S) as redis:
        _send(port, _pipelines(case.steps(redis.request), _keys_of_one_slot(key_count)))
        redis.request("DEL", SOURCE, "end")
    with Connection(LOOPBACK, port, timeout_s=FILL_WITHIN_S) as redis:  # its reply buffer has not shrunk yet
        for command in ("MULTI", "INFO memory", "FLUSHALL SYNC", "INFO memory"):
            redis.request(*command.split())
        before, after = map(int, re.findall(r"used_memory:(\d+)", str(redis.request("EXEC"))))
    return (before - after) / key_count


def _allocated(port: int, case: Case) -> tuple[float, float]:
    """Return the allocated bytes per key, here and in the Redis at ``port``."""
    key_count = 1
    while key_count * (theirs := _allocated_in_redis(port, case, key_count)) < ALLOCATED_BYTES:
        key_count *= 2
    return allocated_here(case, key_count), theirs


def _resident(system: LoadedSystem, case: Case, key_count: int) -> float:
    """Return the resident bytes per key. A quarter as many are built beforehand, to fill the server's buffers."""
    keys = [b"key:%08d" % number for number in range(key_count + key_count // 4 + 1)]
    with system, Connection(LOOPBACK, port := system.port, timeout_s=FILL_WITHIN_S) as connection:
        (pid,) = system.pids()
        steps = case.steps(connection.request)
        system.wait_quiet()
        sizes_mib = []
        for part in (keys[key_count:], keys[:key_count]):
            _send(port, _pipelines(steps, part))
            if isinstance(system, Redis8):
                connection.request("MEMORY", "PURGE")  # jemalloc would return these pages within ten seconds
            sizes_mib.append(resident_mib(pid))
    return max(1.0, (sizes_mib[1] - sizes_mib[0]) * 2**20 / key_count)


def suspects(ratios: dict[Case, float]) -> list[Case]:
    """Return the cases for the second pass, given the ratios of the first."""
    rising = sorted(ratios, key=ratios.__getitem__)
    by_way = {(case.type, case.way): case for case in rising}
    by_value = {(case.type, case.elements, case.size): case for case in rising if ratios[case] > SUSPECT_RATIO}
    return sorted({*by_way.values(), *by_value.values()})


def _compare(run: Run) -> None:
    tools.install_extra_peer("redis-server", "8.8")
    chosen = [case for pair in product(TYPES, WAYS) for case in cases(*pair) if run.extent.includes(str(case))]
    allocated, resident, redis_bytes = {}, {}, {}
    with Redis8(run.directory) as redis:
        for case in chosen:
            ours, redis_bytes[case] = _allocated(redis.port, case)
            allocated[case] = ours / redis_bytes[case]
            run.figures(f"value-sizes/allocated : Redis 8.8, {case}", [allocated[case]])
    for case in suspects(allocated):
        key_count = max(2, int(RESIDENT_BYTES * run.extent.memory_keys / FULL.memory_keys / redis_bytes[case]))
        ours, theirs = (_resident(kind(run.directory), case, key_count) for kind in (OneNode, Redis8))
        resident[case] = ours / theirs
        run.figures_of_keys(f"value-sizes/memory : Redis 8.8, {case}", [resident[case]])
    if chosen:
        run.figures("value-sizes/allocated : Redis 8.8, median", [statistics.median(allocated.values())])
        run.figures("value-sizes/allocated : Redis 8.8, worst", [max(allocated.values())])
        run.figures_of_keys("value-sizes/memory : Redis 8.8, worst", [max(resident.values())])


def measure(run: Run) -> None:
    """Record each case's memory as a multiple of Redis's."""
    run.attempt("memory of values at all sizes", partial(_compare, run))
