"""The VECTOR fields of search indexes: exact search against a plain scan, and the graph."""

from __future__ import annotations

import asyncio
import math
import weakref
from random import Random

import numpy as np
import pytest

from raftkv.errors import CommandError
from raftkv.indexes.fields.base import InvalidValueError
from raftkv.indexes.fields.vectors import VectorIndex
from raftkv.indexes.schema import VECTOR, Field, VectorOptions
from raftkv.server.vectors import VectorIndexer
from raftkv.store.usage import MemoryUsage
from raftkv.vectors import indexing
from raftkv.vectors.distances import ITEM_BYTES, METRICS, distances, is_normalized, pack
from raftkv.vectors.graph import Graph
from raftkv.vectors.matrix import Matrix
from raftkv.work import JSON_COMMAND, WorkBudget
from tests.unit.commands.json_nodes import Node, to_argv


def field(kind="FLOAT32", dimensions=2, metric="L2", algorithm="FLAT", schema_format=2):
    options = VectorOptions(algorithm, kind, dimensions, metric)
    return VectorIndex(Field(b"v", b"v", VECTOR, None, vector=options), schema_format)


def nearest(index, query, k, keys=None, *, approximate=False, work=None):
    return index.nearest(query, k, keys, work or WorkBudget(JSON_COMMAND, None), approximate=approximate, effort=None)


def scanned(index, documents, query, keys):
    """Return each document's key and distance, nearest first, without any index."""
    kind, metric, prepared = index.options.type, index.options.metric, index.matrix.prepared
    metric = "IP" if is_normalized(kind, metric) else metric
    found = [
        (min(distances(prepared(query), [*map(prepared, vectors)], kind, metric)), key)
        for key, vectors in documents.items()
        if vectors and (keys is None or key in keys)
    ]
    return [(key, distance) for distance, key in sorted(found)]


def awkward_vector(rng, kind):
    """Return a vector that is likely to tie, to cancel, or to overflow or underflow in float32."""
    if "INT" in kind:
        return pack([rng.choice((0, 1, 126, 127)) for _ in range(5)], kind)
    scales = {"FLOAT16": (1e-7, 1e4), "FLOAT64": (1e-170, 1e-30, 1e30, 1e300)}.get(
        kind, (1e-42, 1e-20, 1e-12, 1e12, 1e37)
    )
    scale = rng.choice((0, *scales)) if rng.random() < 0.2 else 1
    spread = rng.choice((0, 1e-7, 1e-7, 1e-3, 1))
    return pack([scale * (0.7 + spread * rng.uniform(-2, 2)) for _ in range(5)], kind)


@pytest.mark.parametrize("kind", ITEM_BYTES)
@pytest.mark.parametrize("metric", METRICS)
def test_screening_changes_no_result(kind, metric, monkeypatch):
    monkeypatch.setattr("raftkv.vectors.matrix._UNSCREENED_MAX", 0)
    rng, index, documents = Random(kind + metric), field(kind, 5, metric), {}
    most = 3 if metric == "L2" else 1
    for _ in range(260):
        key = b"%d" % rng.randrange(200)
        documents[key] = [awkward_vector(rng, kind) for _ in range(rng.choice((0, 1, 1, 1, 1, most)))]
        index.set_values(key, documents[key])
    for _ in range(4):
        query = awkward_vector(rng, kind)
        ranking = scanned(index, documents, query, None)
        for keys in (None, {*rng.sample(sorted(documents), 10)}, {*rng.sample(sorted(documents), 90), b"other"}):
            expected = [pair for pair in ranking if keys is None or pair[0] in keys]
            for k in (0, 1, 7, 1000):
                assert [*nearest(index, query, k, keys).items()] == expected[:k]
            radius = max(0, rng.choice(expected)[1])
            assert index.within(query, radius, keys, WorkBudget(JSON_COMMAND, None)) == {
                k: d for k, d in expected if d <= radius
            }


