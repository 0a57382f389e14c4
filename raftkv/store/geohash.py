"""Geohash encoding of locations as sorted set scores, and the score ranges to search around a location.

A *cell* is one square of a ``2**steps`` by ``2**steps`` grid over the map. Its number interleaves the bits of its row
and column, so all members in a cell have scores in one contiguous range. With 26 steps the number is the score itself,
which a float holds exactly. A search picks a cell about as large as the search area, plus its eight neighbours.

Scores, results and result order must match Redis bit for bit, so each formula is evaluated in the same order as in
Redis 7.0 (geohash.c and geohash_helper.c).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from raftkv.store import trigonometry

LONGITUDES: Final = (-180.0, 180.0)
LATITUDES: Final = (-85.05112878, 85.05112878)
"""The latitude limits of a square Mercator map."""
STEPS: Final = 26
RADIUS_M: Final = 6372797.560856
_MERCATOR_MAX_M: Final = 20037726.37
_RADIAN: Final = math.pi / 180.0
_PARTS: Final = 1 << STEPS
_BOUNDARY_MARGIN: Final = 1e-9
"""The relative distance from a shape's boundary within which containment is decided with exact math."""
_MARGIN_DEGREES: Final = 1e-5
_NARROW_DEGREES: Final = 5.0
"""Up to this difference in longitude, a parallel is less than 1% longer than the great circle."""
_NEIGHBOURS: Final = ((0, 0), (1, 0), (-1, 0), (0, 1), (0, -1), (1, 1), (1, -1), (-1, 1), (-1, -1))
"""The (north, east) offsets of a cell and its neighbours, in search order."""
ROW_BITS: Final = 0x5555555555555555
COLUMN_BITS: Final = ROW_BITS << 1
WHOLE_MAP: Final = (0, ROW_BITS, 0, COLUMN_BITS)

_NO_BOUNDS: Final = (math.nan,) * 4
"""NaN bounds, for which every comparison is false, so that no cell is excluded."""

Function = Callable[[float], float]


class Sphere(NamedTuple):
    """Computes great-circle distances with a given set of trigonometric functions."""

    sin: Function
    cos: Function
    asin: Function

    def distance(self, one: tuple[float, float], other: tuple[float, float]) -> float:
        """Return the distance in metres between two (longitude, latitude) pairs, by the haversine formula."""
        (lon1, lat1), (lon2, lat2) = one, other
        lon1, lat1, lon2, lat2 = lon1 * _RADIAN, lat1 * _RADIAN, lon2 * _RADIAN, lat2 * _RADIAN
        v = self.sin((lon2 - lon1) / 2)
        if v == 0.0:
            return RADIUS_M * abs(lat2 - lat1)
        u = self.sin((lat2 - lat1) / 2)
        a = u * u + self.cos(lat1) * self.cos(lat2) * v * v
        return 2.0 * RADIUS_M * self.asin(min(math.sqrt(a), 1.0))


FAST: Final = Sphere(math.sin, math.cos, math.asin)
"""Uses the C library, whose last bit can vary between machines. For replies only."""
EXACT: Final = Sphere(trigonometry.sin, trigonometry.cos, trigonometry.asin)
"""Uses deterministic trigonometry, for stored results, which must be the same on all replicas."""


# ------------------------------------------------------------------ cells
def _spread(number: int) -> int:
    """Insert a zero before each bit of ``number``, by reading its binary digits in base 4."""
    return int(f"{number:b}", 4)


class Cell(NamedTuple):
    """A cell of the geohash grid. Rows count from the south and columns from the west."""

    steps: int
    row: int
    column: int

    @property
    def bits(self) -> int:
        """The cell's geohash: the interleaved bits of its row and column."""
        return _spread(self.row) | _spread(self.column) << 1

    @property
    def scores(self) -> tuple[int, int]:
        """The half-open range of the scores of members in this cell."""
        shift = 2 * (STEPS - self.steps)
        low = self.bits << shift
        return low, low + (1 << shift)

    def neighbour(self, north: int, east: int) -> Cell:
        """Return the cell that is ``north`` rows and ``east`` columns away, wrapping around the edges of the map.

        A location at the maximum latitude or longitude has a row or column just outside the grid. Such a row is left as
        it is if ``north`` is 0, and such a column if ``east`` is 0.
        """
        last = (1 << self.steps) - 1
        row, column = self.row + north & last, self.column + east & last
        return Cell(self.steps, row if north else self.row, column if east else self.column)

    @property
    def borders(self) -> tuple[float, float, float, float]:
        """The cell's bounds as (west, south, east, north)."""
        parts = 1 << self.steps
        (west, east), (south, north) = LONGITUDES, LATITUDES
        return (
            west + self.column / parts * (east - west),
            south + self.row / parts * (north - south),
            west + (self.column + 1) / parts * (east - west),
            south + (self.row + 1) / parts * (north - south),
        )


def cell_at(location: tuple[float, float], steps: int = STEPS, latitudes: tuple[float, float] = LATITUDES) -> Cell:
    """Return the cell that contains a location."""
    (longitude, latitude), (west, east), (south, north) = location, LONGITUDES, latitudes
    row = (latitude - south) / (north - south) * (1 << steps)
    column = (longitude - west) / (east - west) * (1 << steps)
    return Cell(steps, int(row), int(column))


