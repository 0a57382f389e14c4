"""Converts between replies and Lua values, following Redis' rules.

A reply is passed to Lua as a single value, or as a value and a type tag. A short array is passed as multiple values,
because Lua builds the table faster than lupa does. A script's result comes back as a flat sequence of values, called a
row (lua/run.lua).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import chain, islice
from typing import Any, Final, TypeVar, cast

from raftkv.errors import CommandError
from raftkv.fast import total_length
from raftkv.protocol.replies import (
    BigNumber,
    ByProtocol,
    Coordinate,
    NamedPairs,
    NilArray,
    Pairs,
    Reply,
    SetReply,
    Verbatim,
)
from raftkv.protocol.sizes import LONG_TEXT, LongError, LongStatus

_T = TypeVar("_T")

OK, ERROR, ROW, ENDED, CHARGE, LIST = range(1, 7)
"""Type tags of values. The Lua files and native/calls.h use the same numbers."""
LONG_BYTES: Final = 1024
"""Longer strings are charged by their length, as in lua/core.lua."""
_ROW_MAX: Final = 100
_PLAIN: Final = frozenset({bytes, int})
_AGGREGATES: Final = (list, tuple, dict)
_PAIRED: Final = (dict, Pairs)
_TABLE_ITEMS: Final = 10
"""How many items :func:`measure` counts for each Lua table that a reply needs, in addition to the table's contents."""
PIECE_ITEMS: Final = 256
"""How many items enter Lua between two checks of the time, as in native/accelerator.c."""

Table = Callable[[Any], Any]
"""Converts a list or a dict to a Lua table."""
Hold = Callable[[int], None] | None
"""Takes bytes from the request's budget, if it has one. Raises LimitError."""


# ------------------------------------------------------------------ into Lua
def measure(reply: Reply) -> tuple[int, int]:
    """Return the number of items in a reply and the total size of its strings in bytes."""
    if isinstance(reply, bytes):
        return 1, len(reply)
    if type(reply) is not list:
        if isinstance(reply, dict):
            reply = [*reply, *reply.values()]
        elif isinstance(reply, ByProtocol):
            return measure(reply.resp2)
        elif isinstance(reply, Pairs):
            reply = list(chain.from_iterable(reply))
        elif isinstance(reply, tuple):
            reply = list(reply)
        elif not isinstance(reply, list):
            return 5, _text_bytes(str(reply)) if type(reply) in LONG_TEXT else 0
    if (size := total_length(reply)) >= 0:
        return _TABLE_ITEMS + len(reply), size
    items, size = _TABLE_ITEMS, 0
    for item in reply:
        more_items, more_size = (1, len(item)) if type(item) is bytes else measure(item)
        items += more_items + 1
        size += more_size
    return items, size


def in_pieces(items: Collection[_T], check_time: Callable[[], None]) -> Iterator[_T]:
    """Iterate over ``items``, and call ``check_time`` before each piece of them."""
    rest = iter(items)

    def piece(_start: int) -> Iterator[_T]:
        check_time()
        return islice(rest, PIECE_ITEMS)

    return chain.from_iterable(map(piece, range(0, len(items), PIECE_ITEMS)))


def watched(table: Table, check_time: Callable[[], None]) -> Table:
    """Return a form of ``table`` that calls ``check_time`` regularly, and builds the same tables.

    No step hook runs meanwhile, and strings whose hashes collide take quadratic time. That happens by accident, because
    Lua hashes only some bytes of a long string.
    """
    unchecked = 0

    def convert(items: Any) -> Any:
        nonlocal unchecked
        unchecked += len(items)
        if unchecked < PIECE_ITEMS:
            return table(items)
        unchecked = 0
        if not isinstance(items, dict):
            return table(in_pieces(items, check_time))
        made = table(())
        for key, value in in_pieces(items.items(), check_time):
            made[key] = value
        return made

    return convert


def _text_bytes(text: str | bytes) -> int:
    """An error holds its text twice, and one wide character widens a whole string."""
    return len(text) * (2 if text.isascii() else 8)


def to_lua(reply: Reply, resp: int, table: Table) -> tuple[Any, ...]:
    """Convert a command's reply to the Lua values from which ``redis.call`` builds its return value. ``resp`` is the
    RESP version that the script uses.
    """
    kind = type(reply)
    if kind is list and len(reply) <= _ROW_MAX and _PLAIN.issuperset(map(type, reply)):
        return (0, ROW, *reply)
    if kind is str:
        return _bytes(reply), OK
    if isinstance(reply, CommandError):
        return _bytes(str(reply)), ERROR
    return (_value(reply, resp, table),)


