"""Geohash encoding of locations as sorted set scores, and the score ranges to search around a location.

A *cell* is one square of a ``2**steps`` by ``2**steps`` grid over the map. Its number interleaves the bits of its row
and column, so all members in a cell have scores in one contiguous range. With 26 steps the number is the score itself,
which a float holds exactly. A search picks a cell about as large as the search area, plus its eight neighbours.

Scores, results and result order must match Redis bit for bit, so each formula is evaluated in the same order as in
Redis 7.0 (geohash.c and geohash_helper.c).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from itertools import chain
from typing import Final, NamedTuple

from raftkv.fast import decode_score, interleave
from raftkv.fast.plain_numbers import EVEN_BITS, LATITUDES, LONGITUDES, STEPS
from raftkv.geo import trigonometry

_WEST: Final = LONGITUDES[0]
_SOUTH: Final = LATITUDES[0]
_WIDTH: Final = LONGITUDES[1] - _WEST
_HEIGHT: Final = LATITUDES[1] - _SOUTH
RADIUS_M: Final = 6372797.560856
UNITS: Final = {b"m": 1.0, b"km": 1000.0, b"ft": 0.3048, b"mi": 1609.34}
"""The metres in each unit of length."""
_MERCATOR_MAX_M: Final = 20037726.37
_MERCATOR_FRACTION, _MERCATOR_EXPONENT = math.frexp(_MERCATOR_MAX_M)
_RADIAN: Final = math.pi / 180.0
_BOUNDARY_MARGIN: Final = 1e-9
"""The relative distance from a shape's boundary within which containment is decided with exact math."""
_ESTIMATE_MARGIN: Final = 1e-7
"""Exceeds the relative error of a distance from NumPy, even near the antipode, where the arcsine magnifies it."""
_MARGIN_DEGREES: Final = 1e-5
_NARROW_DEGREES: Final = 5.0
"""Up to this difference in longitude, a parallel is less than 1% longer than the great circle."""
_NEIGHBOURS: Final = ((0, 0), (1, 0), (-1, 0), (0, 1), (0, -1), (1, 1), (1, -1), (-1, 1), (-1, -1))
"""The (north, east) offsets of a cell and its neighbours, in search order."""
ROW_BITS: Final = EVEN_BITS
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
        lat1, lat2 = one[1] * _RADIAN, other[1] * _RADIAN
        v = self.sin((other[0] * _RADIAN - one[0] * _RADIAN) / 2.0)
        if v == 0.0:
            return RADIUS_M * abs(lat2 - lat1)
        u = self.sin((lat2 - lat1) / 2.0)
        a = u * u + self.cos(lat1) * self.cos(lat2) * v * v
        return 2.0 * RADIUS_M * self.asin(1.0 if a > 1.0 else math.sqrt(a))


FAST: Final = Sphere(math.sin, math.cos, math.asin)
"""Uses the C library, whose last bit can vary between machines. For replies only."""
EXACT: Final = Sphere(trigonometry.sin, trigonometry.cos, trigonometry.asin)
"""Uses deterministic trigonometry, for stored results, which must be the same on all replicas."""


# ------------------------------------------------------------------ cells
def cell_at(
    location: tuple[float, float], steps: int = STEPS, latitudes: tuple[float, float] = LATITUDES
) -> tuple[int, int]:
    """Return the cell that contains a location, as its row from the south and its column from the west."""
    (longitude, latitude), (south, north), parts = location, latitudes, 1 << steps
    return int((latitude - south) / (north - south) * parts), int((longitude - _WEST) / _WIDTH * parts)


def scores_of_cell(steps: int, row: int, column: int) -> tuple[int, int]:
    """Return the half-open range of the scores of the members in a cell."""
    bits, shift = interleave(row, column), 2 * (STEPS - steps)
    return bits << shift, bits + 1 << shift


def _corner(row: int, column: int, parts: int) -> tuple[float, float]:
    """Return the longitude and latitude of a cell's south-west corner, in a grid with ``parts`` rows."""
    return _WEST + column / parts * _WIDTH, _SOUTH + row / parts * _HEIGHT


def encode_location(location: tuple[float, float], latitudes: tuple[float, float] = LATITUDES) -> int:
    """Return the score of a location."""
    return interleave(*cell_at(location, STEPS, latitudes))


