"""Distances between vectors."""

from __future__ import annotations

import math
from random import Random

import pytest

from raftkv.vectors.distances import ITEM_BYTES, METRICS, distances, is_valid, pack


def expected(metric, one, other):
    if metric == "L2":
        return math.dist(one, other) ** 2
    dot = math.fsum(a * b for a, b in zip(one, other, strict=True))
    return 1 - (dot if metric == "IP" else dot / math.hypot(*one) / math.hypot(*other))


@pytest.mark.parametrize("kind", ITEM_BYTES)
@pytest.mark.parametrize("metric", METRICS)
@pytest.mark.parametrize("dimensions", [1, 7, 1000])
def test_distances_follow_their_definitions(kind, metric, dimensions):
    rng = Random(dimensions)
    units = {"INT8": (-1, 1), "UINT8": (1, 2)}.get(kind, (-0.125, 0.125))
    query, *vectors = ([rng.randrange(1, 99) * rng.choice(units) for _ in range(dimensions)] for _ in range(30))
    found = distances(pack(query, kind), [pack(vector, kind) for vector in vectors], kind, metric)
    assert found == pytest.approx([expected(metric, query, vector) for vector in vectors], rel=1e-6)


@pytest.mark.parametrize("metric", METRICS)
def test_zero_and_huge_vectors_have_finite_distances(metric):
    vectors = [pack(numbers, "FLOAT64") for numbers in ([0, 0], [1e308, 1e308], [1e308, -1e308])]
    assert all(math.isfinite(found) for query in vectors for found in distances(query, vectors, "FLOAT64", metric))


def test_only_finite_vectors_of_the_right_length_are_valid():
    assert [pack([number], "FLOAT32") for number in (1e39, math.nan, math.inf, 10**400, "1")] == [None] * 5
    blobs = (bytes(8), bytes(7), bytes(4), b"\xff" * 8)
    assert [is_valid(blob, "FLOAT32", 2) for blob in blobs] == [True, False, False, False]


def test_numbers_that_a_narrow_type_cannot_hold_are_refused():
    cases = [
        (70000, "FLOAT16"),
        (3.4e38, "BFLOAT16"),
        (math.nan, "BFLOAT16"),
        (128, "INT8"),
        (-1, "UINT8"),
        (0.5, "INT8"),
    ]
    assert [pack([number], kind) for number, kind in cases] == [None] * len(cases)
    assert not is_valid(b"\x00\x7c", "FLOAT16", 1)
    assert not is_valid(b"\x80\x7f", "BFLOAT16", 1)
