"""The actions of each checker model (register, queue and so on), and the expected forms of their arguments and replies.

The parsers of history files use this table to report the line and field of a malformed event. The checkers use it too:
if an operation does not match the table, it is not checked, and the result for its key is *unknown*.
"""

from __future__ import annotations

import math
import reprlib
from collections.abc import Callable, Hashable, Iterable
from typing import Any, Final, NamedTuple

DEPTH_MAX: Final = 50
"""How deeply a value may be nested."""
_PLAIN: Final = frozenset({int, float, str, type(None)})


def frozen(value: Any) -> Hashable:
    """Return a hashable form of ``value`` in which ``true`` differs from 1 and an EDN keyword from a string."""
    kind = type(value)
    if kind in _PLAIN:
        return (float, "nan") if kind is float and math.isnan(value) else value
    if kind is list or kind is tuple:
        return tuple(map(frozen, value))
    if kind is dict:
        return frozenset((frozen(key), frozen(item)) for key, item in value.items())
    return kind, tuple(map(frozen, value)) if isinstance(value, list) else value


def excerpt(value: Any) -> str:
    """Return ``value`` for a message: short, on one line, and without control characters."""
    return reprlib.repr(value)


class Shape(NamedTuple):
    """The expected form of a value in a history event. ``matches`` tests a value, and ``name`` describes the form in
    error messages.
    """

    name: str
    matches: Callable[[Any], bool]


def _is_value(value: Any, depth: int = 0) -> bool:
    if type(value) not in _PLAIN and isinstance(value, list | tuple | dict):
        items = value.values() if isinstance(value, dict) else value
        return depth < DEPTH_MAX and all(type(item) in _PLAIN or _is_value(item, depth + 1) for item in items)
    return True


def optional(shape: Shape) -> Shape:
    """Return the shape that also allows null."""
    return Shape(f"{shape.name} or null", lambda value: value is None or shape.matches(value))


def row(*shapes: Shape) -> Shape:
    """Return the shape of a list with exactly these items."""
    return Shape(
        f"[{', '.join(shape.name for shape in shapes)}]",
        lambda value: (
            isinstance(value, list | tuple)
            and len(value) == len(shapes)
            and all(shape.matches(item) for shape, item in zip(shapes, value, strict=True))
        ),
    )


IGNORED: Final = Shape("anything", _is_value)
VALUE: Final = Shape("a value", _is_value)
ELEMENT: Final = Shape("a value other than null", lambda value: value is not None and _is_value(value))
ELEMENTS: Final = Shape("a list", lambda value: isinstance(value, list | tuple) and _is_value(value))
SCALAR: Final = Shape("a string or a number", lambda value: type(value) in {str, int, float})
INTEGER: Final = Shape("an integer", lambda value: type(value) is int)
INTEGERS: Final = Shape(
    "a list of integers", lambda value: isinstance(value, list | tuple) and all(type(item) is int for item in value)
)
BOOLEAN: Final = Shape("true or false", lambda value: type(value) in {bool, int} and value in {0, 1})
TTL: Final = Shape("a TTL in milliseconds", lambda value: type(value) in {int, float} and 0 <= value < 2**63)
TEXT: Final = Shape("a string", lambda value: type(value) is str)
TEXTS: Final = Shape(
    "a list of strings", lambda value: isinstance(value, list | tuple) and all(map(TEXT.matches, value))
)
FIELDS: Final = Shape(
    "an object of strings", lambda value: type(value) is dict and all(map(TEXT.matches, value.values()))
)


def _is_balances(value: Any) -> bool:
    balances = list(value.values()) if type(value) is dict else value
    return type(balances) is list and all(item is None or type(item) is int for item in balances)


BALANCES: Final = Shape("a map or list of integer balances", _is_balances)


def _is_element(value: Any) -> bool:
    return isinstance(value, str) or type(value) is int or (type(value) is float and not math.isnan(value))


def _is_micro_operation(value: Any) -> bool:
    if not isinstance(value, list | tuple) or len(value) != 3 or not _is_value(value[1]):
        return False
    function, _, operand = value
    if function == "append":
        return _is_element(operand)
    if function != "r" or operand is None:
        return bool(function == "r")
    return type(operand) in {list, tuple} and (set(map(type, operand)) <= {int, str} or all(map(_is_element, operand)))


TRANSACTION: Final = Shape(
    "a list of [append key element] and [r key elements], with numbers or strings as elements",
    lambda value: isinstance(value, list | tuple) and all(map(_is_micro_operation, value)),
)


class Signature(NamedTuple):
    """The expected forms of the argument and of the successful reply for one kind of operation in a history, such as a
    read.
    """

    argument: Shape
    reply: Shape
    observes: bool = False
    """The reply reveals state. A history without such a reply cannot be invalid, so it is not called valid."""


