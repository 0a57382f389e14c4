"""The snapshot file format: layout, naming and reading.

The layout, little-endian::

    header  "RAFTSNAP", u32 crc32c of what follows, u32 format version, u32 bytes of the rest;
            u64 index, u64 term, u8 codec (only in format 2), extra
    chunk   u32 stored bytes (never 0), u32 running checksum; that many bytes of compressed content
    footer  u32 0, u32 running checksum; u64 content bytes, u32 crc32c of the content, u32 chunks

Format 1 is compressed with zstd, and format 2 with the codec in its header (:mod:`persistence.snapshot_codecs`). A zstd
snapshot is always written in format 1, which every release reads.

The running checksum is the CRC32C of the header's checksum, the chunk bodies so far and (in the footer) the footer's
last 16 bytes. Each chunk is therefore checked as it is read, and the final value covers the whole file.
The last 20 bytes of a file (two checksums, two counts) are its **seal**. The seal and the file size distinguish
different files of the same snapshot.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from struct import Struct

from crc32c import crc32c

from persistence.errors import CorruptSnapshotError, UnknownVersionError
from persistence.files import Files, Readable
from persistence.progress import Progress, no_progress
from persistence.snapshot_codecs import CHUNK_BYTES_MAX, Codec, DecompressionError, new_decoder

MAGIC = b"RAFTSNAP"
FORMAT_VERSION = 2
CODECS: tuple[Codec, ...] = ("none", "lz4")
"""The codecs of format 2, by their number in the header."""
SUFFIX = ".snap"
PART_SUFFIX = ".part"
EXTRA_BYTES_MAX = 1 << 30

PREFIX = Struct("<8sIII")
_META = Struct("<QQ")
HEADER_BYTES_MAX = _META.size + 1 + EXTRA_BYTES_MAX
"""The limit for the part of the header that follows PREFIX."""
CHUNK = Struct("<II")
FOOTER = Struct("<QII")
SEAL_BYTES = 4 + FOOTER.size
NAME = re.compile(r"(\d{20})-(\d{20})\.snap", re.ASCII)
PART_PREFIX = "incoming-"
PART_NAME = re.compile(r"incoming-(\d{20}-\d{20})-\d+-[0-9a-f]{40}\.part", re.ASCII)


@dataclass(frozen=True, slots=True)
class SnapshotMeta:
    """Identifies a snapshot: the state after entry ``index`` of ``term``. ``extra`` is opaque caller data."""

    index: int
    term: int
    extra: bytes = b""


@dataclass(frozen=True, slots=True)
class SnapshotInfo:
    """A complete snapshot in the store."""

    name: str
    """The file name, also used to identify the snapshot in a transfer to a follower."""
    meta: SnapshotMeta
    size_bytes: int
    """Size of the file."""
    content_bytes: int
    """The uncompressed size of the content."""
    seal: bytes
    """The last SEAL_BYTES of the file: checksums and counts that distinguish it from other files of the same
    snapshot.
    """

    @property
    def index(self) -> int:
        return self.meta.index

    @property
    def term(self) -> int:
        return self.meta.term


def index_and_term(name: str) -> tuple[int, int]:
    """Return the (index, term) in the name of a complete or partial snapshot file."""
    index, term = name.removeprefix(PART_PREFIX).removesuffix(SUFFIX).split("-")[:2]
    return int(index), int(term)


def snapshot_name(index: int, term: int) -> str:
    """Return a snapshot's file name. Names sort in (index, term) order."""
    return f"{index:020d}-{term:020d}{SUFFIX}"


def encode_header(meta: SnapshotMeta, codec: Codec) -> bytes:
    version, codec_field = (1, b"") if codec == "zstd" else (2, bytes([CODECS.index(codec)]))
    rest = _META.pack(meta.index, meta.term) + codec_field + meta.extra
    checked = Struct("<II").pack(version, len(rest)) + rest
    return MAGIC + crc32c(checked).to_bytes(4, "little") + checked


