"""Loads a keyspace from a snapshot (:mod:`raftkv.store.dump_format`), into memory or partly into the disk tier."""

from __future__ import annotations

import errno
import struct
from collections.abc import Callable, Iterable, Sequence
from itertools import compress
from typing import Any, Final, NamedTuple

import msgspec
from xxhash import xxh3_64_intdigest

from raftkv.errors import CommandError, InvariantError
from raftkv.indexes.collection import Build
from raftkv.indexes.definitions import Definition
from raftkv.indexes.search_definition import SearchDefinition
from raftkv.store.cold import (
    RECORD_BYTES_MAX,
    SPILL_BYTES_MIN,
    Packed,
    Placement,
    can_spill,
    pack,
    paged_bytes,
    spill_bytes_max,
)
from raftkv.store.deltas import Layout, assemble
from raftkv.store.dump_format import (
    COLD_TYPE,
    COLD_VERSION,
    COPY,
    COUNT,
    END,
    FRAME,
    FULL_SEARCH_VERSION,
    HEADER,
    LARGE,
    MAGIC,
    PREFIX,
    TYPES_VERSION,
    VALUES,
)
from raftkv.store.extensions import EXTENSION_TYPES, copied_databases, extensions_of
from raftkv.store.index_builds import add_index, all_indexes, finish_builds, is_pending
from raftkv.store.keyspace import DATABASES_MAX, Database, Keyspace
from raftkv.store.memory import ACCOUNTING_BYTES, KEY_BYTES
from raftkv.store.pages import Pager
from raftkv.store.parts import corrupt_snapshot, split_by_lengths, unpack_parts
from raftkv.store.pieces import LARGE_BYTES, Joining
from raftkv.store.timeseries.series import packed_labels
from raftkv.store.value_types.expiring_hashes import EXPIRING_HASH
from raftkv.store.value_types.registry import BY_NUMBER, newest_snapshot_version
from raftkv.store.value_types.timeseries import TIME_SERIES
from raftkv.util.garbage import without_gc

_AWAITED: Final = object()
"""Holds the place of a cold value in its slot's table until the loader reaches that value."""
_KINDS: Final = b"HNISKLVXCDPE"
_FRAME_BODY_MAX: Final = 1 << 40
"""The largest valid frame length. A larger length indicates corruption."""
_decode_layouts: Final = msgspec.msgpack.Decoder(list[Layout]).decode


def load(chunks: Iterable[bytes], placement: Placement | None = None) -> Keyspace:
    """Load a keyspace from the output of :func:`raftkv.store.dump.dump`. Without a ``placement``, all values are kept in memory.

    Raises InvariantError if the data is corrupt or truncated, or has an unknown version.
    """
    loader = IncrementalLoader(placement)
    for chunk in chunks:
        loader.feed(chunk)
    return loader.finish()


