"""``raftkv bench``: a closed-loop load generator for users.

Each client keeps one batch of ``pipeline`` commands in flight and sends the next when all replies have arrived. Latency
is measured for every command, from the write of its batch to its reply (redis-benchmark measures only the first command
of a batch).

The generator is Python on uvloop. One process sends about 100,000 to 400,000 commands per second, fewer than Redis can
serve on the same machine. The report therefore includes the generator's CPU use: near 100% the generator is the
bottleneck, and more ``--processes`` may help.
"""

from __future__ import annotations

import asyncio
import json
import mmap
import random
import signal
import sys
import time
from array import array
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import islice, zip_longest
from multiprocessing import get_context
from ssl import SSLContext
from typing import Final, NamedTuple, cast

import hiredis
import uvloop

from raftkv.admin import tls
from raftkv.admin.connection import ReplyError
from raftkv.admin.endpoint import Endpoint
from raftkv.admin.resp import encode
from raftkv.errors import ConfigError, RaftKVError
from raftkv.protocol.typed import ErrorText
from raftkv.tls.errors import explain, is_tls_failure

RECONNECT_DELAY_S: Final = 0.1
RECONNECTS_MAX: Final = 50
"""Consecutive connection attempts without a reply after which a client gives up."""
BUSY_THRESHOLD: Final = 0.9
"""Fraction of a core above which the generator is probably the bottleneck."""
PERCENTILES: Final = (50.0, 95.0, 99.0, 99.9)

WATCH_S: Final = 0.05
DELETE_KEYS: Final = 500
CONTAINERS: Final = 1000
PRELOAD_COMMANDS: Final = 1000
PRELOAD_BYTES: Final = 1024 * 1024
"""The byte limit of one batch when writing the keys that a read workload needs. PRELOAD_COMMANDS also limits
the batch.
"""
PRELOAD_S: Final = 10.0
"""With ``--seconds``, writing the keys that a read workload needs may take this long or ``--seconds``, whichever is
longer.
"""
NOT_EXECUTED: Final = frozenset({"cannot connect", "MOVED", "NOAUTH", "NOPERM"})


class Workload(NamedTuple):
    """A benchmark workload: the command to send and the keys it uses."""

    command: Callable[[str, int, bytes], list[bytes | str | int]]
    """Builds the command from a key, a random number and a value."""
    family: str = "key"
    creates: bool = True
    reads: str = ""
    """Name of the workload that writes the keys this workload reads."""
    pops: bool = False

    def key(self, run: str, number: int) -> str:
        """Return the key for ``number``. The run's random id keeps benchmark keys apart from user keys."""
        index = number if self.family in {"key", "counter"} else number % CONTAINERS
        return f"{self.family}:bench-{run}:{index:012d}"


WORKLOADS: Final = {
    "ping": Workload(lambda _key, _n, _value: ["PING"], creates=False),
    "set": Workload(lambda key, _n, value: ["SET", key, value]),
    "get": Workload(lambda key, _n, _value: ["GET", key], creates=False, reads="set"),
    "incr": Workload(lambda key, _n, _value: ["INCR", key], "counter"),
    "lpush": Workload(lambda key, _n, value: ["LPUSH", key, value], "list"),
    "rpush": Workload(lambda key, _n, value: ["RPUSH", key, value], "list"),
    "lpop": Workload(lambda key, _n, _value: ["LPOP", key], "list", creates=False, reads="lpush", pops=True),
    "rpop": Workload(lambda key, _n, _value: ["RPOP", key], "list", creates=False, reads="rpush", pops=True),
    "sadd": Workload(lambda key, n, _value: ["SADD", key, f"member:{n}"], "set"),
    "hset": Workload(lambda key, n, value: ["HSET", key, f"field:{n}", value], "hash"),
    "hget": Workload(lambda key, n, _value: ["HGET", key, f"field:{n}"], "hash", creates=False, reads="hset"),
    "zadd": Workload(lambda key, n, _value: ["ZADD", key, n, f"member:{n}"], "zset"),
    "xadd": Workload(lambda key, _n, value: ["XADD", key, "*", "message", value], "stream"),
}
_SIGNALS: Final = mmap.mmap(-1, 1)
"""Nonzero after a request to stop. Forked workers share this memory."""


