"""Exact arithmetic for counters. A sum must not depend on the order of its terms, so only the result is rounded."""

from __future__ import annotations

import math
import re
from decimal import Decimal
from fractions import Fraction
from typing import Final, TypeAlias

Figure: TypeAlias = int | Fraction

_DECIMAL: Final = re.compile(rb"([+-]?)(\d*)(?:\.(\d*))?(?:[eE]([+-]?\d{1,4}))?\Z")
_DIGITS_MAX: Final = 4000
"""Longer strings are not treated as numbers. CPython refuses to convert more than 4300 digits."""
_PACKED_DIGITS_MAX: Final = 4300
"""The longest integer that :func:`unpacked` can read, in this release and in earlier ones."""
_PACKED_LIMIT: Final[int] = 10**_PACKED_DIGITS_MAX


def of_text(text: bytes) -> Figure | None:
    """Parse a decimal string. Return None if it is not a number or its exponent is out of range."""
    if len(text) > _DIGITS_MAX:
        return None
    if text.isdigit():
        return int(text)
    found = _DECIMAL.match(text)
    if found is None or not (found[2] or found[3]):
        return None
    sign, whole, part, exponent = found[1], found[2], found[3] or b"", int(found[4] or 0) - len(found[3] or b"")
    digits = int(whole + part) * (-1 if sign == b"-" else 1)
    if not digits:
        return 0
    if abs(exponent) > _PACKED_DIGITS_MAX:
        return None
    return digits * 10**exponent if exponent >= 0 else _whole(Fraction(digits, 10**-exponent))


def _whole(figure: Fraction) -> Figure:
    return figure.numerator if figure.denominator == 1 else figure


def to_text(figure: Figure) -> bytes:
    """Format a number as Redis does, in decimal without trailing zeros. The number must be a finite decimal
    fraction.
    """
    if figure.denominator == 1:
        return b"%d" % figure.numerator if can_pack(figure) else str(Decimal(figure.numerator)).encode()
    places = figure.denominator.bit_length()  # at least as many as it has twos or fives
    # Decimal converts integers of any length; str() refuses long ones.
    digits = str(Decimal(abs(figure.numerator) * 10**places // figure.denominator)).rjust(places + 1, "0")
    return f"{'-' * (figure < 0)}{digits[:-places]}.{digits[-places:].rstrip('0')}".encode()


def of_score(score: float) -> Figure | None:
    """Return the exact value of a score, or None if the score is infinite."""
    return _whole(Fraction(score)) if math.isfinite(score) else None


def to_score(figure: Figure) -> float:
    """Round an exact number to the nearest float score."""
    try:
        return float(figure)
    except OverflowError:
        return math.inf if figure > 0 else -math.inf


def can_pack(figure: Figure) -> bool:
    """Return whether :func:`packed` can encode the number. A command whose sum is too long overwrites the value
    instead.
    """
    return abs(figure.numerator) < _PACKED_LIMIT and figure.denominator < _PACKED_LIMIT


def packed(figure: Figure) -> str:
    """Encode a number for the log and the wire."""
    return str(figure)


def unpacked(text: str) -> Figure:
    """Decode the result of :func:`packed`."""
    return _whole(Fraction(text)) if "/" in text else int(text)
