"""The GEO and GEOSHAPE fields of search indexes."""

from __future__ import annotations

import math
from random import Random

import pytest

from raftkv.errors import CommandError
from raftkv.fast import decode_score
from raftkv.geo.geohash import EXACT, FAST
from raftkv.geo.wkt import VERTICES_MAX
from raftkv.indexes.fields.base import InvalidValueError
from raftkv.indexes.fields.geo import GeoIndex
from raftkv.indexes.fields.shapes import ShapeIndex
from raftkv.indexes.schema import Field
from raftkv.work import JSON_COMMAND, WorkBudget
from tests.repetition import soak_after
from tests.unit.commands.json_nodes import Node

RELATIONS = ("WITHIN", "CONTAINS", "INTERSECTS", "DISJOINT")
SQUARE = "(0 0,0 6,6 6,6 0,0 0)"


def filled(index, texts):
    for number, text in enumerate(texts):
        index.set_values(b"%d" % number, index.read({b"f": text.encode()}))
    return index


def locations(*texts):
    return filled(GeoIndex(Field(b"f", b"f", "GEO", None)), texts)


def shapes(*texts, coordinates="FLAT"):
    return filled(ShapeIndex(Field(b"f", b"f", "GEOSHAPE", None, coordinates=coordinates)), texts)


def related(index, text, keys=None):
    """Return the numbers of the shapes in each relation to ``text``."""
    found = [index.related(relation, text.encode(), keys, WorkBudget(JSON_COMMAND, None)) for relation in RELATIONS]
    return [b"".join(sorted(keys)).decode() for keys in found]


@pytest.mark.parametrize("seed", soak_after(1, range(20)))
def test_a_circle_has_the_locations_that_a_scan_finds(seed):
    rng = Random(seed)

    def location():
        x, y = rng.choice([(0, 0), (180, 10), (-180, 10), (20, 85), (-70, -84), (13, 52), (180, 85.05)])
        reach = 10 ** rng.uniform(-5, 2.3)
        x, y = x + rng.uniform(-reach, reach), y + rng.uniform(-reach, reach)
        return max(-180, min(x, 180)), max(-85.05112878, min(y, 85.05112878))

    index = locations(*["{!r},{!r}".format(*location()) for _ in range(300)])
    points = {b"%d" % number: decode_score(index.values_of(b"%d" % number)[0]) for number in range(300)}
    for _ in range(150):
        center, radius = location(), 10 ** rng.uniform(0, 7.5)
        expected = {key for key, point in points.items() if FAST.distance(center, point) <= radius}
        assert index.within(*center, radius, "m", None, WorkBudget(JSON_COMMAND, None)) == expected
        some = {*rng.sample(sorted(points), 20)}
        assert index.within(*center, radius, "m", some, WorkBudget(JSON_COMMAND, None)) == expected & some


def test_the_edge_of_a_circle_is_decided_to_the_last_bit():
    index = locations("13.4,52.5")
    distance = EXACT.distance((2.35, 48.85), decode_score(index.values_of(b"0")[0]))
    assert index.within(2.35, 48.85, distance, "m", None, WorkBudget(JSON_COMMAND, None)) == {b"0"}
    assert not index.within(2.35, 48.85, math.nextafter(distance, 0), "m", None, WorkBudget(JSON_COMMAND, None))


def test_a_small_circle_does_not_read_distant_locations():
    index, work = locations(*[f"{number / 10},0" for number in range(1000)]), WorkBudget(JSON_COMMAND, None)
    assert index.within(50, 0, 12, "KM", None, work) == {b"499", b"500", b"501"}
    assert work.spent < 320


def test_the_forms_of_a_location():
    index = locations("1,2", "1 2", "1, 2", "1e0,+2", "1,")
    assert index.within(1, 2, 1, "m", None, WorkBudget(JSON_COMMAND, None)) == {b"0", b"1", b"2", b"3"}
    for text in (" 1,2", "1 ,2", "1,2 ", "1,2,3", "", "1", "a,b", "1;2"):
        with pytest.raises(InvalidValueError, match=r"^Invalid geo string$"):
            locations(text)
    with pytest.raises(InvalidValueError, match=r"^Invalid geo coordinates: 1\.000000, 86\.000000$"):
        locations("1,86")


@pytest.mark.parametrize(
    ("circle", "fault"),
    [((1, 2, 0, "m"), "radius"), ((181, 2, 1, "m"), "lat/lon"), ((1, 91, 1, "m"), "lat/lon"), ((1, 2, 1, "x"), "unit")],
)
def test_an_invalid_circle(circle, fault):
    with pytest.raises(CommandError, match=f"Invalid GeoFilter {fault}$"):
        locations().within(*circle, None, WorkBudget(JSON_COMMAND, None))


