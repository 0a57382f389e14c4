"""Whether points and polygons meet or contain each other, in the plane or on the sphere.

Every decision is the sign of an integer expression in the vertices (:mod:`raftkv.geo.wkt`), so it is exact. Floats only
serve to skip distant edges. They are correctly rounded, and rounding preserves order, so they never skip a close one.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Iterator, Sequence
from enum import Enum, auto
from fractions import Fraction
from itertools import pairwise
from typing import Any, Final, NamedTuple, TypeAlias

from raftkv.geo.wkt import Figure, InvalidShapeError, Vertex

Spend: TypeAlias = Callable[[int], None]
"""Charges steps of about a microsecond, and raises an exception if there are too many."""
_Box: TypeAlias = tuple[float, float, float, float]
"""The lowest x and y, and the highest x and y."""

_EVERYWHERE: Final = (-math.inf, -math.inf, math.inf, math.inf)
_FANOUT: Final = 8
_VERTEX_STEPS: Final = 6
_EDGE_STEPS: Final = 3


class Place(Enum):
    """Where a point is, relative to a polygon."""

    INSIDE = auto()
    BOUNDARY = auto()
    OUTSIDE = auto()


class _Edge(NamedTuple):
    start: Vertex
    end: Vertex
    normal: Vertex
    ring: int
    number: int

    def has(self, point: Vertex) -> bool:
        """Return whether a point is on the edge, which includes its ends."""
        normal = self.normal
        return (
            _dot(normal, point) == 0
            and _dot(_cross(self.start, point), normal) >= 0
            and _dot(_cross(point, self.end), normal) >= 0
        )

    def contacts(self, other: _Edge) -> set[Vertex] | None:
        """Return the ends of either edge that are on the other, or None if the edges cross between their ends."""
        first, second = _dot(self.normal, other.start), _dot(self.normal, other.end)
        if (first > 0 and second > 0) or (first < 0 and second < 0):
            return set()
        third, fourth = _dot(other.normal, self.start), _dot(other.normal, self.end)
        if min(second, third) > 0 > max(first, fourth) or max(second, third) < 0 < min(first, fourth):
            return None
        return {*filter(self.has, other[:2]), *filter(other.has, self[:2])}


def _dot(a: Vertex, b: Vertex) -> int:
    return a[0] * b[0] + a[1] * b[1] + a[2] * b[2]


def _cross(a: Vertex, b: Vertex) -> Vertex:
    return a[1] * b[2] - a[2] * b[1], a[2] * b[0] - a[0] * b[2], a[0] * b[1] - a[1] * b[0]


class Polygon:
    """An outer ring and any number of holes, with a tree of boxes over the edges."""

    def __init__(self, figure: Figure, spend: Spend) -> None:
        self._spend: Spend = spend if figure.center is None else lambda steps: spend(2 * steps)  # longer integers
        self._spend(_VERTEX_STEPS * figure.vertex_count)
        self._axes: tuple[Vertex, Vertex, Vertex] = ((1, 0, 0), (0, 1, 0), (0, 0, 1))
        """The axes of the plane in which the boxes lie, and its normal. On the sphere it touches the center."""
        if (center := figure.center) is not None:
            across = _cross(center, (1, 0, 0) if abs(center[0]) < abs(center[2]) else (0, 0, 1))
            self._axes = across, _cross(center, across), center
        self.rings = [
            [_Edge(ring[at - 1], end, _cross(ring[at - 1], end), number, at) for at, end in enumerate(ring)]
            for number, ring in enumerate(figure.vertices())
        ]
        nodes: list[tuple[Any, ...]] = [(*self._box(edge), edge) for ring in self.rings for edge in ring]
        while len(nodes) > _FANOUT:
            groups = [nodes[start : start + _FANOUT] for start in range(0, len(nodes), _FANOUT)]
            sides = [[*zip(*group, strict=True)] for group in groups]
            nodes = [
                (min(s[0]), min(s[1]), max(s[2]), max(s[3]), group) for s, group in zip(sides, groups, strict=True)
            ]
        self._tree = nodes

    def _projected(self, point: Vertex) -> tuple[float, float] | None:
        """Return where a direction meets the plane of the boxes, or None if it points away."""
        across, up, normal = self._axes
        height = _dot(point, normal)
        return (_dot(point, across) / height, _dot(point, up) / height) if height > 0 else None

    def _box(self, edge: _Edge) -> _Box:
        one, other = self._projected(edge.start), self._projected(edge.end)
        if one is None or other is None:
            return _EVERYWHERE
        return min(one[0], other[0]), min(one[1], other[1]), max(one[0], other[0]), max(one[1], other[1])

    def _edges_in(self, box: _Box, skipped: Container[int]) -> list[_Edge]:
        """Return the edges whose boxes meet ``box``, except those of the rings ``skipped``."""
        west, south, east, north = box
        found, groups = [], [self._tree]
        for group in groups:
            for left, bottom, right, top, content in group:
                if left <= east and right >= west and bottom <= north and top >= south:
                    if type(content) is list:
                        groups.append(content)
                    elif content.ring not in skipped:
                        found.append(content)
        self._spend(_EDGE_STEPS * (1 + len(found)) + len(groups))
        return found

    def place_of(self, point: Vertex, skipped: Container[int] = ()) -> Place:
        """Locate a point by the number of edges that a ray from it crosses."""
        at = self._projected(point)
        if at is None:
            return Place.OUTSIDE
        ray, is_inside = _cross(point, self._axes[0]), False
        for edge in self._edges_in((*at, math.inf, at[1]), skipped):
            side = _dot(edge.normal, point)
            if side == 0 and edge.has(point):
                return Place.BOUNDARY
            rises = _dot(ray, edge.end) > 0
            if rises != (_dot(ray, edge.start) > 0) and rises == (side > 0):
                is_inside = not is_inside
        return Place.INSIDE if is_inside else Place.OUTSIDE

    def places_of(self, ring: Sequence[_Edge], skipped: Container[int] = ()) -> Iterator[Place]:
        """Yield each kind of place that another ring visits, at least once. A crossing is INSIDE and OUTSIDE."""
        yield self.place_of(ring[0].start, skipped)
        for edge in ring:
            stops: set[Vertex] = set()
            for other in self._edges_in(self._box(edge), skipped):
                contacts = edge.contacts(other)
                if contacts is None:
                    yield from Place
                    return
                stops |= contacts
            if stops:  # only at these points can the ring change sides
                yield Place.BOUNDARY
                for middle in self._middles(edge, stops):
                    yield self.place_of(middle, skipped)

    def _middles(self, edge: _Edge, stops: set[Vertex]) -> list[Vertex]:
        """Return a point of each part into which ``stops`` divide an edge."""
        self._spend(4 * _EDGE_STEPS * len(stops))

        def progress(point: Vertex) -> Fraction:
            done = _dot(_cross(edge.start, point), edge.normal)
            return Fraction(done, done + _dot(_cross(point, edge.end), edge.normal))

        path = [edge.start, *sorted(stops - {edge.start, edge.end}, key=progress), edge.end]
        return [(a[0] + b[0], a[1] + b[1], a[2] + b[2]) for a, b in pairwise(path)]

    def validate(self) -> None:
        """Raise InvalidShapeError unless the rings are simple, and the holes are apart and inside the outer ring."""
        touches: set[tuple[int, Vertex]] = set()
        for ring in self.rings:
            for edge in ring:
                if edge.normal == (0, 0, 0):  # vertices on the sphere that differ only below the rounding
                    raise InvalidShapeError("invalid geometry: Geometry has duplicate (consecutive) points")
                for other in self._edges_in(self._box(edge), range(edge.ring)):
                    is_apart = other.ring != edge.ring
                    if not is_apart and other.number <= edge.number:
                        continue
                    contacts = edge.contacts(other)
                    is_next = not is_apart and other.number - edge.number in (1, len(ring) - 1)
                    if contacts is None or len(contacts) > (is_apart or is_next):
                        fault = "spikes" if is_next else "invalid self-intersections"
                        raise InvalidShapeError(f"invalid geometry: Geometry has {fault}")
                    if is_apart:
                        touches.update([(number, point) for point in contacts for number in (edge.ring, other.ring)])
        for number, hole in enumerate(self.rings[1:], 1):
            if Place.OUTSIDE in self.places_of(hole, (number,)):
                raise InvalidShapeError(
                    "invalid geometry: Geometry has interior rings defined outside the outer boundary"
                )
        if _has_cycle(touches):
            raise InvalidShapeError("invalid geometry: Geometry has disconnected interior")


def _has_cycle(touches: set[tuple[int, Vertex]]) -> bool:
    """Return whether rings and the points at which they touch form a loop, which cuts off a part of the polygon."""
    parents: dict[object, object] = {}

    def root(node: object) -> object:
        while (parent := parents.get(node, node)) != node:
            parents[node] = parents.get(parent, parent)  # halves the path
            node = parents[node]
        return node

    for ring, point in touches:
        if root(ring) == root(point):
            return True
        parents[root(point)] = root(ring)
    return False


Geometry: TypeAlias = Polygon | Vertex


def geometry_of(figure: Figure, spend: Spend) -> Geometry:
    """Return a figure in the form that can be compared."""
    spend(_EDGE_STEPS)
    return figure.vertices()[0][0] if figure.vertex_count == 1 else Polygon(figure, spend)


def intersect(one: Geometry, other: Geometry) -> bool:
    """Return whether two shapes share a point. It is faster if ``one`` has more edges."""
    if not isinstance(one, Polygon):
        return other.place_of(one) is not Place.OUTSIDE if isinstance(other, Polygon) else one == other
    if not isinstance(other, Polygon):
        return intersect(other, one)
    return intersect(one.rings[0][0].start, other) or any(
        place is not Place.OUTSIDE for ring in other.rings for place in one.places_of(ring)
    )


def contains(outer: Geometry, inner: Geometry) -> bool:
    """Return whether no point of ``inner`` is outside ``outer``, and some point is not on its boundary.

    As in Redis, a point contains nothing, not even itself.
    """
    if not isinstance(outer, Polygon):
        return False
    if not isinstance(inner, Polygon):
        return outer.place_of(inner) is Place.INSIDE
    if any(Place.OUTSIDE in outer.places_of(ring) for ring in inner.rings):
        return False
    # The boundary of inner enters no hole, so inner covers each hole either wholly or not at all.
    return not any(
        Place.INSIDE in inner.places_of(hole)
        or {*inner.places_of(hole, range(1, len(inner.rings)))} == {Place.BOUNDARY}
        for hole in outer.rings[1:]
    )
