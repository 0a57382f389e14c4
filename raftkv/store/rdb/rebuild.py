"""Converts keys into commands that recreate them in raftkv or Redis. Repeating a key's commands is safe, because they
replace the key.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any, Final, NamedTuple

from raftkv.documents.document import TYPE_NAME
from raftkv.documents.indexes import definitions_of
from raftkv.store.keyspace import Database, type_name
from raftkv.store.value_types.streams.commands import stream_commands, with_key, within_limits

PIECE_ELEMENTS_MAX: Final = 512
PIECE_BYTES_MAX: Final = 1 << 20
"""The approximate size limit of one command that fills a container. A single element may exceed it."""

SCALAR_TYPES: Final = ("string", TYPE_NAME)
"""Types whose one element is the whole value."""

_ADD: Final = {"list": b"RPUSH", "set": b"SADD", "hash": b"HSET", "zset": b"ZADD"}


class Piece(NamedTuple):
    """A whole key, or one part of a large container."""

    database: int
    key: bytes
    kind: str
    """The name that TYPE reports: string, list, set, hash, zset, stream or ReJSON-RL."""
    elements: list[Any]
    """The contents: a single value for a string or document, bytes for a list or set, (field, value) for a hash,
    (member, score) for a sorted set, and commands without their key for a stream.
    """
    expire_at_ms: int | None = None
    first: bool = True
    last: bool = True


def commands(piece: Piece) -> Iterator[list[bytes]]:
    """Yield the commands that create the key or add this piece to it.

    Until the last piece is applied, the key is visible in incomplete form and without its TTL.
    """
    key, elements = piece.key, piece.elements
    if piece.kind == "string":
        expiry = [] if piece.expire_at_ms is None else [b"PXAT", b"%d" % piece.expire_at_ms]
        yield [b"SET", key, elements[0], *expiry]
        return
    if piece.first:
        yield [b"DEL", key]
    if piece.kind == "stream":
        yield from [with_key(within_limits(step), key) for step in elements]
    elif piece.kind == TYPE_NAME:
        yield [b"JSON.SET", key, b"$", elements[0]]
    elif elements:
        yield [_ADD[piece.kind], key, *_add_args(piece.kind, elements)]
    if piece.last and piece.expire_at_ms is not None:
        yield [b"PEXPIREAT", key, b"%d" % piece.expire_at_ms]


def index_commands(database: Database) -> list[list[bytes]]:
    """Return the commands that recreate a database's JSON indexes."""
    found = definitions_of(database.collections)
    return [[b"JSON.INDEX", b"ADD", name, path, b"PREFIX", prefix] for name, prefix, path in found]


def _add_args(kind: str, elements: Sequence[Any]) -> Sequence[bytes]:
    if kind == "hash":
        return list(chain.from_iterable(elements))
    if kind == "zset":
        return list(chain.from_iterable((score_text(score), member) for member, score in elements))
    return elements


def score_text(score: float) -> bytes:
    """Return the shortest text that parses back to the score: ``3``, ``0.1``, ``1e+17``, ``inf``."""
    text = repr(score)
    return text.removesuffix(".0").encode()


def elements_of(value: Any) -> list[Any]:
    """Convert a stored value to the elements of a :class:`Piece`."""
    kind = type_name(value)
    if kind == "string":
        return [value]
    if kind == TYPE_NAME:
        return [value.text()]
    if kind == "zset":
        return list(value.scores.items())
    if kind == "stream":
        return list(stream_commands(value))
    return list(value.items()) if kind == "hash" else list(value)


def element_bytes(element: Any) -> int:
    """Return the data size of one element in bytes. A score counts as 8."""
    if isinstance(element, bytes):
        return len(element)
    return sum(len(part) if isinstance(part, bytes) else 8 for part in element)


def pieces(number: int, database: Database) -> Iterator[Piece]:
    """Yield the pieces of all unexpired keys of a database, in iteration order."""
    for key, value, expire_at_ms in live_items(database):
        yield from split_piece(Piece(number, key, type_name(value), elements_of(value), expire_at_ms))


def live_items(database: Database) -> Iterator[tuple[bytes, Any, int | None]]:
    """Yield (key, value, deadline in ms or None) for each key that has not expired by the keyspace's clock."""
    for key, value in database.items():
        expire_at_ms = database.expire_at(key)
        if expire_at_ms is not None or key not in database.expiries:
            yield key, value, expire_at_ms


def split_piece(piece: Piece) -> Iterator[Piece]:
    """Split a piece into pieces of at most PIECE_ELEMENTS_MAX elements and about PIECE_BYTES_MAX bytes."""
    elements = piece.elements
    if piece.kind == "string" or len(elements) <= 1:
        yield piece
        return
    start, first = 0, piece.first
    while start < len(elements):
        stop, size = start, 0
        while stop < len(elements) and stop - start < PIECE_ELEMENTS_MAX and size < PIECE_BYTES_MAX:
            size += element_bytes(elements[stop])
            stop += 1
        last = piece.last and stop == len(elements)
        yield piece._replace(elements=elements[start:stop], first=first, last=last)
        start, first = stop, False
