"""Serializes the keyspace for a snapshot (:mod:`raftkv.store.dump_format`).

Caveat: the keyspace must not change between the first and the last chunk. Dump in a forked child, or do not yield to
the event loop.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterator
from itertools import chain, islice
from typing import Any, Final

from xxhash import xxh3_64_intdigest

from raftkv.errors import BAD_VALUES_MAX, BadValue, BadValuesError, ColdReadError
from raftkv.fast import ColdValue, KeyTable, deadline_frames, holds_cold_values, key_frames
from raftkv.fast.plain_key_frames import Tables
from raftkv.indexes.definitions import Definition, definitions_of
from raftkv.serialization import encode_msgpack
from raftkv.store.cold import in_batches
from raftkv.store.deltas import Layout, differences
from raftkv.store.dump_format import (
    COLD_TYPE,
    COLD_VERSION,
    COPY,
    COUNT,
    END,
    EXTENSIONS_VERSION,
    FRAME,
    HEADER,
    LARGE,
    MAGIC,
    PREFIX,
    TYPES_VERSION,
    VALUES,
)
from raftkv.store.extensions import copied_databases, extensions_of, written_keys
from raftkv.store.keyspace import DATABASES, Database, Keyspace
from raftkv.store.parts import pack_parts
from raftkv.store.pieces import LARGE_BYTES
from raftkv.store.value_types.registry import value_type_of

CHUNK_BYTES: Final = 256 * 1024
"""The target size of a chunk. No chunk exceeds twice this size."""
_BLOCK_LAYOUTS_MAX: Final = 256
"""The slots per ``D`` frame. With a million keys, assembling them takes about 20 ms."""


def dump(keyspace: Keyspace, large_bytes: float = LARGE_BYTES) -> Iterator[bytes]:
    """Yield the serialized keyspace in chunks of about CHUNK_BYTES. Raises BadValuesError naming any unserializable
    keys.

    A value that takes more than ``large_bytes`` of memory is stored in pieces.
    """
    try:
        yield from _chunks(keyspace, large_bytes)
    except (MemoryError, ColdReadError):
        raise
    except Exception as error:
        bad = list(islice(_bad_values(keyspace), BAD_VALUES_MAX))
        if bad:
            raise BadValuesError(bad) from error
        raise


def _bad_values(keyspace: Keyspace) -> Iterator[BadValue]:
    """Serialize the keys one at a time, and yield those that fail."""
    for index, database in enumerate(keyspace.databases):
        for key, value in chain.from_iterable(database.bucket(slot).items() for slot in database.used_slots()):
            try:
                len(value)
                if type(value) is not ColdValue:
                    kind = value_type_of(value)
                    sum(map(len, kind.split(value) if kind.is_large(value) else [kind.pack(value)]))
            except MemoryError:
                raise
            except Exception as error:  # noqa: BLE001 -- a value corrupted by a bug may raise anything
                yield BadValue.of(index, key, error)


def _chunks(keyspace: Keyspace, large_bytes: float) -> Iterator[bytes]:
    pending: list[bytes] = []
    size = 0
    for body in _bodies(keyspace, large_bytes):
        pending.append(FRAME.pack(len(body), xxh3_64_intdigest(body)))
        size += FRAME.size + len(body)
        if size > 2 * CHUNK_BYTES:  # joining a large body to the rest would copy it once more
            yield b"".join(pending)
            yield from (body[at : at + CHUNK_BYTES] for at in range(0, len(body), CHUNK_BYTES))
        else:
            pending.append(body)
            if size < CHUNK_BYTES:
                continue
            yield b"".join(pending)
        pending, size = [], 0
    yield b"".join(pending)


def _bodies(keyspace: Keyspace, large_bytes: float) -> Iterator[bytes]:
    version = keyspace.snapshot_version
    if keyspace.extensions or any(map(_has_cold_values, keyspace.databases)):
        needed = EXTENSIONS_VERSION if keyspace.extensions else COLD_VERSION
        yield HEADER.pack(b"H", MAGIC, max(version, needed), keyspace.now_ms) + TYPES_VERSION.pack(version)
    else:
        yield HEADER.pack(b"H", MAGIC, version, keyspace.now_ms)
    if len(keyspace.databases) > DATABASES:
        yield COUNT.pack(b"N", len(keyspace.databases))
    copies = copied_databases(keyspace)
    for index, database in enumerate(keyspace.databases):
        if index not in copies:
            yield from _database_bodies(index, database, large_bytes)
    earlier = [index for index in range(len(keyspace.databases)) if index not in copies]
    for index, source in copies.items():
        yield COPY.pack(b"C", index, source)
        # Only the cluster version that knows pieces knows relatives. The newest is likely to share the most.
        relatives = [number for number in reversed(earlier) if number != source and large_bytes < math.inf]
        yield from _delta_bodies(keyspace, index, source, relatives, large_bytes)
        earlier.append(index)
    for extension in extensions_of(keyspace):
        for record in extension.records():
            yield b"P%c%b%b" % (len(extension.name), extension.name, record)
    yield END.pack(
        b"E",
        sum(database.size for database in keyspace.databases),
        sum(database.expires_count for database in keyspace.databases),
    )


def _database_bodies(index: int, database: Database, large_bytes: float) -> Iterator[bytes]:
    yield from _index_bodies(index, database)  # before the keys, so that loading the keys fills the indexes
    if database.size:
        yield from _key_bodies(index, database.used_tables(), large_bytes)
    if database.expires_count:
        yield from deadline_frames(PREFIX.pack(b"X", index), database.used_tables())


def _delta_bodies(
    keyspace: Keyspace, index: int, source: int, earlier: list[int], large_bytes: float
) -> Iterator[bytes]:
    databases, layouts = keyspace.databases, list[Layout]()
    copy = databases[index]
    relatives = {number: databases[number] for number in earlier if databases[number] in copy.family}

    def own_keys() -> Tables:
        for layout, own in differences(copy, databases[source], relatives, written_keys(keyspace, index)):
            layouts.append(layout)
            table = KeyTable()
            for key, value in own.items():
                table.put(key, value)
            yield layout.slot, table

    yield from _key_bodies(index, own_keys(), large_bytes)
    for start in range(0, len(layouts), _BLOCK_LAYOUTS_MAX):
        yield b"D" + encode_msgpack([layout.fields for layout in layouts[start : start + _BLOCK_LAYOUTS_MAX]])
    yield from _index_bodies(index, copy)


def _index_bodies(index: int, database: Database) -> Iterator[bytes]:
    for definition in definitions_of(database.collections):
        yield b"%c%c%b" % (b"I" if isinstance(definition, Definition) else b"S", index, pack_parts(definition.parts))


def _has_cold_values(database: Database) -> bool:
    return any(holds_cold_values(table) for _, table in database.used_tables())


def _key_bodies(index: int, tables: Tables, large_bytes: float) -> Iterator[bytes]:
    cold: list[tuple[bytes, ColdValue]] = []

    def pack(key: bytes, value: Any) -> tuple[int, bytes] | None:
        if type(value) is ColdValue:
            cold.append((key, value))
            return COLD_TYPE, b""
        kind = value_type_of(value)
        is_large = (large_bytes < math.inf and kind.paged_bytes(value)) or kind.is_large(value, large_bytes)
        return None if is_large else (kind.number, kind.pack(value))

    for item in key_frames(PREFIX.pack(b"K", index), tables, large_bytes, pack):
        if isinstance(item, bytes):
            yield item
        else:
            key, value = item
            kind = value_type_of(value)
            if kind.paged_bytes(value):
                yield VALUES.pack(b"V", index, 0)
            yield LARGE.pack(b"L", index, kind.number) + key
            yield from map(b"M".__add__, kind.split(value))
    yield from _cold_bodies(index, cold)


def _cold_bodies(index: int, cold: list[tuple[bytes, ColdValue]]) -> Iterator[bytes]:
    cold.sort(key=lambda pair: pair[1].record)
    for batch in in_batches(cold):
        keys, stubs = zip(*batch, strict=True)
        count = len(batch)
        columns = struct.pack(
            f"<{count}B{count}I{count}Q{2 * count}I",
            *[stub.kind for stub in stubs],
            *map(len, stubs),
            *[stub.digest for stub in stubs],
            *map(len, keys),
            *[stub.size for stub in stubs],
        )
        yield b"".join((VALUES.pack(b"V", index, count), columns, *keys, *stubs[0].store.read(stubs)))
