"""The snapshot format of the keyspace: serializes all keys to a byte stream and loads them back.

The stream is a sequence of frames: length (u64), xxh3-64 of the body (u64), body. All numbers are little-endian. The
first byte of a body gives the frame type:

=====  =======  ==================================================================================================
``H``  header   magic ``raftkv``, version (u16), ``now_ms`` (i64)
``I``  index    database (u8), then the collection, prefix and path of a JSON index as a packed list of strings
``K``  keys     database (u8), then a table stored by column: slots, key counts per slot, value types, key lengths,
                value lengths, keys, values
``X``  expiry   database (u8), count (u32), key lengths (u32 each), times in ms (i64 each), keys
``E``  end      total number of keys (u64) and of expiry times (u64); nothing may follow
=====  =======  ==================================================================================================

The layout is columnar because Python can load a million keys per second only if :mod:`struct` and slicing work in bulk.
The insertion order of keys, fields and members is preserved: it affects replies, and a replica that loaded a snapshot
must reply like one that did not. Chunk boundaries have no meaning, and :func:`load` accepts any split of the stream.

The version is the lowest one that can hold every value type the keyspace has ever used (2 for streams, 3 for JSON), so
that older releases can read the dumps of clusters that use no newer type.

Caveat: the keyspace must not change between the first and the last chunk. Dump in a forked child, or do not yield to
the event loop.
"""

from __future__ import annotations

import gc
import marshal
import struct
import sys
from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import accumulate, islice, pairwise
from typing import Any, Final

from xxhash import xxh3_64_intdigest

from raftkv.documents.indexes import Collections, Definition, definitions_of
from raftkv.errors import BAD_VALUES_MAX, BadValue, BadValuesError, CommandError, InvariantError
from raftkv.store.keyspace import DATABASES, Database, Keyspace
from raftkv.store.parts import corrupt_snapshot, pack_parts, split_by_lengths, unpack_parts
from raftkv.store.value_types.registry import BY_NUMBER, newest_snapshot_version, value_type_of

CHUNK_BYTES: Final = 256 * 1024
"""The target size of a chunk. No chunk exceeds twice this size."""

_MAGIC: Final = b"raftkv"
_FRAME: Final = struct.Struct("<QQ")
_HEADER: Final = struct.Struct("<c6sHq")
_KEYS: Final = struct.Struct("<cBIIB")
"""The header of a keys frame: ``K``, database, slot count, key count, and whether a type column follows (if not, all
values are strings).
"""
_EXPIRY: Final = struct.Struct("<cBI")
_END: Final = struct.Struct("<cQQ")
_FRAME_BODY_MAX: Final = 1 << 40
"""The largest valid frame length. A larger length indicates corruption."""
_BLOCK_KEYS_MAX: Final = 2 * 1024
"""The maximum number of keys per frame, so that a frame of small values also loads within a few milliseconds."""
_MARSHAL_VERSION: Final = 2
_COPY_BYTES_MAX: Final = 16 * 1024 * 1024
"""The size of the largest hash slot that :func:`copy_without_refcounts` copies. A larger slot consists of a few large
values, so reading it directly in a forked child causes little copy-on-write.
"""


# ------------------------------------------------------------------ dump
def dump(keyspace: Keyspace) -> Iterator[bytes]:
    """Yield the serialized keyspace in chunks of about CHUNK_BYTES. Raises BadValuesError naming any unserializable
    keys.
    """
    try:
        yield from _chunks(keyspace)
    except MemoryError:
        raise
    except Exception as error:
        bad = list(islice(_bad_values(keyspace), BAD_VALUES_MAX))
        if bad:
            raise BadValuesError(bad) from error
        raise


def _bad_values(keyspace: Keyspace) -> Iterator[BadValue]:
    """Serialize the keys one at a time, and yield those that fail."""
    for index, database in enumerate(keyspace.databases):
        for key, value in database.items() if database.size else ():
            try:
                len(value)
                len(value_type_of(value).pack(value))
                struct.pack("<q", database.expiries.get(key, 0))
            except MemoryError:
                raise
            except Exception as error:  # noqa: BLE001 -- a value corrupted by a bug may raise anything
                yield BadValue.of(index, key, error)


