"""Exact arithmetic for counters. A sum must not depend on the order of its terms, so only the result is rounded."""

from __future__ import annotations

import math
import re
from decimal import Decimal
from fractions import Fraction
from typing import Final, TypeAlias

ExactNumber: TypeAlias = int | Fraction

_DECIMAL: Final = re.compile(rb"([+-]?)(\d*)(?:\.(\d*))?(?:[eE]([+-]?\d{1,4}))?\Z")
_DIGITS_MAX: Final = 4000
"""Longer strings are not treated as numbers. CPython refuses to convert more than 4300 digits."""
_PACKED_DIGITS_MAX: Final = 4300
"""The longest integer that :func:`unpacked` can read, in this release and in earlier ones."""
_PACKED_LIMIT: Final[int] = 10**_PACKED_DIGITS_MAX


def from_text(text: bytes) -> ExactNumber | None:
    """Parse a decimal string. Return None if it is not a number or its exponent is out of range."""
    if len(text) > _DIGITS_MAX:
        return None
    if text.isdigit():
        return int(text)
    match = _DECIMAL.match(text)
    if match is None or not (match[2] or match[3]):
        return None
    sign, whole, part, exponent = match[1], match[2], match[3] or b"", int(match[4] or 0) - len(match[3] or b"")
    digits = int(whole + part) * (-1 if sign == b"-" else 1)
    if not digits:
        return 0
    if abs(exponent) > _PACKED_DIGITS_MAX:
        return None
    return digits * 10**exponent if exponent >= 0 else _simplify(Fraction(digits, 10**-exponent))


def _simplify(number: Fraction) -> ExactNumber:
    return number.numerator if number.denominator == 1 else number


def to_text(number: ExactNumber) -> bytes:
    """Format a number as Redis does, in decimal without trailing zeros. The number must be a finite decimal
    fraction.
    """
    if number.denominator == 1:
        return b"%d" % number.numerator if can_pack(number) else str(Decimal(number.numerator)).encode()
    # Enough decimal places: the denominator has no more factors of 2, or of 5, than it has bits.
    places = number.denominator.bit_length()
    # Decimal converts integers of any length; str() refuses long ones.
    digits = str(Decimal(abs(number.numerator) * 10**places // number.denominator)).rjust(places + 1, "0")
    return f"{'-' * (number < 0)}{digits[:-places]}.{digits[-places:].rstrip('0')}".encode()


def from_score(score: float) -> ExactNumber | None:
    """Return the exact value of a score, or None if the score is infinite."""
    return _simplify(Fraction(score)) if math.isfinite(score) else None


def to_score(number: ExactNumber) -> float:
    """Round an exact number to the nearest float score."""
    try:
        return float(number)
    except OverflowError:
        return math.inf if number > 0 else -math.inf


def can_pack(number: ExactNumber) -> bool:
    """Return whether :func:`packed` can encode the number.

    If a counter's total has too many digits, the increment is replicated as an overwrite instead.
    """
    return abs(number.numerator) < _PACKED_LIMIT and number.denominator < _PACKED_LIMIT


def packed(number: ExactNumber) -> str:
    """Encode a number for the log and the wire."""
    return str(number)


def unpacked(text: str) -> ExactNumber:
    """Decode the result of :func:`packed`."""
    return _simplify(Fraction(text)) if "/" in text else int(text)
