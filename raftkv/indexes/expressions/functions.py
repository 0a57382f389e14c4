"""The functions and arithmetic operators. Each takes the work budget and its evaluated arguments."""

from __future__ import annotations

import math
import operator
import re
from collections.abc import Callable
from decimal import ROUND_HALF_EVEN, Context, Decimal
from itertools import islice
from typing import Final, NamedTuple

from raftkv.documents import powers
from raftkv.errors import module_error
from raftkv.geo.geohash import EXACT
from raftkv.indexes.expressions import dates
from raftkv.indexes.expressions.values import Value, shown, size_of, to_number, to_string
from raftkv.indexes.tokens import fold
from raftkv.work import BYTES_PER_UNIT, WorkBudget

SPLIT_ITEMS_MAX: Final = 1024
_DIGITS: Final = Context(prec=25, rounding=ROUND_HALF_EVEN, Emin=-999, Emax=999, clamp=0, traps=[])
_LN_2: Final = _DIGITS.ln(2)
_SERIES_STEPS: Final = 40
"""The cost of a logarithm, an exponential or a distance."""
_DATE_STEPS: Final = 3
_SECONDS_MAX: Final = 2.0**55
_FORMAT_ITEM: Final = re.compile(rb"(%.?)", re.DOTALL)
_LOCATION: Final = re.compile(rb"\s*([^\s,]+)[\s,]+([^\s,]+)\s*")


class Function(NamedTuple):
    """An implementation, and how many arguments it takes."""

    call: Callable[..., Value]
    fewest: int = 1
    most: int = 1


# ------------------------------------------------------------------ numbers
def _divide(left: float, right: float) -> float:
    return left / right if right else left * math.copysign(math.inf, right)


def _remainder(left: float, right: float) -> float:
    return math.fmod(left, right) if right and math.isfinite(left) else math.nan  # fmod never rounds


def _power(base: float, exponent: float) -> float:
    if math.isfinite(base) and math.isfinite(exponent):
        return powers.power(base, exponent)
    return math.pow(base, exponent)  # Python defines these cases itself


ARITHMETIC: Final[dict[bytes, Callable[[float, float], float]]] = {
    b"+": operator.add,
    b"-": operator.sub,
    b"*": operator.mul,
    b"/": _divide,
    b"%": _remainder,
    b"^": _power,
}


def _mathematical(compute: Callable[[float], float | Decimal], steps: int = 0) -> Function:
    def call(work: WorkBudget, value: Value) -> Value:
        work.spend(steps)
        number = to_number(value)
        return math.nan if number is None else float(compute(number))

    return Function(call)


def _ln(number: float) -> Decimal:
    return _DIGITS.ln(_DIGITS.create_decimal_from_float(number))


def _to_number(_work: WorkBudget, value: Value) -> Value:
    number = to_number(value)
    if number is None:
        raise module_error(f"to_number: cannot convert string '{shown(to_string(value))}'")
    return float(number)