def _chunks(keyspace: Keyspace) -> Iterator[bytes]:
    pending: list[bytes] = []
    size = 0
    for body in _bodies(keyspace):
        pending += [_FRAME.pack(len(body), xxh3_64_intdigest(body)), body]
        size += _FRAME.size + len(body)
        if size >= CHUNK_BYTES:
            yield from _pieces(b"".join(pending))
            pending, size = [], 0
    yield from _pieces(b"".join(pending))


def _pieces(data: bytes) -> Iterator[bytes]:
    if len(data) <= 2 * CHUNK_BYTES:
        yield data
        return
    view = memoryview(data)
    for start in range(0, len(data), CHUNK_BYTES):
        yield bytes(view[start : start + CHUNK_BYTES])


def _bodies(keyspace: Keyspace) -> Iterator[bytes]:
    yield _HEADER.pack(b"H", _MAGIC, keyspace.snapshot_version, keyspace.now_ms)
    for index, database in enumerate(keyspace.databases):
        # Index definitions precede the keys, so that loading the keys fills the indexes.
        for definition in definitions_of(database.collections):
            yield b"I%c%b" % (index, pack_parts(definition))
        if database.size:
            yield from _key_bodies(index, database)
            yield from _expiry_bodies(index, database)
    yield _END.pack(
        b"E",
        sum(database.size for database in keyspace.databases),
        sum(database.expires_count for database in keyspace.databases),
    )


class _KeysFrame:
    """Accumulates the columns of one ``K`` frame."""

    def __init__(self, index: int) -> None:
        self._index = index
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
            kinds = [value_type_of(value) for value in values]
            self._kinds += bytes([kind.number for kind in kinds])
            values = [kind.pack(value) for kind, value in zip(kinds, values, strict=True)]
            self._all_strings = False
        value_lengths = list(map(len, values))
        self._slots.append(slot)
        self._counts.append(len(keys))
        self._key_lengths.extend(map(len, keys))
        self._value_lengths.extend(value_lengths)
        self._keys += keys
        self._values += values
        self._size += sum(value_lengths)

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
                _KEYS.pack(b"K", self._index, len(self._slots), len(self._keys), not self._all_strings),
                _little_endian(self._slots),
                _little_endian(self._counts),
                b"" if self._all_strings else self._kinds,
                _little_endian(self._key_lengths),
                _little_endian(self._value_lengths),
                *self._keys,
                *self._values,
            )
        )


def _little_endian(column: array[int]) -> bytes:
    if sys.byteorder == "big":
        column = array(column.typecode, column)
        column.byteswap()
    return column.tobytes()


def _key_bodies(index: int, database: Database) -> Iterator[bytes]:
    block = _KeysFrame(index)
    for slot in database.used_slots():
        bucket = copy_without_refcounts(database.bucket(slot))
        keys, values = list(bucket), list(bucket.values())
        start = 0
        while start < len(keys):
            # A large slot (hash tags, big values) is split across frames of about one chunk each.
            stop = _rows_end(values, start)
            block.add(slot, keys[start:stop], values[start:stop])
            start = stop
            if block.full:
                yield block.body()
                block = _KeysFrame(index)
    if not block.empty:
        yield block.body()


