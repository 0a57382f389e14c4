"""No number that a client can write makes a merge, digest, snapshot or replay of an eventual database raise."""

from __future__ import annotations

from decimal import Decimal, localcontext
from fractions import Fraction
from random import Random

import pytest

from raftkv.eventual import exact_numbers
from raftkv.eventual.disk_format import dump, encode_entry, load, replay
from raftkv.eventual.operations import encode
from tests.repetition import in_soak, scaled
from tests.unit.eventual.eventual_nodes import Node, WallClock

TEXTS = (
    "12e4567",
    "-12e4567",
    "1e9999",
    "1e-9999",
    "0e9999",
    "1e4299",
    "1e4300",
    "-1e4300",
    "9e4300",
    "1e4500",
    "-1e4500",
    "1e-4299",
    "1e-4300",
    "1e-4900",
    "1e3999",
    "1e99999999",
    "9" * 4000,
    "9" * 3990 + "e4300",
    "9" * 5000,
    "." + "1" * 3999,
    "." + "1" * 3990 + "e-300",
    "0x1p16000",
    "nan",
    "inf",
    "-inf",
    "1.7e308",
    "-1.7e308",
    "5e-324",
    "-0",
    "0",
    "1",
    "0.1",
    "",
    ".",
    "e5",
    "9223372036854775807",
    "-9223372036854775808",
)
FAMILIES = (
    (("SET", "k", "?"), ("INCRBY", "k", "?"), ("INCRBYFLOAT", "k", "?"), ("INCR", "k")),
    (("HSET", "k", "f", "?"), ("HINCRBY", "k", "f", "?"), ("HINCRBYFLOAT", "k", "f", "?"), ("HINCRBY", "k", "f", 1)),
    (("ZADD", "k", "?", "m"), ("ZINCRBY", "k", "?", "m"), ("ZADD", "k", "INCR", "?", "m"), ("ZINCRBY", "k", 1, "m")),
)


def with_text(command, text):
    return [text if word == "?" else word for word in command]


def assert_survives(nodes):
    """Assert that operations, snapshots and the log all lead to the same state."""
    for node in (*nodes, *nodes):
        for other in nodes:
            node.replicate_from(other)
    restored, replayed = Node(nodes[0].wall, 8), Node(nodes[0].wall, 9)
    load(restored.store, dump(nodes[0].store))
    replay(replayed.store, encode_entry([encode(item) for item in nodes[0].log]))
    for other in (*nodes[1:], restored, replayed):
        assert other.content() == nodes[0].content()
        assert other.digests() == nodes[0].digests()


@pytest.mark.extended
@pytest.mark.parametrize("family", FAMILIES, ids=["string", "hash", "zset"])
def test_any_text_merges_with_an_increment(family):
    for text in TEXTS:
        wall = WallClock()
        node, two = Node(wall, 1), Node(wall, 2)
        node.run(*with_text(family[0], text))
        two.run(*family[-1])
        assert_survives([node, two])


def test_text_with_a_huge_exponent_is_not_a_number():
    wall = WallClock()
    node, two = Node(wall, 1), Node(wall, 2)
    node.run("SET", "k", "12e4567")
    two.run("INCR", "k")
    assert_survives([node, two])
    assert two.run("GET", "k") == b"12e4567"


@pytest.mark.parametrize("seeds", [range(10), in_soak(range(10, 10 + scaled(150)))], ids=str)
def test_random_extreme_numbers(seeds):
    for seed in seeds:
        random, wall = Random(seed), WallClock()
        nodes = [Node(wall, name) for name in range(3)]
        family = random.choice(FAMILIES)
        for _ in range(12):
            node = random.choice(nodes)
            node.run(*with_text(random.choice(family), random.choice(TEXTS)))
            if random.random() < 0.3:
                node.replicate_from(random.choice(nodes))
        assert_survives(nodes)


@pytest.mark.parametrize(
    "figure",
    [10**4400 + 1, -(10**4400), 10**4000 + Fraction(1, 10**4000), Fraction(-1, 8), Fraction(1, 5**30), 0],
    ids=range(6),
)
def test_sums_of_any_length_are_shown_exactly(figure):
    with localcontext(prec=10_000):
        assert exact_numbers.to_text(figure).decode() == f"{Decimal(figure.numerator) / Decimal(figure.denominator):f}"