@dataclass(frozen=True, slots=True)
class Plan:
    """Parameters for running one workload in one process."""

    endpoint: Endpoint
    workload: str
    clients: int
    pipeline: int
    requests: int
    """Commands to send, by all clients of this process together."""
    seconds: float
    """Stop sending after this time; 0: when ``requests`` were sent."""
    value_bytes: int
    keyspace: int
    seed: int
    run: str
    """A random id in the name of every key."""


@dataclass(slots=True)
class Result:
    """Measurements from running one workload."""

    latencies_us: array[int] = field(default_factory=lambda: array("I"))
    """Latency of each successful command."""
    sent: dict[int, int] = field(default_factory=dict)
    """The number of commands sent, by the random seed that chose their keys. Cleanup replays the seeds to find those
    keys.
    """
    errors: Counter[str] = field(default_factory=Counter)
    """Failed commands, counted by error code or by a description such as ``connection lost``."""
    elapsed_s: float = 0.0
    cpu_s: float = 0.0
    """CPU time used by the generator's processes."""

    def add(self, other: Result) -> None:
        """Merge the result of another process that ran concurrently."""
        self.latencies_us.extend(other.latencies_us)
        self.errors.update(other.errors)
        self.sent.update(other.sent)
        self.elapsed_s = max(self.elapsed_s, other.elapsed_s)
        self.cpu_s += other.cpu_s


def _numbers(seed: int, keyspace: int) -> Iterator[int]:
    draw = random.Random(seed).random  # noqa: S311 -- chooses keys, reproducibly; protects nothing
    while True:
        yield int(draw() * keyspace)


