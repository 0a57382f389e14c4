"""The part ``vectors``: recall and queries per second of VSIM in raftkv and in Redis 8.8.

The vectors are synthetic: points around random centres, as embeddings gather around topics. Queries are further points
from the same distribution. Recall is measured against a search of the unquantized vectors.
"""

from __future__ import annotations

import selectors
import socket
import time
from collections.abc import Sequence
from contextlib import ExitStack
from statistics import median
from typing import Any, Final

import hiredis
import numpy as np
import redis
from numpy.typing import NDArray

from benchmarks import tools
from benchmarks.run import FULL, Run
from benchmarks.systems import LoadedSystem, RaftKV, Redis8, wait_until
from benchmarks.tools import BenchError
from raftkv.admin.topology import LOOPBACK
from raftkv.protocol.encoder import encode_command

DIMENSIONS: Final = 384
CLUSTER_SIZE: Final = 100
QUERIES: Final = 200
NEIGHBOURS: Final = 10
CLIENTS: Final = 8
_LATENT_DIMENSIONS: Final = 32
_LOAD_BATCH: Final = 500
_INDEX_WITHIN_S: Final = 600.0


class Dataset:
    """The vectors, the queries as commands, and the true neighbours of each query."""

    def __init__(self, size: int) -> None:
        rng, count = np.random.default_rng(0), size + QUERIES
        centres = rng.standard_normal((max(1, size // CLUSTER_SIZE), _LATENT_DIMENSIONS), np.float32)
        latent = centres[rng.integers(len(centres), size=count)]
        latent += 0.7 * rng.standard_normal(latent.shape, np.float32)
        points = latent @ rng.standard_normal((_LATENT_DIMENSIONS, DIMENSIONS), np.float32)
        points += rng.standard_normal(points.shape, np.float32)
        points /= np.linalg.norm(points, axis=1, keepdims=True)
        self.vectors: NDArray[np.float32] = points[:size]
        self.queries = [[b"VSIM", b"vectors", b"FP32", query.tobytes()] for query in points[size:]]
        self.nearest = [set(np.argsort(self.vectors @ query)[-NEIGHBOURS:].tolist()) for query in points[size:]]

    def load(self, client: Any) -> None:
        """Add all vectors."""
        for start in range(0, len(self.vectors), _LOAD_BATCH):
            pipeline = client.pipeline(transaction=False)
            for number, vector in enumerate(self.vectors[start : start + _LOAD_BATCH], start):
                pipeline.execute_command("VADD", "vectors", "FP32", vector.tobytes(), number)
            pipeline.execute()

    def recall(self, client: Any, queries: int = QUERIES) -> float:
        """Return the share of the true neighbours that the first ``queries`` searches find."""
        found = (set(map(int, client.execute_command(*query))) for query in self.queries[:queries])
        return sum(len(some & true) for some, true in zip(found, self.nearest, strict=False)) / (NEIGHBOURS * queries)


def queries_per_second(port: int, queries: Sequence[list[bytes]], seconds: float) -> float:
    """Run CLIENTS connections with one query in flight on each. loadgen cannot vary a binary argument."""
    requests, done = [encode_command(query) for query in queries], 0
    with ExitStack() as stack:
        selector = stack.enter_context(selectors.DefaultSelector())
        for number in range(CLIENTS):
            connection = stack.enter_context(socket.create_connection((LOOPBACK, port)))
            selector.register(connection, selectors.EVENT_READ, (connection, hiredis.Reader()))
            connection.sendall(requests[-number])
        began = time.monotonic()
        while (taken := time.monotonic() - began) < seconds:
            for key, _ in selector.select(seconds):
                connection, reader = key.data
                reader.feed(connection.recv(65536))
                if (reply := reader.gets()) is not False:
                    if not isinstance(reply, list) or len(reply) != NEIGHBOURS:
                        raise BenchError(f"VSIM replied {reply!r}")
                    done += 1
                    connection.sendall(requests[done % len(requests)])
    return done / taken


def _is_indexed(client: Any) -> bool:
    info = client.execute_command("VINFO", "vectors")
    return bool(info[b"indexed-count"] == info[b"size"])


def _compare(run: Run) -> None:
    size = run.extent.vectors

    def record(figure: str, *values: float) -> None:
        run.figures(f"vectors/{figure}" + ("" if size == FULL.vectors else f", {size} vectors"), list(values))

    tools.install_extra_peer("redis-server", "8.8")
    data = Dataset(size)
    with RaftKV(run.directory) as ours, Redis8(run.directory) as theirs:
        systems: tuple[LoadedSystem, ...] = (ours, theirs)
        for system in systems:
            with redis.Redis(LOOPBACK, system.port, protocol=3, socket_timeout=60) as client:
                began = time.monotonic()
                data.load(client)
                record(f"{system.name} load s", time.monotonic() - began)
                if system is ours:
                    began = time.monotonic()
                    record("raftkv recall@10 before indexing", data.recall(client, QUERIES // 10))
                    wait_until(lambda: _is_indexed(client), "raftkv has built its graph", _INDEX_WITHIN_S)
                    record("raftkv indexing s", time.monotonic() - began)
                record(f"{system.name} recall@10", data.recall(client))
        rounds = [
            [queries_per_second(system.port, data.queries, run.extent.seconds) for system in systems]
            for _ in range(run.extent.rounds)
        ]
    for system, rates in zip(systems, zip(*rounds, strict=True), strict=True):
        record(f"{system.name} queries /s", *rates)
    record("queries, raftkv : Redis 8.8", median(our_rate / their_rate for our_rate, their_rate in rounds))


def measure(run: Run) -> None:
    """Load both systems with the same vectors, and then query them in turns."""
    run.attempt("vectors", lambda: _compare(run))