@pytest.mark.parametrize("keys", [None, {b"%d" % number for number in range(45)}], ids=["all", "selective"])
def test_only_the_nearest_vectors_are_measured(monkeypatch, keys):
    index, measured, measure = field(dimensions=16), [], Matrix.measure
    for number, row in enumerate(np.random.default_rng(0).standard_normal((500, 16), np.float32)):
        index.set_values(b"%d" % number, [row.tobytes()])
    monkeypatch.setattr(Matrix, "measure", lambda *args: measured.extend(args[2]) or measure(*args))
    assert next(iter(nearest(index, index.vector_of(b"7"), 5, keys))) == b"7"
    assert len(measured) == 5


def test_steps_do_not_depend_on_how_many_vectors_survive_screening():
    spent = set()
    for spacing in (0, 1):
        index, work = field(), WorkBudget(JSON_COMMAND, None)
        for number in range(100):
            index.set_values(b"%d" % number, [pack([1, spacing * number], "FLOAT32")])
        nearest(index, bytes(8), 3, work=work)
        spent.add(work.spent)
    assert spent == {103}


@pytest.mark.parametrize(
    ("kind", "metric", "expected"),
    [
        ("FLOAT16", "L2", ["1.30031740665", "1.02359008789", "1.00391101837"]),
        ("FLOAT16", "IP", ["0.900024414062", "-0.00390625", "-0.0009765625"]),
        ("FLOAT16", "COSINE", ["0.858642578125", "0.29541015625", "0.29345703125"]),
        ("BFLOAT16", "L2", ["1.29873108864", "1.03149414062", "1"]),
        ("BFLOAT16", "IP", ["0.89990234375", "0", "0"]),
        ("BFLOAT16", "COSINE", ["0.8583984375", "0.296875", "0.29296875"]),
    ],
)
def test_16_bit_distances_are_those_of_redis_stack(kind, metric, expected):
    index = field(kind, 2, metric)
    for number, numbers in enumerate([[0.1, 0.7], [1.00390625, 1.01171875], [1.00048828125, 1.0014648437]]):
        index.set_values(b"%d" % number, index._from_json([numbers]))
    found = nearest(index, pack([1, 0], kind), 3)
    assert [f"{found[key]:.12g}" for key in sorted(found)] == expected


def test_invalid_queries_get_the_errors_of_redis():
    with pytest.raises(CommandError, match=r"blob size \(3\) does not match index's expected size \(8\)\.$"):
        nearest(field(), b"abc", 0)
    with pytest.raises(CommandError, match=r"negative radius \(-1\) given in a range query"):
        field().within(bytes(8), -1, None, WorkBudget(JSON_COMMAND, None))
    with pytest.raises(CommandError, match="finite FLOAT32"):
        nearest(field(), b"\xff" * 8, 1)


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (b"abc", "Could not add vector with blob size 3 (expected size 8)"),
        ([1], "Invalid vector length. Expected 2, got 1"),
        ([1, "a"], "Invalid vector element at index 1"),
        ([], "Empty array for vector field on JSON document"),
    ],
)
def test_only_a_new_index_describes_an_invalid_vector_as_redis_does(value, reason):
    for index, expected in ((field(), reason), (field(schema_format=1), "not a vector of 2 finite FLOAT32 numbers")):
        with pytest.raises(InvalidValueError) as error:
            index._from_hash(value) if isinstance(value, bytes) else index._from_json([value])
        assert error.value.args == (expected,)