class _Load:
    """State shared by the clients of one process: the remaining work and the result."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.left = plan.requests
        self.deadline = time.perf_counter() + plan.seconds if plan.seconds else float("inf")
        self.result = Result()
        self._numbers = _numbers(plan.seed, plan.keyspace)
        self._value = b"x" * plan.value_bytes
        self._workload = WORKLOADS[plan.workload]
        self.last_reply = time.perf_counter()

    def batch(self) -> tuple[bytes, int]:
        """Return the next batch of encoded commands and their count, which is 0 when the work is done."""
        count = min(self.plan.pipeline, self.left)
        if count <= 0 or _SIGNALS[0] or time.perf_counter() >= self.deadline:
            return b"", 0
        self.left -= count
        command, key, run, value = self._workload.command, self._workload.key, self.plan.run, self._value
        return b"".join([encode(command(key(run, n), n, value)) for n in islice(self._numbers, count)]), count


class _Client(asyncio.Protocol):
    """One connection in a closed loop."""

    def __init__(self, load: _Load, auth_command: bytes) -> None:
        self._load = load
        self._auth_command = auth_command
        self._reader = hiredis.Reader()
        self._transport: asyncio.Transport | None = None
        self._pending = 0
        self._authenticated = not auth_command
        self._sent_at = 0.0
        self.got_reply = False
        """Whether any reply came on this connection."""
        self.finished = False
        """Whether the connection was closed because the work was done."""
        self.closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Resolves when the connection closes; fails with the error if AUTH was rejected."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)  # uvloop's transport does not subclass it
        if self._auth_command:
            self._transport.write(self._auth_command)
        else:
            self._send()

    def data_received(self, data: bytes) -> None:
        now = self._load.last_reply = time.perf_counter()
        reader = self._reader
        reader.feed(data)
        result = self._load.result
        while (reply := reader.gets()) is not False:
            if not self._authenticated:
                self._on_auth_reply(reply)
                continue
            if isinstance(reply, hiredis.ReplyError):
                result.errors[str(reply).partition(" ")[0]] += 1
            else:
                result.latencies_us.append(int((now - self._sent_at) * 1e6))
            self._pending -= 1
            self.got_reply = True
        if self._authenticated and self._pending == 0:
            self._send()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 -- asyncio's signature
        if not self.finished and self._pending:
            self._load.result.errors["connection lost"] += self._pending
        if not self.closed.done():
            self.closed.set_result(None)

    def _on_auth_reply(self, reply: object) -> None:
        self._authenticated = True
        if isinstance(reply, hiredis.ReplyError):
            code, _, text = str(reply).partition(" ")
            self.closed.set_exception(RaftKVError(text, code=code))
            self._close()

    def _send(self) -> None:
        data, self._pending = self._load.batch()
        if not self._pending:
            self.finished = True
            self._close()
            return
        assert self._transport is not None
        self._sent_at = time.perf_counter()
        self._transport.write(data)

    def _close(self) -> None:
        assert self._transport is not None
        self._transport.close()


async def _client(load: _Load, context: SSLContext | None) -> None:
    """Run one client until the work is done, reconnecting after a lost connection."""
    loop = asyncio.get_running_loop()
    auth_command = (
        encode(["AUTH", *filter(None, [load.plan.endpoint.user]), load.plan.endpoint.password])
        if load.plan.endpoint.password
        else b""
    )
    failures = 0
    while failures < RECONNECTS_MAX:
        try:
            transport, client = await loop.create_connection(
                lambda: _Client(load, auth_command), load.plan.endpoint.host, load.plan.endpoint.port, ssl=context
            )
        except OSError as error:
            if is_tls_failure(error):
                raise RaftKVError(f"{load.plan.endpoint.host}:{load.plan.endpoint.port}: {explain(error)}") from None
            load.result.errors["cannot connect"] += 1
            failures += 1
        else:
            try:
                await client.closed
            finally:
                transport.abort()
            if client.finished:
                return
            failures = 0 if client.got_reply else failures + 1
        if load.left <= 0 or _SIGNALS[0] or time.perf_counter() >= load.deadline:
            return
        await asyncio.sleep(RECONNECT_DELAY_S)


async def _all_clients(plan: Plan) -> Result:
    load, context = _Load(plan), tls.context()
    cpu, began = time.process_time(), time.perf_counter()
    clients = asyncio.gather(*(_client(load, context) for _ in range(plan.clients)))
    while not (await asyncio.wait([clients], timeout=WATCH_S))[0]:
        if time.perf_counter() - load.last_reply > plan.endpoint.timeout_s:
            load.result.errors["timeout"] += 1
            clients.cancel()
    with suppress(asyncio.CancelledError):
        await clients
    load.result.sent[plan.seed] = plan.requests - load.left
    load.result.elapsed_s = time.perf_counter() - began
    load.result.cpu_s = time.process_time() - cpu
    return load.result


def run_plan(plan: Plan) -> Result:
    """Run one process's share of a benchmark workload. Raises RaftKVError if the password is refused."""
    return uvloop.run(_all_clients(plan))


def split(plan: Plan, processes: int) -> list[Plan]:
    """Split ``plan`` among processes, distributing any remainder of clients and requests."""
    return [
        replace(
            plan,
            clients=plan.clients // processes + (index < plan.clients % processes),
            requests=plan.requests // processes + (index < plan.requests % processes),
            seed=plan.seed + index,
        )
        for index in range(min(processes, plan.clients))
    ]


def run_workload(plan: Plan, processes: int) -> Result:
    """Run a workload in one or several processes."""
    if processes == 1:
        return run_plan(plan)
    total = Result()
    with ProcessPoolExecutor(processes, mp_context=get_context("fork")) as pool:
        for result in pool.map(run_plan, split(plan, processes)):
            total.add(result)
    return total