class ChunkReader:
    """Reads a snapshot file's header, chunks and footer, verifying each before returning it."""

    def __init__(self, file: Readable) -> None:
        self._file = file
        self.size = file.size()
        self.offset = 0
        self._running = 0
        self.meta, self.codec = self._read_header()
        self.content_bytes = -1
        """Set when the footer is read, as are ``seal`` and ``content_crc``."""
        self.seal = b""
        self.content_crc = 0
        self._chunks = 0
        self._at_end = False

    def read(self, _size: int = -1) -> bytes:
        """Return the next chunk's body, or b"" after the last. The decompressor calls this as a file's ``read``."""
        if self._at_end:
            return b""
        stored, expected = CHUNK.unpack(self._read_exact(CHUNK.size))
        if not stored:
            self._read_footer(expected)
            return b""
        if stored > CHUNK_BYTES_MAX:
            raise self.corruption(f"the chunk length is invalid ({stored} bytes)")
        body = self._read_exact(stored)
        running = crc32c(body, self._running)
        if running != expected:
            raise self.corruption("the checksum of a chunk does not match")
        self._running = running
        self._chunks += 1
        return body

    def check_name(self, name: str) -> None:
        """Raise CorruptSnapshotError unless ``name`` matches the snapshot's index and term."""
        if snapshot_name(self.meta.index, self.meta.term) != name:
            raise self.corruption(f"it holds the snapshot of index {self.meta.index}, term {self.meta.term}")

    def corruption(self, reason: str) -> CorruptSnapshotError:
        return CorruptSnapshotError(self._file.path, self.offset, reason)

    def _read_exact(self, length: int) -> bytes:
        data = self._file.pread(min(length, max(0, self.size - self.offset)), self.offset)
        if len(data) < length:
            raise self.corruption(f"the file ends after {self.size} bytes")
        self.offset += length
        return data

    def _read_header(self) -> tuple[SnapshotMeta, Codec]:
        prefix = self._read_exact(PREFIX.size)
        magic, crc, version, length = PREFIX.unpack(prefix)
        if magic != MAGIC:
            raise self.corruption("it does not begin with a snapshot header")
        if not _META.size <= length <= HEADER_BYTES_MAX:
            raise self.corruption(f"the header length is invalid ({length} bytes)")
        rest = self._read_exact(length)
        if crc32c(rest, crc32c(prefix[12:])) != crc:
            raise self.corruption("the checksum of the header does not match")
        if not 1 <= version <= FORMAT_VERSION:
            reason = f"format version {version} is unknown; this release reads versions 1 to {FORMAT_VERSION}"
            raise UnknownVersionError(self._file.path, self.offset, reason)
        self._running = crc32c(prefix[8:12])
        index, term = _META.unpack_from(rest)
        if version == 1:
            return SnapshotMeta(index, term, rest[_META.size :]), "zstd"
        if length == _META.size or rest[_META.size] >= len(CODECS):
            raise self.corruption("the header names no known codec")
        return SnapshotMeta(index, term, rest[_META.size + 1 :]), CODECS[rest[_META.size]]

    def _read_footer(self, expected: int) -> None:
        footer = self._read_exact(FOOTER.size)
        if crc32c(footer, self._running) != expected:
            raise self.corruption("the checksum over the whole file does not match")
        self.content_bytes, self.content_crc, chunks = FOOTER.unpack(footer)
        self.seal = expected.to_bytes(4, "little") + footer
        if chunks != self._chunks or self.offset != self.size:
            raise self.corruption("the file's length does not match its footer")
        self._at_end = True


def verify_snapshot(files: Files, path: str, name: str) -> SnapshotInfo:
    """Verify all stored bytes without decompressing them. Raises CorruptSnapshotError."""
    with closing(files.open_read(path)) as file:
        reader = ChunkReader(file)
        while reader.read():
            pass
        reader.check_name(name)
        return SnapshotInfo(name, reader.meta, file.size(), reader.content_bytes, reader.seal)


class SnapshotContent:
    """Reads a snapshot from an open file. ``meta`` is available at once; iterating (only once) yields the content.

    The file is read sequentially, each byte once. Each chunk is verified before its content is yielded, but the
    whole-file checksums are checked last, so the content must not be trusted until the iteration ends. Both the
    constructor and the iteration raise CorruptSnapshotError.
    """

    def __init__(self, file: Readable, progress: Progress = no_progress, bytes_max: int | None = None) -> None:
        """Read the header of the snapshot in ``file``.

        ``bytes_max`` limits the size of the decompressed content (see :func:`declared_bytes`). A caller that does not
        keep the content in memory can pass None for no limit.
        """
        self._reader = ChunkReader(file)
        self._progress = progress
        self._bytes_max = bytes_max
        self.meta = self._reader.meta
        self.content_bytes = 0
        """The number of bytes yielded so far."""

    @property
    def seal(self) -> bytes:
        """The checksums and counts at the end of the snapshot file, which serve as the file's fingerprint. Available
        once all the content has been read.
        """
        return self._reader.seal

    def check_name(self, name: str) -> None:
        """Raise CorruptSnapshotError unless ``name`` matches the snapshot's index and term."""
        self._reader.check_name(name)

    def __iter__(self) -> Iterator[bytes]:
        reader, crc = self._reader, 0
        try:
            for piece in new_decoder(reader.codec).decode_all(reader):
                self.content_bytes += len(piece)
                if self._bytes_max is not None and self.content_bytes > self._bytes_max:
                    self._reject_oversized()
                crc = crc32c(piece, crc)
                self._progress(reader.offset, reader.size)
                yield piece
        except DecompressionError as error:
            raise reader.corruption(f"decompression failed: {error}") from error
        while reader.read():
            raise reader.corruption("chunks follow the end of the compressed stream")
        if (self.content_bytes, crc) != (reader.content_bytes, reader.content_crc):
            raise reader.corruption("the checksum of the content does not match")

    def _reject_oversized(self) -> None:
        while self._reader.read():
            pass  # report truncation or later corruption in preference to the excess size
        raise self._reader.corruption(
            f"it decompresses to more than the {self._bytes_max} bytes of content that it declares"
        )


def declared_bytes(file: Readable) -> int:
    """Return the content size declared in the footer. The value is unverified and serves only as a memory limit."""
    end = file.pread(FOOTER.size, max(0, file.size() - FOOTER.size))
    return int(FOOTER.unpack(end)[0]) if len(end) == FOOTER.size else 0


def read_content(files: Files, path: str) -> Iterator[bytes]:
    """Yield the verified content of the snapshot at ``path``."""
    with closing(files.open_read(path)) as file:
        yield from SnapshotContent(file, bytes_max=declared_bytes(file))