def _bytes(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")


def _value(reply: Reply, resp: int, table: Table) -> Any:
    if type(reply) in _PLAIN:
        return reply
    if isinstance(reply, _AGGREGATES):
        return _aggregate(reply, resp, table)
    if reply is None or isinstance(reply, NilArray):
        return False if resp == 2 else None
    if isinstance(reply, bool):
        return int(reply) if resp == 2 else reply
    if isinstance(reply, float):
        text = reply.text if isinstance(reply, Coordinate) else b"%.17g" % reply
        return text if resp == 2 else table({b"double": float(text)})
    if isinstance(reply, str | CommandError):
        return table({b"ok" if isinstance(reply, str) else b"err": _bytes(str(reply))})
    if isinstance(reply, ByProtocol):
        return _value(reply.resp2 if resp == 2 else reply.resp3, resp, table)
    if isinstance(reply, Verbatim):
        fields = {b"string": reply.text, b"format": reply.kind.encode()}
        return reply.text if resp == 2 else table({b"verbatim_string": table(fields)})
    return bytes(reply)


def _aggregate(reply: Any, resp: int, table: Table) -> Any:
    if resp == 2:
        if isinstance(reply, _PAIRED):
            reply = list(chain.from_iterable(reply.items() if isinstance(reply, dict) else reply))
    elif isinstance(reply, dict | NamedPairs):
        pairs = reply.items() if isinstance(reply, dict) else reply
        return table({b"map": table({_key(key): _value(item, resp, table) for key, item in pairs})})
    elif isinstance(reply, SetReply):
        return table({b"set": table({_key(item): True for item in reply})})
    if _PLAIN.issuperset(map(type, reply)):
        return table(reply)
    return table([_value(item, resp, table) for item in reply])


def _key(reply: Any) -> bytes | int:
    """Convert a map's key or a set's member. It never becomes a table, not even a status: Lua orders such keys by their
    addresses, which differ between replicas.
    """
    if type(reply) in _PLAIN:
        return cast("bytes | int", reply)
    return _bytes(reply) if isinstance(reply, str) else bytes(reply)


def command_args(values: Sequence[Any]) -> list[bytes]:
    """Convert the arguments of ``redis.call`` to bytes, formatting numbers as Redis does.

    Raise CommandError for a value that is neither a string nor a number.
    """
    return [value if type(value) is bytes else _format_number(value) for value in values]


def _format_number(value: Any) -> bytes:
    if type(value) is int and -(10**17) < value < 10**17:
        return b"%d" % value
    if type(value) in {int, float}:
        return b"%.17g" % value
    raise CommandError("Lua redis lib command arguments must be strings or integers")


# ------------------------------------------------------------------ out of Lua
_ARRAY, _STATUS, _FAILURE, _DOUBLE, _MAP, _SET, _BOOLEAN, _BIG, _VERBATIM = range(1, 10)
_INT64: Final = 1 << 63
_INT64_MAX: Final = _INT64 - 1
"""This is not a double, but on ARM lupa converts 2**63 to it."""
_LINE_BREAKS: Final = bytes.maketrans(b"\r\n", b"  ")
_SHORT_TEXT_BYTES: Final = 64
_KEY_TYPES: Final = frozenset({bytes, int, str})


def to_integer(value: float) -> int:
    """Convert a Lua number to an integer reply, as Redis does."""
    return int(value) if math.isfinite(value) and -_INT64 <= value < _INT64_MAX else -_INT64


def from_lua(row: Iterator[Any], hold: Hold) -> Reply:
    """Convert the next value of a Lua script's result to a reply.

    ``row`` iterates over the result as a flat sequence. A Lua table appears as ``True``, a type tag and a count,
    followed by the table's contents.
    """
    value = next(row)
    kind = type(value)
    if kind is bytes or (kind is int and value < _INT64_MAX):
        return value
    if value is not True:
        return None if value is False else to_integer(value)
    kind, count = next(row), next(row)
    if kind == _ARRAY:
        return [from_lua(row, hold) for _ in range(count)]
    if kind == _MAP:
        return _map([(from_lua(row, hold), from_lua(row, hold)) for _ in range(count)])
    if kind == _SET:
        return SetReply([from_lua(row, hold) for _ in range(count)])
    return bool(count) if kind == _BOOLEAN else _special(kind, row, hold)


def _special(kind: int, row: Iterator[Any], hold: Hold) -> Reply:
    text: bytes = next(row)
    if kind == _STATUS:
        text = c_string(text)
        return (LongStatus if _hold_long(text, hold) else str)(text, "utf-8", "surrogateescape")
    if kind == _FAILURE:
        return error_reply(c_string(text), hold)
    if kind == _DOUBLE:
        return float(text)
    if kind == _BIG:
        return BigNumber(text.translate(_LINE_BREAKS))
    name = c_string(text)[:3].ljust(3)
    reply = Verbatim(next(row), name.decode() if name.isascii() else "txt")
    return reply if hold is None else ByProtocol(reply.text, reply)  # measure() counts only this form


def _hold_long(text: bytes, hold: Hold) -> bool:
    """Return whether a status or error counts towards the budget, and if so take what decoding and encoding it need."""
    if hold is None or len(text) <= _SHORT_TEXT_BYTES:
        return False
    hold(2 * _text_bytes(text))
    return True


def _map(pairs: list[tuple[Reply, Reply]]) -> Reply:
    """Build a map reply from a script's key-value pairs.

    The result is a dict if possible. The pairs are kept as a list if a key is an aggregate or two keys are equal. For
    example, the Lua keys 1.1 and 1.2 both become the integer 1.
    """
    if _KEY_TYPES.issuperset([type(key) for key, _ in pairs]) and len(found := dict(pairs)) == len(pairs):
        return found
    return ByProtocol(list(chain.from_iterable(pairs)), NamedPairs(pairs))


def c_string(text: bytes) -> bytes:
    """Truncate the text at its first zero byte, as Redis does for status and error replies."""
    return text.partition(b"\0")[0]


def error_reply(text: bytes, hold: Hold = None) -> CommandError:
    """Parse an error line into a CommandError. The first word is the error code."""
    kind = LongError if _hold_long(text, hold) else CommandError
    line = text.decode("utf-8", "surrogateescape")
    code, _, message = line.partition(" ")
    return kind(message, code=code if message else line)
