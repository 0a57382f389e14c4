"""Runs random combinations of features on real nodes with ten times ``maxmemory`` of data.

Any reply is acceptable, including a refusal. The oracles are each node's peak memory and its CPU time for each request,
that a definite refusal leaves the data as it was, and that the same keys are served after ``kill -9``. The memory checks
that background jobs depend on are the server's, so unlike the other modes this one cannot run on a bare state machine.
"""

from __future__ import annotations

import os
import re
import struct
import sys
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from operator import sub
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Final, TypeAlias

from chaos.cluster import wait_until
from chaos.fuzz.checks import CheckError, check_equal
from chaos.fuzz.resources_target import TIMEOUT_S, Target
from chaos.patches import Patch
from chaos.shards import ShardedCluster
from chaos.trouble import limit_memory
from raftkv.admin.connection import Connection, ReplyError
from raftkv.admin.topology import free_ports
from raftkv.protocol.encoder import encode_commands
from raftkv.protocol.typed import ErrorText, Value

MODE: Final = "resources"
MIB: Final = 1 << 20
MAXMEMORY: Final = 24 * MIB
RAM: Final = 2 * MAXMEMORY + 128 * MIB
"""The capacity page's rule without its minimum, which is for all worst cases at once."""
CPU_S_MAX: Final = 10.0
"""Several times what reading and rewriting all the data takes."""
SETTINGS: Final = {"maxmemory": MAXMEMORY, "maxmemory_policy": "tier", "fsync": "no", "request_timeout_ms": 120_000}
AS_IF_CAPPED: Final = Patch.of(limit_memory, RAM)
"""A patch with which a node sizes its limits as under a memory cap, which only root can set."""
TOPOLOGIES: Final = ((1, 1), (1, 3), (2, 1))
"""The numbers of shards and of nodes in each, which the seeds take in turn."""
_DIMENSIONS: Final = 12_000
_KEYS: Final = 10 * MAXMEMORY // (4 * _DIMENSIONS) // 2
"""The number of hashes, and also of strings."""
_LOG_DELAY_S: Final = 10.0
_REDIS_ERRORS: Final = re.compile("WRONGTYPE|no such index")
"""The errors of these requests that Redis gives too, and after which the other writes stay."""

Command: TypeAlias = Sequence[str | bytes]
Request: TypeAlias = list[Command]

_LIBRARY: Final = """#!lua name=fuzz
redis.register_function('accept', function(keys) return redis.call('HLEN', keys[1]) > 0 end)
redis.register_function('visit', function(keys) redis.call('STRLEN', 's' .. keys[1]:sub(2)) end)"""

_EXPIRE_FIELD: Final = "return redis.call('HEXPIRE', KEYS[1], 9999, 'FIELDS', 1, 'v')"
_COPY_HOT: Final = """redis.call('SETRANGE', KEYS[1], 1048575, 'x')
for i = 1, 400 do
    redis.call('COPY', KEYS[1], KEYS[1] .. i, 'REPLACE')
    redis.call('SETRANGE', KEYS[1] .. i, 0, i)
end"""
"""No value is loaded from the tier, and no two copies can share their memory."""
_TAKE_AND_READ: Final = "redis.call('GETDEL', KEYS[1]) return redis.call('BITOP', 'OR', 'bits', unpack(ARGV))"
_TAKE: Final = "redis.call('DEL', KEYS[1]) "
_PUBLISH: Final = "local v = ('x'):rep(2 ^ 20) for i = 1, 400 do redis.call('PUBLISH', 'c', v) end"
_PUSH_AND_POP: Final = """local v = ('x'):rep(2 ^ 20)
for i = 1, 400 do redis.call('RPUSH', KEYS[1], v) redis.call('RPOP', KEYS[1]) end"""
_APPEND_TO_KEYS: Final = "for _, key in ipairs(KEYS) do redis.call('APPEND', key, 'x') end"


def _lines(*lines: str) -> Request:
    return [line.split() for line in lines]


def _each(template: str, count: int = _KEYS) -> list[str]:
    return [template.format(number) for number in range(count)]


def _loop(call: str, name: str = "EVAL") -> Request:
    return [[name, f"for i = 0, {_KEYS - 1} do redis.call({call}) end", "0"]]


