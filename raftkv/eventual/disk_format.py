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
from raftkv.eventual.chunks import CHUNK_MARK, Chunk, StripeTransfer, decode_chunk
from raftkv.eventual.merging import stage
from raftkv.eventual.operations import Operation, decode_operation, decode_row
from raftkv.eventual.states import STRIPE_MARK, StripeState, decode_state, fill, merge_stripe_state, state_of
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


def replay(store: Store, entry: bytes, limit: TimeLimit | None = None) -> None:
    """Apply the records of a log entry to the store."""
    _read_format(store, entry)
    try:
        for record in _decode(memoryview(entry)[1:]):
            if record[:1] == STRIPE_MARK:
                state = decode_state(record[1:])
                if limit is None or limit.admits_sync(state):
                    merge_stripe_state(store, state)
            elif record[:1] == CHUNK_MARK:
                chunk = decode_chunk(record[1:])
                merge = stage(store, chunk, CELLS) if limit is None or limit.admits_sync(chunk) else None
                while merge is not None and merge.step():
                    pass
            else:
                operation = decode_operation(record)
                if limit is None or limit.admits(operation):
                    store.receive(operation)
    except (msgspec.DecodeError, ValueError) as error:
        raise InvariantError(f"an entry of the log of eventual databases cannot be read: {error}") from error


def _read_format(store: Store, data: bytes | bytearray) -> int:
    if not data or not 1 <= data[0] <= VERSION:
        msg = f"eventual databases of format {data[:1].hex()}, this node reads 1 to {VERSION}: upgrade it"
        raise InvariantError(msg)
    store.format = max(store.format, data[0])
    return data[0]


def dump(store: Store) -> Iterator[bytes]:
    """Yield a snapshot. Raise InvariantError if a key is quarantined: loading the snapshot would delete that key."""
    yield bytes([store.format])
    for record in _records(store):
        encode_msgpack_into(record, encoded := bytearray(), _LENGTH.size)
        _LENGTH.pack_into(encoded, 0, len(encoded) - _LENGTH.size)
        yield cast("bytes", encoded)  # not a copy, because a string may be large
    if store.withheld:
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
        fill(store, map(decode_row, chain.from_iterable(snapshot_rows(store, filter(None, content)))))
    except msgspec.DecodeError as error:
        raise InvariantError(f"a snapshot of eventual databases cannot be read: {error}") from error


def snapshot_rows(store: Store, content: Iterator[bytes]) -> Iterator[list[bytes]]:
    """Yield the rows of each record of a snapshot, and give the store the version vectors."""
    buffer = bytearray(next(content, b""))
    is_chunked = _read_format(store, buffer) >= CHUNKED_SNAPSHOTS
    del buffer[:1]
    for piece in chain([b""], content):
        buffer += piece
        while _LENGTH.size < (end := _LENGTH.size + int.from_bytes(buffer[: _LENGTH.size], "little")) <= len(buffer):
            record = (decode_chunk if is_chunked else decode_state)(memoryview(buffer)[_LENGTH.size : end])
            del buffer[:end]
            vector = record.base if isinstance(record, Chunk) else record.vector
            join_vector(store.seen[record.stripe], vector)
            for stamp in vector:
                store.clock.observe(stamp)
            yield record.rows
    if buffer != (_LENGTH.pack(0) if is_chunked else b""):
        raise InvariantError("a snapshot of eventual databases is truncated")
