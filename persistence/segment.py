"""Log segment files: their names, their header, and iteration over their records.

A live segment is named by its number (20 digits, ``.wal``). It always has a valid header, because the header is synced
before the file gets that name. The header occupies its own block and is never rewritten. It stores the log's state at
the segment's creation, so earlier segments can be deleted without losing that state.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from mmap import mmap
from struct import Struct

from crc32c import crc32c

from persistence.errors import CorruptLogError, UnknownVersionError
from persistence.files import Buffer, File
from persistence.records import HardState, Record, decode_at

MAGIC = b"RAFT-WAL"
FORMAT_VERSION = 2
"""Version 1 has no salt."""
DATA_START = 4096
"""Offset of the first record."""
SUFFIX = ".wal"
VOTE_BYTES_MAX = 1024

_PREFIX = Struct("<8sIII")  # magic, crc32c of all that follows, format version, bytes of the rest
_FIELDS = Struct("<QQQQQQQBH")
_SALT = Struct("<Q")


@dataclass(frozen=True, slots=True)
class SegmentHeader:
    """The header of a log segment file. It records the state of the log at the time the segment was created."""

    number: int
    first_segment: int
    """Oldest segment that was still part of the log."""
    previous_end: int
    """The end offset of the previous segment, or 0 in the first segment."""
    first_index: int
    """0 when the log held no entry."""
    last_index: int
    last_term: int
    hard_state: HardState
    salt: int = 0
    """A random value shared by all segments of a log. 0 in format version 1, which has no salt."""

    @property
    def marker(self) -> int:
        """The value that starts every record in the segment."""
        return marker_of(self.number, self.salt)


@dataclass(slots=True)
class Segment:
    """An open live segment. ``end`` is where its next record goes."""

    number: int
    file: File
    marker: int
    """The value that starts every record in the segment."""
    end: int = DATA_START
    index_max: int = 0
    """The index of the last entry written, or 0. An upper bound on the index of every live entry in the segment."""


def segment_name(number: int) -> str:
    """Return the file name of live segment ``number``."""
    return f"{number:020d}{SUFFIX}"


def segment_number(name: str) -> int | None:
    """Return the number in a live segment's file name, or None for any other name."""
    stem = name.removesuffix(SUFFIX)
    return int(stem) if len(stem) == 20 and stem.isascii() and stem.isdigit() and name.endswith(SUFFIX) else None


def marker_of(number: int, salt: int) -> int:
    """Return the marker that starts every record of segment ``number``. It is never 0, so zeroed bytes are never
    mistaken for a record.

    Each segment of a log has a different marker, and a client cannot compute a marker without ``salt``. Without the
    salt, a client could store a value that looks like a record. After a torn write, recovery could take that value as
    proof that the preceding bytes had been synced, and so report corruption.
    """
    salted = _SALT.pack(salt) if salt else b""
    return crc32c(number.to_bytes(8, "little") + salted, 0x5EED) or 1


def encode_segment_header(header: SegmentHeader) -> bytes:
    """Encode the header as a full block of ``DATA_START`` bytes."""
    state = header.hard_state
    vote = b"" if state.voted_for is None else state.voted_for.encode()
    rest = _FIELDS.pack(
        header.number,
        header.first_segment,
        header.previous_end,
        header.first_index,
        header.last_index,
        header.last_term,
        state.term,
        state.voted_for is not None,
        len(vote),
    )
    rest += _SALT.pack(header.salt) if header.salt else b""
    checked = Struct("<II").pack(2 if header.salt else 1, len(rest) + len(vote)) + rest + vote
    return (MAGIC + crc32c(checked).to_bytes(4, "little") + checked).ljust(DATA_START, b"\0")


def decode_segment_header(block: Buffer, path: str, number: int) -> SegmentHeader:
    """Decode a header. Raises CorruptLogError if it is corrupt, has an unknown version, or is another segment's."""
    if len(block) < DATA_START:
        raise CorruptLogError(path, 0, "the file is shorter than a segment header")
    magic, crc, version, length = _PREFIX.unpack_from(block)
    if magic != MAGIC or length < _FIELDS.size or _PREFIX.size + length > DATA_START:
        raise CorruptLogError(path, 0, "it does not begin with a segment header")
    if crc32c(block[12 : _PREFIX.size + length]) != crc:
        raise CorruptLogError(path, 0, "the checksum of the segment header does not match")
    if version not in range(1, FORMAT_VERSION + 1):
        raise UnknownVersionError(
            path, 0, f"format version {version} is unknown; this release reads up to version {FORMAT_VERSION}"
        )
    *numbers, voted, vote_bytes = _FIELDS.unpack_from(block, _PREFIX.size)
    fixed, salt = _FIELDS.size, 0
    if version > 1:
        (salt,) = _SALT.unpack_from(block, _PREFIX.size + fixed)
        fixed += _SALT.size
    vote = bytes(block[_PREFIX.size + fixed : _PREFIX.size + length])
    if len(vote) != vote_bytes:
        raise CorruptLogError(path, 0, "the length of the vote in the segment header does not match")
    own, first_segment, previous_end, first_index, last_index, last_term, term = numbers
    if own != number:
        raise CorruptLogError(path, 0, f"the file holds segment {own}")
    state = HardState(term, vote.decode(errors="replace") if voted else None)
    return SegmentHeader(own, first_segment, previous_end, first_index, last_index, last_term, state, salt)


def walk(content: memoryview, marker: int) -> Iterator[Record]:
    """Yield records from the start of the segment until the first invalid one.

    This is a generator because a segment may hold a million records.
    """
    offset = DATA_START
    while (record := decode_at(content, offset, marker)) is not None:
        yield record
        offset = record.end


def find_proof_of_damage(content: bytes | mmap, marker: int, end: int) -> Record | None:
    """Return a record that proves that the invalid bytes at offset ``end`` are corruption and not a torn write, or
    None.

    The proof is a valid record from a group commit that began after ``end``. A group commit begins only once all
    earlier bytes are durable, so the bytes at ``end`` were once complete on disk.
    """
    view = memoryview(content)
    for offset in marker_offsets(content, marker, end):
        record = decode_at(view, offset, marker)
        if record is not None and record.round_start > end:
            return record
    return None


def marker_offsets(content: bytes | mmap, marker: int, start: int, stop: int | None = None) -> list[int]:
    """Return the offsets from ``start`` up to ``stop`` where ``marker``, the four bytes that start each record, occurs."""
    pattern = marker.to_bytes(4, "little")
    # A copy, because mmap.find reads one byte too far in early releases of Python 3.11, which can end the process.
    offsets, rest = [], content[start : None if stop is None else stop + len(pattern)]
    offset = rest.find(pattern)
    while offset >= 0:
        offsets.append(start + offset)
        offset = rest.find(pattern, offset + 1)
    return offsets
