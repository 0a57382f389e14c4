"""Writes the keyspace as a version 9 RDB file, and single values as DUMP payloads.

Redis 5 and later can load the file. Streams require Redis 7, and JSON documents require RedisJSON. Values use the plain
encodings (strings and sequences of strings), which Redis compacts on load. :mod:`raftkv.store.rdb.reader` reads all
encodings.

As in :mod:`raftkv.store.dump`, the keyspace must not change between the first and the last chunk.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import Any, Final

import anycrc

from raftkv.store.dump import CHUNK_BYTES, copy_without_refcounts
from raftkv.store.keyspace import Database
from raftkv.store.rdb.primitives import length, write_strings
from raftkv.store.value_types.registry import value_type_of

MAGIC: Final = b"REDIS"
VERSION: Final = 9
CRC64: Final = anycrc.Model("CRC64-REDIS")
AUX, RESIZE, EXPIRE_MS, _EXPIRE_S, SELECT, EOF = range(0xFA, 0x100)
FUNCTION: Final = 0xF5
"""The opcode that precedes the source of a function library."""

_DEADLINE: Final = struct.Struct("<Bq")


def without_modules(value: Any) -> Any:
    """Convert a value to a form that Redis can hold without modules, such as a JSON document to a string."""
    return value_type_of(value).without_module(value)


def payload(value: Any) -> bytes:
    """Serialize a value as a DUMP payload: type, content, version and checksum.

    The inverse is :func:`raftkv.store.rdb.payloads.decode_payload`.
    """
    value_type = value_type_of(value)
    body = b"".join([bytes([value_type.rdb_type]), *value_type.write_rdb(value), VERSION.to_bytes(2, "little")])
    return body + int(CRC64.calc(body)).to_bytes(8, "little")


def dump(
    databases: Iterable[Database], aux_fields: dict[str, str], functions: Iterable[bytes] = (), *, modules: bool = True
) -> Iterator[bytes]:
    """Yield an RDB file in chunks of about CHUNK_BYTES. A large value can make a chunk bigger.

    ``aux_fields`` become the file's AUX metadata. Keys that have expired by their database's clock are omitted. If
    ``modules`` is false, JSON documents are written as strings.

    ``functions`` holds the source of function libraries. Redis versions before 7 reject a file that contains any.
    """
    checksum = 0
    pending: list[bytes] = [b"%s%04d" % (MAGIC, VERSION)]
    for name, text in aux_fields.items():
        pending += (bytes([AUX]), *write_strings((name.encode(), text.encode()), 2)[1:])
    pending += [part for text in functions for part in (bytes([FUNCTION]), *write_strings((text,), 1)[1:])]
    size = 0
    for part in _databases(databases, modules=modules):
        pending.append(part)
        size += len(part)
        if size >= CHUNK_BYTES:
            chunk = b"".join(pending)
            checksum = int(CRC64.calc(chunk, checksum))
            yield chunk
            pending, size = [], 0
    chunk = b"".join([*pending, bytes([EOF])])
    yield chunk + int(CRC64.calc(chunk, checksum)).to_bytes(8, "little")


def _databases(databases: Iterable[Database], *, modules: bool) -> Iterator[bytes]:
    for number, database in enumerate(databases):
        if database.size:
            yield bytes([SELECT]) + length(number)
            yield bytes([RESIZE]) + length(database.size) + length(database.expires_count)
            for slot in database.used_slots():
                yield _slot(database, slot, database.now_ms, modules=modules)


def _slot(database: Database, slot: int, now_ms: int, *, modules: bool) -> bytes:
    """Serialize the unexpired keys of one hash slot in RDB format.

    The keys are read from a copy of the slot's dict. In a forked child, reading the originals would update their
    reference counts and so trigger copy-on-write.
    """
    expiries, rows = database.expiries, []
    for key, value in copy_without_refcounts(database.bucket(slot)).items():
        at_ms = expiries.get(key) if expiries else None
        if at_ms is not None:
            if at_ms <= now_ms:
                continue
            rows.append(_DEADLINE.pack(EXPIRE_MS, at_ms))
        if type(value) is bytes:
            rows += (b"\0", length(len(key)), key, length(len(value)), value)
        else:
            written = value if modules else without_modules(value)
            value_type = value_type_of(written)
            rows += (bytes([value_type.rdb_type]), length(len(key)), key, *value_type.write_rdb(written))
    return b"".join(rows)