class IncrementalLoader:
    """An incremental version of :func:`load`, driven by either :meth:`feed` or :meth:`offer`. Every method may raise
    InvariantError or the disk tier's OSError, after which the loader is unusable.
    """

    def __init__(self, placement: Placement | None = None) -> None:
        self._placement = placement
        self._loader = _FrameLoader(placement)
        self._buffer = bytearray()

    @property
    def keyspace(self) -> Keyspace:
        """The keyspace being built. Before :meth:`finish` it is good only for being released."""
        return self._loader.keyspace

    @property
    def tiered_bytes(self) -> int:
        """The stored size of the keys and values so far, once one of them was cold in the source; 0 until then."""
        return self._loader.data_bytes if self._loader.has_cold_values else 0

    @property
    def waits_for_disk(self) -> bool:
        """Whether the last :meth:`offer` stopped because the disk tier is behind."""
        return self._loader.has_unwritten

    def feed(self, chunk: bytes) -> None:
        """Consume the next bytes of the stream, split at any point, and load every frame that they complete.

        This waits for a disk tier that is behind. If its disk is full the values stay in memory, so that a node whose
        data fits can still start and serve deletions.
        """
        self._buffer += chunk
        while not self._load(is_serving=False):
            assert self._placement is not None
            self._placement.wait()

    def offer(self, chunk: bytes) -> bool:
        """Like :meth:`feed`, for a node that is serving: never wait, and raise OSError if the tier's disk is full.

        Return False if the tier is behind, or after each part of a branch's delta, whose few bytes take long to load.
        The chunk is kept, and the caller offers ``b""`` until the result is True.
        """
        self._buffer += chunk
        return self._load(is_serving=True)

    def _load(self, *, is_serving: bool) -> bool:
        loader = self._loader
        if len(self._buffer) < FRAME.size and not loader.has_unwritten:
            return True
        with without_gc():  # scanning the loaded objects would double the time
            try:
                while loader.flush(needs_disk=is_serving):
                    body = _take_frame(self._buffer)
                    if body is None:
                        return True
                    loader.load_frame(body, is_serving=is_serving)
                    if is_serving and body[:1] == b"D":
                        break
            except (struct.error, ValueError, IndexError, KeyError, CommandError, msgspec.DecodeError) as error:
                raise corrupt_snapshot(f"a frame does not parse ({error})") from error
        return False

    def finish(self) -> Keyspace:
        """Return the loaded keyspace after the last chunk."""
        if self._buffer:
            raise corrupt_snapshot("it ends inside a frame")
        return self._loader.finish()


def _take_frame(buffer: bytearray) -> bytes | None:
    """Remove the first frame from ``buffer`` and return its verified body, or return None if it is incomplete."""
    if len(buffer) < FRAME.size:
        return None
    length, checksum = FRAME.unpack_from(buffer)
    if length > _FRAME_BODY_MAX:
        raise corrupt_snapshot(f"a frame of {length} bytes")
    end = FRAME.size + length
    if len(buffer) < end:
        return None
    with memoryview(buffer) as view:
        body = bytes(view[FRAME.size : end])
    if xxh3_64_intdigest(body) != checksum:
        raise corrupt_snapshot("a checksum does not match")
    del buffer[:end]  # moves no data: a bytearray only advances its start
    return body


class _Large(NamedTuple):
    """A value whose pieces are being loaded."""

    database: int
    kind: int
    key: bytes
    start: int
    """The loader's ``data_bytes`` before the first piece."""
    joining: Joining[Any]


