"""Integers, geohashes and encoded HyperLogLogs are converted alike in C and in Python."""

from __future__ import annotations

import math
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.commands import args
from raftkv.errors import CommandError
from raftkv.fast import plain_numbers, plain_sketches
from raftkv.geo.geohash import EXACT, FAST, WHOLE_MAP, Shape
from raftkv.protocol import encoder
from raftkv.protocol.replies import Coordinate
from raftkv.store.hyperloglog import EMPTY, to_dense
from tests.repetition import in_soak, scaled

compiled = pytest.importorskip("raftkv.fast._fast", reason="no compiler was there when this was installed")


def outcome(function, *given, **named):
    try:
        return function(*given, **named)
    except CommandError as error:
        return error.message


@given(st.integers(-(2**64), 2**64).map(b"%d".__mod__) | st.text("-+0189 _", max_size=4).map(str.encode))
def test_integers_are_parsed_alike(raw):
    for more, limits in ((), {}), (("bad",), {}), (("bad",), {"low": 1}), ((), {"high": 5}):
        expected = outcome(args._parse_int, raw, *more, **limits)
        assert outcome(compiled.parse_decimal, args._parse_int, raw, *more, **limits) == expected


@given(st.integers(), st.integers())
def test_bits_are_interleaved_alike(even, odd):
    assert compiled.interleave(even, odd) == plain_numbers.interleave(even, odd)


@given(st.floats() | st.integers(0, 2**54).map(float) | st.integers(-(2**65), 2**65).map(float))
def test_scores_are_decoded_alike(score):
    assert compiled.decode_score(score) == plain_numbers.decode_score(score)


@given(st.lists(st.floats(0, 300) | st.floats(allow_nan=False)), st.tuples(*[st.integers(0, 255)] * 4))
def test_the_same_scores_are_within_bounds(scores, bounds):
    zset = compiled.ZSet((b"%d" % at, score) for at, score in enumerate(scores))
    given_args = zset, 0, len(zset), bounds, None, False
    assert compiled.members_near(*given_args) == plain_numbers.members_near(*given_args)


@pytest.mark.parametrize("sphere", [FAST, EXACT], ids=["fast", "exact"])
@pytest.mark.parametrize("seeds", [range(150), in_soak(range(150, scaled(5000)))], ids=str)
def test_distances_agree_in_every_bit(sphere, seeds):
    decided = 0
    for rng in map(Random, seeds):
        middle = rng.getrandbits(52)
        x, y = compiled.decode_score(middle)
        center = rng.choice([(x, y), (x * 0.999, y * 0.999), (x - math.copysign(180, x), -y), (-1e-300, 0.0)])
        zset = compiled.ZSet((b"%d" % bits, middle ^ rng.getrandbits(bits)) for bits in range(55))
        edge = sphere.distance(center, compiled.decode_score(zset.at(rng.randrange(55))[1]))
        width, height = rng.choices([0.0, edge, edge, 2 * edge, math.inf], k=2)
        shape = Shape(center, rng.choice([1.0, 1.0, 0.3048]), width, height, rng.random() < 0.5)
        found = {row[0]: row[2] for row in compiled.members_near(zset, 0, 55, WHOLE_MAP, shape, sphere is EXACT)}
        for member, score in zset.items():
            if member not in found or found[member] is not None:
                assert found.get(member) == shape.distance_to(compiled.decode_score(score), sphere)
                assert (member in found) == shape.contains(compiled.decode_score(score))
                decided += member in found
    assert decided > 10 * len(seeds)


@pytest.mark.parametrize("rounds", [5000, in_soak(scaled(500_000))])
def test_doubles_are_encoded_alike(rounds):
    rng, powers = Random(1), [base**power for base in (2.0, 10.0) for power in range(-20, 60)]
    numbers = [0.0, -0.0, *(math.nextafter(power, power * side) for power in powers for side in (0, 1, 2))]
    for _ in range(rounds):
        number = rng.uniform(-1, 1) * 10 ** rng.randint(-4, 17)
        tie = rng.getrandbits(rng.randint(1, 53)) / 2 ** rng.randint(0, 22)
        numbers += number, round(number, rng.randrange(16)), tie, Coordinate(math.fmod(tie, 200))
    for proto in 2, 3:
        for number in numbers:
            assert compiled.encode_reply(encoder._SHAPES, number, proto, 1000) == encoder._BY_TYPE[proto](number)


@given(st.binary(max_size=40))
def test_an_element_has_the_same_register(element):
    assert compiled.register_of(element) == plain_sketches.register_of(element)


@pytest.mark.parametrize("seed", range(12))
def test_sketches_are_raised_alike_even_if_damaged(seed):
    rng, value = Random(seed), EMPTY if seed % 4 else to_dense(EMPTY)
    span = rng.choice((40, 4000, 16384))
    if seed % 4 == 1:  # nearly too long for the sparse encoding
        value, _ = compiled.raise_sketch(value, [register << 6 | 1 for register in range(0, 2980, 2)])
    for _ in range(20):
        updates = [
            (rng.randrange(span) * rng.choice((1, -1)) % 16384) << 6 | rng.choice((1, 1, 2, 32)) for _ in range(8)
        ]
        updates = sorted(updates) if rng.random() < 0.5 else [*updates, 16383 << 6 | rng.choice((1, 33))]
        at = rng.randrange(16, len(value))
        for sketch in value[:at], value[:at] + rng.randbytes(1) + value[at + 1 :], value:
            found = compiled.raise_sketch(sketch, updates)
            assert found == plain_sketches.raise_sketch(sketch, updates)
            assert found is None or (found[0] is sketch) == (found[0] == sketch)
        value = found[0]


@given(st.floats(-180, 180) | st.floats(-1e-17, 1e-17) | st.integers(-180, 180))
def test_coordinates_are_encoded_alike(degrees):
    value = Coordinate(degrees)
    for proto in 2, 3:
        assert compiled.encode_reply(encoder._SHAPES, value, proto, 1000) == encoder._BY_TYPE[proto](value)


def test_a_failed_allocation_raises_memory_error(allocation_hooks):
    calls = [
        (compiled.raise_sketch, (EMPTY, [5 << 6 | 1, 900 << 6 | 2])),
        (compiled.raise_sketch, (to_dense(EMPTY), [65] * 300)),
        (compiled.members_near, (compiled.ZSet((b"%d" % n, 1) for n in range(300)), 0, 300, WHOLE_MAP, None, False)),
        (compiled.decode_score, (12345.0,)),
    ]
    for function, given_args in calls:
        expected = function(*given_args)
        for fails in range(40):
            allocation_hooks.set_nomemory(fails, fails + 1)
            try:
                found = function(*given_args)
            except MemoryError:
                found = expected
            finally:
                allocation_hooks.remove_mem_hooks()
            assert found == expected
