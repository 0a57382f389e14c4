"""Server CPU time per command, beside Redis 8.8: ``python -m benchmarks.commands [WORD ...]``.

One node and one Redis run with default settings, and another of each with production settings: ``maxmemory``, a user who
is restricted to a key prefix, and a subscriber to expiry events. All four write a log without syncing it, and hold the
same data. For each row they take turns at the same pipelines from one client. Words select the rows that contain them.
"""

from __future__ import annotations

import argparse
import hashlib
import re
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import islice
from pathlib import Path
from random import Random
from statistics import geometric_mean, median
from typing import ClassVar, Final, NamedTuple

from rich.console import Console

from benchmarks import tools
from benchmarks.processor import exact_cpu_s
from benchmarks.run import FULL, Run
from benchmarks.systems import FILL_WITHIN_S, LoadedSystem, RaftKV, Redis8
from benchmarks.tools import BenchError
from benchmarks.turns import alternate
from raftkv.admin.connection import Connection
from raftkv.admin.topology import LOOPBACK
from raftkv.fast import split_replies
from raftkv.protocol.command_encoder import encode_commands

PIPELINE: Final = 50
PIPELINES_PER_TURN: Final = 12
KEYS_PER_ELEMENT: Final = 10
"""Each collection has this many times fewer elements than other parts have keys."""
_FILL_PIPELINE: Final = 200
_GRID: Final = 300
"""The places lie in rows of this length, about 110 m apart."""
_SCRIPT: Final = """
local used = redis.call('HINCRBY', KEYS[1], 'used', ARGV[1])
if redis.call('PTTL', KEYS[1]) < 0 then redis.call('PEXPIRE', KEYS[1], 600000) end
return used <= 100 and 1 or 0
"""
_ROWS: Final = f"""
GET @user:? | SET @user:? name? | SET @session:? token EX 600 | MGET @user:? @user:1 @user:2 | EXISTS @user:?
INCRBY @hits:? 5; PEXPIRE @hits:? 600000 | EXPIRE @session:? 700 GT | PTTL @session:? | INCRBYFLOAT @price 0.1
SET @old:? x; RENAME @old:? @new:? | GETRANGE @bits ? ? | SETRANGE @bits ? y | APPEND @text z | SCAN ? COUNT 10
SETBIT @bits ? 0 | GETBIT @bits ? | BITFIELD @bits INCRBY i16 ? 3 | PFADD @visitors e? | PFCOUNT @visitors
HGET @hash e? | HSET @hash e? 7 | HINCRBYFLOAT @hash e? 1.5 | HSETNX @hash e? 1 | HGETALL @profile
HSCAN @hash 0 COUNT 10 | HRANDFIELD @hash 3 | HPEXPIRE @expiring 600000 FIELDS 1 e?
RPUSH @list job; LPOP @list | RPUSH @list job; BLPOP @list 5 | RPOPLPUSH @list @list | LRANGE @list 0 9
RPUSH @list job; LTRIM @list 1 -1 | LSET @list 5 e? | LINDEX @list ?
SADD @set new?; SREM @set new? | SMISMEMBER @set e? none | SRANDMEMBER @set 3 | SSCAN @set 0 COUNT 10
SINTERCARD 2 @tags @set | ZADD @scores ? e? | ZADD @scores GT ? e? | ZSCORE @scores e? | ZREVRANK @scores e?
ZRANGE @scores 0 9 WITHSCORES | ZRANGE @scores ? +inf BYSCORE LIMIT 0 10 | ZCOUNT @scores ? +inf
ZADD @scores -5 first; ZREMRANGEBYSCORE @scores -inf (0 | ZSCAN @scores 0 COUNT 10
XADD @events MAXLEN ~ 500 * kind click | XRANGE @stream ? + COUNT 5 | XLEN @stream
XADD @jobs ?-* job 1; XREADGROUP GROUP workers w COUNT 1 STREAMS @jobs >; XACK @jobs workers ?-0
XREAD COUNT 5 BLOCK 100 STREAMS @stream 0 | XINFO STREAM @stream | MEMORY USAGE @user:? | OBJECT ENCODING @hash
GEOPOS @places e? | GEOSEARCH @places FROMMEMBER e? BYRADIUS 150 m ASC | MEMORY USAGE @stream
MULTI; HSET @order:? state paid; PEXPIRE @order:? 600000; EXEC | PUBLISH news e? | PING
EVALSHA {hashlib.sha1(_SCRIPT.encode(), usedforsecurity=False).hexdigest()} 1 @quota:? 1
"""
ROWS: Final = tuple(row.strip() for row in re.split(r"[|\n]", _ROWS.strip()))
"""``;`` separates the commands of a row, and ``@`` begins a key. ``?`` is the number of a random element, except that
it counts upwards in a row that writes stream IDs.
"""


