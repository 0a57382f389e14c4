"""Deterministic sine, cosine and arcsine, which give the same result on every machine.

The C library's results can differ in the last bit between versions and processors. These functions use fixed-point
integers with far more precision than a float, and round once. ``raftkv/fast/trigonometry.c`` must agree in every bit.
"""

from __future__ import annotations

import math
from functools import lru_cache
from typing import Final

_BITS: Final = 96
_ONE: Final = 1 << _BITS


def _fixed(x: float) -> int:
    numerator, denominator = x.as_integer_ratio()
    return (numerator << _BITS) // denominator


def _series(term: int, x: int, first: int) -> int:
    """Sum an alternating Taylor series. Each term is the previous one times -x**2 / (n * (n + 1)), for n = first, first
    + 2, ...
    """
    square, found = x * x >> _BITS, 0
    while term:
        found += term
        term = -(term * square >> _BITS) // (first * (first + 1))
        first += 2
    return found


def _sin(x: int) -> int:
    return _series(x, x, 2)


def _cos(x: int) -> int:
    return _series(_ONE, x, 1)


def sin(x: float) -> float:
    """Return the sine of an angle between -2 pi and 2 pi."""
    return _sin(_fixed(x)) / _ONE


@lru_cache(maxsize=16)  # a search repeatedly needs the cosine of its center's latitude
def cos(x: float) -> float:
    """Return the cosine of an angle between -2 pi and 2 pi."""
    return _cos(_fixed(x)) / _ONE


def asin(y: float) -> float:
    """Return the arcsine of a number between 0 and 1."""
    if y == 1:
        return math.pi / 2
    # The C library's result is accurate to about 53 bits, and one Newton step doubles that.
    angle = _fixed(math.asin(y))
    return (angle + (_fixed(y) - _sin(angle) << _BITS) // _cos(angle)) / _ONE
