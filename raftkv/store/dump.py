"""Serializes the keyspace for a snapshot (:mod:`raftkv.store.dump_format`).

Caveat: the keyspace must not change between the first and the last chunk. Dump in a forked child, or do not yield to
the event loop.
"""

from __future__ import annotations

import math
import struct
from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import accumulate, chain, islice
from typing import Any, Final

from xxhash import xxh3_64_intdigest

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
    LARGE,
    MAGIC,
    TYPES_VERSION,
    VALUES,
)
from raftkv.store.extensions import copied_databases, extensions_of, written_keys
from raftkv.store.keyspace import DATABASES, Database, Keyspace
from raftkv.store.parts import little_endian, pack_parts
from raftkv.store.pieces import LARGE_BYTES
from raftkv.store.value_types.registry import value_type_of

CHUNK_BYTES: Final = 256 * 1024
"""The target size of a chunk. No chunk exceeds twice this size."""
_BLOCK_KEYS_MAX: Final = 2 * 1024
"""The maximum number of keys per frame, so that a frame of small values also loads within a few milliseconds."""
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
        buckets = ((slot, database.bucket(slot).detach()) for slot in database.used_slots())
        yield from _key_bodies(index, buckets, large_bytes)
        yield from _expiry_bodies(index, database)


def _delta_bodies(
    keyspace: Keyspace, index: int, source: int, earlier: list[int], large_bytes: float
) -> Iterator[bytes]:
    databases, layouts = keyspace.databases, list[Layout]()
    copy = databases[index]
    relatives = {number: databases[number] for number in earlier if databases[number] in copy.family}

    def own_keys() -> Iterator[tuple[int, dict[bytes, Any]]]:
        for layout, own in differences(copy, databases[source], relatives, written_keys(keyspace, index)):
            layouts.append(layout)
            yield layout.slot, own

    yield from _key_bodies(index, own_keys(), large_bytes)
    for start in range(0, len(layouts), _BLOCK_LAYOUTS_MAX):
        yield b"D" + encode_msgpack([layout.fields for layout in layouts[start : start + _BLOCK_LAYOUTS_MAX]])
    yield from _index_bodies(index, copy)


def _index_bodies(index: int, database: Database) -> Iterator[bytes]:
    for definition in definitions_of(database.collections):
        yield b"%c%c%b" % (b"I" if isinstance(definition, Definition) else b"S", index, pack_parts(definition.parts))


def _has_cold_values(database: Database) -> bool:
    return any(map(holds_cold_values, map(database.bucket, database.used_slots())))


class _KeysFrame:
    """Accumulates the columns of one ``K`` frame."""

    def __init__(self, index: int, cold: list[tuple[bytes, ColdValue]], large_bytes: float) -> None:
        """The keys and stubs of cold values are appended to ``cold``."""
        self._large_bytes = large_bytes
        self._index = index
        self._cold = cold
        self._slots, self._counts = array("H"), array("I")
        self._key_lengths, self._value_lengths = array("I"), array("Q")
        self._keys: list[bytes] = []
        self._values: list[bytes] = []
        self._kinds = bytearray()
        self._all_strings = True
        self._size = 0

    def add(self, slot: int, keys: list[bytes], values: list[Any]) -> int:
        """Append keys and values of one slot until the frame is full or a value must be split. Return how many."""
        if set(map(type, values)) == {bytes} and (len(values) > 1 or len(values[0]) <= self._large_bytes):
            self._kinds += bytes(len(values))
        elif values := self._pack(keys, values):
            keys, self._all_strings = keys[: len(values)], False
        else:
            return 0
        value_lengths = list(map(len, values))
        self._slots.append(slot)
        self._counts.append(len(keys))
        self._key_lengths.extend(map(len, keys))
        self._value_lengths.extend(value_lengths)
        self._keys += keys
        self._values += values
        self._size += sum(value_lengths)
        return len(keys)

    def _pack(self, keys: list[bytes], values: list[Any]) -> list[bytes]:
        packed, room = [], CHUNK_BYTES
        for key, value in zip(keys, values, strict=True):
            if type(value) is ColdValue:
                self._kinds.append(COLD_TYPE)
                self._cold.append((key, value))
                packed.append(b"")
                continue
            kind = value_type_of(value)
            if room <= 0 or kind.is_large(value, self._large_bytes):
                break
            self._kinds.append(kind.number)
            packed.append(raw := kind.pack(value))
            room -= len(raw)
        return packed

    @property
    def empty(self) -> bool:
        """Whether the frame has no keys yet."""
        return not self._keys

    @property
    def full(self) -> bool:
        """Whether the frame should be written now."""
        return self._size >= CHUNK_BYTES or len(self._keys) >= _BLOCK_KEYS_MAX

    def body(self) -> bytes:
        """Serialize the body of the frame."""
        return b"".join(
            (
                KEYS.pack(b"K", self._index, len(self._slots), len(self._keys), not self._all_strings),
                little_endian(self._slots),
                little_endian(self._counts),
                b"" if self._all_strings else self._kinds,
                little_endian(self._key_lengths),
                little_endian(self._value_lengths),
                *self._keys,
                *self._values,
            )
        )


def _key_bodies(index: int, buckets: Iterable[tuple[int, dict[bytes, Any]]], large_bytes: float) -> Iterator[bytes]:
    cold: list[tuple[bytes, ColdValue]] = []
    block = _KeysFrame(index, cold, large_bytes)
    for slot, bucket in buckets:
        keys, values = list(bucket), list(bucket.values())
        start = 0
        while start < len(keys):
            # A large slot (hash tags, big values) is split across frames of about one chunk each.
            stop = _rows_end(values, start)
            start += (taken := block.add(slot, keys[start:stop], values[start:stop]))
            if block.full or not (taken or block.empty):
                yield block.body()
                block = _KeysFrame(index, cold, large_bytes)
            if not taken:
                kind = value_type_of(values[start])
                yield LARGE.pack(b"L", index, kind.number) + keys[start]
                yield from map(b"M".__add__, kind.split(values[start]))
                start += 1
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
