"""Encoding and decoding of log records. No I/O.

A record is a 40-byte little-endian header and a body::

    0  u32 marker     of the segment (see ``segment.marker_of``); also the seed of the checksum
    4  u32 crc32c     of bytes 8.. of the header and of the body as stored
    8  u32 stored     bytes of the body as stored
    12 u32 distance   bytes from the start of this record's sync round to this record
    16 u32 raw        bytes of the body once decompressed
    20 u8  kind       1 entry, 2 truncate, 3 hard state, 4 clear, 5 compact, 6 mark
    21 u8  flags      1 body is an lz4 block, 2 a vote was cast
    22 u16 zero
    24 u64 term
    32 u64 index

``marker`` differs between segments, so stale records in a recycled file never verify.

``distance`` distinguishes a torn tail from corruption. Each round (one group commit) is synced before the next begins,
so a record whose round starts at offset S proves that every byte before S was durable. An invalid record before S is
corruption. An invalid record with no later round after it counts as torn, even if some valid records follow it,
because unsynced writes reach the disk in any order.
"""

from __future__ import annotations

from struct import Struct
from typing import NamedTuple

import lz4.block
from crc32c import crc32c

from persistence.files import Buffer

HEADER_BYTES = 40
FLAGS_AT = 21
BODY_BYTES_MAX = 1 << 30
"""Larger than any batch. A larger declared length means corruption, even if the checksum matches."""
COMPRESSION_RATIO_MAX = 255
"""The maximum expansion of an lz4 block. A larger declared size means corruption and is never allocated."""

ENTRY, TRUNCATE, HARD_STATE, CLEAR, COMPACT, MARK = 1, 2, 3, 4, 5, 6
KIND_NAMES = {
    ENTRY: "entry",
    TRUNCATE: "truncate",
    HARD_STATE: "hard state",
    CLEAR: "clear",
    COMPACT: "compact",
    MARK: "mark",
}
FLAG_LZ4 = 1
FLAG_VOTED = 2

_HEADER = Struct("<IIIIIBBHQQ")
_PREFIX = Struct("<II")
_REST = Struct("<IIIBBHQQ")


class HardState(NamedTuple):
    """Raft's persistent state besides the log (Raft paper, figure 2: currentTerm and votedFor)."""

    term: int = 0
    voted_for: str | None = None


class ControlRecord(NamedTuple):
    """A record other than an entry, waiting to be written.

    ========== ============================== ================================
    kind       term                           entry_index
    ========== ============================== ================================
    truncate   of the entry that becomes last first index dropped
    hard state current term                   0
    clear      oldest segment still needed    0
    compact    oldest segment still needed    first index kept
    mark       0                              0
    ========== ============================== ================================
    """

    kind: int
    term: int
    entry_index: int
    body: bytes = b""
    flags: int = 0


class Record(NamedTuple):
    """A verified record and its offset in the buffer."""

    kind: int
    flags: int
    term: int
    entry_index: int
    offset: int
    stored_bytes: int
    raw_bytes: int
    round_start: int
    """The offset at which the group commit that wrote this record began. All earlier bytes were durable when the record
    was written.
    """

    @property
    def end(self) -> int:
        return self.offset + HEADER_BYTES + self.stored_bytes


def hard_state_control(state: HardState) -> ControlRecord:
    """Build the control record that stores ``state``."""
    if state.voted_for is None:
        return ControlRecord(HARD_STATE, state.term, 0)
    return ControlRecord(HARD_STATE, state.term, 0, state.voted_for.encode(), FLAG_VOTED)


def hard_state_of(record: Record, body: bytes) -> HardState:
    """Decode a hard state record."""
    return HardState(record.term, body.decode() if record.flags & FLAG_VOTED else None)


def encode_header(
    marker: int, distance: int, kind: int, flags: int, term: int, index: int, stored: Buffer, raw_bytes: int
) -> bytes:
    """Encode the 40-byte header for the body ``stored``."""
    rest = _REST.pack(len(stored), distance, raw_bytes, kind, flags, 0, term, index)
    return _PREFIX.pack(marker, crc32c(stored, crc32c(rest, marker))) + rest


def decode_at(
    buffer: memoryview, offset: int, marker: int, base: int = 0, *, any_marker: bool = False
) -> Record | None:
    """Return the record at ``offset``, or None if there is no valid record.

    ``base`` is the file offset at which the buffer starts. ``any_marker`` also accepts a record whose only damage is
    in its first field.
    """
    body_start = offset + HEADER_BYTES
    if body_start > len(buffer):
        return None
    found, crc, stored, distance, raw, kind, flags, _, term, index = _HEADER.unpack_from(buffer, offset)
    if (found != marker and not any_marker) or stored > len(buffer) - body_start or distance > offset + base:
        return None
    if crc32c(buffer[offset + _PREFIX.size : body_start + stored], marker) != crc:
        return None
    if kind not in KIND_NAMES:
        return None
    return Record(kind, flags, term, index, offset, stored, raw, offset + base - distance)


def body_of(buffer: memoryview, record: Record) -> bytes:
    """Return the decompressed body. Raises ValueError if it does not decompress to the declared size."""
    start = record.offset + HEADER_BYTES
    stored = buffer[start : start + record.stored_bytes]
    if not record.flags & FLAG_LZ4:
        return bytes(stored)
    if record.raw_bytes > min(BODY_BYTES_MAX, COMPRESSION_RATIO_MAX * len(stored)):
        raise ValueError(f"{len(stored)} compressed bytes cannot expand to the declared {record.raw_bytes}")
    try:
        body: bytes = lz4.block.decompress(stored, uncompressed_size=record.raw_bytes)
    except lz4.block.LZ4BlockError as error:
        raise ValueError(str(error)) from error
    if len(body) != record.raw_bytes:
        raise ValueError(f"{len(body)} bytes where {record.raw_bytes} were declared")
    return body


class Compressor:
    """Compresses record bodies with lz4 when that saves enough space.

    A body that shrinks by less than an eighth is stored uncompressed, and the next few bodies are skipped because
    consecutive payloads tend to be similar.
    """

    SKIPPED_AFTER_FAILURE = 15

    def __init__(self, bytes_min: int) -> None:
        self.bytes_min = bytes_min or BODY_BYTES_MAX + 1
        """The size of the smallest body that is compressed."""
        self._skip = 0

    def compress(self, body: bytes) -> bytes | None:
        """Return the lz4 block, or None if ``body`` should be stored uncompressed."""
        if len(body) < self.bytes_min:
            return None
        if self._skip:
            self._skip -= 1
            return None
        block: bytes = lz4.block.compress(body, store_size=False)
        if len(block) > len(body) - len(body) // 8:
            self._skip = self.SKIPPED_AFTER_FAILURE
            return None
        return block
