"""Polygons as search areas. As in Valkey, edges are straight in longitude and latitude, and never wrap around the
antimeridian. Containment needs no trigonometry, so it is the same on every machine.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Final

from raftkv.errors import LimitError
from raftkv.fast.plain_numbers import STEPS
from raftkv.geo.geohash import EXACT, FAST, Sphere, cell_at, scores_of_cell

VERTICES_MAX: Final = 1000
EDGE_TESTS_MAX: Final = 10_000_000
"""The most tests of a location against an edge in one search. They take one to two seconds."""
_BANDS: Final = 64
"""The edges are sorted into this many bands of latitude, so that a location is tested against few of them."""
_RADIAN: Final = math.pi / 180.0


def _degrees_of(y: float, x: float) -> float:
    """Return ``atan2(y, x)`` in degrees, with deterministic trigonometry."""
    length = math.sqrt(x * x + y * y)
    if length == 0:
        return 0.0
    angle = EXACT.asin(min(abs(x), abs(y)) / length)  # the arcsine loses precision near 1
    if abs(y) > abs(x):
        angle = math.pi / 2 - angle
    return math.copysign(math.pi - angle if x < 0 else angle, y) / _RADIAN


def _centroid(vertices: Sequence[tuple[float, float]]) -> tuple[float, float]:
    """Return the location in the direction of the sum of the vertices' unit vectors."""
    x = y = z = 0.0
    for longitude, latitude in vertices:
        radius = EXACT.cos(latitude * _RADIAN)
        x += radius * EXACT.cos(longitude * _RADIAN)
        y += radius * EXACT.sin(longitude * _RADIAN)
        z += EXACT.sin(latitude * _RADIAN)
    return _degrees_of(y, x), _degrees_of(z, math.sqrt(x * x + y * y))


class Polygon:
    """A search area with the methods of :class:`raftkv.geo.geohash.Shape`. Distances are from its centroid."""

    def __init__(self, vertices: Sequence[tuple[float, float]]) -> None:
        self.center = _centroid(vertices)
        self.edge_tests = 0
        longitudes, latitudes = zip(*vertices, strict=True)
        self._west, self._east = min(longitudes), max(longitudes)
        self._south, self._north = min(latitudes), max(latitudes)
        self._bands: list[list[tuple[float, float, float, float]]] = [[] for _ in range(_BANDS + 1)]
        for one, other in zip(vertices, [vertices[-1], *vertices], strict=False):
            if one[1] != other[1]:
                first, last = sorted((self._band(one[1]), self._band(other[1])))
                for band in self._bands[first : last + 1]:
                    band.append((*one, *other))

    def _band(self, latitude: float) -> int:
        return int((latitude - self._south) / (self._north - self._south) * _BANDS)

    def contains(self, location: tuple[float, float]) -> bool:
        """Return whether a ray from the location to the east crosses an odd number of edges.

        Raises CommandError once the calls exceed :data:`EDGE_TESTS_MAX` together.
        """
        x, y = location
        if not (self._west <= x <= self._east and self._south <= y < self._north):
            return False
        edges = self._bands[self._band(y)]
        self.edge_tests += len(edges)
        if self.edge_tests > EDGE_TESTS_MAX:
            raise LimitError(
                f"BYPOLYGON needs more than {EDGE_TESTS_MAX} tests of a member against an edge, so nothing was done: "
                "simplify or split the polygon"
            )
        crossings = sum(x < (x2 - x1) * (y - y1) / (y2 - y1) + x1 for x1, y1, x2, y2 in edges if (y1 > y) != (y2 > y))
        return crossings % 2 == 1

    def distance_to(self, location: tuple[float, float], sphere: Sphere = FAST) -> float | None:
        """Return a location's distance from the centroid in metres, or None if it is outside the polygon."""
        return sphere.distance(self.center, location) if self.contains(location) else None

    def cells(self, _sphere: Sphere) -> Iterator[tuple[int, int]]:
        """Yield the score ranges of the smallest cells of which four by four cover the bounding box."""
        for steps in range(STEPS, 0, -1):
            bottom, left = cell_at((self._west, self._south), steps)
            top, right = cell_at((self._east, self._north), steps)
            if max(top - bottom, right - left) < 4:
                break
        for row in range(bottom, top + 1):
            for column in range(left, right + 1):
                yield scores_of_cell(steps, row, column)