def percentile_ms(ordered: Sequence[int], percent: float) -> float:
    """Return the nearest-rank percentile of sorted microseconds, in milliseconds, or 0 if there are no samples."""
    if not ordered:
        return 0.0
    rank = max(1, -(-len(ordered) * percent // 100))
    return ordered[int(rank) - 1] / 1000


def summary(workload: str, result: Result, processes: int) -> dict[str, object]:
    """Return the report row for one workload."""
    ordered = sorted(result.latencies_us)
    elapsed = result.elapsed_s or 1e-9
    return {
        "workload": workload,
        "commands": len(ordered),
        "per_second": round(len(ordered) / elapsed),
        **{f"p{percent:g}_ms": round(percentile_ms(ordered, percent), 3) for percent in PERCENTILES},
        "max_ms": round(percentile_ms(ordered, 100), 3),
        "errors": dict(sorted(result.errors.items())),
        "generator_busy": round(result.cpu_s / elapsed / processes, 2),
    }


def report(rows: list[dict[str, object]], fast_path: str, *, as_json: bool) -> str:
    """Format the rows as a table or as JSON lines. ``fast_path`` names the server's fast path implementation,
    if any.
    """
    if as_json:
        return "\n".join(json.dumps(row | {"fast_path": fast_path}) for row in rows)
    columns = ["workload", "commands", "per_second", *(f"p{percent:g}_ms" for percent in PERCENTILES), "max_ms"]
    lines = ["".join(f"{name:>12}" for name in columns) + "  errors"]
    for row in rows:
        errors = row["errors"]
        assert isinstance(errors, dict)
        shown = ", ".join(f"{kind} {count}" for kind, count in errors.items()) or "none"
        lines.append("".join(f"{row[name]!s:>12}" for name in columns) + f"  {shown}")
    busiest = max(float(str(row["generator_busy"])) for row in rows)
    lines += ["", f"The load generator (Python) used up to {busiest:.0%} of its processes' CPU time."]
    if busiest >= BUSY_THRESHOLD:
        lines.append(
            "The load generator is the bottleneck, not the server: try more --processes, or a generator in C "
            "(benchmarks/)."
        )
    if fast_path:
        lines.append(
            f"The server uses the {'compiled' if fast_path == 'c' else 'Python'} implementation of its fast path."
        )
    return "\n".join(lines)


def check(plan: Plan, workloads: Sequence[str], processes: int) -> None:
    """Raise ConfigError for an unknown workload or an invalid option value."""
    for name in workloads or [""]:
        if name not in WORKLOADS:
            raise ConfigError(f"unknown workload {name!r}; valid workloads: {', '.join(WORKLOADS)}")
    for option, number in (
        ("--clients", plan.clients),
        ("--pipeline", plan.pipeline),
        ("--requests", plan.requests),
        ("--keyspace", plan.keyspace),
        ("--processes", processes),
    ):
        if number < 1:
            raise ConfigError(f"{option} is {number}; allowed: 1 or more")
    if processes > plan.clients:
        raise ConfigError(f"--processes is {processes}, more than --clients {plan.clients}")


def _keys(plan: Plan, results: Sequence[tuple[str, Result]]) -> set[str]:
    """Return the keys that the benchmark may have created.

    The keys are regenerated from the random seeds, which avoids a SCAN of the user's data.
    """
    keys: set[str] = set()
    for name, result in results:
        workload = WORKLOADS[name]
        if workload.creates and (result.latencies_us or result.errors.keys() - NOT_EXECUTED):
            for seed, count in result.sent.items():
                numbers = set(islice(_numbers(seed, plan.keyspace), count))
                keys.update(workload.key(plan.run, number) for number in numbers)
    return keys


def _needs_preload(name: str, earlier: Sequence[str]) -> bool:
    """Return whether the benchmark must create keys before workload ``name`` runs.

    That is the case if the workload reads keys, and the ``earlier`` workloads either did not create those keys or
    popped all their elements.
    """
    workload = WORKLOADS[name]
    related = [WORKLOADS[item] for item in earlier if WORKLOADS[item].family == workload.family]
    return bool(workload.reads) and sum(workload.creates - workload.pops for workload in related) <= 0


def _numbers_read(plan: Plan, processes: int) -> Iterator[int]:
    """Yield the numbers of the keys that the workload will read, in order, by replaying its random seeds.

    Each number is yielded once, unless the workload pops: then every pop needs an element, so repeats are kept.
    """
    draws = (islice(_numbers(part.seed, part.keyspace), part.requests) for part in split(plan, processes))
    numbers = (number for row in zip_longest(*draws) for number in row if number is not None)
    if WORKLOADS[plan.workload].pops:
        yield from numbers
        return
    seen: set[int] = set()
    for number in numbers:
        if number not in seen:
            seen.add(number)
            yield number
            if len(seen) == plan.keyspace:
                return


def _preload(plan: Plan, processes: int, written: set[str]) -> None:
    """Write the keys that the workload will read, unmeasured, and add them to ``written``.

    Raises OSError or RaftKVError.
    """
    writer, value = WORKLOADS[WORKLOADS[plan.workload].reads], b"x" * plan.value_bytes
    numbers, size = _numbers_read(plan, processes), min(PRELOAD_COMMANDS, PRELOAD_BYTES // (len(value) + 1) + 1)
    deadline = time.monotonic() + max(plan.seconds, PRELOAD_S) if plan.seconds else float("inf")
    with plan.endpoint.connect(plan.endpoint.timeout_s) as connection:
        while (batch := list(islice(numbers, size))) and not _SIGNALS[0] and time.monotonic() < deadline:
            keys = [writer.key(plan.run, number) for number in batch]
            new = set(keys) - written
            written |= new
            connection.send(b"".join(encode(writer.command(key, n, value)) for key, n in zip(keys, batch, strict=True)))
            errors = [ReplyError(reply) for _ in batch if isinstance(reply := connection.read(), ErrorText)]
            if sum(error.code in NOT_EXECUTED for error in errors) == len(batch):
                # Nothing was written, so skip the cleanup: a user who may not write may not delete either.
                written -= new
            if errors:
                raise errors[0]


def _remove(plan: Plan, keys: list[str]) -> None:
    """Delete the keys that the benchmark created, retrying during an election. A stop signal such as Ctrl-C aborts the
    cleanup if it arrives after the cleanup has begun.
    """
    _SIGNALS[0] = 0
    timeout_s = plan.endpoint.timeout_s
    deadline = time.monotonic() + timeout_s
    while keys:
        try:
            with plan.endpoint.connect(timeout_s) as connection:
                while keys and not _SIGNALS[0]:
                    connection.request("DEL", *keys[-DELETE_KEYS:])
                    del keys[-DELETE_KEYS:]
                    deadline = time.monotonic() + timeout_s
            problem = "interrupted"
        except (OSError, RaftKVError) as error:
            problem = str(error)
        if keys and (_SIGNALS[0] or time.monotonic() >= deadline):
            raise RaftKVError(f"could not delete the keys that match *:bench-{plan.run}:*: {problem}")
        time.sleep(RECONNECT_DELAY_S if keys else 0)


def run(plan: Plan, names: Sequence[str], processes: int, show: Callable[[list[dict[str, object]]], None]) -> int:
    """Run the workloads, show the results and delete the keys, even after a signal. Return the exit code."""

    def stop(number: int, _frame: object) -> None:
        _SIGNALS[0] = number

    results: list[tuple[str, Result]] = []
    preloaded: set[str] = set()
    before = {number: signal.signal(number, stop) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    try:
        for index, name in enumerate(names):
            step = replace(plan, workload=name)
            try:
                if _needs_preload(name, names[:index]):
                    _preload(step, processes, preloaded)
            except (OSError, RaftKVError) as error:
                print(f"raftkv bench: warning: {name} measures misses; cannot write its keys: {error}", file=sys.stderr)
            results.append((name, run_workload(step, processes)))
            if _SIGNALS[0] or not results[-1][1].errors.keys().isdisjoint({"cannot connect", "timeout"}):
                break
        code = (
            128 + _SIGNALS[0]
            if _SIGNALS[0]
            else int(any(result.errors or not result.latencies_us for _, result in results))
        )
        show([summary(name, result, processes) for name, result in results])
        return code
    finally:
        try:
            _remove(plan, list(_keys(plan, results) | preloaded))
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)