def copy_without_refcounts(bucket: dict[bytes, Any]) -> dict[bytes, Any]:
    """Copy the dict of one hash slot without touching the reference count of any key or value. If the dict cannot be
    copied that way, return the original.

    This saves memory in the forked child that writes a snapshot. There, each reference count update triggers
    copy-on-write of a page, so visiting every key would double memory use. The copy uses an old :mod:`marshal` format,
    in which a dict of bytes is traversed without changing reference counts.
    """
    try:
        raw = marshal.dumps(bucket, _MARSHAL_VERSION)
    except ValueError:  # marshal cannot serialize a list, set or sorted set value
        return bucket
    copied: dict[bytes, Any] = bucket
    if len(raw) <= _COPY_BYTES_MAX:
        copied = marshal.loads(raw)  # noqa: S302 -- bytes that this function just produced
    return copied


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
    items = list(database.expiries.items())
    for start in range(0, len(items), _BLOCK_KEYS_MAX):
        part = items[start : start + _BLOCK_KEYS_MAX]
        keys = [key for key, _ in part]
        count = len(part)
        yield b"".join(
            (
                _EXPIRY.pack(b"X", index, count),
                struct.pack(f"<{count}I", *map(len, keys)),
                struct.pack(f"<{count}q", *[at_ms for _, at_ms in part]),
                *keys,
            )
        )


END_BYTES: Final = _END.size
"""The number of trailing bytes of a dump that :func:`parse_end_frame` needs."""


def parse_end_frame(tail: bytes) -> tuple[int, int]:
    """Return (key count, expiry count) from the last :data:`END_BYTES` bytes of a dump. Raises InvariantError if they
    are not an end frame.
    """
    if len(tail) != _END.size or tail[:1] != b"E":
        raise corrupt_snapshot("it does not end with an end frame")
    _, keys, expiries = _END.unpack(tail)
    return keys, expiries


# ------------------------------------------------------------------ load
@contextmanager
def _without_gc() -> Iterator[None]:
    """Disable Python's garbage collector while a snapshot is loaded. None of the loaded objects is garbage, and
    scanning them would double the load time.
    """
    enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if enabled:
            gc.enable()


def load(chunks: Iterable[bytes]) -> Keyspace:
    """Load a keyspace from the output of :func:`dump`.

    Raises InvariantError if the data is corrupt or truncated, or has an unknown version.
    """
    loader = IncrementalLoader()
    for chunk in chunks:
        loader.feed(chunk)
    return loader.finish()


class IncrementalLoader:
    """An incremental version of :func:`load`. Both methods may raise InvariantError, after which the loader is
    unusable.
    """

    def __init__(self) -> None:
        self._loader = _FrameLoader()
        self._buffer = bytearray()

    def feed(self, chunk: bytes) -> None:
        """Consume the next bytes of the stream, split at any point, and load every frame that they complete."""
        self._buffer += chunk
        if len(self._buffer) < _FRAME.size:
            return
        with _without_gc():
            for body in _frames(self._buffer):
                try:
                    self._loader.load_frame(body)
                except (struct.error, ValueError, IndexError, KeyError, CommandError) as error:
                    raise corrupt_snapshot(f"a frame does not parse ({error})") from error

    def finish(self) -> Keyspace:
        """Return the loaded keyspace after the last chunk."""
        if self._buffer:
            raise corrupt_snapshot("it ends inside a frame")
        return self._loader.finish()


def _frames(buffer: bytearray) -> Iterator[bytes]:
    """Yield the verified bodies of the complete frames in ``buffer``, then remove those frames from the buffer."""
    at = 0
    while len(buffer) - at >= _FRAME.size:
        length, checksum = _FRAME.unpack_from(buffer, at)
        if length > _FRAME_BODY_MAX:
            raise corrupt_snapshot(f"a frame of {length} bytes")
        start = at + _FRAME.size
        if len(buffer) - start < length:
            break
        with memoryview(buffer) as view:
            body = bytes(view[start : start + length])
        if xxh3_64_intdigest(body) != checksum:
            raise corrupt_snapshot("a checksum does not match")
        at = start + length
        yield body
    del buffer[:at]