class _FrameLoader:
    """Builds a keyspace from frame bodies and rejects frames that are out of order."""

    def __init__(self, placement: Placement | None) -> None:
        self._placement = placement
        self._resident_bytes = self._pinned_bytes = 0
        self._awaited = 0
        """The number of cold values whose keys have been loaded, but not the values themselves."""
        self.data_bytes = 0
        self.has_cold_values = False
        self._had_pages = False
        """Whether the writer had pages of the current large value."""
        self.keyspace = Keyspace()
        self.unwritten: list[Packed] = []
        """The values of the last frame that belong on disk. :meth:`flush` must succeed before the next frame."""
        self._unwritten_database = 0
        self._targets = dict(enumerate(self.keyspace.databases))
        """Where the keys of each database go. The own keys of a copy go to a temporary database."""
        self._copies: dict[int, int] = {}
        self._allowed = b"H"
        """The kinds of frame that may come next."""
        self._large: _Large | None = None
        self._unpackers = {number: kind.unpack for number, kind in BY_NUMBER.items()}
        self._unpackers[COLD_TYPE] = lambda _raw: _AWAITED

    def load_frame(self, body: bytes, *, is_serving: bool) -> None:
        """Load the body of one frame."""
        kind = body[:1]
        if self._large is not None or kind == b"M":
            self._piece(body)
        elif kind in _KINDS and kind not in self._allowed:
            raise corrupt_snapshot("frames are out of order")
        elif kind == b"H":
            self._header(body)
        elif kind == b"N":
            self._count(body)
        elif kind == b"K":
            self._keys(body)
        elif kind == b"L":
            self._begin_large(body, is_serving=is_serving)
        elif kind == b"V":
            self._values(body)
        elif kind in {b"I", b"S"}:
            self._index(body)
        elif kind == b"X":
            self.keyspace.databases[body[1]].restore_expiries(body, PREFIX.size)
        elif kind == b"C":
            self._copy(body)
        elif kind == b"D":
            self._delta(body)
        elif kind == b"P":
            self._record(body)
        elif kind == b"E":
            self._end(body)
        else:
            raise corrupt_snapshot(f"a frame of unknown kind {kind!r}")

    def finish(self) -> Keyspace:
        """Return the keyspace. Raises InvariantError if the end frame is missing."""
        if self._allowed:
            raise corrupt_snapshot("it ends before the end frame")
        return self.keyspace

    def _header(self, body: bytes) -> None:
        if len(body) < HEADER.size:
            raise corrupt_snapshot("the header is short")
        _, magic, version, now_ms = HEADER.unpack_from(body)
        if magic != MAGIC:
            raise corrupt_snapshot("it does not begin with a raftkv header")
        newest = max(newest_snapshot_version(), FULL_SEARCH_VERSION)
        if not 1 <= version <= newest:
            raise InvariantError(
                f"snapshot version {version} is unknown to this program, which reads versions 1 to {newest}: "
                "start the raftkv version that wrote it, or a newer one"
            )
        if len(body) > HEADER.size:
            (types_version,) = TYPES_VERSION.unpack(body[HEADER.size :])
            if not (version >= COLD_VERSION and 1 <= types_version <= version):
                raise corrupt_snapshot("the versions in the header do not match")
            version = types_version
        self.keyspace.now_ms = now_ms
        self.keyspace.snapshot_version = version
        self._allowed = b"NISKLVXCPE"

    def _count(self, body: bytes) -> None:
        _, count = COUNT.unpack(body)
        if not len(self.keyspace.databases) < count <= DATABASES_MAX:
            raise corrupt_snapshot(f"it has {count} databases")
        self.keyspace.grow(count)
        self._targets = dict(enumerate(self.keyspace.databases))

    def _index(self, body: bytes) -> None:
        database, (name, *rest) = self.keyspace.databases[body[1]], unpack_parts(body[2:])[0]
        if self._awaited:
            raise corrupt_snapshot("frames are out of order")
        if body[:1] == b"S":
            add_index(self.keyspace, database, SearchDefinition.from_parts([name, *rest]))
        else:
            prefix, path = rest
            add_index(self.keyspace, database, Definition(name, prefix, path))
        if database.size and not self._copies:  # a node indexes the keys of a copy in the background
            finish_builds(database)

    def _keys(self, body: bytes) -> None:
        database = self._targets[index := body[1]]
        columns = database.restore_keys(body, PREFIX.size, self._unpackers)
        kinds = columns.kinds
        self.data_bytes += len(body)
        self._resident_bytes += len(body) + sum(columns.counts) * (KEY_BYTES + ACCOUNTING_BYTES)
        self._awaited += kinds.count(COLD_TYPE)
        if (
            self._is_full
            or database.collections is not None
            or TIME_SERIES.number in kinds
            or EXPIRING_HASH.number in kinds
        ):
            self._index_and_spill(index, kinds, *columns.keys_and_sizes(body))

    def _begin_large(self, body: bytes, *, is_serving: bool) -> None:
        _, index, kind = LARGE.unpack_from(body)
        value_type = BY_NUMBER[kind]
        joining = None if self._placement is None else value_type.join_paged(self._pager_if_full)
        joining = joining or (value_type.join() if is_serving else value_type.join_blocking())
        self._large = _Large(index, kind, body[LARGE.size :], self.data_bytes, joining)
        next(self._large.joining)

    def _piece(self, body: bytes) -> None:
        if (large := self._large) is None or body[:1] != b"M":
            raise corrupt_snapshot("frames are out of order")
        self.data_bytes += len(body)
        self._resident_bytes += len(body)
        try:
            large.joining.send(body[1:])
        except StopIteration as done:
            self._large, self._had_pages, size = None, False, self.data_bytes - large.start
            self._targets[large.database].restore(large.key, done.value)
            self._index_and_spill(large.database, bytes([large.kind]), [large.key], [size])

    @property
    def _is_full(self) -> bool:
        return self._placement is not None and self._resident_bytes > self._placement.resident_bytes

    def _pager_if_full(self, coming_bytes: int) -> Pager | None:
        assert self._placement is not None
        is_full = self._resident_bytes + coming_bytes > self._placement.resident_bytes
        return self._placement.store.pager if is_full or self._had_pages else None

    @property
    def has_unwritten(self) -> bool:
        return bool(self.unwritten) or (self._placement is not None and self._placement.store.pager.is_due)

    def _index_and_spill(self, index: int, kinds: bytes, keys: list[bytes], sizes: Sequence[int]) -> None:
        database = self._targets[index]
        for key in compress(keys, map(EXPIRING_HASH.number.__eq__, kinds)):
            database.index_fields(key, database.stored(key))
        for key in compress(keys, map(TIME_SERIES.number.__eq__, kinds)):
            if type(series := database.stored(key)) is not TIME_SERIES.value_class:
                raise corrupt_snapshot("a key is repeated or in the wrong slot")
            database.index_labels(key, series.settings.labels)
        self._index_documents(index, keys, database.raw)
        if self._placement is not None and self._is_full:
            store, rows = self._placement.store, []
            for key, size in zip(keys, sizes, strict=True):
                if size < SPILL_BYTES_MIN:
                    continue
                if not can_spill(key, database.stored(key)):
                    database.page_out(store, key, LARGE_BYTES)
                if size <= store.record_bytes_max or not paged_bytes(database.stored(key)):
                    rows.append((key, size))
            packed = [pack(key, database.stored(key)) for key, size in rows if self._spills(size, self._placement)]
            self.unwritten, self._unwritten_database = list(filter(None, packed)), index

    def _spills(self, size: int, placement: Placement) -> bool:
        """Keep values that are too large to move safely, as the tier does, until they alone fill the memory."""
        has_room = self._pinned_bytes < max(placement.resident_bytes, placement.pinned_bytes)
        if size > (spill_bytes_max(0, placement.store) if has_room else RECORD_BYTES_MAX):
            self._pinned_bytes += size
            return False
        return True

    def _values(self, body: bytes) -> None:
        _, index, count = VALUES.unpack_from(body)
        columns = struct.Struct(f"<{count}B{count}I{count}Q{2 * count}I")
        numbers = columns.unpack_from(body, VALUES.size)
        kinds, lengths, digests, key_lengths, sizes = (numbers[n * count : (n + 1) * count] for n in range(5))
        keys, at = split_by_lengths(body, key_lengths, VALUES.size + columns.size)
        records, at = split_by_lengths(body, sizes, at)
        database = self._targets[index]
        values = dict(zip(keys, map(Packed, keys, kinds, records, lengths, digests), strict=True))
        if at != len(body) or len(values) != count or not BY_NUMBER.keys() >= set(kinds):
            raise corrupt_snapshot("a table of cold values is invalid")
        if any(database.stored(key) is not _AWAITED for key in keys):
            raise corrupt_snapshot("a cold value has no key")
        self._awaited -= count
        self.data_bytes += sum(sizes)
        self.has_cold_values, self._had_pages = True, not count
        for value in values.values() if TIME_SERIES.number in kinds else ():
            database.index_labels(value.key, packed_labels(value.record) if value.kind == TIME_SERIES.number else ())

        def unpacked(key: bytes) -> Any:
            return BY_NUMBER[values[key].kind].unpack(values[key].record)

        if self._placement is None:
            for key in keys:
                database.restore(key, unpacked(key))
        else:
            self.unwritten, self._unwritten_database = list(values.values()), index
        self._index_documents(index, keys, database.raw if self._placement is None else unpacked)

    def _index_documents(self, number: int, keys: list[bytes], value_at: Callable[[bytes], Any]) -> None:
        """Index loaded keys. An index that may not fit is left to the background build, which pauses at maxmemory."""
        collections, placement = self._targets[number].collections, self._placement
        if collections is None:
            return
        used = sum([collection.memory for _, collection in all_indexes(self.keyspace)])
        for collection in collections.all:
            if (placement and used > placement.resident_bytes) or is_pending(self.keyspace, number, collection):
                collection.build = Build()
        complete = [collection for collection in collections.all if collection.build is None]
        for key in keys:
            if covering := [collection for collection in complete if key.startswith(collection.prefixes)]:
                value = value_at(key)
                for collection in covering:
                    collection.update_key(key, value)

    def flush(self, *, needs_disk: bool) -> bool:
        """Put the last frame's cold values on disk and their stubs into the keyspace. Return False if the disk is
        behind. If it is full, raise OSError with ``needs_disk``, and else keep the values in memory.
        """
        values = self.unwritten
        if not self.has_unwritten or self._placement is None:
            return True
        stored: list[Any]
        try:
            self._placement.store.pager.flush()
            stored = self._placement.store.write(values) if values else []
        except BlockingIOError:
            return False
        except OSError as error:
            if error.errno not in {errno.ENOSPC, errno.EDQUOT}:
                self._placement.store.on_failure(error)
                raise
            if needs_disk:
                raise
            stored = [BY_NUMBER[value.kind].unpack(value.record) for value in values]
        for value, item in zip(values, stored, strict=True):
            self._targets[self._unwritten_database].restore(value.key, item)
        self.unwritten = []
        return True

    def _end_keys(self) -> None:
        """Check that the databases loaded so far are complete."""
        if self._awaited:
            raise corrupt_snapshot(f"{self._awaited} cold values are missing")

    def _copy(self, body: bytes) -> None:
        self._end_keys()
        _, index, source = COPY.unpack(body)
        databases = self.keyspace.databases
        if databases[index].size or index in {source, *self._copies, *self._copies.values()}:
            raise corrupt_snapshot(f"database {index} cannot be a copy of database {source}")
        databases[index].share(databases[source])
        self._copies[index] = source
        self._targets = {index: Database(self.keyspace)}
        self._allowed = b"KLVDISCPE"

    def _delta(self, body: bytes) -> None:
        self._end_keys()
        ((index, own),) = self._targets.items()
        databases = self.keyspace.databases
        for layout in _decode_layouts(body[1:]):
            assemble(databases[index], databases[self._copies[index]], own, layout, databases)

    def _record(self, body: bytes) -> None:
        self._end_keys()
        self._allowed = b"PE"
        end = 2 + body[1]
        name = body[2:end]
        if name not in EXTENSION_TYPES:
            raise InvariantError(f"the snapshot uses the feature {name!r}, which this program lacks: upgrade raftkv")
        self.data_bytes += len(body)
        EXTENSION_TYPES[name].attach(self.keyspace).load_record(body[end:])

    def _end(self, body: bytes) -> None:
        _, keys, expiries = END.unpack(body)
        self._end_keys()
        if copied_databases(self.keyspace) != self._copies:
            raise corrupt_snapshot("the copied databases are not those of the branches")
        self._targets = {}
        for extension in extensions_of(self.keyspace):
            extension.loaded()
        databases = self.keyspace.databases
        if keys != sum(database.size for database in databases) or expiries != sum(
            database.expires_count for database in databases
        ):
            raise corrupt_snapshot("the number of keys does not match the end frame")
        self._allowed = b""
