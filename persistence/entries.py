"""The format of an archive's entries file: log entries ``first`` to ``last``, compressed and immutable.

The layout, little-endian::

    header  "RAFTARCV", u32 crc32c of the rest of the header, u32 format version, u32 length of the fields;
            u64 first, u64 last, u64 term of the entry before first (0 if none), u64 term of last,
            u64 timestamp of first, u64 timestamp of last, u64 body length, u64 uncompressed length,
            u32 crc32c of the body, 16-byte chain, the cluster id
    body    one zstd frame of records
    record  u64 index, u64 term, u64 timestamp, u32 payload length; the payload

Timestamps are Unix milliseconds supplied by the caller, and never decrease. ``chain`` is the 16-byte BLAKE2b of the
previous file's header, or zeros in the first file of a run. Each header includes its body's checksum, so an intact
chain shows that no file was replaced.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from hashlib import blake2b
from struct import Struct

import zstandard
from crc32c import crc32c

from persistence.errors import CorruptArchiveError
from persistence.exhaustion import raise_if_out_of_memory
from persistence.files import Readable

MAGIC = b"RAFTARCV"
FORMAT_VERSION = 1
SUFFIX = ".entries"
NO_CHAIN = bytes(16)
LEVEL = 3
CLUSTER_ID_BYTES_MAX = 4096
READ_BYTES = 1 << 20
WINDOW_BYTES_MAX = 128 << 20

_PREFIX = Struct("<8sIII")
_FIELDS = Struct("<QQQQQQQQI16s")
_RECORD = Struct("<QQQI")


@dataclass(frozen=True, slots=True)
class ArchivedEntry:
    """A log entry with its timestamp."""

    index: int
    term: int
    stamp_ms: int
    payload: bytes


@dataclass(frozen=True, slots=True)
class EntriesHeader:
    """The header of an entries file."""

    cluster_id: str
    first: int
    last: int
    previous_term: int
    """The term of the entry before ``first``, or 0 if ``first`` starts the log."""
    last_term: int
    first_stamp_ms: int
    last_stamp_ms: int
    body_bytes: int
    raw_bytes: int
    body_crc: int
    chain: bytes
    """The digest of the previous entries file's header, or :data:`NO_CHAIN` if this file starts a sequence."""

    def encode(self) -> bytes:
        rest = (
            _FIELDS.pack(
                self.first,
                self.last,
                self.previous_term,
                self.last_term,
                self.first_stamp_ms,
                self.last_stamp_ms,
                self.body_bytes,
                self.raw_bytes,
                self.body_crc,
                self.chain,
            )
            + self.cluster_id.encode()
        )
        checked = Struct("<II").pack(FORMAT_VERSION, len(rest)) + rest
        return MAGIC + crc32c(checked).to_bytes(4, "little") + checked

    @property
    def digest(self) -> bytes:
        """The digest of this header. The next entries file stores it as its ``chain``, so that a replaced file is
        detected.
        """
        return blake2b(self.encode(), digest_size=len(NO_CHAIN)).digest()


class EntriesWriter:
    """Compresses entries in memory until :meth:`finish` returns them as a complete file."""

    def __init__(self, cluster_id: str, previous_term: int, chain: bytes) -> None:
        self._cluster_id = cluster_id
        self._previous_term = previous_term
        self._chain = chain
        self._compressor = zstandard.ZstdCompressor(level=LEVEL).compressobj()
        self._body = bytearray()
        self._first: ArchivedEntry | None = None
        self._last: ArchivedEntry | None = None
        self.raw_bytes = 0

    def add(self, entry: ArchivedEntry) -> None:
        """Append an entry. The caller ensures that indexes are contiguous and timestamps never decrease."""
        payload = entry.payload
        self._body += self._compressor.compress(_RECORD.pack(entry.index, entry.term, entry.stamp_ms, len(payload)))
        self._body += self._compressor.compress(payload)
        self.raw_bytes += _RECORD.size + len(payload)
        self._first = self._first or entry
        self._last = entry

    def finish(self) -> tuple[EntriesHeader, bytes]:
        """Return the header and the bytes of the whole file. At least one entry must have been added."""
        assert self._first is not None and self._last is not None  # noqa: PT018 -- both are set together
        self._body += self._compressor.flush()
        header = EntriesHeader(
            self._cluster_id,
            self._first.index,
            self._last.index,
            self._previous_term,
            self._last.term,
            self._first.stamp_ms,
            self._last.stamp_ms,
            len(self._body),
            self.raw_bytes,
            crc32c(self._body),
            self._chain,
        )
        return header, header.encode() + self._body