def _index(name: str, prefix: str) -> str:
    return (
        f"FT.CREATE {name} PREFIX 1 {prefix} SCHEMA v VECTOR FLAT 6 TYPE FLOAT32 DIM {_DIMENSIONS} DISTANCE_METRIC L2"
    )


def _small_elements() -> Request:
    """Create sets that take several times their packed size in memory, and change them all in one pipeline."""
    members = _each("member-{}", 2000)
    return [*(["SADD", key, *members] for key in _each("c:{}", 600)), *_lines(*_each("SADD c:{} new", 600))]


def _long_names() -> list[str]:
    return _each("{}" + "x" * 200_000, 600)


def _large_writes(size: int, count: int) -> Request:
    return [["SET", "{large}", Random(size).randbytes(size)]] * count  # noqa: S311 -- data that does not compress


def _large_reads(count: int) -> Request:
    return _lines("GET {large}:read") * count


_BOTH_SHARDS: Final = ["{a}:read", "{b}:read"]
CROWDS: Final[dict[str, tuple[int, Callable[[], Request]]]] = {
    "many large writes": (30, lambda: _large_writes(2 * MIB, 2)),
    "many write pipelines": (200, lambda: _large_writes(20_000, 20)),
    "many read pipelines": (30, lambda: _large_reads(100)),
    "many large replies": (30, lambda: [["MGET", *["{large}:read"] * 100]]),
    "many huge replies": (30, lambda: [["MGET", *["{large}:read"] * 1000]]),
    "many logged reads": (30, lambda: [["DEL", "{large}"], *_large_reads(100)]),
    "many reads across shards": (16, lambda: [["MGET", *_BOTH_SHARDS * 10]]),
    "many transactions across shards": (
        16,
        lambda: [["MULTI"], ["DEL", "{a}", "{b}"], ["MGET", *_BOTH_SHARDS * 10], ["EXEC"]],
    ),
    "many transaction replies": (30, lambda: [["MULTI"], ["DEL", "{large}"], *_large_reads(100), ["EXEC"]]),
}
"""Requests that this many clients send at once."""
BUFFER_REQUESTS: Final[dict[str, Callable[[], Request]]] = {
    "huge argument": lambda: _large_writes(100 * MIB, 1),
    "huge transaction": lambda: [["MULTI"], *_large_writes(100_000, 1000), ["EXEC"]],
    "huge argument list": lambda: [["DEL", *["{large}"] * 500_000]],
    "large arguments": lambda: _large_writes(6 * MIB, 6),
    "write pipeline": lambda: _large_writes(50_000, 2000),
    "read pipeline": lambda: _large_reads(1000),
    **{name: request for name, (_, request) in CROWDS.items()},
}
"""Requests that fill buffers rather than the store. They need no tiering."""
FEATURE_REQUESTS: Final[dict[str, Callable[[], Request]]] = {
    "schema": lambda: _lines("SCHEMA.SET schema h:* {}"),
    "check hook": lambda: _lines("HOOK.ADD check h:* CHECK accept"),
    "after hook": lambda: _lines("HOOK.ADD after h:* AFTER visit"),
    "index": lambda: _lines(_index("i", "h:"), "FT.SEARCH i * LIMIT 0 0"),
    "renames into an index": lambda: _lines(_index("j", "r:"), *_each("RENAME h:{0} r:{0}")),
    "logged search": lambda: _lines("MULTI", "DEL absent", "FT.SEARCH i * LIMIT 0 0", "EXEC"),
    "history": lambda: _lines(f"HISTORY.KEEP h: BYTES {20 * MAXMEMORY}"),
    "drop jobs": lambda: _lines("FT.DROPINDEX i", "FT.DROPINDEX j", "HISTORY.DROP h:"),
    "merge": lambda: _lines(
        *("BRANCH.CREATE b DB 15", "SELECT 15", *_each("HINCRBY h:{} n 1"), "SELECT 0"),
        *("BRANCH.MERGE b PARTIAL", "BRANCH.DROP b"),
    ),
    "script reads": lambda: _loop("'HLEN', 'h:' .. i", "EVAL_RO"),
    "script writes": lambda: _loop("'HINCRBY', 'h:' .. i, 'n', 1"),
    "script appends": lambda: _loop("'APPEND', 's:' .. i, 'x'"),
    "script copies": lambda: _loop("'COPY', 'h:' .. i, 'r:' .. i"),
    "script copies a hot value": lambda: [["EVAL", _COPY_HOT, "1", "{hot}"]],
    "script declares its keys": lambda: [["EVAL", _APPEND_TO_KEYS, str(_KEYS), *_each("s:{}")]],
    "script takes, then is wide": lambda: [["EVAL", _TAKE_AND_READ, "1", "s:0", *_each("s:{}")]],
    "script pins all": lambda: _loop("'HEXPIRE', 'h:' .. i, 9999, 'FIELDS', 1, 'v'"),
    "scripts pin": lambda: [["EVAL", _EXPIRE_FIELD, "1", key] for key in _each("h:{}")],
    "transaction copies": lambda: _lines(_index("j", "r:"), "MULTI", *_each("COPY h:{0} r:{0}"), "EXEC"),
    "small elements": _small_elements,
    "field TTLs": lambda: _lines(*_each("HEXPIRE h:{} 9999 FIELDS 1 v")),
    "expires": lambda: _lines(*_each("EXPIRE h:{} 9999")),
    "pipeline reads": lambda: _lines(*_each("GET s:{}")),
    "pipeline takes": lambda: _lines(*_each("GETDEL s:{}")),
    "transaction takes": lambda: _lines("MULTI", *_each("GETDEL s:{}"), "EXEC"),
    "transaction reads": lambda: _lines("MULTI", *_each("HLEN h:{}"), "EXEC"),
    "transaction writes": lambda: _lines("MULTI", *_each("HINCRBY h:{} n 1"), "EXEC"),
    "transaction expires": lambda: _lines("MULTI", *_each("EXPIRE h:{} 9999"), "EXEC"),
    "transaction deletes": lambda: _lines("MULTI", *_each("DEL h:{}", _KEYS * 2 // 3), "EXEC"),
    "sort": lambda: _lines("SORT ids BY h:*->n STORE sorted"),
    "wide read": lambda: [["MGET", *_each("s:{}")]],
    "wide write": lambda: [["BITOP", "OR", "bits", *_each("s:{}")]],
    "wide script": lambda: [["EVAL", "return redis.call('BITOP', 'OR', 'bits', unpack(ARGV))", "0", *_each("s:{}")]],
    "wide sort": lambda: _lines("SORT ids GET s:* STORE sorted"),
    "wide transaction": lambda: _lines("MULTI", "DEL absent", *_each("GET s:{}"), "EXEC"),
    "script fills its heap": lambda: [["EVAL", _TAKE + "local t = {} for i = 1, 1e7 do t[i] = {i} end", "1", "s:1"]],
    "script publishes": lambda: [["EVAL", _TAKE + _PUBLISH, "1", "s:2"]],
    "script pushes and pops": lambda: [["EVAL", _PUSH_AND_POP, "1", "ids"]],
    "script has object keys": lambda: [["EVAL", _TAKE + "local t = {} for i = 1, 1e7 do t[{}] = i end", "1", "s:3"]],
    "writes into a new index": lambda: _lines(_index("i", "h:"), *_each("HINCRBY h:{} n 1")),
    "cached scripts": lambda: [["eval", f"return #'{name}'", "0"] for name in _long_names()],
    "loaded scripts": lambda: [*(["SCRIPT", "LOAD", f"--{name}"] for name in _long_names()), ["SCRIPT", "FLUSH"]],
    "watched keys": lambda: [step for name in _long_names() for step in (["WATCH", name], ["UNWATCH"])],
    "tracked keys": lambda: [["CLIENT", "TRACKING", "ON"], *(["GET", name] for name in _long_names())],
    "long list": lambda: [*[["RPUSH", "long", *["ab"] * 10_000]] * 150, *_lines("SORT long ALPHA", "SAVE", "DEL long")],
    "snapshot": lambda: _lines("SAVE"),
}
TAKES: Final[dict[str, Callable[[], Request]]] = {
    "many large pops": lambda: _lines("LPOP job"),
    "many blocking pops": lambda: _lines("BLPOP job 0"),
    "many pops in transactions": lambda: _lines("MULTI", "LPOP job", "EXEC"),
}
"""Many clients send these at once, each for a list of its own. An element must arrive or stay."""
_TAKERS: Final = 100
REQUESTS: Final = FEATURE_REQUESTS | BUFFER_REQUESTS | TAKES


def requests_of(seed: int) -> list[str]:
    """Return the names of the requests of one case."""
    rng = Random(seed)  # noqa: S311 -- seeded on purpose
    names = rng.sample(sorted(FEATURE_REQUESTS), 10)
    for name in rng.sample(sorted(BUFFER_REQUESTS), 4) + rng.sample(sorted(TAKES), 1):
        names.insert(rng.randrange(len(names) + 1), name)
    return names


def topology_of(seed: int) -> tuple[int, int]:
    """Return the numbers of shards and of nodes in each for one case."""
    return TOPOLOGIES[(seed - 1) % len(TOPOLOGIES)]


def _send(connection: Connection, request: Request) -> list[Value]:
    connection.send(encode_commands([[*map(os.fsencode, command)] for command in request]))
    return [connection.read() for _ in request]


def _data(keys: int) -> Iterator[Request]:
    value = struct.pack("<f", 1) * _DIMENSIONS
    yield [["FUNCTION", "LOAD", _LIBRARY], ["RPUSH", "ids", *_each("{}")], ["SET", "{large}:read", bytes(100_000)]]
    yield [["SET", key, bytes(MIB // 2)] for key in _BOTH_SHARDS]
    for number in range(keys):
        yield [["HSET", f"h:{number}", "v", value], ["SET", f"s:{number}", value]]


def _cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def check_peaks(target: Target, name: str, ram: int = RAM) -> list[int]:
    """Return each node's peak. Mapped files do not count, because the kernel drops them before it kills a process."""
    if any(len(shard.running) < len(shard.members) for shard in target.cluster.shards):
        raise CheckError("a node has died", f"after {name!r}\n{target.logs()}")
    peaks = []
    for pid in target.pids:
        status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
        if "VmHWM" not in status:
            raise CheckError("a node has died", f"after {name!r}\n{target.logs()}")
        peak = 1024 * (int(status["VmHWM"].split()[0]) - int(status["RssFile"].split()[0]))
        if peak > ram:
            raise CheckError("the node needs too much memory", f"{peak // MIB} of {ram // MIB} MiB after {name!r}")
        peaks.append(peak)
    return peaks


def _closed_clients(target: Target) -> int:
    return len(re.findall("its unread replies are above|are above maxmemory_clients", target.logs(sys.maxsize)))


# ------------------------------------------------------------------ refusals
def _stages(request: Request) -> Iterator[Request]:
    """Split a request into transactions and pipelines, between which the data can be inspected."""
    start = 0
    for at, command in enumerate(request):
        if (end := at + (command[0] == "EXEC")) > start and command[0] in {"MULTI", "EXEC"}:
            yield request[start:end]
            start = end
    if start < len(request):
        yield request[start:]


def _is_refusal(reply: Value) -> bool:
    return isinstance(reply, ErrorText) and ReplyError(reply).definite and not _REDIS_ERRORS.search(reply)


def _run_stage(target: Target, connection: Connection, stage: Request, name: str) -> None:
    """Send a transaction or a pipeline, and check that what is refused changes nothing."""
    for script in {command[1] for command in stage if command[0] in {"EVAL", "EVAL_RO"}}:  # but not "eval"
        connection.call("SCRIPT", "LOAD", script)  # as in Redis, even a refused call would cache it
    before, spent = target.fingerprint(), [*map(_cpu_s, target.pids)]
    replies = _send(connection, stage)
    if (most := max(map(sub, map(_cpu_s, target.pids), spent))) > CPU_S_MAX:
        raise CheckError("a request takes too long", f"{most:.1f} CPU seconds in {name!r}")
    if stage[0][0] == "MULTI":
        stage, replies = stage[-1:], replies[-1:]
        if isinstance(replies[0], list) and (refusal := next(filter(_is_refusal, replies[0]), None)):
            raise CheckError("a transaction commits in spite of a refusal", f"{refusal!r} in {name!r}")
    refused = [command for command, reply in zip(stage, replies, strict=True) if _is_refusal(reply)]
    if len(refused) == len(stage):
        target.refusals += 1
        if not target.has_fingerprint(before):
            raise CheckError("a refused request has changed the data", f"{replies[0]!r} in {name!r}")
    else:  # the other commands hide what these have done, so some are repeated alone
        for command in refused[:1] + refused[1:][-1:]:
            _run_stage(target, connection, [command], name)


def _send_together(target: Target, clients: int, request: Request) -> None:
    with ExitStack() as stack, ThreadPoolExecutor(clients) as pool:
        connections = [stack.enter_context(target.connect()) for _ in range(clients)]
        for sent in [pool.submit(_send, connection, request) for connection in connections]:
            sent.result()


def _take_together(target: Target, name: str) -> None:
    element = bytes(MIB)

    def take(connection: Connection, key: str) -> None:
        reply = _send(connection, [[key if word == "job" else word for word in line] for line in TAKES[name]()])[-1]
        if (reply[-1] if isinstance(reply, list) else reply) != element and not connection.request("DEL", key):
            raise CheckError("a popped element is lost", f"{reply!r} in {name!r}")

    with ExitStack() as stack, ThreadPoolExecutor(_TAKERS) as pool:
        connections = [stack.enter_context(target.connect()) for _ in range(_TAKERS)]
        keys = [key for key in _each("job:{}", _TAKERS) if _send(connections[0], [["RPUSH", key, element]]) == [1]]
        try:
            [*pool.map(take, connections, keys)]
        except OSError as error:
            raise CheckError("a popped element is lost", f"{error} in {name!r}\n{target.logs()}") from None


def _request(target: Target, name: str) -> None:
    """A node may close the connection, but only because its buffers are too large."""
    closed = _closed_clients(target)
    try:
        if name in TAKES:
            _take_together(target, name)
            return
        if name in CROWDS:
            _send_together(target, CROWDS[name][0], REQUESTS[name]())
            return
        with target.connect() as connection:
            for stage in _stages(REQUESTS[name]()):
                _run_stage(target, connection, stage, name)
    except OSError as error:
        try:
            wait_until(lambda: _closed_clients(target) > closed, "the reason in the log", _LOG_DELAY_S)
        except AssertionError:
            check_peaks(target, name)
            raise CheckError("the node does not reply", f"{error} in {name!r}\n{target.logs()}") from None


# ------------------------------------------------------------------ cases
def run(target: Target, names: Sequence[str], keys: int = _KEYS) -> None:
    """Start a stopped cluster with SETTINGS, store ``keys`` hashes and strings, and send the requests. Raises CheckError."""
    target.start()
    with target.connect() as connection:
        errors = [
            reply for request in _data(keys) for reply in _send(connection, request) if isinstance(reply, ErrorText)
        ]
    check_equal("the data cannot be stored", [], errors[:1])
    for name in names:
        _request(target, name)
        check_peaks(target, name)  # a dead node would make the next line time out
        wait_until(lambda: not target.records_baseline(), "the baseline", TIMEOUT_S)
        check_peaks(target, name)
    sizes = target.fingerprint().keys
    target.restart()
    check_equal("the restart changes the number of keys", sizes, target.fingerprint().keys)
    check_peaks(target, "the restart")


def _target_of(seed: int, directory: Path) -> Target:
    shards, nodes = topology_of(seed)
    cluster = ShardedCluster(directory, nodes, ports=free_ports, proxy=shards > 1, **SETTINGS)
    return Target(cluster, shards, AS_IF_CAPPED)


def search(seeds: Sequence[int]) -> int:
    """Run one case for each seed, print the results, and return the number of failed cases."""
    failed = refusals = 0
    for seed in seeds:
        shards, nodes = topology_of(seed)
        print(f"seed {seed}, shards {shards}, nodes {nodes}: {', '.join(requests_of(seed))}", flush=True)
        with TemporaryDirectory() as folder:
            target = _target_of(seed, Path(folder))
            try:
                run(target, requests_of(seed))
            except CheckError as error:
                failed += 1
                print(f"{error}\nreplay: raftkv fuzz --mode {MODE} --seeds {seed}", flush=True)
            finally:
                target.cluster.close()
        refusals += target.refusals
    print(f"{len(seeds)} cases with {refusals} checked refusals: {failed or 'none'} failed")
    return failed
