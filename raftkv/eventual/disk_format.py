"""The log entry and snapshot formats of eventual databases.

A log entry is a sequence of operations, stripe states and chunks, in the order in which they took effect on this node. A
snapshot holds the chunks of a full sync of each stripe, so that neither its writer nor its reader holds a whole stripe
twice. Before format 5, it holds stripe states. A restarted node counts as a new CRDT replica, and treats what it wrote
before the restart as another replica's data.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from itertools import chain, compress
from typing import Final, cast

import msgspec

from raftkv.errors import InvariantError
from raftkv.eventual.backlog import ReplicationBacklog
from raftkv.eventual.chunks import Chunk, KeyLog, StripeTransfer
from raftkv.eventual.merging import KeyReplay, Record, decode_record, replay_record
from raftkv.eventual.operations import Operation, decode_row
from raftkv.eventual.states import StripeState, decode_state, fill, state_of
from raftkv.eventual.store import Store
from raftkv.eventual.stripes import STRIPES
from raftkv.eventual.timestamps import join_vector, ms_of
from raftkv.serialization import encode_msgpack, encode_msgpack_into

CHUNKED_SNAPSHOTS: Final = 5
"""The first format whose snapshots consist of chunks. It needs cluster version 11."""
VERSION: Final = CHUNKED_SNAPSHOTS
"""The newest disk format that this release reads. Each log entry and snapshot begins with its format number."""
CELLS: Final = 2000
"""The most strings and elements in a chunk of a snapshot, and in a step of a replayed merge."""
_LENGTH: Final = struct.Struct("<Q")
_decode: Final = msgspec.msgpack.Decoder(list[bytes]).decode
_decode_chunked: Final = msgspec.msgpack.Decoder(Chunk | KeyLog).decode
"""Tells the two apart because a chunk is an array, and a key's log is a map. The logs follow the chunks."""


def encode_entry(records: list[bytes], format_version: int = VERSION) -> bytes:
    """Encode operations, stripe states and full-sync chunks (``records``) as one entry of the eventual
    databases' log.
    """
    return bytes([format_version]) + encode_msgpack(records)


class TimeLimit:
    """Restricts a replay to the writes that are stamped up to ``time_ms``."""

    def __init__(self, time_ms: int) -> None:
        self.time_ms = time_ms
        self.stopped: set[int] = set()
        """The stripes that have skipped a full sync with later writes. What follows it may depend on its earlier ones."""

    def admits(self, operation: Operation) -> bool:
        return ms_of(operation.stamp) <= self.time_ms and operation.target_stripe not in self.stopped

    def admits_sync(self, sync: Chunk | StripeState) -> bool:
        if any(ms_of(stamp) > self.time_ms for stamp in sync.vector or ()):
            self.stopped.add(sync.stripe)
        return sync.stripe not in self.stopped


def entry_records(entry: bytes) -> Iterator[Record]:
    """Decode the records of a log entry."""
    return map(decode_record, _decode(memoryview(entry)[1:]))


def replay(store: Store, entry: bytes, limit: TimeLimit | None = None) -> None:
    """Apply the records of a log entry to the store."""
    _read_format(store, entry)
    try:
        for record in entry_records(entry):
            if limit is None or (limit.admits(record) if isinstance(record, Operation) else limit.admits_sync(record)):
                replay_record(store, record, CELLS)
    except (msgspec.DecodeError, ValueError) as error:
        raise InvariantError(f"an entry of the log of eventual databases cannot be read: {error}") from error


def _read_format(store: Store, data: bytes | bytearray) -> int:
    if not data or not 1 <= data[0] <= VERSION:
        msg = f"eventual databases of format {data[:1].hex()}, this node reads 1 to {VERSION}: upgrade it"
        raise InvariantError(msg)
    store.format = max(store.format, data[0])
    return data[0]


def dump(store: Store, key_logs: Iterable[KeyLog] = ()) -> Iterator[bytes]:
    """Yield a snapshot. Raise InvariantError if a quarantined key has no log: loading the snapshot would delete it."""
    yield bytes([store.format])
    logged = 0
    for record in chain(_records(store), key_logs):
        logged += isinstance(record, KeyLog) and record.is_last
        encode_msgpack_into(record, encoded := bytearray(), _LENGTH.size)
        _LENGTH.pack_into(encoded, 0, len(encoded) - _LENGTH.size)
        yield cast("bytes", encoded)  # not a copy, because a string may be large
    if store.withheld.total() > logged:
        raise InvariantError(f"stripe {min(store.withheld)} of the eventual databases has a quarantined key")
    if store.format >= CHUNKED_SNAPSHOTS:
        yield _LENGTH.pack(0)


def _records(store: Store) -> Iterator[Chunk | StripeState]:
    no_writes = ReplicationBacklog()
    for stripe in compress(range(STRIPES), store.seen):
        if store.format >= CHUNKED_SNAPSHOTS:
            transfer = StripeTransfer(store, no_writes, stripe, CELLS)
            while (chunk := transfer.next()).vector is None:
                yield chunk
            yield chunk
        elif (state := state_of(store, stripe)) is not None:
            yield state


def load(store: Store, content: Iterable[bytes]) -> None:
    """Fill an empty store from a snapshot that :func:`dump` wrote. The pieces of ``content`` may have any length.

    The store is unusable after an exception.
    """
    try:
        fill(store, map(decode_row, chain.from_iterable(_rows(store, content))))
    except (msgspec.DecodeError, ValueError) as error:
        raise InvariantError(f"a snapshot of eventual databases cannot be read: {error}") from error


def _rows(store: Store, content: Iterable[bytes]) -> Iterator[list[bytes]]:
    """Yield the rows of each record of a snapshot, and give the store the version vectors."""
    replays: dict[tuple[int, bytes], KeyReplay] = {}
    for record in snapshot_records(store, content):
        if isinstance(record, KeyLog):
            name = record.database, record.key
            own = replays.pop(name, None) or KeyReplay(store, *name, CELLS)
            for raw in record.records:
                own.apply(raw)
            if record.is_last:
                yield own.finish() or []
            else:
                replays[name] = own
        else:
            join_vector(store.seen[record.stripe], record.base if isinstance(record, Chunk) else record.vector)
            yield record.rows


def snapshot_records(store: Store, pieces: Iterable[bytes]) -> Iterator[Chunk | StripeState | KeyLog]:
    """Yield the records of a snapshot, and advance the store's format and clock to those of the snapshot."""
    content = filter(None, pieces)
    buffer = bytearray(next(content, b""))
    is_chunked = _read_format(store, buffer) >= CHUNKED_SNAPSHOTS
    del buffer[:1]
    for piece in chain([b""], content):
        buffer += piece
        while _LENGTH.size < (end := _LENGTH.size + int.from_bytes(buffer[: _LENGTH.size], "little")) <= len(buffer):
            record = (_decode_chunked if is_chunked else decode_state)(memoryview(buffer)[_LENGTH.size : end])
            del buffer[:end]
            for stamp in () if isinstance(record, KeyLog) else record.vector or ():
                store.clock.observe(stamp)
            yield record
    if buffer != (_LENGTH.pack(0) if is_chunked else b""):
        raise InvariantError("a snapshot of eventual databases is truncated")
