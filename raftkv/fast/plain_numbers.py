"""Conversions of integers and geohashes for command handlers, in Python. ``numbers.c`` and ``geo.c`` have them in C."""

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


def members_near(
    zset: Any, start: int, stop: int, bounds: tuple[int, int, int, int], _shape: Any, _is_exact: bool, /
) -> list[tuple[bytes, float, Any, int]]:
    """Return (member, score, distance, rank) for the members of a span whose scores are geohashes within the bounds.

    The first two bounds limit a score with its odd bits cleared, and the others with its even bits cleared. A distance
    of None leaves it to the caller whether the member is in the area. Given a :class:`raftkv.geo.geohash.Shape`, the C
    version does that only near the boundary. It omits the members outside, and measures those inside, with
    deterministic trigonometry if ``_is_exact``.
    """
    south, north, west, east = bounds
    return [
        (member, score, None, rank)
        for rank, (member, score) in enumerate(zset.slice(start, stop), start)
        if 0 <= score < 1 << 63 and south <= int(score) & EVEN_BITS <= north and west <= int(score) & ~EVEN_BITS <= east
    ]


def sum_counters(count: int, sources: list[tuple[bytes | bytearray, int]], /) -> bytes:
    """Return the weighted sum of arrays of ``count`` unsigned 32-bit counters. Raises OverflowError if it has no such form.

    The C version requires that the absolute weights add up to less than 2**31.
    """
    import numpy as np

    sums = np.zeros(count, np.int64 if sum(abs(weight) for _, weight in sources) < 2**31 else object)
    for counters, weight in sources:
        sums += np.frombuffer(counters, "<u4").astype(sums.dtype) * weight
    if sums.min() < 0 or sums.max() >> 32:
        raise OverflowError("a counter is out of range")
    return sums.astype("<u4").tobytes()
