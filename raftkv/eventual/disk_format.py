"""The log entry and snapshot formats of eventual databases.

A log entry is a sequence of operations, stripe states and chunks, in the order in which they took effect on this node. A
snapshot holds the chunks of a full sync of each stripe, so that neither its writer nor its reader holds a whole stripe
twice. Before format 5, it holds stripe states. A restarted node counts as a new CRDT replica, and treats what it wrote
before the restart as another replica's data.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, compress
from typing import Final, cast

import msgspec

from raftkv.errors import InvariantError
from raftkv.eventual.backlog import ReplicationBacklog
from raftkv.eventual.chunks import CHUNK_MARK, Chunk, StripeTransfer, decode_chunk, read_rows
from raftkv.eventual.merging import stage
from raftkv.eventual.operations import Operation, decode_operation, decode_row
from raftkv.eventual.states import STRIPE_MARK, StripeState, decode_state, fill, merge_stripe_state, state_of
from raftkv.eventual.store import Store
from raftkv.eventual.stripes import STRIPES, StripeNumber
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


@dataclass(slots=True)
class KeyLog:
    """The log records that rebuild a quarantined key from nothing. From format 5 on, these follow a snapshot's chunks."""

    stripe: StripeNumber
    database: int
    key: bytes
    records: list[bytes]


_decode_chunked: Final = msgspec.msgpack.Decoder(Chunk | KeyLog).decode
"""Tells the two apart because a chunk is an array, and a key's log is a map."""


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


def entry_records(entry: bytes) -> Iterator[Operation | Chunk | StripeState]:
    """Decode the records of a log entry."""
    for record in _decode(memoryview(entry)[1:]):
        if record[:1] == STRIPE_MARK:
            yield decode_state(record[1:])
        else:
            yield decode_chunk(record[1:]) if record[:1] == CHUNK_MARK else decode_operation(record)


def replay(store: Store, entry: bytes, limit: TimeLimit | None = None) -> None:
    """Apply the records of a log entry to the store."""
    _read_format(store, entry)
    try:
        for record in entry_records(entry):
            if isinstance(record, Operation):
                if limit is None or limit.admits(record):
                    store.receive(record)
            elif limit is None or limit.admits_sync(record):
                if isinstance(record, StripeState):
                    merge_stripe_state(store, record)
                elif (merge := stage(store, record, CELLS)) is not None:
                    while merge.step():
                        pass
    except (msgspec.DecodeError, ValueError) as error:
        raise InvariantError(f"an entry of the log of eventual databases cannot be read: {error}") from error


def _read_format(store: Store, data: bytes | bytearray) -> int:
    if not data or not 1 <= data[0] <= VERSION:
        msg = f"eventual databases of format {data[:1].hex()}, this node reads 1 to {VERSION}: upgrade it"
        raise InvariantError(msg)
    store.format = max(store.format, data[0])
    return data[0]


def dump(store: Store, key_logs: Sequence[KeyLog] = ()) -> Iterator[bytes]:
    """Yield a snapshot. Raise InvariantError if a quarantined key has no log: loading the snapshot would delete it."""
    yield bytes([store.format])
    for record in chain(_records(store), key_logs):
        encode_msgpack_into(record, encoded := bytearray(), _LENGTH.size)
        _LENGTH.pack_into(encoded, 0, len(encoded) - _LENGTH.size)
        yield cast("bytes", encoded)  # not a copy, because a string may be large
    if store.withheld.total() > len(key_logs):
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
    except msgspec.DecodeError as error:
        raise InvariantError(f"a snapshot of eventual databases cannot be read: {error}") from error


def _rows(store: Store, content: Iterable[bytes]) -> Iterator[list[bytes]]:
    """Yield the rows of each record of a snapshot, and give the store the version vectors."""
    errors: deque[Exception] = deque(maxlen=1)
    scratch = Store(store.clock.replica, store.clock.wall_ms, lambda error, _database, _key: errors.append(error))
    for record in snapshot_records(store, content):
        if isinstance(record, KeyLog):
            yield _replay_key(store, record, scratch, errors)
        else:
            join_vector(store.seen[record.stripe], record.base if isinstance(record, Chunk) else record.vector)
            yield record.rows


def _replay_key(store: Store, log: KeyLog, scratch: Store, errors: Sequence[Exception]) -> list[bytes]:
    """Return the rows of a key that was quarantined, or quarantine it again if the replay fails.

    In ``store``, the operations would count as duplicates, and the full syncs would delete the other keys. So the replay
    uses ``scratch``, which reports to ``errors``, and leaves it empty again.
    """
    replay(scratch, encode_entry(log.records, store.format))
    rows = [row for row, _ in read_rows(scratch, log.stripe, CELLS)]
    scratch.seen[log.stripe].clear()
    scratch.open(log.database).drop(log.key)
    if (held := scratch.views[log.database].quarantined.get(log.key)) is None:
        return rows
    scratch.release(held)
    view = store.open(log.database)
    store.quarantine(log.database, log.key, errors[-1])
    view.quarantined[log.key] = held  # it knows the increments that a delete must cancel
    return []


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
