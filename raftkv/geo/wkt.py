"""Points and polygons in well-known text (WKT), and their vertices as exact vectors.

A vertex is a direction in space, given by three integers. A point (x, y) of the plane is the direction (x, y, 1), and a
location on the sphere is the direction from its center. Straight lines and great circles are then both planes through
the origin, so that :mod:`raftkv.geo.relations` treats them alike.
"""

from __future__ import annotations

import math
import re
import struct
from collections.abc import Sequence
from typing import Final, NamedTuple, TypeAlias

from raftkv.geo import trigonometry

Vertex: TypeAlias = tuple[int, int, int]

VERTICES_MAX: Final = 10_000
TEXT_BYTES_MAX: Final = 1024 * 1024

_NUMBER: Final = rb"[+-]?(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][+-]?[0-9]+)?"
_PAIR: Final = re.compile(rb"\s*(%b)\s+(%b)\s*" % (_NUMBER, _NUMBER))
_POINT: Final = re.compile(rb"POINT\s*\(([^(),]*)\)\s*")
_POLYGON: Final = re.compile(rb"POLYGON\s*\(\s*\([^()]*\)\s*(?:,\s*\([^()]*\)\s*)*\)\s*")
_RING: Final = re.compile(rb"\(([^()]*)\)")
_PLANAR: Final = struct.Struct("<2d")
_SPHERICAL: Final = struct.Struct("<4q")
"""The cosines and sines of the longitude and the latitude, in units of 2**-_BITS."""
_BITS: Final = 60
_RADIAN: Final = math.pi / 180.0
_MARGIN: Final = 1e-9
"""Exceeds the rounding errors of unit vectors."""
_CENTERING_ROUNDS: Final = 32


class InvalidShapeError(Exception):
    """A text is not a valid shape."""


class Figure(NamedTuple):
    """A point or a polygon, in the compact form that an index keeps."""

    rings: tuple[bytes, ...]
    """The packed vertices of the outer ring and then of each hole, without the closing ones. A point has one."""
    center: Vertex | None
    """On the sphere, a direction that is less than 90 degrees from every vertex. None in the plane."""
    box: bytes
    """Six doubles: the lowest and then the highest coordinates of any of its points in space."""

    @property
    def vertex_count(self) -> int:
        return sum(map(len, self.rings)) // (_PLANAR if self.center is None else _SPHERICAL).size

    def vertices(self) -> list[list[Vertex]]:
        """Return the vertices of each ring. Equal points have equal vertices."""
        if self.center is None:
            return [[_in_plane(x, y) for x, y in _PLANAR.iter_unpack(ring)] for ring in self.rings]
        return [[_on_sphere(*angles) for angles in _SPHERICAL.iter_unpack(ring)] for ring in self.rings]


BOX: Final = struct.Struct("<6d")


def parse(text: bytes, *, is_spherical: bool) -> Figure:
    """Parse a POINT or a POLYGON, without checking how its edges meet. Raises InvalidShapeError."""
    if len(text) > TEXT_BYTES_MAX or text.count(b",") >= VERTICES_MAX:
        raise InvalidShapeError(f"a shape has at most {VERTICES_MAX} vertices and {TEXT_BYTES_MAX} bytes; simplify it")
    if not text.startswith((b"POINT", b"POLYGON")):
        raise InvalidShapeError("unknown geometry type")
    is_point = _POINT.fullmatch(text) is not None
    if not (is_point or _POLYGON.fullmatch(text)):
        raise InvalidShapeError("expected POINT(x y) or POLYGON((x y, x y, ...), ...)")
    rings = [[_pair(part, is_spherical=is_spherical) for part in ring.split(b",")] for ring in _RING.findall(text)]
    if not is_spherical:
        xs, ys = zip(*[pair for ring in rings for pair in ring], strict=True)
        packed = [[_PLANAR.pack(*pair) for pair in ring] for ring in rings]
        figure = Figure((), None, BOX.pack(min(xs), min(ys), 0, max(xs), max(ys), 0))
    else:
        packed = [[_SPHERICAL.pack(*_angles(*pair)) for pair in ring] for ring in rings]
        figure = Figure((), *_cap([_on_sphere(*_SPHERICAL.unpack(item)) for ring in packed for item in ring]))
    return figure._replace(rings=tuple([b"".join(ring if is_point else _distinct(ring)) for ring in packed]))