class _FrameLoader:
    """Builds a keyspace from frame bodies and rejects frames that are out of order."""

    def __init__(self) -> None:
        self._keyspace = Keyspace()
        self._expiries: list[dict[bytes, int]] = [{} for _ in range(DATABASES)]
        self._begun = self._ended = False

    def load_frame(self, body: bytes) -> None:
        """Load the body of one frame."""
        kind = body[:1]
        if self._ended or (kind == b"H") is self._begun:
            raise corrupt_snapshot("frames are out of order")
        if kind == b"H":
            self._header(body)
        elif kind == b"K":
            self._keys(body)
        elif kind == b"I":
            self._index(body)
        elif kind == b"X":
            self._expiry(body)
        elif kind == b"E":
            self._end(body)
        else:
            raise corrupt_snapshot(f"a frame of unknown kind {kind!r}")

    def finish(self) -> Keyspace:
        """Return the keyspace. Raises InvariantError if the end frame is missing."""
        if not self._ended:
            raise corrupt_snapshot("it ends before the end frame")
        return self._keyspace

    def _header(self, body: bytes) -> None:
        if len(body) < _HEADER.size:
            raise corrupt_snapshot("the header is short")
        _, magic, version, now_ms = _HEADER.unpack_from(body)
        if magic != _MAGIC:
            raise corrupt_snapshot("it does not begin with a raftkv header")
        newest = newest_snapshot_version()
        if not 1 <= version <= newest:
            raise InvariantError(
                f"snapshot version {version} is unknown to this program, which reads versions 1 to {newest}: "
                "start the raftkv version that wrote it, or a newer one"
            )
        self._keyspace.now_ms = now_ms
        self._keyspace.snapshot_version = version
        self._begun = True

    def _index(self, body: bytes) -> None:
        database, (name, prefix, path) = self._keyspace.databases[body[1]], unpack_parts(body[2:])[0]
        database.collections = database.collections or Collections()
        database.collections.add(Definition(name, prefix, path), database.items())

    def _keys(self, body: bytes) -> None:
        _, index, slots, count, has_kinds = _KEYS.unpack_from(body)
        at = _KEYS.size
        table = struct.unpack_from(f"<{slots}H{slots}I", body, at)
        at += 6 * slots
        kinds = b""
        if has_kinds:
            kinds = body[at : at + count]
            at += count
        key_lengths = struct.unpack_from(f"<{count}I", body, at)
        value_lengths = struct.unpack_from(f"<{count}Q", body, at + 4 * count)
        keys, at = split_by_lengths(body, key_lengths, at + 12 * count)
        values: list[Any]
        values, at = split_by_lengths(body, value_lengths, at)
        if at != len(body) or sum(table[slots:]) != count:
            raise corrupt_snapshot("a table of keys has a wrong size")
        if has_kinds:
            values = [BY_NUMBER[kind].unpack(raw) for kind, raw in zip(kinds, values, strict=True)]
        database = self._keyspace.databases[index]
        ends = accumulate(table[slots:], initial=0)
        for slot, (start, stop) in zip(table[:slots], pairwise(ends), strict=True):
            database.restore(slot, zip(keys[start:stop], values[start:stop], strict=True))
        if database.collections is not None:
            database.collections.update_keys(keys, database.raw)

    def _expiry(self, body: bytes) -> None:
        _, index, count = _EXPIRY.unpack_from(body)
        at = _EXPIRY.size
        lengths = struct.unpack_from(f"<{count}I", body, at)
        times = struct.unpack_from(f"<{count}q", body, at + 4 * count)
        keys, at = split_by_lengths(body, lengths, at + 12 * count)
        if at != len(body):
            raise corrupt_snapshot("a table of expiries has a wrong size")
        self._expiries[index].update(zip(keys, times, strict=True))

    def _end(self, body: bytes) -> None:
        _, keys, expiries = _END.unpack(body)
        databases = self._keyspace.databases
        for database, found in zip(databases, self._expiries, strict=True):
            database.restore_expiries(found)
        if keys != sum(database.size for database in databases) or expiries != sum(
            database.expires_count for database in databases
        ):
            raise corrupt_snapshot("the number of keys does not match the end frame")
        self._ended = True
