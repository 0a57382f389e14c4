"""Server CPU time beside another checkout: ``python -m benchmarks.checkouts --other DIR [WORD ...]``.

It covers the requests that can be rolled back, and plain commands for comparison. Each checkout runs one node with default
settings and one with ``maxmemory``, without syncing the log. For each row, the two checkouts take short turns at the same
load from one client. Words select the rows that contain them.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import islice
from pathlib import Path
from statistics import median, quantiles
from typing import Final, NamedTuple

from benchmarks import tools
from benchmarks.commands import PIPELINE, OneNode, Server, calls, pipeline_of
from benchmarks.systems import OtherRaftKV
from benchmarks.tools import BenchError
from benchmarks.turns import alternate

ROUNDS: Final = 4
"""Each round starts new nodes, because two processes of the same code differ by a few percent."""
TURNS: Final = 10
TURN_S: Final = 0.015
"""The CPU time of the slowest node's turn, unless one pipeline takes longer."""
KEYS: Final = 10
SIZES: Final = {"small": 10, "large": 1000}
_SCRIPTS: Final = ("return 1", "return redis.call('INCR', KEYS[1])")
_TRIVIAL, _WRITING = (hashlib.sha1(text.encode(), usedforsecurity=False).hexdigest() for text in _SCRIPTS)
_LIBRARY: Final = """#!lua name=checks
redis.register_function('hash', function(keys) return redis.call('HEXISTS', keys[1], 'f0') == 1 end)
redis.register_function('list', function(keys) return redis.call('LLEN', keys[1]) <= 1000 end)
redis.register_function('json', function(keys) return redis.call('JSON.GET', keys[1], '$.f0') ~= '[]' end)
"""
_SCHEMA: Final = json.dumps({"properties": {"f0": {"type": "integer", "minimum": 0}}, "required": ["f0"]})
_EDITS: Final = {"hash": "HSET {} f0 ?", "list": "LSET {} 0 ?", "json": "JSON.SET {} $.f0 ?"}
_CHECKS: Final = (("hook", "hash"), ("hook", "list"), ("hook", "json"), ("schema", "hash"), ("schema", "json"))
"""No schema accepts a list."""


class Row(NamedTuple):
    """A request in the notation of :data:`benchmarks.commands.ROWS`, and how many of it are sent at once."""

    title: str
    commands: str
    pipeline: int


UNCHECKED: Final = tuple(
    Row(title, commands, pipeline)
    for title, commands in {
        "GET": "GET @string:?",
        "SET": "SET @string:? value",
        "script, return 1": f"EVALSHA {_TRIVIAL} 0",
        "script, INCR": f"EVALSHA {_WRITING} 1 @count:?",
        "MULTI, HSET and PEXPIRE": "MULTI; HSET @order:? state paid; PEXPIRE @order:? 600000; EXEC",
        "MULTI, RPUSH and LTRIM": "MULTI; RPUSH @recent:? item; LTRIM @recent:? -10 -1; EXEC",
    }.items()
    for pipeline in (1, PIPELINE)
)
CHECKED: Final = tuple(
    Row(f"{check}, {size} {kind}", _EDITS[kind].format(f"@{check}:{kind}:{size}:?"), 10)
    for check, kind in _CHECKS
    for size in SIZES
)


class _OtherNode(OtherRaftKV, OneNode):
    pass


class Cost(NamedTuple):
    """The microseconds of CPU time per request in one turn."""

    ours: float
    theirs: float
    ours_with_maxmemory: float
    theirs_with_maxmemory: float


def _checks() -> Iterator[Sequence[str]]:
    """Yield the commands that create the checked keys, and then their hooks and schemas."""
    yield "FUNCTION", "LOAD", _LIBRARY
    for check, kind in _CHECKS:
        for size, count in SIZES.items():
            fields = {f"f{number}": number for number in range(count)}
            name, *args = {
                "hash": ["HSET", *(str(word) for pair in fields.items() for word in pair)],
                "list": ["RPUSH", *fields],
                "json": ["JSON.SET", "$", json.dumps(fields)],
            }[kind]
            yield from ([name, f"app:{check}:{kind}:{size}:{key}", *args] for key in range(KEYS))
    yield from (("HOOK.ADD", kind, f"app:hook:{kind}:*", "CHECK", kind) for kind in _EDITS)
    yield "SCHEMA.SET", "fields", "app:schema:*", _SCHEMA


