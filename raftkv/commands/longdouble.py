"""Emulates x87 80-bit floats with integers, for INCRBYFLOAT, HINCRBYFLOAT and INCREX.

Redis computes these in C's ``long double`` and prints ``%.17Lf`` without trailing zeros, so 0.1 + 0.2 gives 0.3
rather than the 0.30000000000000004 of 64-bit floats. Python has no portable equivalent, and replicas on different
platforms must agree to the last digit. A number here is therefore a pair of integers, rounded to a 64-bit significand
(to nearest, ties to even) wherever the C code rounds. The exponent range is checked. Subnormal numbers are not
emulated, because ``%.17Lf`` prints them as 0.
"""

from __future__ import annotations

import re
from fractions import Fraction
from functools import partial
from typing import Final, NamedTuple

from raftkv.commands.args import NOT_A_FLOAT
from raftkv.errors import CommandError

_SIGNIFICAND_BITS: Final = 64
_EXPONENT_MAX: Final = 16384
"""A finite value is below 2**16384."""
_EXPONENT_MIN: Final = -16445
"""The smallest subnormal number is 2**-16445."""
_TEXT_MAX: Final = 5 * 1024
"""Redis refuses longer numbers (MAX_LONG_DOUBLE_CHARS)."""
_DECIMAL_EXPONENT_MAX: Final = 20_000
"""The decimal exponent beyond which any text within _TEXT_MAX overflows or underflows, so 10**exponent is not
computed.
"""
_BINARY_EXPONENT_MAX: Final = 80_000
"""The corresponding limit for the binary exponent of hexadecimal text."""
_FRACTION_DIGITS: Final = 17
_UNITS: Final = 10**_FRACTION_DIGITS
_POWERS: Final = tuple(10**digits for digits in range(40))
"""The denominators of the decimals that are too short to be out of range."""
_INT_DIGITS: Final = 4000
"""The most decimal digits converted at once. CPython rejects more than 4300, and numbers here have up to 5119."""
_INT_LIMIT: Final = 10**_INT_DIGITS

_MINUS: Final = ord("-")
_NOT_FINITE: Final = "increment would produce NaN or Infinity"

_DECIMAL = re.compile(rb"([+-]?)([0-9]*)(?:\.([0-9]*))?(?:[eE]([+-]?[0-9]+))?\Z")
_HEX = re.compile(rb"([+-]?)0[xX]([0-9a-fA-F]*)(?:\.([0-9a-fA-F]*))?(?:[pP]([+-]?[0-9]+))?\Z")
_INFINITY = re.compile(rb"([+-]?)inf(?:inity)?\Z", re.IGNORECASE)


class Number(NamedTuple):
    """The value ``significand * 2**exponent``. The significand is signed and fits in 64 bits, ignoring
    trailing zeros.
    """

    significand: int
    exponent: int


_number: Final = partial(tuple.__new__, Number)
"""Creates a Number from a pair, in half the time."""
ZERO: Final = Number(0, 0)
MAX: Final = Fraction((1 << _SIGNIFICAND_BITS) - 1 << _EXPONENT_MAX - _SIGNIFICAND_BITS)
"""The largest finite value."""


# -------------------------------------------------------------------- text to number
def parse(raw: bytes, message: str = NOT_A_FLOAT) -> Number | None:
    """Parse and round a number. Return None for either infinity, since a sum involving infinity is never stored.

    Raises CommandError(message) for malformed text, NaN, overflow and underflow to zero.
    """
    if len(raw) < len(_POWERS):
        whole, _, part = raw.removeprefix(b"-").partition(b".")
        if (digits := whole + part).isdigit() and (mantissa := int(digits)):
            number = rounded(mantissa, _POWERS[len(part)])
            return _number((-number[0], number[1])) if raw[0] == _MINUS else number
    elif len(raw) >= _TEXT_MAX:
        raise CommandError(message)
    found = _DECIMAL.match(raw)
    if found is not None and (found.group(2) or found.group(3)):
        sign, whole, part, exponent_raw = found.groups(b"")
        exponent = _parse_exponent(exponent_raw, _DECIMAL_EXPONENT_MAX) - len(part)
        mantissa = _parse_digits(whole + part)
        if abs(exponent) > _DECIMAL_EXPONENT_MAX + _TEXT_MAX and mantissa:
            raise CommandError(message)
        number = rounded(mantissa * 10**exponent, 1) if exponent >= 0 else rounded(mantissa, 10**-exponent)
        return _checked(number, message, negative=sign == b"-")
    found = _HEX.match(raw)
    if found is not None and (found.group(2) or found.group(3)):
        sign, whole, part, exponent_raw = found.groups(b"")
        exponent = _parse_exponent(exponent_raw, _BINARY_EXPONENT_MAX) - 4 * len(part)
        significand, shift = rounded(int(whole + part, 16), 1)
        return _checked(Number(significand, shift + exponent), message, negative=sign == b"-")
    if _INFINITY.match(raw) is None:
        raise CommandError(message)
    return None