def _read(reply: Shape) -> Signature:
    return Signature(IGNORED, reply, observes=True)


SIGNATURES: Final[dict[str, dict[str, Signature]]] = {
    "register": {
        "read": _read(VALUE),
        "write": Signature(VALUE, IGNORED),
        "change": Signature(row(VALUE, VALUE), BOOLEAN, observes=True),
    },
    "counter": {"read": _read(optional(INTEGER)), "add": Signature(INTEGER, INTEGER, observes=True)},
    "list": {"read": _read(ELEMENTS), "append": Signature(VALUE, optional(INTEGER), observes=True)},
    "expiring": {
        "read": _read(VALUE),
        "write": Signature(row(ELEMENT, TTL), IGNORED),
        "replace": Signature(row(ELEMENT, TTL), BOOLEAN, observes=True),
        "prolong": Signature(TTL, BOOLEAN, observes=True),
        "keep": Signature(IGNORED, BOOLEAN, observes=True),
    },
    "set": {"read": _read(ELEMENTS), "add": Signature(VALUE, IGNORED)},
    "queue": {
        "read": _read(ELEMENTS),
        "push": Signature(ELEMENT, IGNORED),
        "pop": _read(VALUE),
        "drain": _read(ELEMENTS),
    },
    "ids": {"read": _read(optional(INTEGER)), "take": _read(INTEGER)},
    "bank": {"read": _read(INTEGERS), "transfer": Signature(row(VALUE, VALUE, INTEGER), IGNORED)},
    "fenced": {"read": _read(INTEGERS), "enter": Signature(INTEGER, BOOLEAN), "leave": Signature(IGNORED, IGNORED)},
    "block": {"read": _read(VALUE), "write": Signature(SCALAR, IGNORED)},
    "txn": {
        "read": Signature(optional(TRANSACTION), TRANSACTION, observes=True),
        "txn": Signature(TRANSACTION, TRANSACTION, observes=True),
    },
    "record": {
        "read": _read(optional(INTEGER)),
        "write": Signature(INTEGER, IGNORED),
        "remove": Signature(INTEGER, IGNORED),
        "observe": Signature(row(TEXT, optional(INTEGER)), VALUE),
    },
    "tally": {"read": _read(optional(INTEGER)), "add": Signature(INTEGER, IGNORED)},
    "cart": {
        "read": _read(ELEMENTS),
        "add": Signature(VALUE, IGNORED),
        "remove": Signature(VALUE, optional(BOOLEAN)),
    },
    "latest": {"read": _read(VALUE), "write": Signature(ELEMENT, IGNORED)},
    "eventual-ttl": {
        "read": _read(INTEGER),
        "write": Signature(TTL, IGNORED),
        "expire": Signature(INTEGER, INTEGER),
        "persist": Signature(IGNORED, INTEGER),
    },
    "eventual-list": {
        "read": _read(TEXTS),
        "observe": Signature(IGNORED, TEXTS),
        "clear": Signature(IGNORED, TEXTS),
        "append": Signature(TEXTS, optional(TEXT)),
        "prepend": Signature(TEXTS, optional(TEXT)),
        "pop": Signature(IGNORED, optional(TEXT)),
        "remove": Signature(TEXT, INTEGER),
        "replace": Signature(row(TEXT, TEXT), INTEGER),
    },
    "eventual-hash": {
        "read": _read(FIELDS),
        "clear": Signature(IGNORED, FIELDS),
        "write": Signature(row(TEXT, TEXT), optional(TEXT)),
        "remove": Signature(TEXT, optional(TEXT)),
        "add": Signature(row(TEXT, INTEGER), IGNORED),
    },
    "jepsen-bank": {"read": _read(BALANCES), "transfer": Signature(row(VALUE, VALUE, INTEGER), IGNORED)},
    "jepsen-counter": {"read": _read(optional(INTEGER)), "add": Signature(INTEGER, IGNORED)},
}


def not_one_of(field: str, value: Any, allowed: Iterable[str]) -> str:
    """Return the message for a field that has none of the allowed values."""
    return f"field {field} is {excerpt(value)}; expected one of {', '.join(allowed)}"


def mismatch(model: str, action: str, value: Any, *, is_reply: bool) -> str | None:
    """Return what is wrong with an argument or an acknowledged reply, or None if it matches its signature."""
    actions = SIGNATURES.get(model)
    if actions is None:
        return not_one_of("model", model, SIGNATURES)
    signature = actions.get(action)
    if signature is None:
        return not_one_of("action", action, actions)
    shape = signature.reply if is_reply else signature.argument
    if shape.matches(value):
        return None
    if not _is_value(value):
        return f"field value is nested more than {DEPTH_MAX} levels deep"
    part = "reply" if is_reply else "argument"
    return f"field value is {excerpt(value)}; the {part} of {action} on a {model} must be {shape.name}"
