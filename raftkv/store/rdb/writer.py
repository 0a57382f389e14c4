"""Writes the keyspace as a version 9 RDB file, and single values as DUMP payloads.

Redis 5 and later can load the file. Streams require Redis 7, and JSON documents require RedisJSON. Hash field TTLs
require Redis 7.4, and raise the version of their file or payload to 12. Values use the plain encodings
(strings and sequences of strings), which Redis compacts on load. :mod:`raftkv.store.rdb.reader` reads all encodings.

As in :mod:`raftkv.store.dump`, the keyspace must not change between the first and the last chunk.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from io import BytesIO
from itertools import chain, groupby
from typing import Any, Final, Literal, TypeAlias

from raftkv.documents.document import Document
from raftkv.fast import holds_cold_values
from raftkv.store.cold import in_batches, read_through
from raftkv.store.dump import CHUNK_BYTES
from raftkv.store.expiring_hash import ExpiringHash
from raftkv.store.keyspace import Database
from raftkv.store.pieces import LongPart
from raftkv.store.rdb.footer import CRC64, VERSION
from raftkv.store.rdb.primitives import length, write_string
from raftkv.store.value_types.expiring_hashes import EXPIRING_HASH
from raftkv.store.value_types.registry import value_type_of

Modules: TypeAlias = Literal["all", "json", "none"]
"""The module types that a reader can load. Only raftkv loads all of them."""

MAGIC: Final = b"REDIS"
AUX, RESIZE, EXPIRE_MS, _EXPIRE_S, SELECT, EOF = range(0xFA, 0x100)
FUNCTION: Final = 0xF5
"""The opcode that precedes the source of a function library."""

_PAYLOAD_COPIES: Final = 3
_CHECKSUM_BYTES: Final = 8
_DEADLINE: Final = struct.Struct("<Bq")


def _encoded(value: Any, modules: Modules) -> tuple[int, Iterable[bytes]]:
    """Return an RDB type and an encoding that a reader with these modules can load, such as a string for a document."""
    value_type = value_type_of(value)
    if modules == "all" or (modules == "json" and value_type.command_group == "json"):
        return value_type.rdb_type, value_type.write_rdb(value)
    return value_type.without_module(value)


def payload(value: Any, require: Callable[[int], object] = int, modules: Modules = "all") -> bytes:
    """Serialize a value as a DUMP payload: type, content, version and checksum.

    ``require`` is told the memory that this takes as it grows, and may raise LimitError. The inverse is
    :func:`raftkv.store.rdb.payloads.decode_payload`.
    """
    if type(value) is Document:
        value = Document(value.text_within(require))
    rdb_type, parts = _encoded(value, modules)
    body, size, checked = BytesIO(), 1, 0
    body.write(bytes([rdb_type]))
    for part in parts:
        if (size := size + len(part)) > checked + CHUNK_BYTES:
            require(_PAYLOAD_COPIES * (checked := size))
        body.write(part)
    require(_PAYLOAD_COPIES * size)
    body.write(value_type_of(value).rdb_version.to_bytes(2, "little"))
    body.write(int(CRC64.calc(body.getvalue())).to_bytes(_CHECKSUM_BYTES, "little"))
    return body.getvalue()  # which shares the buffer


def long_payload(value: Any, modules: Modules) -> LongPart:
    """Like :func:`payload`, but never whole in memory. The value is serialized once more to find the length."""

    def body() -> Iterator[bytes]:
        rdb_type, parts = _encoded(value, modules)
        return chain([bytes([rdb_type])], parts, [value_type_of(value).rdb_version.to_bytes(2, "little")])

    return LongPart(sum(map(len, body())) + _CHECKSUM_BYTES, lambda: _with_checksum(body()))


def dump(
    databases: Sequence[Database],
    aux_fields: dict[str, str],
    functions: Iterable[bytes] = (),
    *,
    modules: Modules = "all",
    field_ttls: bool = True,
) -> Iterator[bytes]:
    """Yield an RDB file in chunks of about CHUNK_BYTES. A longer string is a chunk of its own.

    ``aux_fields`` become the file's AUX metadata. Keys that have expired by their database's clock are omitted. Module
    types outside ``modules`` are written as plain types. If ``field_ttls`` is false, hash fields are written without
    their TTLs.

    ``functions`` holds the source of function libraries. Redis versions before 7 reject a file that contains any.
    """
    has_field_ttls = field_ttls and any(database.field_expires_count for database in databases)
    head = [b"%s%04d" % (MAGIC, EXPIRING_HASH.rdb_version if has_field_ttls else VERSION)]
    for name, text in aux_fields.items():
        head += (bytes([AUX]), *write_string(name.encode()), *write_string(text.encode()))
    head += [part for text in functions for part in (bytes([FUNCTION]), *write_string(text))]
    return _with_checksum(chain(head, _databases(databases, modules=modules, field_ttls=field_ttls), [bytes([EOF])]))


def _with_checksum(parts: Iterable[bytes]) -> Iterator[bytes]:
    """Join parts into chunks, and end the last with the checksum of all."""
    checksum, pending, size = 0, list[bytes](), 0
    for part in parts:
        pending.append(part)
        if (size := size + len(part)) >= CHUNK_BYTES:
            # A long string is not joined to the others, which would copy it.
            for chunk in (b"".join(pending[:-1]), part) if len(part) > CHUNK_BYTES else (b"".join(pending),):
                checksum = int(CRC64.calc(chunk, checksum))
                yield chunk
            pending, size = [], 0
    chunk = b"".join(pending)
    yield chunk + int(CRC64.calc(chunk, checksum)).to_bytes(_CHECKSUM_BYTES, "little")


def _databases(databases: Iterable[Database], *, modules: Modules, field_ttls: bool) -> Iterator[bytes]:
    for number, database in enumerate(databases):
        database.require_all_keys(number)
        if database.size:
            yield bytes([SELECT]) + length(number)
            yield bytes([RESIZE]) + length(database.size) + length(database.expires_count)
            yield from _keys(database, modules=modules, field_ttls=field_ttls)


def _keys(database: Database, *, modules: Modules, field_ttls: bool) -> Iterator[bytes]:
    """Serialize the unexpired keys of a database in RDB format, in pieces.

    The keys are read from a copy of each slot. In a forked child, reading the originals would update their
    reference counts and so trigger copy-on-write. Neighboring slots with cold values are read from the tier together.
    """
    for is_cold, tables in groupby(map(database.bucket, database.used_slots()), holds_cold_values):
        buckets = (table.detach() for table in tables)
        if is_cold:
            for batch in in_batches(chain.from_iterable(map(dict.items, buckets))):
                yield from _rows(database, read_through(batch), modules=modules, field_ttls=field_ttls)
        else:
            for bucket in buckets:
                yield from _rows(database, bucket.items(), modules=modules, field_ttls=field_ttls)


def _rows(
    database: Database, items: Iterable[tuple[bytes, Any]], *, modules: Modules, field_ttls: bool
) -> Iterator[bytes]:
    expiries, now_ms = database.expiries if database.expires_count else None, database.now_ms
    for key, value in items:
        if type(value) is ExpiringHash and not value.has_live_fields(now_ms):
            continue
        at_ms = None if expiries is None else expiries.get(key)
        if at_ms is not None:
            if at_ms <= now_ms:
                continue
            yield _DEADLINE.pack(EXPIRE_MS, at_ms)
        if type(value) is bytes and len(value) < CHUNK_BYTES:
            yield b"".join((b"\0", length(len(key)), key, length(len(value)), value))
        else:
            written = database.without_expired_fields(value)
            if type(written) is ExpiringHash and not field_ttls:
                written = written.fields
            rdb_type, parts = _encoded(written, modules)
            yield bytes([rdb_type]) + length(len(key)) + key
            yield from parts
