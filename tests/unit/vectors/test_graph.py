"""Approximate search: its results while the graph is missing, behind or stale, and the graph's life cycle."""

from __future__ import annotations

import asyncio
import weakref
from random import Random

import numpy as np
import pytest

from raftkv.server.vectors import VectorIndexer
from raftkv.store.value_types.vectors import VECTOR_SET
from raftkv.vectors import indexing, search
from raftkv.vectors.graph import Graph
from tests.unit.commands.json_nodes import Node, to_argv

pytestmark = pytest.mark.skipif(not indexing.is_available(), reason="needs the extra 'vectors'")
SIZE = 600


class Indexed(Node):
    def __init__(self, quantization="Q8"):
        super().__init__()
        self.quantization, self.rng = quantization, np.random.default_rng(0)
        self.add(range(SIZE))
        self.read("VSIM k ELE 0")
        self.catch_up()

    @property
    def vectors(self):
        return self.machine.keyspace[0].raw(b"k")

    def blob(self):
        return self.rng.standard_normal(70, np.float32).tobytes()

    def add(self, names):
        options = (self.quantization, "SETATTR")
        self.apply(*(("VADD", "k", "FP32", self.blob(), name, *options, f'{{"n":{name}}}') for name in names))

    def read(self, *words):
        return self.machine.read(0, [to_argv(words[0] if len(words) == 1 else words)], 0, Random(0))[0]

    def catch_up(self):
        asyncio.run(VectorIndexer().catch_up())

    def recall(self, *options):
        hits = 0
        for _ in range(20):
            query = ("VSIM", "k", "FP32", self.blob(), "WITHSCORES", *options)
            found, true = self.read(*query), self.read(*query, "TRUTH")
            assert len(found) == len(true)
            hits += sum(score >= min(true.values()) for score in found.values())
        return hits / 20 / len(true)


@pytest.fixture(autouse=True)
def small_sets_get_graphs(monkeypatch):
    monkeypatch.setattr(indexing, "ELEMENTS_MIN", 500)
    monkeypatch.setattr(indexing, "searched", weakref.WeakSet())
    monkeypatch.setattr(search, "_GRAPH_SHARE_MAX", 0.2)


@pytest.fixture
def graph_searches(monkeypatch):
    calls, nearest = [], Graph.nearest
    monkeypatch.setattr(Graph, "nearest", lambda *args: calls.append(1) or nearest(*args))
    return calls


@pytest.mark.parametrize("quantization", ["Q8", "NOQUANT", "BIN"])
def test_the_graph_finds_the_nearest_elements(quantization, graph_searches):
    node = Indexed(quantization)
    assert node.read("VINFO k")["indexed-count"] == SIZE
    assert node.recall() >= 0.95
    assert len(graph_searches) == 20


def test_apply_never_uses_or_reveals_the_graph(graph_searches):
    node = Indexed()
    assert len(node("VSIM k ELE 0")) == 10
    assert node("VINFO k")["indexed-count"] == 0
    assert not graph_searches


def test_writes_are_visible_before_they_are_indexed(graph_searches):
    node = Indexed()
    old, new = (np.array(node.read(f"VEMB k {name}"), "<f4").tobytes() for name in (1, 2))
    node.apply("VREM k 2", ("VADD", "k", "FP32", new, 1), ("VADD", "k", "FP32", old, "added"))
    assert node.read("VSIM", "k", "FP32", new, "EPSILON", 0.01) == [b"1"]
    assert node.read("VSIM", "k", "FP32", old, "EPSILON", 0.01) == [b"added"]
    assert len(graph_searches) == 2


def test_an_element_that_changes_during_its_batch_stays_pending():
    node = Indexed()
    node.add([1, 2, 3])
    (graph,) = node.vectors.graphs
    graph.begin_batch(node.vectors.graph_rows)
    node.add([1])
    node("VREM k 2")
    graph.insert()
    graph.end_batch()
    assert list(graph.pending) == [b"1"]
    assert node.read("VSIM k ELE 1 COUNT 1") == [b"1"]


def test_distant_pending_matches_do_not_hide_nearer_indexed_ones():
    node = Indexed()
    node.add(range(1000, 2000, 50))
    assert node.recall("FILTER", ".n % 50 == 0") == 1


def test_a_stale_graph_serves_until_it_is_replaced():
    node = Indexed()
    (old,) = node.vectors.graphs
    for _ in range(3):
        node.add(range(250))
        assert node.recall() >= 0.95
        node.catch_up()
    (new,) = node.vectors.graphs
    assert new is not old
    assert len(new) <= 1.5 * SIZE
    node.apply(*(f"VREM k {name}" for name in range(SIZE - 5)))
    assert node.recall() == 1
    node.catch_up()
    assert not node.vectors.graphs


def test_the_graph_follows_a_rename_and_is_freed_with_its_set():
    node = Indexed()
    graph = weakref.ref(node.vectors.graphs[0])
    node.apply("COPY k copy", "RENAME k renamed")
    assert [node.read(f"VINFO {key}")["indexed-count"] for key in ("copy", "renamed")] == [0, SIZE]
    node("DEL renamed")
    assert graph() is None


def test_indexing_stops_when_the_set_is_deleted(monkeypatch):
    node, batches, end_batch = Indexed(), [], Graph.end_batch
    node.add(range(SIZE, 3 * SIZE))
    monkeypatch.setattr(Graph, "end_batch", lambda graph: (end_batch(graph), batches.append(node("DEL k"))))
    node.catch_up()
    assert batches == [1]


def test_without_a_working_index_search_is_exact(monkeypatch):
    reported = []
    monkeypatch.setattr(Graph, "_new_index", lambda _: 1 / 0)
    monkeypatch.setattr("raftkv.server.telemetry.containment.handle", lambda _, error: reported.append(error))
    node = Indexed()
    assert (node.recall(), len(reported), node.vectors.graphs) == (1, 1, [])


def test_a_graph_counts_as_memory_only_if_usearch_is_installed(monkeypatch):
    vectors = Indexed().vectors
    size = VECTOR_SET.direct_bytes(vectors)
    assert VECTOR_SET.measure_memory(vectors, 0) > size + 70 * SIZE
    monkeypatch.setattr(indexing, "is_available", lambda: False)
    assert VECTOR_SET.measure_memory(vectors, 0) == size
