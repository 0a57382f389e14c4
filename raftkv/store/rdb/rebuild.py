"""Converts keys into commands that recreate them in raftkv or Redis. Repeating a key's commands is safe, because they
replace the key.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from raftkv.indexes.definitions import definitions_of
from raftkv.store.keyspace import Database
from raftkv.store.value_types.base import ValueType
from raftkv.store.value_types.registry import value_type_of

PIECE_ELEMENTS_MAX: Final = 512
PIECE_BYTES_MAX: Final = 1 << 20
"""The approximate size limit of one command that fills a container. A single element may exceed it."""


class Piece(NamedTuple):
    """The unit in which keys are imported and exported: a key with its whole value, or with some of the elements of a
    large container.
    """

    database: int
    key: bytes
    value_type: ValueType[Any]
    elements: list[Any]
    """Some or all of :meth:`ValueType.elements`."""
    expire_at_ms: int | None = None
    first: bool = True
    last: bool = True

    @property
    def kind(self) -> str:
        """The name of the value's type, as the TYPE command reports it."""
        return self.value_type.name

    @property
    def replace_command(self) -> list[bytes] | None:
        """The one command that recreates the key, if this is its whole value and the type has such a command."""
        whole = self.first and self.last
        return self.value_type.replace_command(self.key, self.elements, self.expire_at_ms) if whole else None


def commands(piece: Piece) -> Iterator[list[bytes]]:
    """Yield the commands that recreate ``piece``, which holds a key and all or some of its elements.

    A large container takes several pieces. Until the commands of the last one have run, the key is visible with only
    some of its elements and without its TTL.
    """
    key, elements = piece.key, piece.elements
    if replace := piece.replace_command:
        yield replace
        return
    if piece.first:
        yield [b"DEL", key]
    if elements:
        yield from piece.value_type.add_commands(key, elements)
    if piece.last and piece.expire_at_ms is not None:
        yield [b"PEXPIREAT", key, b"%d" % piece.expire_at_ms]


def index_commands(database: Database) -> list[list[bytes]]:
    """Return the commands that recreate a database's JSON indexes and search indexes."""
    return [argv for definition in definitions_of(database.collections) for argv in definition.commands]


def elements_of(value: Any) -> list[Any]:
    """Return a stored value as a list of elements, such as members or (field, value) pairs
    (:meth:`ValueType.elements`).
    """
    return value_type_of(value).elements(value)


def element_bytes(element: Any) -> int:
    """Return the data size of one element in bytes. A number counts as 8."""
    if isinstance(element, bytes):
        return len(element)
    return sum(len(part) if isinstance(part, bytes) else 8 for part in element)


def pieces(number: int, database: Database) -> Iterator[Piece]:
    """Yield each unexpired key of a database as one :class:`Piece`, or as several if it holds a large container."""
    for key, value, expire_at_ms in live_items(database):
        yield from key_pieces(number, key, value, expire_at_ms)


def key_pieces(number: int, key: bytes, value: Any, expire_at_ms: int | None) -> Iterator[Piece]:
    """Yield a key of database ``number`` as one :class:`Piece`, or as several if it holds a large container."""
    value_type = value_type_of(value)
    return split_piece(Piece(number, key, value_type, value_type.command_elements(value), expire_at_ms))


def live_items(database: Database) -> Iterator[tuple[bytes, Any, int | None]]:
    """Yield (key, value, deadline in ms or None) for each key that has not expired by the keyspace's clock."""
    for key, value in database.items():
        expire_at_ms = database.expire_at(key)
        if database.has_expired_fields(key):
            if key in database:
                yield key, database.without_expired_fields(value), expire_at_ms
        elif expire_at_ms is not None or key not in database.expiries:
            yield key, value, expire_at_ms


def split_piece(piece: Piece) -> Iterator[Piece]:
    """Split the elements of a :class:`Piece` into batches of at most PIECE_ELEMENTS_MAX elements and about
    PIECE_BYTES_MAX bytes, and yield one Piece per batch.
    """
    elements = piece.elements
    if len(elements) <= 1:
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
