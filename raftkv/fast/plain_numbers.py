"""Conversions of integers and geohashes for command handlers, in Python. ``numbers.c`` has them in C."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

LONGITUDES: Final = (-180.0, 180.0)
LATITUDES: Final = (-85.05112878, 85.05112878)
"""The latitude limits of a square Mercator map."""
STEPS: Final = 26
"""The bits of each coordinate in a score."""
_PARTS: Final = 1 << STEPS
EVEN_BITS: Final = 0x5555555555555555
_32_BITS: Final = (1 << 32) - 1
_64_BITS: Final = (1 << 64) - 1


def parse_decimal(parser: Callable[..., int], /, *args: Any, **named: Any) -> int:
    """Call ``parser``. The C version returns the number itself if the first of at most two positional arguments is a
    canonical decimal of up to 18 digits, and there are no named ones.
    """
    return parser(*args, **named)


def interleave(even: int, odd: int, /) -> int:
    """Return the number whose even and odd bits are the low 32 bits of the arguments."""
    # Reading binary digits in base 4 inserts a zero before each.
    return int(f"{even & _32_BITS:b}", 4) | int(f"{odd & _32_BITS:b}", 4) << 1


def _middle_of(number: int, low: float, high: float) -> float:
    size = high - low
    return min(((low + number / _PARTS * size) + (low + (number + 1) / _PARTS * size)) / 2, high)


def decode_score(score: float, /) -> tuple[float, float]:
    """Decode a score into the (longitude, latitude) of its cell's center. Any float is accepted and converted
    as in C.
    """
    digits = f"{int(score) & _64_BITS if abs(score) < 1 << 64 else 1 << 63:064b}"
    return _middle_of(int(digits[::2], 2), *LONGITUDES), _middle_of(int(digits[1::2], 2), *LATITUDES)


def within_bounds(rows: list[tuple[bytes, float]], south: int, north: int, west: int, east: int, /) -> list[int]:
    """Return the positions of the members whose scores are geohashes within the bounds.

    ``south`` and ``north`` limit a score with its odd bits cleared, ``west`` and ``east`` with its even bits cleared.
    """
    return [
        at
        for at, (_, score) in enumerate(rows)
        if 0 <= score < 1 << 63 and south <= int(score) & EVEN_BITS <= north and west <= int(score) & ~EVEN_BITS <= east
    ]
