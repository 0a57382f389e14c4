"""The numbers and other values that a query shares with the options of its command."""

from __future__ import annotations

import math
from typing import Final

from raftkv.commands.args import INT64_MAX, INT64_MIN, parse_float, parse_int, printable_arg
from raftkv.commands.search import query_tree as tree
from raftkv.errors import CommandError, RefusedError, module_error
from raftkv.indexes.schema import parse_number

_UNITS: Final = (b"m", b"km", b"mi", b"ft")


def unsupported(what: str) -> CommandError:
    """Return the error for a feature of Redis' search that raftkv lacks."""
    return RefusedError(f"raftkv does not support {what}")


def parse_integer(word: bytes, message: str, *, low: int = INT64_MIN, high: int = INT64_MAX) -> int:
    """Parse a whole number. The error begins with ``message`` instead of ERR."""
    try:
        return parse_int(word, low=low, high=high)
    except CommandError:
        raise module_error(message) from None


def parse_double(word: bytes, what: str) -> float:
    """Parse a number. A decimal one that is too large is infinite."""
    try:
        return number if (number := parse_number(word)) is not None else parse_float(word)
    except CommandError:
        raise module_error(f"Bad {what}: {printable_arg(word)}") from None


def parse_range(name: bytes, low: bytes, high: bytes) -> tree.Range:
    """Parse the bounds of a numeric range. A bound that starts with ``(`` is exclusive."""
    bounds, is_empty = [], False
    for word, inward, what in ((low, math.inf, "lower range"), (high, -math.inf, "upper range")):
        number = parse_double(word.removeprefix(b"("), what)
        bounds.append(math.nextafter(number, inward) if word.startswith(b"(") else number)
        is_empty |= word.startswith(b"(") and number == inward  # no number lies beyond infinity
    least, most = (math.inf, -math.inf) if is_empty else bounds
    return tree.Range(name, least, most, (low, high))


def parse_radius(name: bytes, longitude: bytes, latitude: bytes, radius: bytes, unit: bytes) -> tree.GeoRadius:
    """Parse a circle on the earth."""
    x, y, size = [parse_double(word, "GeoFilter number") for word in (longitude, latitude, radius)]
    circle = tree.GeoRadius(name, x, y, size, printable_arg(unit.lower()))
    if unit.lower() not in _UNITS:
        raise module_error(f"Invalid GeoFilter unit '{printable_arg(unit)}'; use m, km, mi or ft")
    if not (abs(circle.longitude) <= 180 and abs(circle.latitude) <= 90):
        raise module_error("Invalid GeoFilter lat/lon")
    if circle.radius <= 0:
        raise module_error("Invalid GeoFilter radius")
    return circle
