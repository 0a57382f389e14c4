"""Serializes the keyspace for a snapshot (:mod:`raftkv.store.dump_format`).

Caveat: the keyspace must not change between the first and the last chunk. Dump in a forked child, or do not yield to
the event loop.
"""

from __future__ import annotations

import struct
import sys
from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import accumulate, chain, islice
from typing import Any, Final, TypeAlias

from xxhash import xxh3_64

from raftkv.errors import BAD_VALUES_MAX, BadValue, BadValuesError, ColdReadError
from raftkv.fast import ColdValue, holds_cold_values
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
    EXPIRY,
    EXTENSIONS_VERSION,
    FRAME,
    HEADER,
    KEYS,
    MAGIC,
    TYPES_VERSION,
    VALUES,
)
from raftkv.store.extensions import copied_databases, extensions_of
from raftkv.store.keyspace import DATABASES, Database, Keyspace
from raftkv.store.parts import pack_parts
from raftkv.store.value_types.registry import value_type_of

CHUNK_BYTES: Final = 256 * 1024
"""The target size of a chunk. No chunk exceeds twice this size."""
_BLOCK_KEYS_MAX: Final = 2 * 1024
"""The maximum number of keys per frame, so that a frame of small values also loads within a few milliseconds."""
_BLOCK_LAYOUTS_MAX: Final = 256
"""The slots per ``D`` frame. With a million keys, assembling them takes about 20 ms."""
_JOINED_BYTES_MAX: Final = 8 * CHUNK_BYTES
_Body: TypeAlias = bytes | list[bytes]
"""The body of a frame. A large one stays in pieces."""


def dump(keyspace: Keyspace) -> Iterator[bytes]:
    """Yield the serialized keyspace in chunks of about CHUNK_BYTES. Raises BadValuesError naming any unserializable
    keys.
    """
    try:
        yield from _chunks(keyspace)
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
                    len(value_type_of(value).pack(value))
            except MemoryError:
                raise
            except Exception as error:  # noqa: BLE001 -- a value corrupted by a bug may raise anything
                yield BadValue.of(index, key, error)


def _chunks(keyspace: Keyspace) -> Iterator[bytes]:
    pending: list[bytes] = []
    size = 0
    for body in _bodies(keyspace):
        pieces, checksum = body if isinstance(body, list) else [body], xxh3_64()
        for piece in pieces:
            checksum.update(piece)
        pending.append(FRAME.pack(length := sum(map(len, pieces)), checksum.intdigest()))
        size += FRAME.size + length
        if size > 2 * CHUNK_BYTES:  # joining a large body to the rest would copy it once more
            yield b"".join(pending)
            yield from (piece[at : at + CHUNK_BYTES] for piece in pieces for at in range(0, len(piece), CHUNK_BYTES))
        else:
            pending += pieces
            if size < CHUNK_BYTES:
                continue
            yield b"".join(pending)
        pending, size = [], 0
    yield b"".join(pending)


def _bodies(keyspace: Keyspace) -> Iterator[_Body]:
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
            yield from _database_bodies(index, database)
    for index, source in copies.items():
        yield COPY.pack(b"C", index, source)
        yield from _delta_bodies(index, keyspace.databases[index], keyspace.databases[source])
    for extension in extensions_of(keyspace):
        for record in extension.records():
            yield b"P%c%b%b" % (len(extension.name), extension.name, record)
    yield END.pack(
        b"E",
        sum(database.size for database in keyspace.databases),
        sum(database.expires_count for database in keyspace.databases),
    )


def _database_bodies(index: int, database: Database) -> Iterator[_Body]:
    yield from _index_bodies(index, database)  # before the keys, so that loading the keys fills the indexes
    if database.size:
        buckets = ((slot, database.bucket(slot).detach()) for slot in database.used_slots())
        yield from _key_bodies(index, buckets)
        yield from _expiry_bodies(index, database)


def _delta_bodies(index: int, copy: Database, source: Database) -> Iterator[_Body]:
    layouts: list[Layout] = []

    def own_keys() -> Iterator[tuple[int, dict[bytes, Any]]]:
        for layout, own in differences(copy, source):
            layouts.append(layout)
            yield layout.slot, own

    yield from _key_bodies(index, own_keys())
    for start in range(0, len(layouts), _BLOCK_LAYOUTS_MAX):
        yield b"D" + encode_msgpack(layouts[start : start + _BLOCK_LAYOUTS_MAX])
    yield from _index_bodies(index, copy)


