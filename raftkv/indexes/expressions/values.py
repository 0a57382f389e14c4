"""The values of expressions and rows: null, doubles, strings and arrays."""

from __future__ import annotations

from typing import Any, Final, TypeAlias

from raftkv.documents import text
from raftkv.errors import module_error

Value: TypeAlias = "float | bytes | list[Value] | None"

_NUMBER_BYTES_MAX: Final = 512
_INTEGER_MAX: Final = 2.0**63


def shown(word: bytes) -> str:
    """Return the beginning of a string, for an error message."""
    return word[:128].decode("ascii", "backslashreplace").replace("\r", " ").replace("\n", " ")


def to_number(value: Value) -> float | None:
    """Return a number, or the number that a string spells, or None. The empty string is 0."""
    if isinstance(value, float):
        return value
    if not isinstance(value, bytes) or len(value) > _NUMBER_BYTES_MAX:
        return None
    if not value:
        return 0.0
    try:
        return None if b"_" in value or value[-1:].isspace() else float(value)  # Python alone accepts those two
    except ValueError:
        return None


def format_number(number: float) -> bytes:
    """Format a 64-bit integer in full, and any other number with 12 significant digits."""
    return b"%d" % number if number.is_integer() and -_INTEGER_MAX <= number < _INTEGER_MAX else b"%.12g" % number


def to_string(value: Value) -> bytes:
    """Return a string or a formatted number. Null and arrays give the empty string."""
    if isinstance(value, float):
        return format_number(value)
    return value if isinstance(value, bytes) else b""


def from_json(item: Any) -> Value:
    """Convert a JSON value. A boolean becomes 1 or 0, and an array or object becomes its text."""
    if item is None:
        return None
    if type(item) is str:
        return item.encode(errors="surrogatepass")
    return text.write(item) if type(item) in (list, dict) else float(item)


def sort_key(value: Value) -> tuple[Any, ...]:
    """Return a hashable key that orders all values: null, numbers, NaN, strings and then arrays."""
    if isinstance(value, bytes):
        return 3, value
    if isinstance(value, float):
        return (1, value) if value == value else (2,)  # noqa: PLR0124 -- the fastest test for NaN
    return (0,) if value is None else (4, *map(sort_key, value))


def compare(left: Value, right: Value, *, for_equality: bool) -> float:
    """Return a number with the sign of ``left - right``, or NaN if they are unordered. Null is the least value.

    A string is converted if the other value is a number. If that fails, they are unequal, and ordering them raises
    CommandError.
    """
    if left is None or right is None:
        return (left is not None) - (right is not None)
    if isinstance(left, list) and isinstance(right, list):
        first, second = sort_key(left), sort_key(right)
        return (first > second) - (first < second)
    if not (isinstance(left, float) or isinstance(right, float)):
        left, right = to_string(left), to_string(right)
        return (left > right) - (left < right)
    one, other = to_number(left), to_number(right)
    if one is not None and other is not None:
        return 0 if one == other else one - other
    if for_equality:
        return 1
    raise module_error(f"Error converting string '{shown(to_string(left if one is None else right))}' to number")


def size_of(value: object) -> int:
    """Return about how many bytes a value takes in a reply."""
    if isinstance(value, bytes):
        return 16 + len(value)
    return 16 + sum(map(size_of, value)) if isinstance(value, (list, tuple)) else 16