class Cost(NamedTuple):
    """The microseconds of CPU time that one run of a row takes on each server."""

    ours: float
    theirs: float
    ours_in_production: float
    theirs_in_production: float


class OneNode(RaftKV):
    """One node that does not sync its log."""

    nodes = 1
    settings: Mapping[str, object] = {"fsync": "no"}


class _LoggingRedis(Redis8):
    options: ClassVar[tuple[str, ...]] = (
        *("--appendonly", "yes"),
        *("--appendfsync", "no"),
        *("--auto-aof-rewrite-percentage", "0"),
    )


class _Pipeline(NamedTuple):
    data: bytes
    commands: int


def pipeline_of(commands: Iterable[str]) -> _Pipeline:
    """Encode commands in the notation of :data:`ROWS`."""
    words = [command.replace("@", "app:").encode().split() for command in commands]
    return _Pipeline(encode_commands(words), len(words))


def data_set(size: int) -> Iterator[str]:
    """Yield the commands that create what the rows need, with ``size`` elements in each large collection."""
    for start in range(0, size, 100):
        numbers = range(start, start + 100)
        names = " ".join(f"e{n}" for n in numbers)
        yield "MSET " + " ".join(f"@user:{n} name{n}" for n in numbers)
        yield from (f"HSET {key} " + " ".join(f"e{n} 1" for n in numbers) for key in ("@hash", "@expiring"))
        yield from (f"{write} {names}" for write in ("RPUSH @list", "SADD @set", "PFADD @visitors"))
        yield "ZADD @scores " + " ".join(f"{n} e{n}" for n in numbers)
        yield "GEOADD @places " + " ".join(f"{9 + n % _GRID / 700} {45 + n // _GRID / 1000} e{n}" for n in numbers)
        yield from (f"XADD @stream {n}-1 sensor {n}" for n in numbers)
    yield f"SETRANGE @bits {size} x"
    yield "HSET @profile " + " ".join(f"field{n} value{n}" for n in range(10))
    yield "SADD @tags e1 e2 none"
    yield "XGROUP CREATE @jobs workers 0 MKSTREAM"


def calls(row: str, size: int) -> Iterator[list[str]]:
    """Yield the commands of successive runs of a row, without end."""
    rng = Random(row)  # noqa: S311 -- picks elements
    for rising in range(1, sys.maxsize):
        yield row.replace("?", str(rising if "?-*" in row else rng.randrange(size))).split(";")


class Server:
    """A running system and its client."""

    def __init__(self, stack: ExitStack, system: LoadedSystem, *, production: bool) -> None:
        self._system = stack.enter_context(system)
        (self._pid,) = system.pids()
        connect = partial(Connection, LOOPBACK, system.port, timeout_s=FILL_WITHIN_S)
        self.client = client = stack.enter_context(connect())
        client.request("SCRIPT", "LOAD", _SCRIPT)
        if production:
            client.request("CONFIG", "SET", "maxmemory", "2gb")
            client.request("CONFIG", "SET", "notify-keyspace-events", "Ex")
            stack.enter_context(connect()).request("SUBSCRIBE", "__keyevent@0__:expired")
            client.request("ACL", "SETUSER", "app", "on", ">secret", "~app:*", "&*", "+@all", "-@dangerous")
            client.request("AUTH", "app", "secret")

    def cpu_s(self, pipelines: Iterable[_Pipeline]) -> float:
        """Run pipelines one after another, and return the server's CPU time. Raises BenchError for an error reply."""
        before = exact_cpu_s(self._pid)
        for data, commands in pipelines:
            self.client.send(data)
            replies = self.client.receive()
            while split_replies(replies, [commands]) is None:
                replies += self.client.receive()
            if error := re.search(rb"\n-(.*)\r", b"\n" + replies):
                raise BenchError(f"{self._system.name} replied {error[1].decode()}")
        return exact_cpu_s(self._pid) - before

    def fill(self, pipelines: Iterable[_Pipeline]) -> None:
        self.cpu_s(pipelines)
        self._system.wait_quiet()