def _index_bodies(index: int, database: Database) -> Iterator[bytes]:
    for definition in definitions_of(database.collections):
        yield b"%c%c%b" % (b"I" if isinstance(definition, Definition) else b"S", index, pack_parts(definition.parts))


def _has_cold_values(database: Database) -> bool:
    return any(map(holds_cold_values, map(database.bucket, database.used_slots())))


class _KeysFrame:
    """Accumulates the columns of one ``K`` frame."""

    def __init__(self, index: int, cold: list[tuple[bytes, ColdValue]]) -> None:
        """The keys and stubs of cold values are appended to ``cold``."""
        self._index = index
        self._cold = cold
        self._slots, self._counts = array("H"), array("I")
        self._key_lengths, self._value_lengths = array("I"), array("Q")
        self._keys: list[bytes] = []
        self._values: list[bytes] = []
        self._kinds = bytearray()
        self._all_strings = True
        self._size = 0

    def add(self, slot: int, keys: list[bytes], values: list[Any]) -> None:
        """Append keys and values that belong to one slot."""
        if set(map(type, values)) == {bytes}:
            self._kinds += bytes(len(values))
        else:
            values = list(map(self._pack, keys, values))
            self._all_strings = False
        value_lengths = list(map(len, values))
        self._slots.append(slot)
        self._counts.append(len(keys))
        self._key_lengths.extend(map(len, keys))
        self._value_lengths.extend(value_lengths)
        self._keys += keys
        self._values += values
        self._size += sum(value_lengths)

    def _pack(self, key: bytes, value: Any) -> bytes:
        if type(value) is ColdValue:
            self._kinds.append(COLD_TYPE)
            self._cold.append((key, value))
            return b""
        kind = value_type_of(value)
        self._kinds.append(kind.number)
        return kind.pack(value)

    @property
    def empty(self) -> bool:
        """Whether the frame has no keys yet."""
        return not self._keys

    @property
    def full(self) -> bool:
        """Whether the frame should be written now."""
        return self._size >= CHUNK_BYTES or len(self._keys) >= _BLOCK_KEYS_MAX

    def body(self) -> _Body:
        """Serialize the body of the frame."""
        head = b"".join(
            (
                KEYS.pack(b"K", self._index, len(self._slots), len(self._keys), not self._all_strings),
                _little_endian(self._slots),
                _little_endian(self._counts),
                b"" if self._all_strings else self._kinds,
                _little_endian(self._key_lengths),
                _little_endian(self._value_lengths),
                *self._keys,
            )
        )
        return [head, *self._values] if self._size > _JOINED_BYTES_MAX else b"".join((head, *self._values))


def _little_endian(column: array[int]) -> bytes:
    if sys.byteorder == "big":
        column = array(column.typecode, column)
        column.byteswap()
    return column.tobytes()


def _key_bodies(index: int, buckets: Iterable[tuple[int, dict[bytes, Any]]]) -> Iterator[_Body]:
    cold: list[tuple[bytes, ColdValue]] = []
    block = _KeysFrame(index, cold)
    for slot, bucket in buckets:
        keys, values = list(bucket), list(bucket.values())
        start = 0
        while start < len(keys):
            # A large slot (hash tags, big values) is split across frames of about one chunk each.
            stop = _rows_end(values, start)
            block.add(slot, keys[start:stop], values[start:stop])
            start = stop
            if block.full:
                yield block.body()
                block = _KeysFrame(index, cold)
    if not block.empty:
        yield block.body()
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


def _rows_end(values: list[Any], start: int) -> int:
    """Return the largest ``end`` for which ``values[start:end]`` fits in one snapshot frame, taking at least one value.

    Each value's size is estimated as its ``len``, which for a container is the number of elements.
    """
    stop = min(len(values), start + _BLOCK_KEYS_MAX)
    sizes = list(map(len, values[start:stop]))
    if sum(sizes) <= CHUNK_BYTES:
        return stop
    return start + max(1, bisect_right(list(accumulate(sizes)), CHUNK_BYTES))


def _expiry_bodies(index: int, database: Database) -> Iterator[bytes]:
    items = chain.from_iterable(database.bucket(slot).deadlines().items() for slot in database.used_slots())
    while database.expires_count and (part := list(islice(items, _BLOCK_KEYS_MAX))):
        keys = [key for key, _ in part]
        count = len(part)
        yield b"".join(
            (
                EXPIRY.pack(b"X", index, count),
                struct.pack(f"<{count}I", *map(len, keys)),
                struct.pack(f"<{count}q", *[at_ms for _, at_ms in part]),
                *keys,
            )
        )
