"""Measures text and vector search on one node: ``python -m benchmarks.search``.

The texts are synthetic, with word frequencies that follow Zipf's law, and so are the vectors. The peers are Redis Stack,
if REDIS_STACK_SERVER names its program, and another checkout. All run at once and are queried in turns.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from itertools import cycle, islice
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple, TypeAlias

import numpy as np

from benchmarks.single import OneRaftKV
from benchmarks.systems import OtherRaftKV, RedisStandalone, ThreadGroup, wait_until
from benchmarks.tools import BenchError
from benchmarks.vectors import DIMENSIONS, NEIGHBOURS, Dataset
from raftkv.admin.connection import Connection
from raftkv.admin.topology import LOOPBACK
from raftkv.protocol.encoder import encode_commands
from raftkv.protocol.typed import ErrorText
from raftkv.vectors.indexing import ELEMENTS_MIN

Command: TypeAlias = list[bytes]

WORDS: Final = 100
VOCABULARY: Final = 50_000
ROUNDS: Final = 3
SCHEMA: Final = (
    f"body TEXT kind TAG price NUMERIC SORTABLE v VECTOR HNSW 6 TYPE FLOAT32 DIM {DIMENSIONS} DISTANCE_METRIC COSINE"
)
TEXT_QUERIES: Final = {
    "common word": ("common",),
    "common word with three forms": ("jumping",),
    "common word, SORTBY": ("common", "SORTBY", "price"),
    "common word and tag": ("common @kind:{k3}",),
    "three common words, any": ("common|other|jump",),
    "rare word": ("w5000",),
    "prefix": ("w500*",),
}
_NAMED_WORDS: Final = {0: b"common", 1: b"jump", 2: b"other", 7: b"jumps", 20: b"jumping"}
_BATCH: Final = 200
_TIMEOUT_S: Final = 3600.0


class RedisStack(RedisStandalone):
    """A single Redis with the search module."""

    name = "redis-stack"
    program = os.environ.get("REDIS_STACK_SERVER", "")


class OneOtherRaftKV(OtherRaftKV, OneRaftKV):
    """One node of another checkout."""


class Turn(NamedTuple):
    """One system's share of a round."""

    rate: float
    longest_wait_s: float


def _writes(data: Dataset) -> Iterator[Command]:
    rng = np.random.default_rng(1)
    words = [_NAMED_WORDS.get(rank, b"w%d" % rank) for rank in range(VOCABULARY)]
    shares = np.cumsum(1 / np.arange(1, VOCABULARY + 1))
    for number, vector in enumerate(data.vectors):
        body = b" ".join([words[rank] for rank in shares.searchsorted(rng.random(WORDS) * shares[-1]).tolist()])
        fields = b"HSET %d kind k%d price %d" % (number, number % 10, rng.integers(100_000))
        yield [*fields.split(), b"body", body, b"v", vector.tobytes()]


def _load(connection: Connection, commands: Iterator[Command]) -> float:
    """Send commands in batches, and return the seconds that the server took."""
    took = 0.0
    while batch := [*islice(commands, _BATCH)]:
        encoded, began = encode_commands(batch), time.monotonic()
        connection.send(encoded)
        for _ in batch:
            if isinstance(reply := connection.read(), ErrorText):
                raise BenchError(f"a write was refused: {reply}")
        took += time.monotonic() - began
    return took


def _turn(port: int, commands: Sequence[Command], seconds: float) -> Turn:
    """Send one command at a time, while another client sends a PING every 5 ms."""
    workers, waits = ThreadGroup(), [0.0]

    def ping() -> None:
        with Connection(LOOPBACK, port, timeout_s=_TIMEOUT_S) as other:
            while not workers.stop.wait(0.005):
                sent = time.monotonic()
                other.request("PING")
                waits.append(time.monotonic() - sent)

    workers.threads.append(threading.Thread(target=ping))
    with Connection(LOOPBACK, port, timeout_s=_TIMEOUT_S) as connection:
        connection.request(*commands[0])
        with workers:
            done, began, upcoming = 0, time.monotonic(), cycle(commands)
            while (took := time.monotonic() - began) < seconds:
                connection.request(*next(upcoming))
                done += 1
    return Turn(done / took, max(waits))


