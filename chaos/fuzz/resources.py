"""Runs random combinations of features on a real node with ten times ``maxmemory`` of data.

Any reply is acceptable, including a refusal. The oracles are the node's peak memory and its CPU time for each request,
and that it serves the same keys after ``kill -9``. The memory checks that background jobs depend on are the server's, so
unlike the other modes this one cannot run on a bare state machine.
"""

from __future__ import annotations

import os
import struct
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Final, TypeAlias

from chaos.cluster import Cluster
from chaos.fuzz.checks import CheckError, check_equal
from chaos.patches import Patch
from chaos.trouble import limit_memory
from raftkv.admin.connection import Connection
from raftkv.admin.topology import free_layout
from raftkv.protocol.encoder import encode_commands
from raftkv.protocol.typed import ErrorText, Value

MODE: Final = "resources"
MIB: Final = 1 << 20
MAXMEMORY: Final = 24 * MIB
RAM: Final = 2 * MAXMEMORY + 128 * MIB
"""What the capacity page asks for."""
CPU_S_MAX: Final = 10.0
"""Several times what reading and rewriting all the data takes."""
SETTINGS: Final = {"maxmemory": MAXMEMORY, "maxmemory_policy": "tier", "fsync": "no", "request_timeout_ms": 120_000}
AS_IF_CAPPED: Final = Patch.of(limit_memory, RAM)
"""A patch with which a node sizes its limits as under a memory cap, which only root can set."""
_DIMENSIONS: Final = 12_000
_KEYS: Final = 10 * MAXMEMORY // (4 * _DIMENSIONS) // 2
"""The number of hashes, and also of strings."""
_TIMEOUT_S: Final = 180.0
_LOG_DELAY_S: Final = 10.0

Command: TypeAlias = Sequence[str | bytes]
Request: TypeAlias = list[Command]

_LIBRARY: Final = """#!lua name=fuzz
redis.register_function('accept', function(keys) return redis.call('HLEN', keys[1]) > 0 end)
redis.register_function('visit', function(keys) redis.call('STRLEN', 's' .. keys[1]:sub(2)) end)"""

_EXPIRE_FIELD: Final = "return redis.call('HEXPIRE', KEYS[1], 9999, 'FIELDS', 1, 'v')"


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


REQUESTS: Final[dict[str, Callable[[], Request]]] = {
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
    "snapshot": lambda: _lines("SAVE"),
}


def requests_of(seed: int) -> list[str]:
    """Return the names of the requests of one case."""
    return Random(seed).sample(sorted(REQUESTS), 10)  # noqa: S311 -- seeded on purpose


def _send(connection: Connection, request: Request) -> list[Value]:
    connection.send(encode_commands([[*map(os.fsencode, command)] for command in request]))
    return [connection.read() for _ in request]


def _data() -> Iterator[Request]:
    value = struct.pack("<f", 1) * _DIMENSIONS
    yield [["FUNCTION", "LOAD", _LIBRARY], ["RPUSH", "ids", *_each("{}")]]
    for number in range(_KEYS):
        yield [["HSET", f"h:{number}", "v", value], ["SET", f"s:{number}", value]]


def _cpu_s(cluster: Cluster) -> float:
    fields = Path(f"/proc/{cluster.pids[0]}/stat").read_bytes().rpartition(b")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _check_peak(cluster: Cluster, name: str) -> None:
    """Mapped files do not count, because the kernel drops them before it kills a process."""
    status = dict(line.split(":", 1) for line in Path(f"/proc/{cluster.pids[0]}/status").read_text().splitlines())
    peak = 1024 * (int(status["VmHWM"].split()[0]) - int(status["RssFile"].split()[0]))
    if peak > RAM:
        raise CheckError("the node needs too much memory", f"{peak // MIB} of {RAM // MIB} MiB after {name!r}")


def _closed_clients(cluster: Cluster) -> int:
    return cluster.log(0, sys.maxsize).count("its unread replies are above")


def _request(cluster: Cluster, name: str) -> None:
    """The node may close the connection, but only because the replies are too long."""
    closed = _closed_clients(cluster)
    try:
        with cluster.connect(0, _TIMEOUT_S) as connection:
            _send(connection, REQUESTS[name]())
    except OSError as error:
        try:
            cluster.wait_until(lambda: _closed_clients(cluster) > closed, "the reason in the log", _LOG_DELAY_S)
        except AssertionError:
            raise CheckError("the node does not reply", f"{error} in {name!r}\n{cluster.log(0)}") from None


def run(cluster: Cluster, names: Sequence[str]) -> None:
    """Start a stopped single-node cluster with SETTINGS, fill it, and send the requests. Raises CheckError."""
    cluster.start(0)
    cluster.wait_ready()
    with cluster.connect(0, _TIMEOUT_S) as connection:
        errors = [reply for request in _data() for reply in _send(connection, request) if isinstance(reply, ErrorText)]
        check_equal("the data cannot be stored", [], errors[:1])
        for name in names:
            before = _cpu_s(cluster)
            _request(cluster, name)
            if (spent := _cpu_s(cluster) - before) > CPU_S_MAX:
                raise CheckError("a request takes too long", f"{spent:.1f} CPU seconds in {name!r}")
            cluster.wait_until(lambda: not _records_baseline(connection), "the baseline", _TIMEOUT_S)
            _check_peak(cluster, name)
        connection.request("DEL", "absent")  # follows the writes of a client that was disconnected
        keys = connection.request("DBSIZE")
    cluster.kill(0)
    cluster.start(0)
    cluster.wait_ready(_TIMEOUT_S)
    with cluster.connect(0, _TIMEOUT_S) as connection:
        check_equal("the restart changes the number of keys", keys, connection.request("DBSIZE"))
    _check_peak(cluster, "the restart")


def _records_baseline(connection: Connection) -> bool:
    rules = connection.request("HISTORY.INFO")
    return isinstance(rules, list) and any(isinstance(rule, list) and b"baseline" in rule for rule in rules)


def search(seeds: Sequence[int]) -> int:
    """Run one case for each seed, print the results, and return the number of failed cases."""
    failed = 0
    for seed in seeds:
        print(f"seed {seed}: {', '.join(requests_of(seed))}", flush=True)
        with TemporaryDirectory() as folder:
            cluster = Cluster(free_layout(1, Path(folder)), 0, **SETTINGS)
            cluster.patches[0] = AS_IF_CAPPED
            try:
                run(cluster, requests_of(seed))
            except CheckError as error:
                failed += 1
                print(f"{error}\nreplay: raftkv fuzz --mode {MODE} --seeds {seed}", flush=True)
            finally:
                cluster.close()
    print(f"{len(seeds)} cases: {failed or 'none'} failed")
    return failed