# ------------------------------------------------------------------ strings
def _string(work: WorkBudget, function: str, value: Value) -> bytes:
    if not isinstance(value, bytes):
        raise module_error(f"Invalid type for {function}. Expected string")
    work.spend(len(value) // BYTES_PER_UNIT)
    return value


def _change_case(convert: Callable[[bytes], bytes]) -> Function:
    return Function(lambda work, value: convert(_string(work, "", value)) if isinstance(value, bytes) else None)


def _substr(work: WorkBudget, value: Value, offset: Value, length: Value) -> Value:
    text = _string(work, "substr", value)
    if not (isinstance(offset, float) and isinstance(length, float) and math.isfinite(offset + length)):
        raise module_error("Invalid type for substr. Expected numbers as the offset and length")
    start, count = int(offset), int(length)
    start = min(max(start + len(text) if start < 0 else start, 0), len(text))
    return text[start : max(len(text) + count, start) if count < 0 else start + count]


def _format(work: WorkBudget, pattern: Value, *values: Value) -> Value:
    pattern = _string(work, "format", pattern)
    work.spend(pattern.count(b"%") + sum(map(size_of, values)) // BYTES_PER_UNIT)
    pieces, rest = _FORMAT_ITEM.split(pattern), [*reversed(values)]
    for at in range(1, len(pieces), 2):
        if pieces[at] == b"%%":
            pieces[at] = b"%"
        elif pieces[at] == b"%":
            raise module_error("Bad format string!")
        elif not rest:
            raise module_error("Not enough arguments for format")
        elif pieces[at] != b"%s":
            raise module_error("Unknown format specifier passed")
        else:
            pieces[at] = b"(null)" if (value := rest.pop()) is None else to_string(value)
    return b"".join(pieces)


def _split(work: WorkBudget, value: Value, separators: Value = b",", padding: Value = b" ") -> Value:
    text, separators, padding = (_string(work, "split", item) for item in (value, separators, padding))
    first, padding = separators[:1], bytes(sorted({*padding}))
    pieces = text.translate(bytes.maketrans(separators, first * len(separators))) if separators[1:] else text
    work.spend(pieces.count(first) // 4 if first else 0)
    stripped = [piece.strip(padding) for piece in (pieces.split(first) if first else [text])]
    return [*islice(filter(None, stripped), SPLIT_ITEMS_MAX)]


def _startswith(work: WorkBudget, value: Value, prefix: Value) -> Value:
    return float(_string(work, "startswith", value).startswith(_string(work, "startswith", prefix)))


def _contains(work: WorkBudget, value: Value, part: Value) -> Value:
    """Count the occurrences of a part, which may overlap."""
    text, part = _string(work, "contains", value), _string(work, "contains", part)
    if not part:
        return len(text) + 1.0
    count, at = 0.0, -1
    while (at := text.find(part, at + 1)) >= 0:
        work.spend(1 + len(part) // BYTES_PER_UNIT)
        count += 1
    return count


# ------------------------------------------------------------------ times and places
def _seconds(value: Value) -> int | None:
    number = to_number(value)
    return int(number) if number is not None and abs(number) < _SECONDS_MAX else None


def _of_time(compute: Callable[[int], int]) -> Function:
    def call(work: WorkBudget, value: Value) -> Value:
        work.spend(_DATE_STEPS)
        seconds = _seconds(value)
        return None if seconds is None or seconds < 0 else float(compute(seconds))

    return Function(call)


def _timefmt(work: WorkBudget, value: Value, pattern: Value = b"%FT%TZ") -> Value:
    pattern, seconds = _string(work, "timefmt", pattern), _seconds(value)
    work.spend(6 * _DATE_STEPS + 2 * len(pattern))
    return None if seconds is None else dates.format_time(seconds, pattern) or None


def _parsetime(work: WorkBudget, value: Value, pattern: Value) -> Value:
    text, pattern = _string(work, "parsetime", value), _string(work, "parsetime", pattern)
    work.spend(_DATE_STEPS + 2 * len(pattern))
    seconds = dates.parse_time(text, pattern)
    return None if seconds is None else float(seconds)


def _geodistance(work: WorkBudget, *values: Value) -> Value:
    """Return the metres between two locations, each a string or a longitude and a latitude."""
    work.spend(_SERIES_STEPS)
    parts: list[Value] = []
    for value in values:
        found = _LOCATION.fullmatch(value) if isinstance(value, bytes) and len(value) <= 128 else None
        parts += found.groups() if found else [value]
    numbers = [number for number in map(to_number, parts) if number is not None and abs(number) <= 360]
    if len(parts) != 4 or len(numbers) != 4:
        raise module_error("Invalid geo string")
    if max(abs(numbers[1]), abs(numbers[3])) > 90:
        return math.nan
    return math.floor(EXACT.distance((numbers[0], numbers[1]), (numbers[2], numbers[3])) * 100 + 0.5) / 100


FUNCTIONS: Final = {
    b"abs": _mathematical(abs),
    b"ceil": _mathematical(lambda number: math.ceil(number) if math.isfinite(number) else number),
    b"floor": _mathematical(lambda number: math.floor(number) if math.isfinite(number) else number),
    b"sqrt": _mathematical(lambda number: math.sqrt(number) if number >= 0 else math.nan),  # correctly rounded
    b"log": _mathematical(_ln, _SERIES_STEPS),
    b"log2": _mathematical(lambda number: _DIGITS.divide(_ln(number), _LN_2), _SERIES_STEPS),
    b"exp": _mathematical(lambda number: _DIGITS.exp(_DIGITS.create_decimal_from_float(number)), _SERIES_STEPS),
    b"to_number": Function(_to_number),
    b"to_str": Function(lambda _work, value: to_string(value)),
    b"upper": _change_case(bytes.upper),
    b"lower": _change_case(fold),
    b"strlen": Function(lambda work, value: float(len(_string(work, "strlen", value)))),
    b"substr": Function(_substr, 3, 3),
    b"format": Function(_format, 1, 65_535),
    b"split": Function(_split, 1, 3),
    b"startswith": Function(_startswith, 2, 2),
    b"contains": Function(_contains, 2, 2),
    b"timefmt": Function(_timefmt, 1, 2),
    b"parsetime": Function(_parsetime, 2, 2),
    b"minute": _of_time(lambda seconds: seconds - seconds % 60),
    b"hour": _of_time(lambda seconds: seconds - seconds % 3600),
    b"day": _of_time(lambda seconds: seconds - seconds % dates.DAY_S),
    b"month": _of_time(lambda seconds: (seconds // dates.DAY_S - dates.date_of(seconds).day + 1) * dates.DAY_S),
    b"year": _of_time(lambda seconds: dates.date_of(seconds).year),
    b"dayofweek": _of_time(lambda seconds: dates.date_of(seconds).weekday),
    b"dayofmonth": _of_time(lambda seconds: dates.date_of(seconds).day),
    b"dayofyear": _of_time(lambda seconds: dates.date_of(seconds).day_of_year),
    b"monthofyear": _of_time(lambda seconds: dates.date_of(seconds).month - 1),
    b"geodistance": Function(_geodistance, 2, 4),
}