def _pair(text: bytes, *, is_spherical: bool) -> tuple[float, float]:
    match = _PAIR.fullmatch(text)
    if match is None:
        raise InvalidShapeError("each vertex must be two numbers, as in POINT(1 2)")
    x, y = float(match[1]) + 0.0, float(match[2]) + 0.0  # without negative zeros
    if math.isinf(x) or math.isinf(y) or (is_spherical and abs(y) > 90):
        raise InvalidShapeError("invalid geometry: Geometry has point(s) with invalid coordinate(s)")
    return x, y


def _distinct(ring: list[bytes]) -> list[bytes]:
    kept = [vertex for vertex, following in zip(ring, [*ring[1:], ring[0]], strict=True) if vertex != following]
    if len(kept) < 3:
        raise InvalidShapeError("invalid geometry: Geometry has too few points")
    return kept


def _in_plane(x: float, y: float) -> Vertex:
    (x_top, x_bottom), (y_top, y_bottom) = x.as_integer_ratio(), y.as_integer_ratio()
    scale = max(x_bottom, y_bottom)  # both are powers of two
    return x_top * (scale // x_bottom), y_top * (scale // y_bottom), scale


def _angles(longitude: float, latitude: float) -> tuple[int, ...]:
    return (*_cos_sin(0 if abs(latitude) == 90 else math.remainder(longitude, 360)), *_cos_sin(latitude))


def _cos_sin(degrees: float) -> tuple[int, int]:
    angle = degrees * _RADIAN
    cos = 0 if abs(degrees) == 90 else trigonometry.cos(angle)
    sin = 0 if abs(degrees) == 180 else trigonometry.sin(angle)
    return round(cos * 2**_BITS), round(sin * 2**_BITS)


def _on_sphere(cos_longitude: int, sin_longitude: int, cos_latitude: int, sin_latitude: int) -> Vertex:
    # The products are not rounded, so that points of equal longitude are exactly on one great circle.
    return cos_latitude * cos_longitude, cos_latitude * sin_longitude, sin_latitude << _BITS


def _dot(a: Sequence[float], b: Sequence[float]) -> float:
    return a[0] * b[0] + a[1] * b[1] + a[2] * b[2]


def _cap(vertices: Sequence[Vertex]) -> tuple[Vertex, bytes]:
    """Return the center and the box of a spherical cap that holds the vertices, and so the polygon between them."""
    points = [tuple([item / 4**_BITS for item in vertex]) for vertex in vertices]
    middle = [(min(axis) + max(axis)) / 2 for axis in zip(*points, strict=True)]
    for _ in range(_CENTERING_ROUNDS):
        length = math.sqrt(_dot(middle, middle)) or 1
        x, y, z = center = [item / length for item in middle]
        cosine, farthest = min([(a * x + b * y + c * z, (a, b, c)) for a, b, c in points])
        if cosine > 1000 * _MARGIN:
            squares = [(a - x) * (a - x) + (b - y) * (b - y) + (c - z) * (c - z) for a, b, c in points]
            radius = math.sqrt(max(squares)) + _MARGIN
            box = BOX.pack(*[item - radius for item in center], *[item + radius for item in center])
            return (round(x * 2**40), round(y * 2**40), round(z * 2**40)), box
        # Gilbert's algorithm: the best center is the point of the convex hull that is nearest to the origin.
        way = [new - old for old, new in zip(middle, farthest, strict=True)]
        share = min(1, -_dot(middle, way) / (_dot(way, way) or 1))
        middle = [old + share * step for old, step in zip(middle, way, strict=True)]
    raise InvalidShapeError("a SPHERICAL polygon must fit well within a hemisphere; split it, or use FLAT")
