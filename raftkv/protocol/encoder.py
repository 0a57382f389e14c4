"""Encodes replies in RESP2 and RESP3 (see the type table in :mod:`raftkv.protocol.replies`).

Doubles are formatted as in Redis 7: in RESP3 as the shortest text that round-trips, in RESP2 as a bulk string of
``%.17g``. Each protocol version has a dict that maps types to encoders. The most common encodings (OK, nil, small
integers, headers of short strings) are precomputed.

Source: https://redis.io/docs/latest/develop/reference/protocol-spec/
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import chain
from typing import Any, Final, TypeAlias

from raftkv import fast
from raftkv.errors import RaftKVError
from raftkv.protocol.command_encoder import encode_command, encode_commands
from raftkv.protocol.replies import (
    OK,
    BigNumber,
    ByProtocol,
    Coordinate,
    NamedPairs,
    NilArray,
    Pairs,
    Push,
    Raw,
    Reply,
    SetReply,
    Verbatim,
)

__all__ = ["encode", "encode_command", "encode_commands", "encode_many", "encode_short"]

_Encode: TypeAlias = Callable[[Any], bytes]

_CACHED: Final = 1024
_BULK: Final = tuple(b"$%d\r\n" % size for size in range(_CACHED))
_INTEGER: Final = tuple(b":%d\r\n" % number for number in range(_CACHED))
_SHORT_ITEMS: Final = 16
_SHORT_BYTES: Final = 64 * 1024
_SHAPES: Final = SetReply, Push, Pairs, NamedPairs, NilArray, Coordinate
"""The classes that fast/replies.c can encode besides the built-in ones, in its order."""
_ARRAY: Final = tuple(b"*%d\r\n" % count for count in range(_SHORT_ITEMS + 1))
_LINE_BREAKS: Final = str.maketrans("\r\n", "  ")


# -------------------------------------------------------------------- scalars
def _simple(value: str) -> bytes:
    return b"+%b\r\n" % value.translate(_LINE_BREAKS).encode("utf-8", "surrogateescape")


def _bulk(value: bytes) -> bytes:
    size = len(value)
    return b"%b%b\r\n" % (_BULK[size] if size < _CACHED else b"$%d\r\n" % size, value)


def _integer(value: int) -> bytes:
    return _INTEGER[value] if 0 <= value < _CACHED else b":%d\r\n" % value


def _error(value: RaftKVError) -> bytes:
    return b"-%b\r\n" % str(value).translate(_LINE_BREAKS).encode("utf-8", "surrogateescape")


def _raw(value: Raw) -> bytes:
    return value


def _double_text(value: float) -> bytes:
    if math.isinf(value):
        return b"inf" if value > 0 else b"-inf"
    return b"nan" if math.isnan(value) else b"%.17g" % value


def _double2(value: float) -> bytes:
    return _bulk(_double_text(value))


def _double3(value: float) -> bytes:
    if not math.isfinite(value):
        return b",%b\r\n" % _double_text(value)
    return b",%b\r\n" % repr(value).removesuffix(".0").encode()


def _verbatim3(value: Verbatim) -> bytes:
    return b"=%d\r\n%b:%b\r\n" % (len(value.text) + 4, value.kind.encode(), value.text)


# -------------------------------------------------------------------- containers
_flat: Final = chain.from_iterable


def _array2(value: Sequence[Any]) -> bytes:
    return encode_many(value, 2, b"*%d\r\n" % len(value))


def _map2(value: dict[Any, Any]) -> bytes:
    return encode_many(_flat(value.items()), 2, b"*%d\r\n" % (2 * len(value)))


def _pairs2(value: Pairs) -> bytes:
    return encode_many(_flat(value), 2, b"*%d\r\n" % (2 * len(value)))


def _array3(value: Sequence[Any]) -> bytes:
    return encode_many(value, 3, b"*%d\r\n" % len(value))


def _map3(value: dict[Any, Any]) -> bytes:
    return encode_many(_flat(value.items()), 3, b"%%%d\r\n" % len(value))


def _named3(value: NamedPairs) -> bytes:
    return encode_many(_flat(value), 3, b"%%%d\r\n" % len(value))


def _set3(value: SetReply) -> bytes:
    return encode_many(value, 3, b"~%d\r\n" % len(value))


def _push3(value: Push) -> bytes:
    return encode_many(value, 3, b">%d\r\n" % len(value))


_SHARED: Final[dict[type, _Encode]] = {str: _simple, bytes: _bulk, int: _integer, RaftKVError: _error, Raw: _raw}
_ENCODERS: Final[dict[int, dict[type, _Encode]]] = {
    2: _SHARED
    | {
        type(None): lambda _: b"$-1\r\n",
        NilArray: lambda _: b"*-1\r\n",
        bool: lambda value: _INTEGER[value],
        float: _double2,
        Coordinate: lambda value: _bulk(value.text),
        list: _array2,
        tuple: _array2,
        SetReply: _array2,
        Push: _array2,
        dict: _map2,
        Pairs: _pairs2,
        NamedPairs: _array2,
        ByProtocol: lambda value: encode(value.resp2, 2),
        Verbatim: lambda value: _bulk(value.text),
    },
    3: _SHARED
    | {
        type(None): lambda _: b"_\r\n",
        NilArray: lambda _: b"_\r\n",
        bool: lambda value: b"#t\r\n" if value else b"#f\r\n",
        float: _double3,
        Coordinate: lambda value: b",%b\r\n" % value.text,
        list: _array3,
        tuple: _array3,
        SetReply: _set3,
        Push: _push3,
        dict: _map3,
        Pairs: _array3,
        NamedPairs: _named3,
        ByProtocol: lambda value: encode(value.resp3, 3),
        Verbatim: _verbatim3,
        BigNumber: lambda value: b"(%b\r\n" % value,
    },
}


def _find(kind: type, table: dict[type, _Encode]) -> _Encode:
    """Return the encoder for ``kind``, a type that ``table`` lacks. Use the encoder of its nearest base class, and
    cache that in ``table``.
    """
    for base in kind.__mro__:
        if base in table:
            table[kind] = table[base]
            return table[base]
    raise TypeError(f"{kind.__name__} cannot be encoded as a reply")


def encode(value: Reply, proto: int) -> bytes:
    """Encode one reply in RESP version ``proto`` (2 or 3). Raise TypeError for a value that is not a reply type."""
    if value is OK:
        return b"+OK\r\n"
    if (raw := fast.encode_reply(_SHAPES, value, proto, _SHORT_BYTES)) is not None:
        return raw
    return _encode_by_type(_ENCODERS[proto], value)


def _encode_by_type(table: dict[type, _Encode], value: Reply) -> bytes:
    if value is OK:
        return b"+OK\r\n"
    kind = type(value)
    return (table.get(kind) or _find(kind, table))(value)


_BY_TYPE: Final = {proto: partial(_encode_by_type, table) for proto, table in _ENCODERS.items()}


def encode_many(values: Iterable[Reply], proto: int, head: bytes = b"") -> bytes:
    """Encode replies back to back, after ``head``."""
    parts = fast.encode_parts(_SHAPES, values, proto, _BY_TYPE[proto])
    return b"".join([head, *parts] if head else parts)


def _encode_short(value: Reply, proto: int, room: int) -> bytes | None:
    """Encode a common reply that needs no size check beforehand, if it fits into ``room`` bytes. Return None for any
    other reply, and always for an error.
    """
    items: Sequence[Reply]
    if type(value) is not list:
        items, raw = (value,), b""
    elif len(value) <= _SHORT_ITEMS:
        items, raw = value, _ARRAY[len(value)]
    else:
        return None
    for item in items:
        if type(item) is int:
            raw += b":%d\r\n" % item
        elif type(item) is bytes and len(item) < _CACHED:
            raw += _BULK[len(item)] + item + b"\r\n"
        elif item is OK:
            raw += b"+OK\r\n"
        elif item is None:
            raw += b"_\r\n" if proto == 3 else b"$-1\r\n"
        else:
            return None
    return raw if len(raw) <= room else None


encode_short: Final[Callable[[Reply, int, int], bytes | None]] = (
    partial(fast.encode_reply, _SHAPES) if fast.FORM == "c" else _encode_short
)
"""Like :func:`_encode_short`. The C version takes nested and longer replies too."""