# ------------------------------------------------------------------ searching
class Shape(NamedTuple):
    """A search area: a circle or an axis-aligned box around a center. Lengths are in units of ``unit`` metres."""

    center: tuple[float, float]
    unit: float
    width: float
    height: float
    """The height of the box. For a circle, both width and height are the radius."""
    circle: bool

    def distance_to(self, location: tuple[float, float], sphere: Sphere = FAST) -> float | None:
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

    def positions_inside(self, scores: Sequence[int]) -> list[int]:
        """Return the positions of the geohashes that are inside a circle. It is :meth:`contains` for many at once."""
        import numpy as np

        angles = np.fromiter(chain.from_iterable(map(decode_score, scores)), float).reshape(-1, 2) * _RADIAN
        longitude, latitude = self.center[0] * _RADIAN, self.center[1] * _RADIAN
        u, v = np.sin((angles[:, 1] - latitude) / 2), np.sin((angles[:, 0] - longitude) / 2)
        haversines = u * u + math.cos(latitude) * np.cos(angles[:, 1]) * v * v
        estimates, radius = 2 * RADIUS_M * np.arcsin(np.sqrt(np.minimum(haversines, 1))), self.width * self.unit
        is_inside = estimates < radius * (1 - _ESTIMATE_MARGIN)
        close = np.flatnonzero(~is_inside & (estimates <= radius * (1 + _ESTIMATE_MARGIN))).tolist()
        verdicts = {
            score: self.distance_to(decode_score(score), EXACT) is not None for score in {scores[at] for at in close}
        }
        return [*np.flatnonzero(is_inside).tolist(), *[at for at in close if verdicts[scores[at]]]]

    def _bounds(self, sphere: Sphere) -> tuple[float, float, float, float]:
        """Return the bounding box as (west, south, east, north)."""
        longitude, latitude = self.center
        height, width = (self.height, self.width) if self.circle else (self.height / 2, self.width / 2)
        height, width = self.unit * height, self.unit * width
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
        low = encode_location((longitude - across, latitude - up))
        high = encode_location((longitude + across, latitude + up))
        return low & ROW_BITS, high & ROW_BITS, low & COLUMN_BITS, high & COLUMN_BITS

    def covering_cells(self) -> list[tuple[int, int]]:
        """Return disjoint score ranges that cover a circle. Unlike :meth:`cells`, they miss nothing near the poles."""
        longitude, latitude = self.center
        up = min(self.width * self.unit / RADIUS_M / _RADIAN, 180) + _MARGIN_DEGREES
        widest = abs(latitude) + up
        across = min(up / EXACT.cos(widest * _RADIAN), 180) if widest < 90 else 180
        steps = min(max(math.frexp(_WIDTH / across)[1], 1), STEPS)  # a cell is between half and all of ``across`` wide
        parts = 1 << steps
        # Shifted by a whole map, because cell_at rounds towards zero.
        south, west = cell_at((longitude - across + _WIDTH, latitude - up), steps)
        north, east = cell_at((longitude + across + _WIDTH, latitude + up), steps)
        rows = range(max(south, 0), min(north + 1, parts))
        return sorted({scores_of_cell(steps, row, column % parts) for row in rows for column in range(west, east + 1)})

    def _steps(self) -> int:
        """Return the grid precision at which a cell is about as large as the shape."""
        width, height = self.width / 2, self.height / 2
        radius = (self.width if self.circle else math.sqrt(width * width + height * height)) * self.unit
        if radius == 0:
            return STEPS
        if not radius < _MERCATOR_MAX_M:
            return 1
        fraction, exponent = math.frexp(radius)
        doublings = _MERCATOR_EXPONENT - exponent + (fraction < _MERCATOR_FRACTION)  # until the radius spans the map
        latitude = abs(self.center[1])
        return min(max(doublings - 1 - (latitude > 66) - (latitude > 80), 1), STEPS)

    def cells(self, sphere: Sphere) -> list[tuple[int, int]]:
        """Return the half-open score ranges of the cells that may contain locations inside the shape.

        Neighbours wrap around the edges of the map. A center at the maximum latitude or longitude has a row or column
        just outside the grid, which is not wrapped.
        """
        steps = self._steps()
        row, column = cell_at(self.center, steps)
        west, south, east, north = self._bounds(sphere) if steps > 1 else _NO_BOUNDS
        parts = 1 << steps
        right, top = _corner((row + 1) % parts + 1, (column + 1) % parts + 1, parts)
        left, bottom = _corner((row - 1) % parts, (column - 1) % parts, parts)
        if top < north or bottom > south or right < east or left > west:  # the neighbours do not cover the shape
            steps, parts = steps - 1, parts // 2
            row, column = cell_at(self.center, steps)
        (left, bottom), (right, top) = _corner(row, column, parts), _corner(row + 1, column + 1, parts)
        # The middle, the next and the previous one. None stands for one that the shape does not reach.
        rows = (
            row,
            None if steps > 1 and top > north else (row + 1) % parts,
            None if steps > 1 and bottom < south else (row - 1) % parts,
        )
        columns = (
            column,
            None if steps > 1 and right > east else (column + 1) % parts,
            None if steps > 1 and left < west else (column - 1) % parts,
        )
        found: list[tuple[int, int]] = []
        for up, across in _NEIGHBOURS:
            if (y := rows[up]) is not None and (x := columns[across]) is not None:
                scores = scores_of_cell(steps, y, x)
                if len(found) < 2 or scores != found[-1]:  # on a tiny grid, two neighbours can be the same cell
                    found.append(scores)
        return found