def _parse_exponent(raw: bytes, limit: int) -> int:
    """Parse an exponent, clamping its magnitude to ``2 * limit``, which is certainly out of range."""
    if not raw:
        return 0
    digits = raw.lstrip(b"+-0")
    size = int(digits or b"0") if len(digits) < 8 else 2 * limit
    size = min(size, 2 * limit)
    return -size if raw.startswith(b"-") else size


def _parse_digits(digits: bytes) -> int:
    """Return ``int(digits)`` for any length up to _TEXT_MAX."""
    if len(digits) <= _INT_DIGITS:
        return int(digits)
    return int(digits[:-_INT_DIGITS]) * _INT_LIMIT + int(digits[-_INT_DIGITS:])


def _checked(number: Number, message: str, *, negative: bool) -> Number:
    """Apply the sign to ``number``. Raises CommandError(message) if the number is out of range."""
    significand, exponent = number
    if not significand:
        return ZERO
    power = significand.bit_length() + exponent
    if not _EXPONENT_MIN < power <= _EXPONENT_MAX:
        raise CommandError(message)
    return Number(-significand, exponent) if negative else number


# -------------------------------------------------------------------- arithmetic
def rounded(numerator: int, denominator: int) -> Number:
    """Return the Number nearest to ``numerator / denominator``, ties to even. The numerator must not be negative."""
    # The shift that leaves 64 or 65 bits in the quotient.
    shift = _SIGNIFICAND_BITS - numerator.bit_length() + denominator.bit_length()
    if denominator == 1 and shift > 0:
        return _number((numerator, 0))
    if shift >= 0:
        numerator <<= shift
    else:
        denominator <<= -shift
    quotient, rest = divmod(numerator, denominator)
    if quotient.bit_length() > _SIGNIFICAND_BITS:
        # One bit too many: round using that bit and the remainder below it.
        shift -= 1
        quotient, odd = quotient >> 1, quotient & 1
        quotient += odd and (rest > 0 or quotient & 1)
    else:
        twice = 2 * rest
        quotient += twice > denominator or (twice == denominator and quotient & 1)
    return _number((quotient, -shift))


def to_fraction(number: Number) -> Fraction:
    """Return the exact value of a number."""
    return number.significand * Fraction(2) ** number.exponent


def from_fraction(value: Fraction) -> Number:
    """Return the Number nearest to ``value``, which may be beyond :data:`MAX`."""
    significand, exponent = rounded(abs(value.numerator), value.denominator)
    return Number(-significand if value < 0 else significand, exponent)


def add(a: Number | None, b: Number | None) -> Number:
    """Return the rounded sum. Raises CommandError if the sum is not finite."""
    if a is None or b is None:
        raise CommandError(_NOT_FINITE)
    (high, exponent), (low, low_exponent) = (a, b) if a[1] > b[1] else (b, a)
    total = (high << exponent - low_exponent) + low
    significand, exponent = abs(total), low_exponent
    if (excess := significand.bit_length() - _SIGNIFICAND_BITS) > 0:
        significand, exponent = _nearest(significand, excess), exponent + excess
    if significand.bit_length() + exponent > _EXPONENT_MAX:
        raise CommandError(_NOT_FINITE)
    return _number((-significand if total < 0 else significand, exponent))


# -------------------------------------------------------------------- number to text
def format_number(number: Number) -> bytes:
    """Format a number like ``%.17Lf``, without trailing zeros."""
    significand, exponent = number
    if exponent >= 0:
        whole, part = abs(significand) << exponent, 0
    else:
        whole, part = divmod(_nearest(abs(significand) * _UNITS, -exponent), _UNITS)
    text = b"%d" % whole if whole < _INT_LIMIT else _long_decimal(whole)
    if part:
        text = (b"%b.%017d" % (text, part)).rstrip(b"0")
    return b"-" + text if significand < 0 and (whole or part) else text


def _nearest(value: int, bits: int) -> int:
    """Return ``value / 2**bits`` rounded to nearest, ties to even."""
    return value + (1 << bits - 1) - 1 + (value >> bits & 1) >> bits


def _long_decimal(whole: int) -> bytes:
    """Format a number of up to 4933 digits. CPython refuses to do so in one piece."""
    high, low = divmod(whole, _INT_LIMIT)
    return f"{high}{low:0{_INT_DIGITS}d}".encode()
