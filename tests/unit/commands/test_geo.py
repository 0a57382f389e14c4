"""Geospatial search compared with a real Redis on random locations (so that no distances tie), plus edge cases of the
map.
"""

from __future__ import annotations

import math
from pathlib import Path
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.commands.registry import Context, lookup
from raftkv.fast import decode_score
from raftkv.geo import geohash, trigonometry
from raftkv.geo.geohash import EXACT, FAST, LATITUDES, LONGITUDES, Shape, Sphere
from raftkv.store.keyspace import Keyspace
from tests.differential.harness import Subject, redis_server
from tests.differential.resp import Connection
from tests.programs import needs

MEMBERS = 400
SEARCHES = 400

locations = st.tuples(st.floats(*LONGITUDES), st.floats(*LATITUDES))


def run(ctx: Context, *words: bytes | str | float) -> Any:
    argv = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return lookup(argv).function(ctx, argv)


def searches(rng: Random) -> list[list[bytes]]:
    """Return random GEOSEARCH commands that vary in center, size and ordering."""
    found = []
    for _ in range(SEARCHES):
        start = rng.choice(
            (f"FROMMEMBER {rng.randrange(MEMBERS)}", f"FROMLONLAT {rng.uniform(-180, 180)} {rng.uniform(-85, 85)}")
        )
        sides = [10 ** rng.uniform(0, 7.5) for _ in range(2)]
        area = rng.choice((f"BYRADIUS {sides[0]} m", f"BYBOX {sides[0]} {sides[1]} m"))
        order = rng.choice(("", "ASC", "DESC", "COUNT 5", "COUNT 7 ANY", "DESC COUNT 3"))
        found.append(f"GEOSEARCH k {start} {area} {order} WITHDIST WITHHASH WITHCOORD".encode().split())
    return found


@needs("redis-server")
@pytest.mark.parametrize("proto", [2, 3])
def test_search_results_and_order_match_redis(tmp_path: Path, proto: int) -> None:
    rng, ours = Random(proto), Subject(proto)
    words = [f"{rng.uniform(-180, 180)} {rng.uniform(-85, 85)} {number}" for number in range(MEMBERS)]
    commands = [f"GEOADD k {' '.join(words)}".encode().split(), b"ZRANGE k 0 -1 WITHSCORES".split(), *searches(rng)]
    with redis_server(tmp_path) as port:
        redis = Connection(port)
        redis.request([[b"HELLO", b"%d" % proto]])
        for argv, expected in zip(commands, redis.request(commands), strict=True):
            assert ours.run(argv) == expected, b" ".join(argv[:20])
        redis.close()


@settings(deadline=None)
@given(locations)
def test_location_round_trips_within_a_metre(place: tuple[float, float]) -> None:
    found = decode_score(geohash.encode_location(place))
    assert abs(found[0] - place[0]) < 6e-6
    assert abs(found[1] - place[1]) < 6e-6


@settings(deadline=None)
@given(locations, locations)
def test_fast_and_exact_distances_agree(one: tuple[float, float], other: tuple[float, float]) -> None:
    assert math.isclose(FAST.distance(one, other), EXACT.distance(one, other), rel_tol=1e-7, abs_tol=1e-6)


@settings(deadline=None)
@given(st.floats(-6.3, 6.3), st.floats(0, 1))
def test_deterministic_trigonometry_matches_the_math_module(angle: float, ratio: float) -> None:
    for found, expected in (
        (trigonometry.sin(angle), math.sin(angle)),
        (trigonometry.cos(angle), math.cos(angle)),
        (trigonometry.asin(ratio), math.asin(ratio)),
    ):
        assert abs(found - expected) <= 2 * math.ulp(expected) + 2**-90


@settings(deadline=None)
@given(locations, st.floats(0), st.floats(0), st.booleans(), st.sampled_from([FAST, EXACT]))
def test_any_area_has_cells(
    place: tuple[float, float], width: float, height: float, circle: bool, sphere: Sphere
) -> None:
    """This includes areas larger than the earth, whose bounds would take too long to compute exactly."""
    cells = list(Shape(place, 1609.34, width, width if circle else height, circle).cells(sphere))
    assert 1 <= len(cells) <= 9


def test_stored_results_do_not_depend_on_the_c_library(monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulate another C library, whose results differ in the last bit."""
    kept = []
    for wrong in (0.0, 2**-52):
        for name in ("sin", "cos", "asin"):
            right = getattr(math, name)
            monkeypatch.setattr(math, name, lambda x, right=right, wrong=wrong: right(x) * (1 + wrong))
        ctx, rng = Context(Keyspace()), Random(1)
        for number in range(100):
            run(ctx, "GEOADD", "k", rng.uniform(0, 9), rng.uniform(0, 9), number)
        for options in (("STOREDIST",), ("COUNT", 20), ()):
            assert run(ctx, "GEOSEARCHSTORE", "kept", "k", "FROMMEMBER", 5, "BYRADIUS", 600, "km", *options) >= 20
            kept.append(run(ctx, "ZRANGE", "kept", 0, -1, "WITHSCORES"))
    assert kept[:3] == kept[3:]


@settings(deadline=None)
@given(locations, st.floats(1, 1e7), st.booleans())
def test_locations_on_the_boundary_use_exact_math(place: tuple[float, float], radius: float, circle: bool) -> None:
    shape = Shape((2.35, 48.85), 1.0, radius, radius, circle)
    assert shape.contains(place) == (shape.distance_to(place, EXACT) is not None)
    distance = EXACT.distance(shape.center, place)
    assert Shape(shape.center, 1.0, distance, distance, circle=True).contains(place)
    assert not distance or not Shape(shape.center, 1.0, *[math.nextafter(distance, 0)] * 2, circle=True).contains(place)


@pytest.mark.parametrize("seed", range(20))
def test_score_bounds_exclude_no_location_of_a_shape(seed: int) -> None:
    rng, excluded = Random(seed), 0
    for _ in range(20):
        center = rng.choice([rng.uniform(-180, 180), 179.9, -180]), rng.choice([rng.uniform(-85, 85), 84.9, 0])
        width, height = (10 ** rng.uniform(-1, 6) for _ in range(2))
        shape = Shape(center, 1.0, width, width, True) if seed % 2 else Shape(center, 1.0, 2 * width, 2 * height, False)
        south, north, west, east = shape.score_bounds()
        up = (width if shape.circle else height) / 111_000
        across = width / 111_000 / math.cos(math.radians(center[1]))
        for _ in range(50):
            longitude = (center[0] + across * rng.uniform(-1.2, 1.2) + 180) % 360 - 180
            latitude = max(LATITUDES[0], min(center[1] + up * rng.uniform(-1.2, 1.2), LATITUDES[1]))
            bits = geohash.encode_location((longitude, latitude))
            if not (south <= bits & geohash.ROW_BITS <= north and west <= bits & geohash.COLUMN_BITS <= east):
                excluded += 1
                assert shape.distance_to(decode_score(bits), FAST) is None
    assert excluded
