"""Converts between replies and Lua values for cluster versions 2 and 3, following Redis' rules.

A simple reply is passed to Lua unchanged; other replies come with a type tag as a second value. A short array is passed
as multiple values, because Lua builds the table faster than lupa does.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import chain
from typing import Any, Final

from raftkv.errors import CommandError
from raftkv.protocol.replies import BigNumber, ByProtocol, NilArray, Pairs, Reply, SetReply, Verbatim
from raftkv.scripting.values import Table, to_integer

OK, ERROR, ROW, ENDED, EMPTY, MARKED = range(1, 7)
"""Type tags of values. lua/core.lua uses the same numbers."""
LONG_BYTES: Final = 64 * 1024
"""A reply of at least this length triggers a check of the script's memory."""
ROW_MAX: Final = 100

_SIMPLE: Final = frozenset({bytes, int})


def to_lua(reply: Reply, resp: int, table: Table) -> Any:
    """Convert ``reply`` to the result of ``redis.call``, for a script that uses RESP version ``resp``."""
    kind = type(reply)
    if kind is bytes:
        return reply if len(reply) < LONG_BYTES else (reply, MARKED)
    if kind is int:
        return reply
    if reply is None or kind is NilArray:
        return False if resp == 2 else (0, EMPTY)
    if kind is str:
        return reply.encode("utf-8", "surrogateescape"), OK
    if isinstance(reply, CommandError):
        return error_text(reply), ERROR
    if kind is list and len(reply) <= ROW_MAX and set(map(type, reply)) <= _SIMPLE:
        return (0, ROW, *reply)
    if kind is ByProtocol:
        return to_lua(reply.resp2 if resp == 2 else reply.resp3, resp, table)
    return _nested(reply, resp, table), MARKED


def error_text(error: CommandError) -> bytes:
    """Return the error's code and message as one line."""
    return str(error).encode("utf-8", "surrogateescape")


def _nested(reply: Reply, resp: int, table: Table) -> Any:
    if type(reply) in _SIMPLE:
        return reply
    if reply is None or isinstance(reply, NilArray):
        return False if resp == 2 else None
    if isinstance(reply, bool):
        return int(reply) if resp == 2 else reply
    if isinstance(reply, str):
        return table({b"ok": reply.encode("utf-8", "surrogateescape")})
    if isinstance(reply, float):
        text = b"%.17g" % reply if math.isfinite(reply) else str(reply).encode()
        return text if resp == 2 else table({b"double": reply})
    if isinstance(reply, CommandError):
        return table({b"err": error_text(reply)})
    if isinstance(reply, ByProtocol):
        return _nested(reply.resp2 if resp == 2 else reply.resp3, resp, table)
    if isinstance(reply, Verbatim):
        if resp == 2:
            return reply.text
        return table({b"verbatim_string": table({b"string": reply.text, b"format": reply.kind.encode()})})
    if isinstance(reply, dict):
        if resp == 2:
            return _row(list(chain.from_iterable(reply.items())), resp, table)
        pairs = {_nested(key, resp, table): _nested(value, resp, table) for key, value in reply.items()}
        return table({b"map": table(pairs)})
    if isinstance(reply, SetReply) and resp == 3:
        return table({b"set": table({_nested(item, resp, table): True for item in reply})})
    if isinstance(reply, Pairs) and resp == 2:
        return _row(list(chain.from_iterable(reply)), resp, table)
    return _row(reply, resp, table)


def _row(items: Any, resp: int, table: Table) -> Any:
    if set(map(type, items)) <= _SIMPLE:
        return table(items)
    return table([_nested(item, resp, table) for item in items])


# ------------------------------------------------------------------ out of Lua
_ARRAY, _STATUS, _FAILURE, _DOUBLE, _MAP, _SET, _BOOLEAN, _BIG, _VERBATIM = range(1, 10)


def from_lua(row: Iterator[Any]) -> Reply:
    """Convert the next value of a script's result into a reply.

    ``row`` is the result as a flat sequence. A Lua table appears in it as ``True``, a type tag and a count, followed by
    the table's contents.
    """
    value = next(row)
    if value is not True:
        if value is False or value is None:
            return None
        return value if isinstance(value, bytes) else to_integer(value)
    kind, count = next(row), next(row)
    if kind == _ARRAY:
        return [from_lua(row) for _ in range(count)]
    if kind == _MAP:
        return {_key(from_lua(row)): from_lua(row) for _ in range(count)}
    if kind == _SET:
        return SetReply(from_lua(row) for _ in range(count))
    if kind == _BOOLEAN:
        return bool(count & 1) if count & 2 else 1
    if kind == _VERBATIM:
        text, name = next(row), next(row)
        if type(text) is not bytes or type(name) is not bytes:
            return CommandError("the script ran, but the fields of its verbatim_string reply are not strings")
        return Verbatim(text, name.decode("latin-1")[:3])
    text = next(row)
    if kind == _STATUS:
        return text.decode("utf-8", "surrogateescape")
    if kind == _FAILURE:
        return error_reply(text)
    return _double(text) if kind == _DOUBLE else BigNumber(text)


def _double(text: bytes | float) -> Reply:
    try:
        return float(text)
    except ValueError:
        return CommandError("the script ran, but its double reply is not a number")


def _key(reply: Reply) -> Reply:
    return reply if isinstance(reply, bytes | int | float | str) else str(reply).encode()


def error_reply(text: bytes) -> CommandError:
    """Parse a script's error line into a CommandError. The first word is the error code."""
    code, _, message = text.decode("utf-8", "surrogateescape").partition(" ")
    return CommandError(message, code=code)
