"""Argument parsing, with the same limits and error messages as Redis."""

from __future__ import annotations

import math
import re
from types import MethodType
from typing import Final, Protocol, cast

from raftkv.errors import CommandError
from raftkv.fast import FORM, parse_decimal

INT64_MIN: Final = -(2**63)
INT64_MAX: Final = 2**63 - 1
STRING_BYTES_MAX: Final = 512 * 1024 * 1024
"""The maximum length of a string value, equal to the default ``proto-max-bulk-len`` of Redis."""

NOT_AN_INTEGER: Final = "value is not an integer or out of range"
NOT_A_FLOAT: Final = "value is not a valid float"

_SMALL_INTEGERS: Final = {b"%d" % number: number for number in range(-128, 1025)}
_ZERO: Final = ord("0")
_INFINITIES: Final = {b"inf": math.inf, b"+inf": math.inf, b"-inf": -math.inf}
_INTEGER = re.compile(rb"(?:0|-?[1-9][0-9]{0,18})\Z")
_FLOAT = re.compile(
    rb"[+-]?(?:(?:([0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]+)?)|inf(?:inity)?|0[xX].*)\Z", re.IGNORECASE
)
_HEX_FLOAT = re.compile(rb"[+-]?0x(?:([0-9a-f]+\.?[0-9a-f]*|\.[0-9a-f]+))(?:p[+-]?[0-9]+)?\Z", re.IGNORECASE)


_SHOWN_BYTES_MAX: Final = 128


def printable_arg(word: bytes) -> str:
    """Format an argument for an error message like C's ``%.128s``: at most 128 bytes, up to the first NUL."""
    return word[:_SHOWN_BYTES_MAX].partition(b"\0")[0].decode("utf-8", "replace")


def syntax_error() -> CommandError:
    return CommandError("syntax error")


def wrong_arity(argv: list[bytes]) -> CommandError:
    """Return the error for a number of arguments that the declared arity cannot exclude."""
    return CommandError(f"wrong number of arguments for '{argv[0].decode().lower()}' command")


class _IntParser(Protocol):
    def __call__(self, raw: bytes, message: str = ..., *, low: int = ..., high: int = ...) -> int: ...


def _parse_int(raw: bytes, message: str = NOT_AN_INTEGER, *, low: int = INT64_MIN, high: int = INT64_MAX) -> int:
    """Parse a signed 64-bit decimal like Redis' ``string2ll``, which rejects ``+``, spaces and leading zeros.

    Raises CommandError(message) if the text is malformed or the value is outside ``low..high``.
    """
    value = _SMALL_INTEGERS.get(raw) if len(raw) < 5 else None
    if value is None:
        if not (len(raw) < 20 and raw.isdigit() and raw[0] != _ZERO) and _INTEGER.match(raw) is None:
            raise CommandError(message)
        value = int(raw)
    if not low <= value <= high:
        raise CommandError(message)
    return value


parse_int: Final = cast("_IntParser", MethodType(parse_decimal, _parse_int)) if FORM == "c" else _parse_int
"""Like :func:`_parse_int`, which the C version calls only for uncommon text and to check limits."""


def parse_float(raw: bytes, message: str = NOT_A_FLOAT) -> float:
    """Parse a C double: decimal, hexadecimal or ``inf``, optionally signed. NaN and spaces are rejected.

    Raises CommandError(message) for invalid text, and also on overflow to infinity or underflow to zero (C's ERANGE).
    """
    if len(raw) < 30:  # too short to overflow or underflow without an exponent
        if raw.removeprefix(b"-").replace(b".", b"", 1).isdigit():
            return float(raw)
        if raw in _INFINITIES:
            return _INFINITIES[raw]
    found = _FLOAT.match(raw)
    if found is None:
        raise CommandError(message)
    digits = found.group(1)
    if digits is None:
        return _parse_special_float(raw, message)
    value = float(raw)
    if math.isinf(value) or (value == 0 and digits.strip(b"0.")):
        raise CommandError(message)
    return value


def _parse_special_float(raw: bytes, message: str) -> float:
    """Parse an infinity or a hexadecimal float."""
    if b"x" not in raw and b"X" not in raw:
        return float(raw)
    found = _HEX_FLOAT.match(raw)
    if found is None:
        raise CommandError(message)
    try:
        value = float.fromhex(raw.decode("ascii"))
    except OverflowError:
        raise CommandError(message) from None
    if value == 0 and found.group(1).strip(b"0."):
        raise CommandError(message)
    return value


def format_float(value: float) -> bytes:
    """Format a double like Redis 7.0: ``%.17g``, with integers printed without a fraction or exponent."""
    if math.isinf(value):
        return b"inf" if value > 0 else b"-inf"
    if value == int(value) and abs(value) < 1e17:
        return b"-0" if value == 0 and math.copysign(1.0, value) < 0 else b"%d" % int(value)
    return b"%.17g" % value


_SECONDS_MAX: Final = INT64_MAX // 1000


def invalid_expire(name: str) -> CommandError:
    """Return the error for an expiry time that is not positive or overflows 64 bits in milliseconds."""
    return CommandError(f"invalid expire time in '{name}' command")


def parse_expiry(raw: bytes, option: bytes, now_ms: int, name: str) -> int:
    """Convert the value of an EX, PX, EXAT or PXAT ``option`` to milliseconds since the epoch.

    ``name`` is the lower-case command name for the error message. Raises CommandError unless the value is positive.
    """
    value = parse_int(raw)
    seconds = option[:1] == b"E"
    if value <= 0 or (seconds and value > _SECONDS_MAX):
        raise invalid_expire(name)
    at_ms = value * 1000 if seconds else value
    if len(option) == 2:
        at_ms += now_ms
    if at_ms > INT64_MAX:
        raise invalid_expire(name)
    return at_ms


def parse_mpop(argv: list[bytes], first: bytes, last: bytes) -> tuple[list[bytes], bool, int]:
    """Parse the arguments of LMPOP or ZMPOP into (keys, whether to pop from the end named ``first``, count)."""
    end = parse_int(argv[1], "numkeys should be greater than 0", low=1) + 2
    if end >= len(argv) or argv[end].upper() not in (first, last):
        raise syntax_error()
    options, count = argv[end + 1 :], 1
    if options:
        if len(options) < 2 or options[0].upper() != b"COUNT":
            raise syntax_error()
        count = parse_int(options[1], "count should be greater than 0", low=1)
        if len(options) > 2:
            raise syntax_error()
    return argv[2:end], argv[end].upper() == first, count
