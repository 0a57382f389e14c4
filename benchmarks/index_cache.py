"""Compares building an index and a vector graph with restoring them: ``python -m benchmarks.index_cache``.

The figures are CPU times in one process. The longest step is how long other clients would have to wait.
"""

from __future__ import annotations

import argparse
import gc
import time
from collections.abc import Iterator
from itertools import accumulate
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import numpy as np

from raftkv.fast import HashValue
from raftkv.indexes.collection import Build, Collection
from raftkv.indexes.search_definition import SearchDefinition
from raftkv.indexes.search_index import SearchIndex
from raftkv.store import index_cache
from raftkv.store.index_builds import advance_build
from raftkv.store.keyspace import Database, Keyspace
from raftkv.vectors import graph_cache
from raftkv.vectors.graph import Graph
from raftkv.vectors.layout import TRAILER, Layout, Quantization
from raftkv.vectors.vector_set import VectorSet


def _time(steps: Iterator[None]) -> tuple[float, float]:
    """Return the time of all steps, and of the longest."""
    gc.freeze()
    began = last = time.process_time()
    longest = 0.0
    for _ in steps:
        now = time.process_time()
        longest, last = max(longest, now - last), now
    return last - began, longest


def _report(name: str, path: Path, build_s: float, restore: tuple[float, float]) -> None:
    print(
        f"{name}: built in {build_s:.2f} s, restored in {restore[0]:.2f} s ({restore[0] / build_s:.1%}); "
        f"longest step {1000 * restore[1]:.0f} ms; file of {path.stat().st_size / 2**20:.0f} MiB"
    )


def _index_steps(database: Database, index: Collection, build: Build) -> Iterator[None]:
    index.build = build
    while index.build is not None:
        advance_build(database, index, 16)  # as a node does
        yield


def _measure_index(path: Path, count: int, length: int) -> None:
    rng, database = Random(0), Keyspace()[0]  # noqa: S311 -- test data
    words = [b"word%d" % number for number in range(20_000)]
    weights = [*accumulate(1 / (1 + rank) for rank in range(len(words)))]
    for number in range(count):
        text = b" ".join(rng.choices(words, cum_weights=weights, k=length))
        fields = {b"text": text, b"tag": b"t%d" % (number % 100), b"price": b"%d" % rng.randrange(10_000)}
        database.set(b"doc:%d" % number, HashValue(fields))
    index = SearchIndex(SearchDefinition(b"i", tuple(b"SCHEMA text TEXT tag TAG price NUMERIC".split()), 2))
    build_s, _ = _time(_index_steps(database, index, Build()))
    index_cache.save(path, database, index)
    build = Build(restore=index_cache.FileRestore(path, lambda _: True, lambda *_: None))
    _report(
        f"{count} documents of {length} words", path, build_s, _time(_index_steps(database, index.emptied(), build))
    )


def _measure_graph(path: Path, count: int) -> None:
    def build() -> Iterator[None]:
        while built.pending:
            built.begin_batch(vectors.graph_rows)
            built.insert()
            built.end_batch()
            yield

    rng, layout = np.random.default_rng(0), Layout(Quantization.Q8, 128, 16)
    vectors = VectorSet(layout, {b"%d" % number: rng.bytes(128) + TRAILER.pack(1, 1) for number in range(count)}, {})
    built = Graph(vectors.space, vectors.records)
    build_s, _ = _time(build())
    graph_cache.save(path, vectors, built)
    began = time.process_time()
    saved = graph_cache.SavedGraph(path)
    load_s = time.process_time() - began
    attach_s, longest_s = _time(saved.attach(vectors))
    _report(f"{count} vectors of 128 dimensions", path, build_s, (load_s + attach_s, longest_s))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=50_000, help="the number of documents and of vectors")
    count = parser.parse_args().count
    with TemporaryDirectory() as folder:
        for length in 10, 100:
            _measure_index(Path(folder, "index"), count, length)
        _measure_graph(Path(folder, "graph"), count)


if __name__ == "__main__":
    main()
