"""Compares the VECTOR, GEO and GEOSHAPE fields of search indexes with those of Redis Stack, on generated data."""

from __future__ import annotations

import json
from random import Random

import pytest

from raftkv.vectors.distances import METRICS, pack
from tests.differential.harness import Subject, redis_server
from tests.differential.oracles import REDIS_STACK
from tests.differential.resp import Connection
from tests.repetition import soak_after
from tests.unit.commands.json_nodes import to_argv

pytestmark = REDIS_STACK.required
seeds = pytest.mark.parametrize("seed", soak_after(1, range(10)))
ALL = ("LIMIT", 0, 1000, "DIALECT", 2)


@pytest.fixture(scope="module")
def port(tmp_path_factory):
    with redis_server(tmp_path_factory.mktemp("redis"), REDIS_STACK) as port:
        yield port


def plain(reply):
    kind, content = reply
    return [*map(plain, content)] if kind == "array" else content


@pytest.fixture
def both(port):
    """A function that runs a command on raftkv and on Redis, and returns the two replies."""
    connection, subject = Connection(port), Subject(2)
    connection.request([[b"FLUSHALL"]])
    yield lambda *words: (plain(subject.run(to_argv(words))), plain(connection.request([to_argv(words)])[0]))
    connection.close()


def same_keys(both, query, *options):
    """Check that both servers refuse a query or find the same keys. Return whether they accept it."""
    replies = both("FT.SEARCH", "i", query, "NOCONTENT", *options, *ALL)
    ours, theirs = (sorted(reply[1:]) if isinstance(reply, list) else None for reply in replies)
    assert ours == theirs, (query, options)
    return ours is not None


@pytest.mark.parametrize("kind", ["FLOAT16", "BFLOAT16", "FLOAT32", "FLOAT64"])
@pytest.mark.parametrize("metric", METRICS)
def test_distances_of_documents_with_several_vectors(both, kind, metric):
    rng = Random(kind + metric)
    options = ("FLAT", 6, "TYPE", kind, "DIM", 9, "DISTANCE_METRIC", metric)
    both("FT.CREATE", "i", "ON", "JSON", "SCHEMA", "$.v[*]", "AS", "v", "VECTOR", *options)
    for key in range(60):
        vectors = [[rng.gauss(0, 1) for _ in range(9)] for _ in range(rng.randrange(4))]
        both("JSON.SET", key, "$", json.dumps({"v": [*vectors, None]}))
    for query in ("*=>[KNN 7 @v $q AS d]", "@v:[VECTOR_RANGE 9 $q]=>{$yield_distance_as: d}"):
        vector = pack([rng.gauss(0, 0.5) for _ in range(9)], kind)
        replies = both("FT.SEARCH", "i", query, "PARAMS", 2, "q", vector, "RETURN", 1, "d", *ALL)
        ours, theirs = ({key: float(row[1]) for key, row in zip(r[1::2], r[2::2], strict=True)} for r in replies)
        assert ours == pytest.approx(theirs, abs=1e-5)
        assert ours


@seeds
def test_circles(both, seed):
    rng = Random(seed)

    def location():
        (x, y), reach = rng.choice([(0, 0), (179.9, 10), (-70, -55), (13, 52)]), 10 ** rng.uniform(-5, 1)
        return f"{(x + rng.uniform(-reach, reach) + 180) % 360 - 180:.9f}", f"{y + rng.uniform(-reach, reach):.9f}"

    both("FT.CREATE", "i", "ON", "JSON", "SCHEMA", "$.at", "AS", "at", "GEO")
    for key in range(200):
        both("JSON.SET", key, "$", json.dumps({"at": [",".join(location()) for _ in range(rng.randrange(3))]}))
    for _ in range(100):
        circle = f"{' '.join(location())} {10 ** rng.uniform(-2, 3):.5f} {rng.choice(['m', 'km', 'mi', 'ft'])}"
        assert same_keys(both, f"@at:[{circle}]")


def shape_on_grid(rng):
    """Return a shape whose vertices and edges are likely to meet those of others. It may be invalid."""
    rings = [[(rng.randrange(7), rng.randrange(7)) for _ in range(rng.choice((3, 3, 4, 5)))] for _ in range(2)]
    if rng.random() < 0.2:
        return "POINT({} {})".format(*rings[0][0])
    rings = rings[:1] if rng.random() < 0.6 else [[(0, 0), (0, 6), (6, 6), (6, 0)], *rings[rng.randrange(2) :]]
    texts = [",".join(f"{x} {y}" for x, y in [*ring, ring[0]]) for ring in rings]
    return f"POLYGON(({'),('.join(texts)}))"


def shape_across_antimeridian(rng):
    corners = [
        f"{(rng.uniform(177, 183) + 180) % 360 - 180} {rng.uniform(40, 46)}" for _ in range(rng.choice((1, 3, 4)))
    ]
    return f"POINT({corners[0]})" if len(corners) == 1 else f"POLYGON(({','.join([*corners, corners[0]])}))"


@seeds
@pytest.mark.parametrize(("coordinates", "shape"), [("FLAT", shape_on_grid), ("SPHERICAL", shape_across_antimeridian)])
def test_shapes(both, coordinates, shape, seed):
    rng = Random(seed)
    both("FT.CREATE", "i", "SCHEMA", "s", "GEOSHAPE", coordinates)
    for key in range(60):
        text = shape(rng)
        for relation in ("WITHIN", "CONTAINS", "INTERSECTS", "DISJOINT"):
            is_valid = same_keys(both, f"@s:[{relation} $q]", "PARAMS", 2, "q", text)
        if is_valid:
            both("HSET", key, "s", text)
    assert min(reply[0] for reply in both("FT.SEARCH", "i", "*", "LIMIT", 0, 0)) > 15