@pytest.mark.skipif(not indexing.is_available(), reason="needs the extra 'vectors'")
class TestGraph:
    SIZE = 1000

    @pytest.fixture(autouse=True)
    def small_fields_get_graphs(self, monkeypatch):
        self.searches, search = [], Graph.nearest
        self.rng = np.random.default_rng(0)
        monkeypatch.setattr(indexing, "ELEMENTS_MIN", 500)
        monkeypatch.setattr(indexing, "searched", weakref.WeakSet())
        monkeypatch.setattr(Graph, "nearest", lambda *args: self.searches.append(1) or search(*args))

    def vector(self, index):
        numbers = np.resize(self.rng.uniform(0, 100, 8), index.options.dim).astype(int)
        return pack(numbers.tolist(), index.options.type)

    def indexed(self, kind="FLOAT32", dimensions=8, metric="L2", algorithm="HNSW"):
        index = field(kind, dimensions, metric, algorithm)
        for number in range(self.SIZE):
            index.set_values(b"%d" % number, [self.vector(index)])
        nearest(index, self.vector(index), 1, approximate=True)
        asyncio.run(VectorIndexer().catch_up())
        return index

    @pytest.mark.parametrize(
        ("kind", "dimensions", "metric"),
        [
            ("FLOAT32", 128, "COSINE"),
            ("BFLOAT16", 8, "COSINE"),
            ("FLOAT64", 8, "IP"),
            ("INT8", 8, "L2"),
            ("UINT8", 8, "L2"),
        ],
    )
    def test_it_finds_the_nearest_vectors_with_their_exact_distances(self, kind, dimensions, metric):
        index, hits = self.indexed(kind, dimensions, metric), 0
        for keys in [None, {b"%d" % number for number in range(700)}] * 10:
            query = self.vector(index)
            found = nearest(index, query, 5, keys, approximate=True)
            hits += len(found.items() & nearest(index, query, 5, keys).items())
        assert hits >= 95
        assert len(self.searches) == 20

    def test_selective_filters_exact_searches_and_flat_fields_do_not_use_it(self):
        index = self.indexed()
        assert nearest(index, bytes(32), 5, {b"1", b"2"}, approximate=True).keys() == {b"1", b"2"}
        nearest(index, bytes(32), 5)
        assert not self.searches
        assert not self.indexed(algorithm="FLAT").matrix.graphs

    def test_a_filter_that_excludes_the_neighbourhood_still_gets_its_results(self):
        index = self.indexed()
        ranking = [*nearest(index, bytes(32), self.SIZE)]
        assert [*nearest(index, bytes(32), 3, {*ranking[300:]}, approximate=True)] == ranking[300:303]
        assert self.searches

    def test_a_range_is_complete_whatever_its_size(self):
        index = self.indexed()
        query = self.vector(index)
        radii = [*nearest(index, query, self.SIZE).values()]
        for radius in (0, radii[10], radii[400], math.inf):
            expected = index.within(query, radius, None, WorkBudget(JSON_COMMAND, None))
            assert index.within(query, radius, None, WorkBudget(JSON_COMMAND, None), approximate=True) == expected
        assert len(self.searches) == 4

    def test_writes_are_visible_before_they_are_indexed(self):
        index = self.indexed()
        query = self.vector(index)
        first, second, third = nearest(index, query, 3)
        index.set_values(first, [])
        index.set_values(second, [pack([-999] * 8, "FLOAT32")])
        index.set_values(b"new", [pack([999] * 8, "FLOAT32"), query])
        assert [*nearest(index, query, 2, approximate=True)] == [b"new", third]
        assert index.within(query, 0, None, WorkBudget(JSON_COMMAND, None), approximate=True) == {b"new": 0}
        assert len(self.searches) == 2

    def test_rewriting_the_same_vector_leaves_it_indexed(self):
        index = self.indexed()
        index.set_values(b"1", index.values_of(b"1"))
        assert not index.matrix.graphs[0].pending

    def node(self):
        node = Node()
        node("FT.CREATE i SCHEMA v VECTOR HNSW 6 TYPE UINT8 DIM 8 DISTANCE_METRIC L2")
        node.apply(*[("HSET", number, "v", self.rng.bytes(8)) for number in range(600)])
        return node

    def test_only_reads_outside_the_log_use_it_and_it_is_freed_with_its_index(self):
        node = self.node()
        query = to_argv(("FT.SEARCH", "i", "*=>[KNN 3 @v $q]", "PARAMS", 2, "q", bytes(8), "DIALECT", 2))
        expected = node(*query)
        assert not indexing.searched
        for searches in (0, 1):
            assert node.machine.read(0, [query], 0, Random(0))[0] == expected
            asyncio.run(VectorIndexer().catch_up())
            assert node(*query) == expected
            assert len(self.searches) == searches
        node("FT.DROPINDEX i")
        assert not indexing.searched

    def test_it_counts_toward_maxmemory_but_not_in_apply(self, monkeypatch):
        database = self.node().machine.keyspace[0]
        usage = MemoryUsage(database, 0)
        used, replicated = usage.used, database.collections.memory
        monkeypatch.setattr(indexing, "is_available", lambda: False)
        assert usage.used < used - 200 * 600
        assert database.collections.memory == replicated