def read_header(file: Readable) -> EntriesHeader:
    """Read and verify the header, and check it against the file size. Raises CorruptArchiveError."""
    prefix = _read_exact(file, 0, _PREFIX.size)
    magic, crc, version, length = _PREFIX.unpack(prefix)
    if magic != MAGIC:
        raise CorruptArchiveError(file.path, 0, "it does not begin with the header of archived entries")
    if not _FIELDS.size <= length <= _FIELDS.size + CLUSTER_ID_BYTES_MAX:
        raise CorruptArchiveError(file.path, 16, f"the header length is invalid ({length} bytes)")
    rest = _read_exact(file, _PREFIX.size, length)
    if crc32c(rest, crc32c(prefix[12:])) != crc:
        raise CorruptArchiveError(file.path, 8, "the checksum of the header does not match")
    if version != FORMAT_VERSION:
        reason = f"format version {version} is unknown; this release reads version {FORMAT_VERSION}"
        raise CorruptArchiveError(file.path, 12, reason)
    cluster_id = rest[_FIELDS.size :].decode("utf-8", "replace")
    header = EntriesHeader(cluster_id, *_FIELDS.unpack_from(rest))
    if file.size() != _PREFIX.size + length + header.body_bytes or not 0 < header.first <= header.last:
        raise CorruptArchiveError(file.path, 0, f"it has {file.size()} bytes, which does not match its header")
    return header


def read_entries(file: Readable) -> Iterator[ArchivedEntry]:
    """Verify the body checksum, then yield the entries one at a time. Raises CorruptArchiveError."""
    header = read_header(file)
    start = file.size() - header.body_bytes
    crc = 0
    for at in range(start, file.size(), READ_BYTES):
        crc = crc32c(_read_exact(file, at, min(READ_BYTES, file.size() - at)), crc)
    if crc != header.body_crc:
        raise CorruptArchiveError(file.path, start, "the checksum of the entries does not match")
    expected = header.first
    records = _BodyReader(file, start, header.raw_bytes)
    while records.remaining:
        index, term, stamp_ms, length = _RECORD.unpack(records.take(_RECORD.size))
        if index != expected:
            raise records.corruption(f"found entry {index} where {expected} was expected")
        yield ArchivedEntry(index, term, stamp_ms, records.take(length))
        expected += 1
    if expected != header.last + 1:
        raise records.corruption(f"it ends with entry {expected - 1}, its header says {header.last}")
    records.finish()


@dataclass(slots=True)
class _Source:
    """Supplies the compressed bytes. It must not refer to the decompressor: the collector cannot free that cycle."""

    file: Readable
    offset: int

    def read(self, size: int = -1) -> bytes:
        data = self.file.pread(READ_BYTES if size < 0 else size, self.offset)
        self.offset += len(data)
        return data


class _BodyReader:
    """Reads the decompressed body sequentially, never past its declared length."""

    def __init__(self, file: Readable, start: int, raw_bytes: int) -> None:
        self.remaining = raw_bytes
        self._source = _Source(file, start)
        decompressor = zstandard.ZstdDecompressor(max_window_size=WINDOW_BYTES_MAX)
        self._read: Callable[[int], bytes] = decompressor.stream_reader(self._source, read_size=READ_BYTES).read

    def take(self, length: int) -> bytes:
        if length > self.remaining:
            raise self.corruption(f"a record declares {length} bytes, but only {self.remaining} remain")
        self.remaining -= length
        pieces = []
        while length:
            piece = self._read_chunk(min(length, READ_BYTES))
            if not piece:
                raise self.corruption("the entries end early")
            pieces.append(piece)
            length -= len(piece)
        return b"".join(pieces)

    def finish(self) -> None:
        if self._read_chunk(1):
            raise self.corruption("more entries follow than the header says")

    def _read_chunk(self, length: int) -> bytes:
        try:
            return self._read(length)
        except zstandard.ZstdError as error:
            raise_if_out_of_memory(error)
            raise self.corruption(f"decompression failed: {error}") from error

    def corruption(self, reason: str) -> CorruptArchiveError:
        return CorruptArchiveError(self._source.file.path, self._source.offset, reason)


def _read_exact(file: Readable, at: int, length: int) -> bytes:
    data = file.pread(length, at)
    if len(data) < length:
        raise CorruptArchiveError(file.path, file.size(), f"the file ends after {file.size()} bytes")
    return data