def decode_score(score: float) -> tuple[float, float]:
    """Decode a score into the (longitude, latitude) of its cell's center. Any float is accepted and converted
    as in C.
    """
    bits = int(score) & (1 << 64) - 1 if abs(score) < 1 << 64 else 1 << 63
    digits = f"{bits:064b}"
    column, row = int(digits[::2], 2), int(digits[1::2], 2)
    (west, east), (south, north) = LONGITUDES, LATITUDES
    wide, high = east - west, north - south
    longitude = ((west + column / _PARTS * wide) + (west + (column + 1) / _PARTS * wide)) / 2
    latitude = ((south + row / _PARTS * high) + (south + (row + 1) / _PARTS * high)) / 2
    return (longitude, latitude) if bits >> 2 * STEPS == 0 else (min(longitude, east), min(latitude, north))


# ------------------------------------------------------------------ searching
class Shape(NamedTuple):
    """A search area: a circle or an axis-aligned box around a center. Lengths are in units of ``unit`` metres."""

    center: tuple[float, float]
    unit: float
    width: float
    height: float
    """The height of the box. For a circle, both width and height are the radius."""
    circle: bool

    def distance_to(self, location: tuple[float, float], sphere: Sphere) -> float | None:
        """Return a location's distance from the center in metres, or None if it is outside the shape."""
        if self.circle:
            distance = sphere.distance(self.center, location)
            return None if distance > self.width * self.unit else distance
        (longitude, latitude), (_, other_latitude) = self.center, location
        if RADIUS_M * abs(latitude * _RADIAN - other_latitude * _RADIAN) > self.height * self.unit / 2:
            return None
        if sphere.distance(location, (longitude, other_latitude)) > self.width * self.unit / 2:
            return None
        return sphere.distance(self.center, location)

    def contains(self, location: tuple[float, float]) -> bool:
        """Return whether a location is inside the search area, with the same result on every machine. The slower,
        exactly reproducible arithmetic is used only for locations near the boundary.
        """
        inner, outer = (
            self._replace(width=self.width * scale, height=self.height * scale)
            for scale in (1 - _BOUNDARY_MARGIN, 1 + _BOUNDARY_MARGIN)
        )
        if inner.distance_to(location, FAST) is not None:
            return True
        return outer.distance_to(location, FAST) is not None and self.distance_to(location, EXACT) is not None

    def _bounds(self, sphere: Sphere) -> tuple[float, float, float, float]:
        """Return the bounding box as (west, south, east, north)."""
        longitude, latitude = self.center
        height, width = (self.unit * (side if self.circle else side / 2) for side in (self.height, self.width))
        up = height / RADIUS_M / _RADIAN
        widest = latitude - up if latitude < 0 else latitude + up
        across = width / RADIUS_M / sphere.cos(widest * _RADIAN) / _RADIAN
        return longitude - across, latitude - up, longitude + across, latitude + up

    def score_bounds(self) -> tuple[int, int, int, int]:
        """Return the ranges of ``score & ROW_BITS`` and ``score & COLUMN_BITS`` outside which no location is in the shape.

        They have a margin, so rounding cannot matter. They cover the whole map for a wide shape or one at its edge.
        """
        longitude, latitude = self.center
        scale = 1.01 * self.unit / RADIUS_M / _RADIAN / (1 if self.circle else 2)
        up = self.height * scale + _MARGIN_DEGREES
        if not abs(latitude) + up < LATITUDES[1]:
            return WHOLE_MAP
        across = self.width * scale / math.cos((abs(latitude) + up) * _RADIAN) + _MARGIN_DEGREES
        if not (across < _NARROW_DEGREES and abs(longitude) + across < LONGITUDES[1]):
            return WHOLE_MAP
        low, high = cell_at((longitude - across, latitude - up)), cell_at((longitude + across, latitude + up))
        return _spread(low.row), _spread(high.row), _spread(low.column) << 1, _spread(high.column) << 1

    def _steps(self) -> int:
        """Return the grid precision at which a cell is about as large as the shape."""
        width, height = self.width / 2, self.height / 2
        radius = (self.width if self.circle else math.sqrt(width * width + height * height)) * self.unit
        if radius == 0:
            return STEPS
        steps = -1
        while radius < _MERCATOR_MAX_M:
            radius *= 2
            steps += 1
        latitude = abs(self.center[1])
        return min(max(steps - (latitude > 66) - (latitude > 80), 1), STEPS)

    def cells(self, sphere: Sphere) -> Iterator[Cell]:
        """Yield the cells that may contain locations inside the shape."""
        middle = cell_at(self.center, self._steps())
        west, south, east, north = self._bounds(sphere) if middle.steps > 1 else _NO_BOUNDS
        above, below = middle.neighbour(1, 1).borders, middle.neighbour(-1, -1).borders
        if middle.steps > 1 and (above[3] < north or below[1] > south or above[2] < east or below[0] > west):
            middle = cell_at(self.center, middle.steps - 1)
        center_borders, before = middle.borders, None
        for up, right in _NEIGHBOURS:
            useless = (
                (up < 0 and center_borders[1] < south)
                or (up > 0 and center_borders[3] > north)
                or (right < 0 and center_borders[0] < west)
                or (right > 0 and center_borders[2] > east)
            )
            if (useless and middle.steps >= 2) or (cell := middle.neighbour(up, right)) == before:
                continue
            yield cell
            before = cell if (up, right) != (0, 0) else None