def _compare(title: str, sides: dict[str, tuple[int, Sequence[Command]]], seconds: float) -> None:
    """Print the rate of each side, given as its port and commands, and the ratio of the first side's rate to it."""
    rounds = [[_turn(port, commands, seconds) for port, commands in sides.values()] for _ in range(ROUNDS)]
    print(title)
    for at, name in enumerate(sides):
        rate, wait_s = median([turns[at].rate for turns in rounds]), max([turns[at].longest_wait_s for turns in rounds])
        ratio = f"; ratio {median([turns[0].rate / turns[at].rate for turns in rounds]):.2f}" if at else ""
        print(f"  {name}: {rate:.1f} /s, longest wait of another client {wait_s * 1000:.1f} ms{ratio}")


def _search(*words: str | bytes) -> Command:
    words = ("FT.SEARCH", "idx", *words, "NOCONTENT", "SCORER", "BM25STD", "DIALECT", "2")
    return [word if isinstance(word, bytes) else word.encode() for word in words]


def _recall(connection: Connection, commands: Sequence[Command], data: Dataset, ids: Callable[[Any], Any]) -> float:
    found = [set(map(int, ids(connection.request(*command)))) for command in commands]
    return sum(len(some & true) for some, true in zip(found, data.nearest, strict=True)) / (NEIGHBOURS * len(found))


def _is_indexed(connection: Connection) -> bool:
    pairs: Any = connection.request("VINFO", "vectors")
    info = dict(zip(pairs[::2], pairs[1::2], strict=True))
    return bool(info["size"] < ELEMENTS_MIN or info["indexed-count"] == info["size"])  # a small set has no graph


def main() -> None:
    """Load each system, and compare their queries."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.search", description=__doc__)
    parser.add_argument("--documents", type=int, default=200_000)
    parser.add_argument("--seconds", type=float, default=1.0, help="of each system's turn")
    parser.add_argument("--other", type=Path, metavar="DIR", help="also measure this checkout, with its own .venv")
    options = parser.parse_args()
    data = Dataset(options.documents)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        ours = OneRaftKV(folder)
        systems: list[OneRaftKV | RedisStack] = [ours]
        systems += [RedisStack(folder)] if RedisStack.program else []
        systems += [OneOtherRaftKV(folder, options.other)] if options.other else []
        connections = {}
        for system in systems:
            stack.enter_context(system)
            connection = stack.enter_context(Connection(LOOPBACK, system.port, timeout_s=_TIMEOUT_S))
            if isinstance(system, RedisStack):
                connection.request("FT.CONFIG", "SET", "TIMEOUT", "0")  # or a slow query would end early
            connection.request("FT.CREATE", "idx", "SCHEMA", *SCHEMA.split())
            print(f"{system.name}: {options.documents / _load(connection, _writes(data)):.0f} writes /s")
            connections[system] = connection
        additions = ([b"VADD", b"vectors", b"FP32", v.tobytes(), b"%d" % at] for at, v in enumerate(data.vectors))
        _load(connections[ours], additions)
        for first in (data.queries[0], _search("*=>[KNN 1 @v $v]", "PARAMS", "2", "v", data.queries[0][-1])):
            connections[ours].request(*first)  # which starts a graph
        wait_until(lambda: _is_indexed(connections[ours]), "the vector set has its graph", _TIMEOUT_S)
        ours.wait_quiet()  # until the vector field also has its graph

        for title, words in TEXT_QUERIES.items():
            _compare(title, {system.name: (system.port, [_search(*words)]) for system in systems}, options.seconds)
        # An earlier release compares every vector, which exceeds its work limit at the full size.
        systems = [system for system in systems if not isinstance(system, OneOtherRaftKV)]
        for title, condition in (
            ("KNN", "*"),
            ("KNN among a common word", "common"),
            ("KNN among a tag", "@kind:{k3}"),
        ):
            query = f"({condition})=>[KNN {NEIGHBOURS} @v $v]"
            commands = [_search(query, "PARAMS", "2", "v", command[-1]) for command in data.queries]
            sides = {system.name: (system.port, commands) for system in systems}
            _compare(title, sides | ({"VSIM": (ours.port, data.queries)} if condition == "*" else {}), options.seconds)
            if condition == "*":
                for system in systems:
                    print(
                        f"  {system.name}: recall {_recall(connections[system], commands, data, lambda r: r[1:]):.3f}"
                    )
                print(f"  VSIM: recall {_recall(connections[ours], data.queries, data, list):.3f}")


if __name__ == "__main__":
    main()