def _cost(servers: Sequence[Server], row: str, size: int, turns: int) -> Cost:
    runs = calls(row, size)
    loads = [
        [pipeline_of(command for run in islice(runs, PIPELINE) for command in run) for _ in range(PIPELINES_PER_TURN)]
        for _ in range(1 + turns)
    ]
    remaining = {server: map(server.cpu_s, loads) for server in servers}
    seconds = alternate({server: partial(next, remaining[server]) for server in servers}, len(loads))
    # The first turn warms up. The median leaves out a turn with a snapshot.
    return Cost(*(median(seconds[server][1:]) * 1e6 / (PIPELINE * PIPELINES_PER_TURN) for server in servers))


def figures(costs: Sequence[Cost]) -> dict[str, float]:
    """Return the geometric mean and the worst value of each ratio, by the figure's name."""
    ratios = {
        "CPU : Redis 8.8": [cost.ours / cost.theirs for cost in costs],
        "CPU in production : Redis 8.8": [cost.ours_in_production / cost.theirs_in_production for cost in costs],
        "CPU, production : default": [cost.ours_in_production / cost.ours for cost in costs],
    }
    return {
        f"commands/{name}, {summary}": summarize(values)
        for name, values in ratios.items()
        for summary, summarize in (("geometric mean", geometric_mean), ("worst", max))
    }


def _compare(run: Run, rows: Sequence[str]) -> None:
    tools.install_extra_peer("redis-server", "8.8")
    size, costs = run.extent.memory_keys // KEYS_PER_ELEMENT, []
    commands = data_set(size)
    fill = [*map(pipeline_of, iter(lambda: [*islice(commands, _FILL_PIPELINE)], []))]
    with ExitStack() as stack:
        servers = [
            Server(stack, kind(run.directory / name), production=name == "production")
            for name in ("default", "production")
            for kind in (OneNode, _LoggingRedis)
        ]
        for server in servers:
            server.fill(fill)
        run.console.print(f"  {'microseconds':<52}{'raftkv, Redis, ratio':>22}{'in production':>22}{'added':>8}")
        for row in rows:
            costs.append(cost := _cost(servers, row, size, run.extent.turns))
            cells = "".join(f"{ours:8.1f}{theirs:7.1f}{ours / theirs:7.1f}" for ours, theirs in (cost[:2], cost[2:]))
            run.console.print(f"  {row[:50]:<52}{cells}{cost.ours_in_production / cost.ours - 1:8.0%}", markup=False)
    for name, value in figures(costs).items():
        run.figures_of_keys(name, [value])


def measure(run: Run, rows: Sequence[str] = ROWS) -> None:
    """Print the cost of every row, and record the ratios over all rows."""
    run.attempt("CPU per command", partial(_compare, run, rows))


def main(parser: argparse.ArgumentParser, known: Sequence[str], part: Callable[[Run, Sequence[str]], None]) -> int:
    """Run ``part`` on the rows that the command line selects. Return 1 if a measurement failed."""
    parser.add_argument("words", nargs="*", metavar="WORD", default=[""])
    words = parser.parse_args().words
    if not (rows := [row for row in known if any(word in row for word in words)]):
        parser.error("no row contains any of these words")
    tools.BUILD.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="data-", dir=tools.BUILD) as directory:
        run = Run(FULL, Path(directory), Console(width=120, highlight=False))
        part(run, rows)
    return int(bool(run.results.problems))


if __name__ == "__main__":
    sys.exit(main(argparse.ArgumentParser("python -m benchmarks.commands", description=__doc__), ROWS, measure))
