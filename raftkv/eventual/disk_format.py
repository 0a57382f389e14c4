"""The log entry and snapshot formats of eventual databases.

A log entry is a sequence of operations, stripe states and chunks, in the order in which they took effect on this node. A
snapshot is a sequence of length-prefixed stripe states. Both are loaded as if a peer had sent them: a restarted node
counts as a new CRDT replica, and treats what it wrote before the restart as another replica's data.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from raftkv.errors import InvariantError
from raftkv.eventual.chunks import CHUNK_MARK, decode_chunk
from raftkv.eventual.merging import stage
from raftkv.eventual.operations import LIFETIMES, decode_operation
from raftkv.eventual.states import STRIPE_MARK, decode_state, merge_stripe_state, state_of
from raftkv.eventual.store import Store
from raftkv.eventual.stripes import STRIPES
from raftkv.serialization import encode_msgpack

VERSION: Final = LIFETIMES
"""The newest disk format that this release reads. Each log entry and snapshot begins with its format number."""
_REPLAY_CELLS: Final = 10_000
_LENGTH: Final = struct.Struct("<Q")
_decode: Final = msgspec.msgpack.Decoder(list[bytes]).decode


def encode_entry(records: list[bytes], format_version: int = VERSION) -> bytes:
    """Encode operations, stripe states and full-sync chunks (``records``) as one entry of the eventual
    databases' log.
    """
    return bytes([format_version]) + encode_msgpack(records)


def replay(store: Store, entry: bytes) -> None:
    """Apply the records of a log entry to the store."""
    _read_format(store, entry)
    try:
        for record in _decode(entry[1:]):
            if record[:1] == STRIPE_MARK:
                merge_stripe_state(store, decode_state(record[1:]))
            elif record[:1] == CHUNK_MARK:
                merge = stage(store, decode_chunk(record[1:]), _REPLAY_CELLS)
                while merge is not None and merge.step():
                    pass
            else:
                store.receive(decode_operation(record))
    except (msgspec.DecodeError, ValueError) as error:
        raise InvariantError(f"an entry of the log of eventual databases cannot be read: {error}") from error


def _read_format(store: Store, data: bytes) -> None:
    if not data or not 1 <= data[0] <= VERSION:
        msg = f"eventual databases of format {data[:1].hex()}, this node reads 1 to {VERSION}: upgrade it"
        raise InvariantError(msg)
    store.format = max(store.format, data[0])


def dump(store: Store) -> Iterator[bytes]:
    """Yield a snapshot. Raise InvariantError if a key is quarantined: loading the snapshot would delete that key."""
    yield bytes([store.format])
    for stripe in range(STRIPES):
        if store.seen[stripe]:
            state = state_of(store, stripe)
            if state is None:
                raise InvariantError(f"stripe {stripe} of the eventual databases has a quarantined key")
            encoded = encode_msgpack(state)
            yield _LENGTH.pack(len(encoded)) + encoded


def load(store: Store, chunks: Iterable[bytes]) -> None:
    """Load a snapshot that :func:`dump` wrote. The chunks may have any length."""
    buffer, started = bytearray(), False
    for chunk in chunks:
        buffer += chunk
        if buffer and not started:
            _read_format(store, chunk)
            del buffer[:1]
            started = True
        while len(buffer) >= _LENGTH.size:
            end = _LENGTH.size + _LENGTH.unpack_from(buffer)[0]
            if len(buffer) < end:
                break
            try:
                merge_stripe_state(store, decode_state(buffer[_LENGTH.size : end]))
            except msgspec.DecodeError as error:
                raise InvariantError(f"a snapshot of eventual databases cannot be read: {error}") from error
            del buffer[:end]
    if buffer:
        raise InvariantError("a snapshot of eventual databases ends in the middle of a stripe")