def _costs(servers: Sequence[Server], row: Row, turns: int) -> list[Cost]:
    runs = calls(row.commands, KEYS)
    load = [pipeline_of(command for run in islice(runs, row.pipeline) for command in run) for _ in range(KEYS)]
    slowest_s = max(server.cpu_s(load) for server in servers) / len(load)  # this also warms up
    load = [load[at % KEYS] for at in range(max(round(TURN_S / slowest_s), 1))]
    seconds: dict[Server, list[float]] = {}
    for pair in servers[:2], servers[2:]:  # among four, only the outer two would get turns in a row, with warm caches
        seconds |= alternate({server: partial(server.cpu_s, load) for server in pair}, turns)
    return [
        Cost(*(item * 1e6 / (len(load) * row.pipeline) for item in turn))
        for turn in zip(*seconds.values(), strict=True)
    ]


def measure(directory: Path, other: Path, rows: Sequence[Row], turns: int = TURNS) -> Iterator[tuple[Row, list[Cost]]]:
    """Start the nodes, and yield the costs of each row. Raises BenchError."""
    with ExitStack() as stack:
        servers = [
            Server(stack, system, production=False)
            for path in (directory / "default", directory / "maxmemory")
            for system in (OneNode(path), _OtherNode(path, other))
        ]

        def prepare(commands: Sequence[Sequence[str]], targets: Sequence[Server] = servers) -> None:
            for server in targets:
                for command in commands:
                    server.client.request(*command)

        prepare([("CONFIG", "SET", "maxmemory", "256mb")], servers[2:])
        prepare([("SCRIPT", "LOAD", text) for text in _SCRIPTS])
        prepare([("SET", f"app:string:{key}", "value") for key in range(KEYS)])
        yield from ((row, _costs(servers, row, turns)) for row in rows if row in UNCHECKED)
        prepare([*_checks()])  # only now, because any hook slows down other writes too
        yield from ((row, _costs(servers, row, turns)) for row in rows if row in CHECKED)


def _cells(ours: Sequence[float], theirs: Sequence[float]) -> str:
    """The ratio is taken within each turn, so that a slow phase of the machine cancels out."""
    low, middle, high = quantiles([one / other for one, other in zip(ours, theirs, strict=True)])
    return f"{median(ours):9.1f}{median(theirs):9.1f}{middle:7.2f} ({low:.2f} to {high:.2f})"


def main() -> int:
    """Return 1 if the measurement failed."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.checkouts", description=__doc__)
    parser.add_argument("--other", type=Path, metavar="DIR", required=True, help="a checkout with its own .venv")
    parser.add_argument("--rounds", type=int, default=ROUNDS, metavar="N")
    parser.add_argument("words", nargs="*", metavar="WORD", default=[""])
    arguments = parser.parse_args()
    if not OtherRaftKV.python(arguments.other).exists():
        parser.error(f"--other needs a checkout with a virtual environment: {OtherRaftKV.python(arguments.other)}")
    costs = {row: list[Cost]() for row in UNCHECKED + CHECKED if any(word in row.title for word in arguments.words)}
    if not costs or arguments.rounds < 1:
        parser.error("these words and rounds leave nothing to measure")
    tools.BUILD.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="data-", dir=tools.BUILD) as directory:
        try:
            for _ in range(arguments.rounds):
                for row, found in measure(Path(directory), arguments.other, [*costs]):
                    costs[row] += found
        except BenchError as error:
            print(error, file=sys.stderr)
            return 1
    print(f"{'microseconds':<24}{'pipeline':>8}{'here, other, ratio (quartiles)':>40}{'with maxmemory':>40}")
    for row, found in costs.items():
        columns = [*zip(*found, strict=True)]
        print(f"{row.title:<24}{row.pipeline:8}{_cells(*columns[:2])}{_cells(*columns[2:])}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
