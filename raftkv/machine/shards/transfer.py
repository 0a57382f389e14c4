"""Packs the keys of a range of slots for a move, installs them on the target, and drops them on the source.

A key that moves has not changed, so neither side reports it to change listeners.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from raftkv.errors import CommandError, InvariantError
from raftkv.store.keyspace import DATABASES, Database, Keyspace
from raftkv.store.slots import key_slot
from raftkv.store.value_types.registry import BY_NUMBER, value_type_of

PART_BYTES: Final = 256 * 1024
PART_KEYS: Final = 4096
"""A part ends at either limit, so that packing or installing it takes a few milliseconds."""


class _Table(msgspec.Struct, array_like=True):
    """Keys of one database, by column. Values are packed as in snapshots."""

    database: Annotated[int, Meta(ge=0, lt=DATABASES)]
    keys: list[bytes] = []
    types: list[int] = []
    values: list[bytes] = []
    deadlines: dict[bytes, Annotated[int, Meta(ge=1, le=(1 << 63) - 1)]] = {}


class _Part(msgspec.Struct, array_like=True):
    tables: list[_Table] = []


def pack_slots(keyspace: Keyspace, first: int, last: int) -> Iterator[bytes]:
    """Yield the keys of frozen slots in at least one part. Entries may be applied between the parts."""
    part, size, count = _Part(), 0, 0
    for number, database in enumerate(keyspace.databases):
        table = None
        for slot in range(first, last + 1) if database.size else ():
            bucket = database.bucket(slot)
            for key in [*bucket]:
                if size >= PART_BYTES or count >= PART_KEYS:
                    yield msgspec.msgpack.encode(part)
                    part, table, size, count = _Part(), None, 0, 0
                if (value := bucket.get(key)) is None:  # it has expired meanwhile
                    continue
                if table is None:
                    part.tables.append(table := _Table(number))
                value_type = value_type_of(value)
                table.keys.append(key)
                table.types.append(value_type.number)
                table.values.append(packed := value_type.pack(value))
                if key in database.expiries:
                    table.deadlines[key] = database.expiries[key]
                size, count = size + len(key) + len(packed), count + 1
    yield msgspec.msgpack.encode(part)


def check_part(data: bytes, first: int, last: int) -> None:
    """Raise CommandError unless :func:`install_part` would succeed, with keys of the given slots only."""
    try:
        for table in msgspec.msgpack.decode(data, type=_Part).tables:
            if not all(first <= key_slot(key) <= last for key, _ in _items(table)):
                raise CommandError("the staged keys do not belong to the slots of their move")
    except (msgspec.DecodeError, struct.error, ValueError, IndexError, KeyError, InvariantError):
        raise CommandError("the staged keys cannot be read") from None


def install_part(keyspace: Keyspace, data: bytes) -> None:
    """Add the keys of a part that passed :func:`check_part`, except those that have expired."""
    for table in msgspec.msgpack.decode(data, type=_Part).tables:
        for number in set(table.types):
            keyspace.mark_used(BY_NUMBER[number])
        with _unobserved(keyspace.databases[table.database]) as database:
            for key, value in _items(table):
                database.set(key, value)
                if key in table.deadlines:
                    database.set_expiry(key, table.deadlines[key])


def drop_slots(keyspace: Keyspace, first: int, last: int) -> None:
    """Remove the keys of a range of slots."""
    for database in keyspace.databases:
        if database.size:
            with _unobserved(database):
                database.delete_all([key for slot in range(first, last + 1) for key in database.bucket(slot)])


def _items(table: _Table) -> Iterator[tuple[bytes, Any]]:
    for key, number, packed in zip(table.keys, table.types, table.values, strict=True):
        yield key, BY_NUMBER[number].unpack(packed)


@contextmanager
def _unobserved(database: Database) -> Iterator[Database]:
    watched, database.watched = database.watched, None
    try:
        yield database
    finally:
        database.watched = watched