@pytest.mark.parametrize("coordinates", ["FLAT", "SPHERICAL"])
def test_boundaries_intersect_but_do_not_contain_points(coordinates):
    texts = ["POINT(0 0)", "POINT(0 2)", "POINT(2 2)", "POLYGON((0 0,0 5,5 5,5 0,0 0))"]
    others = ["POLYGON((0 0,0 2,2 2,2 0,0 0))", "POLYGON((5 0,5 5,7 5,7 0,5 0))", "POINT(2 5.001)", "POINT(9 9)"]
    index = shapes(*texts, *others, coordinates=coordinates)
    assert [related(index, text) for text in texts] == [
        ["", "", "034", "12567"],
        ["", "", "134", "02567"],
        ["", "3", "234", "01567"],
        # On the sphere, the northern edge bulges beyond latitude 5.001.
        ["234", "3", "012345", "67"] if coordinates == "FLAT" else ["2346", "3", "0123456", "7"],
    ]
    assert related(index, texts[3], {b"2", b"7", b"other"}) == ["2", "", "2", "7"]


def test_holes_are_outside():
    hole = "(2 2,2 4,4 4,4 2,2 2)"
    around = "(1 1,1 5,5 5,5 1,1 1)"
    index = shapes("POINT(3 3)", f"POLYGON({hole})", f"POLYGON({around})", f"POLYGON({around},{hole})", "POINT(1 3)")
    assert related(index, f"POLYGON({SQUARE},{hole})") == ["34", "", "1234", "0"]


def test_an_edge_between_two_corners_of_a_notch_is_outside():
    index = shapes("POLYGON((0 0,0 6,6 6,0 0))", "POLYGON((0 0,3 3,6 0,0 0))")
    assert related(index, "POLYGON((0 0,0 6,3 3,6 6,6 0,0 0))") == ["1", "", "01", ""]


def test_spherical_polygons_span_the_antimeridian_and_the_poles():
    index = shapes(
        "POINT(180 0)", "POINT(-180 1)", "POINT(0 0)", "POINT(33 90)", "POINT(0 -90)", coordinates="SPHERICAL"
    )
    assert related(index, "POLYGON((170 -5,170 5,-170 5,-170 -5,170 -5))")[0] == "01"
    assert related(index, "POLYGON((0 60,120 60,-120 60,0 60))")[0] == "3"


def test_a_spherical_polygon_may_reach_beyond_the_hemisphere_of_another():
    index = shapes("POLYGON((0 0,150 1,150 -1,0 0))", "POLYGON((20 0,170 1,170 -1,20 0))", coordinates="SPHERICAL")
    assert related(index, "POLYGON((5 -5,5 5,9 5,9 -5,5 -5))") == ["", "", "0", "1"]


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("LINESTRING(0 0,1 1)", "unknown geometry type"),
        ("point(1 2)", "unknown geometry type"),
        ("POINT(1 2 3)", "two numbers"),
        ("POINT(1,2)", "expected POINT"),
        ("POINT(1e999 2)", "invalid coordinate"),
        ("POLYGON((0 0,1 1,0 0))", "too few points"),
        ("POLYGON((0 0,1 1,2 2,0 0))", "spikes"),
        ("POLYGON((0 0,5 5,0 5,5 0,0 0))", "self-intersections"),
        (f"POLYGON({SQUARE},(7 7,8 7,8 8,7 7))", "outside the outer boundary"),
        (f"POLYGON({SQUARE},(5 5,0 5,2 0,5 5))", "disconnected interior"),
        pytest.param(f"POLYGON(({'0 0,' * VERTICES_MAX}0 0))", "at most 10000 vertices", id="long"),
    ],
)
def test_an_invalid_shape_is_neither_indexed_nor_searched_for(text, fault):
    with pytest.raises(InvalidValueError, match=fault):
        shapes(text)
    with pytest.raises(CommandError, match=f"Error querying geoshape index: .*{fault}"):
        related(shapes(), text)


def test_a_spherical_polygon_must_fit_in_a_hemisphere():
    shapes("POLYGON((-80 -70,-80 70,80 70,80 -70))", "POLYGON((0 1,120 1,-120 1))", coordinates="SPHERICAL")
    with pytest.raises(InvalidValueError, match="hemisphere"):
        shapes("POLYGON((0 0,120 0,-120 0,0 0))", coordinates="SPHERICAL")


def test_checking_a_polygon_takes_bounded_work():
    teeth = ",".join([f"{number} 0,{number + 900} 900" for number in range(400)])
    with pytest.raises(InvalidValueError, match="too many edges"):
        shapes(f"POLYGON(({teeth},2000 -1,0 -1))")


def test_removed_values_leave_no_memory_behind():
    for index in (shapes("POINT(1 2)", f"POLYGON({SQUARE})"), locations("1,2", "3,4")):
        assert index.memory > 0
        index.set_values(b"0", ())
        index.set_values(b"1", ())
        assert index.memory == 0


@pytest.mark.parametrize(("kind", "text"), [("GEO", "{},1"), ("GEOSHAPE", "POINT({} 1)")])
def test_json_documents_sort_by_the_text_of_a_place(kind, text):
    node = Node()
    node(f"FT.CREATE idx ON JSON SCHEMA $.p AS p {kind} SORTABLE")
    node.store("a", {"p": text.format(2)})
    node.store("b", {"p": text.format(1)})
    assert node("FT.SEARCH idx * SORTBY p NOCONTENT").resp2 == [2, b"b", b"a"]
    assert node("FT.AGGREGATE idx * SORTBY 1 @p MAX 1").resp2 == [2, {b"p": text.format(1).encode()}]
