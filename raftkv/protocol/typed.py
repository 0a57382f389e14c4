"""A RESP parser for prompts, which preserves each reply's wire type.

hiredis returns ``b"OK"`` for both the status ``+OK`` and the bulk string ``$2 OK``, but a shell must display them
differently. This parser is meant for interactive use; bulk operations count replies with hiredis.

Source of the format: https://redis.io/docs/latest/develop/reference/protocol-spec/
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final, TypeAlias

from raftkv.errors import ProtocolError

LINE_MAX: Final = 64 * 1024
"""Maximum length of a reply's header line. A longer line means that the peer does not speak RESP."""
DEPTH_MAX: Final = 64
"""Maximum nesting depth of a reply, which bounds the parser's recursion."""


class Status(str):
    """A simple string reply, such as ``+OK``."""

    __slots__ = ()


class ErrorText(str):
    """An error reply, such as ``-ERR ...``, without the leading minus."""

    __slots__ = ()


class Number(str):
    """A double or a big number, with the digits that the server sent."""

    __slots__ = ()


class BigInteger(Number):
    """A big number."""

    __slots__ = ()


class Text(bytes):
    """A verbatim string, without its three-letter format prefix."""

    __slots__ = ()


class Push(list["Value"]):
    """A RESP3 push message."""


class SetReply(list["Value"]):
    """A RESP3 set."""


@dataclass(frozen=True, slots=True)
class Map:
    """A RESP3 map as pairs in wire order. Keys may be of any type."""

    pairs: tuple[tuple[Value, Value], ...]


Value: TypeAlias = "Status | ErrorText | Number | bytes | int | bool | list[Value] | Map | None"


class _Incomplete(Exception):  # noqa: N818 -- not an error: more bytes are needed
    """The buffer ends inside a reply."""


class Parser:
    """An incremental reply parser. Call :meth:`feed`, then :meth:`next_reply` until it returns ``None``."""

    def __init__(self, elements_max: float = math.inf) -> None:
        """``elements_max`` limits the elements of all replies together, and so the time that parsing takes."""
        self._buffer = bytearray()
        self._at = 0
        self._elements = 0
        self._elements_max = elements_max

    def feed(self, data: bytes) -> None:
        """Append bytes received from the server."""
        self._buffer += data

    def next_reply(self) -> tuple[Value] | None:
        """Return the next complete reply in a 1-tuple (a reply may be nil), or None. Raises ProtocolError."""
        self._at, elements = 0, self._elements
        try:
            value = self._value(0)
        except _Incomplete:
            self._elements = elements
            return None
        del self._buffer[: self._at]
        return (value,)

    def _line(self) -> bytes:
        end = self._buffer.find(b"\r\n", self._at)
        if end < 0:
            if len(self._buffer) - self._at > LINE_MAX:
                raise ProtocolError("a reply line is not terminated; is this a Redis protocol port?")
            raise _Incomplete
        line = bytes(self._buffer[self._at : end])
        self._at = end + 2
        return line

    def _bulk(self, size: int) -> bytes:
        end = self._at + size
        if len(self._buffer) < end + 2:
            raise _Incomplete
        data = bytes(self._buffer[self._at : end])
        self._at = end + 2
        return data

    def _items(self, count: int, depth: int) -> list[Value]:
        if depth >= DEPTH_MAX:
            raise ProtocolError("a reply is nested too deep")
        self._elements += count
        if self._elements > self._elements_max:
            raise ProtocolError(f"the replies have more than {self._elements_max} elements")
        return [self._value(depth + 1) for _ in range(count)]

    def _value(self, depth: int) -> Value:
        line = self._line()
        kind, rest = line[:1], line[1:]
        if kind in b"$=!*~>%|:" and kind:
            return self._sized(kind, self._integer(rest), depth)
        match kind:
            case b"+":
                return Status(rest.decode("utf-8", "replace"))
            case b"-":
                return ErrorText(rest.decode("utf-8", "replace"))
            case b",":
                return Number(rest.decode("ascii", "replace"))
            case b"(":
                return BigInteger(rest.decode("ascii", "replace"))
            case b"_":
                return None
            case b"#":
                return rest == b"t"
        raise ProtocolError(f"a reply begins with {line[:20]!r}; is this a Redis protocol port?")

    @staticmethod
    def _integer(digits: bytes) -> int:
        try:
            return int(digits)
        except ValueError:
            raise ProtocolError(f"{digits[:20]!r} is not a number") from None

    def _sized(self, kind: bytes, size: int, depth: int) -> Value:
        if kind == b":":
            return size
        if size < 0:
            return None
        match kind:
            case b"$":
                return self._bulk(size)
            case b"=":
                return Text(self._bulk(size)[4:])
            case b"!":
                return ErrorText(self._bulk(size).decode("utf-8", "replace"))
            case b"*":
                return self._items(size, depth)
            case b"~":
                return SetReply(self._items(size, depth))
            case b">":
                return Push(self._items(size, depth))
        flat = self._items(2 * size, depth)
        if kind == b"|":  # skip attributes, and return the reply that follows them
            return self._value(depth)
        return Map(tuple(zip(flat[::2], flat[1::2], strict=True)))
