"""The backup file format: a self-describing wrapper around a snapshot, verified as it is written.

The layout, little-endian::

    header    "RAFTBKUP", u32 crc32c of the rest of the header, u32 format version, u32 JSON length;
              then JSON with the fields of BackupHeader
    snapshot  ``snapshot_bytes`` bytes, exactly as persistence.snapshots wrote them
    eventual  format 2 only: a second snapshot, described by the header's ``eventual`` field (EventualPart)
    trailer   u32 JSON length, u32 crc32c of the JSON, JSON with the fields of BackupTrailer;
              u32 crc32c of everything before

Fields known in advance go in the header and fields derived from the content go in the trailer, so a backup can be
streamed into a pipe. The snapshot has its own checksums, and the final checksum covers the whole file.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from dataclasses import MISSING, asdict, dataclass, fields, replace
from datetime import UTC, datetime
from struct import Struct
from typing import Any, Protocol, TypeVar

from crc32c import crc32c

from persistence.errors import CorruptBackupError, CorruptSnapshotError, SnapshotError
from persistence.files import Files, Readable
from persistence.snapshot_file import declared_bytes
from persistence.snapshots import SnapshotContent, SnapshotMeta

MAGIC = b"RAFTBKUP"
FORMAT_VERSION = 2
"""The newest backup format. A backup without eventually consistent databases is still written in format 1, so that
older releases can read it.
"""
SUFFIX = ".backup"
PART_SUFFIX = ".part"
JSON_BYTES_MAX = 64 << 10
"""A header or trailer that declares a larger size is corrupt."""
CHUNK_BYTES = 256 << 10
"""The number of bytes requested from the source per read."""

_PREFIX = Struct("<8sIII")
_TRAILER = Struct("<II")
_U32 = Struct("<I")

T = TypeVar("T", bound="BackupHeader | BackupTrailer | EventualPart")


@dataclass(frozen=True, slots=True)
class EventualPart:
    """Describes a backup's second snapshot, which holds the eventually consistent databases. The fields ``databases``
    and ``missing`` are comma-separated lists.
    """

    databases: str
    keys: int
    snapshot_bytes: int
    missing: str
    """The members whose latest writes may be missing from the snapshot."""
    quarantined: int = 0
    """The number of keys left out of the backup because the node had quarantined them."""


@dataclass(frozen=True, slots=True)
class BackupHeader:
    """The header of a backup: the cluster, node and log position that it was taken from."""

    cluster_id: str
    node_id: str
    index: int
    """The index of the last log entry that the backup covers."""
    term: int
    """The term of the entry at ``index``."""
    snapshot_bytes: int
    taken_ms: int
    """The start time of the backup in Unix milliseconds, by the writer's clock."""
    program: str
    """The name and version of the program that wrote the backup."""
    eventual: EventualPart | None = None

    @property
    def total_bytes(self) -> int:
        """The combined size of the Raft snapshot and, if there is one, the snapshot of the eventually consistent
        databases.
        """
        return self.snapshot_bytes + (self.eventual.snapshot_bytes if self.eventual else 0)

    @property
    def omissions(self) -> list[str]:
        """Why the backup is incomplete, if it is."""
        part, found = self.eventual, []
        if part is not None and part.missing:
            found.append(
                f"eventual databases may lack the latest writes of {part.missing}: "
                f"unreachable from {self.node_id}, or too far ahead of it"
            )
        if part is not None and part.quarantined:
            found.append(
                f"eventual databases lack {part.quarantined:,} key(s) quarantined on {self.node_id}: its log "
                "lists them, and another node may have them intact"
            )
        return found


@dataclass(frozen=True, slots=True)
class BackupTrailer:
    """The trailer of a backup: statistics derived from the snapshot's content."""

    stamp_ms: int
    """The timestamp of the last covered entry in Unix milliseconds, or 0 if no entry had one."""
    keys: int
    content_bytes: int
    """The uncompressed size of the snapshot."""


class ContentObserver(Protocol):
    """The interface of a caller-supplied parser that is fed a snapshot's content while a backup is written.

    The backup's trailer needs statistics such as the number of keys, but the ``persistence`` package cannot parse the
    content itself.
    """

    def feed(self, piece: bytes) -> None: ...
    def finish(self) -> tuple[int, int]:
        """Return the timestamp (ms) of the snapshot's last entry and its number of keys. May raise any exception if the
        content is invalid.
        """
        ...


@dataclass(frozen=True, slots=True)
class BackupInfo:
    """The header, trailer and size of a complete backup."""

    origin: BackupHeader
    facts: BackupTrailer
    size_bytes: int


def stream_backup(
    write: Callable[[bytes], None], origin: BackupHeader, read: Callable[[int, int], bytes], observer: ContentObserver
) -> BackupInfo:
    """Write a backup of the snapshot that ``read(offset, length)`` returns, reading each byte once and in order.

    The snapshot of eventual databases, if ``origin`` has one, follows at offset ``origin.snapshot_bytes``.

    The data is verified, including decompression, as it streams. Raises CorruptSnapshotError if it is corrupt or does
    not match ``origin``, and SnapshotError if it ends early. The output is then not a valid backup.
    """
    tee = _TeeReader(f"the snapshot of entry {origin.index}", origin.snapshot_bytes, read, write)
    tee.put(_encode_header(origin))
    content = SnapshotContent(tee)
    _check_origin(tee.path, content.meta, origin)
    for piece in content:
        observer.feed(piece)
    stamp_ms, keys = observer.finish()
    facts = BackupTrailer(stamp_ms, keys, content.content_bytes)
    if origin.eventual is not None:
        start, size = origin.snapshot_bytes, origin.eventual.snapshot_bytes
        second = _TeeReader("the eventual snapshot", size, lambda at, length: read(start + at, length), tee.put)
        for _ in SnapshotContent(second):
            pass
    text = _encode_json(facts)
    tee.put(_TRAILER.pack(len(text), crc32c(text)) + text)
    tee.put(_U32.pack(tee.crc))
    return BackupInfo(origin, facts, tee.put_bytes)


def snapshot_content(origin: BackupHeader, read: Callable[[int, int], bytes]) -> Iterator[bytes]:
    """Yield the content of the snapshot that :func:`stream_backup` would copy, for callers that need only its start."""
    yield from SnapshotContent(_TeeReader(f"the snapshot of entry {origin.index}", origin.snapshot_bytes, read, None))


def save_backup(
    files: Files,
    directory: str,
    path: str,
    origin: BackupHeader,
    read: Callable[[int, int], bytes],
    observer: ContentObserver,
) -> BackupInfo:
    """Write a backup atomically to ``path`` in ``directory``: to a temporary file, then sync and rename.

    Raises OSError and the errors of :func:`stream_backup`. A killed process may leave a ``.part`` file behind.
    """
    part = path + PART_SUFFIX
    file = files.open(part, create=True)
    try:
        info = stream_backup(file.append, origin, read, observer)
        if file.size() != info.size_bytes:
            raise SnapshotError(f"{part}: another process is also writing it; give each backup a unique name")
        file.fdatasync()
        file.close()
        files.rename(part, path)
    except BaseException as error:
        file.close()
        if isinstance(error, Exception) and files.exists(part):
            files.unlink(part)
        raise
    files.fsync_dir(directory)
    return info


class Backup:
    """Reads a backup from an open file. Iterating yields the snapshot's content.

    The constructor verifies only the header (``origin``) and the trailer (``facts``). A complete iteration verifies the
    whole file. Raises CorruptBackupError, CorruptSnapshotError.
    """

    def __init__(self, file: Readable) -> None:
        self._file = file
        self.size_bytes = file.size()
        prefix = self._read_exact(0, _PREFIX.size)
        magic, crc, version, length = _PREFIX.unpack(prefix)
        if magic != MAGIC:
            raise self._corruption(0, "it does not begin with a backup's header")
        if length > JSON_BYTES_MAX:
            raise self._corruption(16, f"the header length is invalid ({length} bytes)")
        rest = self._read_exact(_PREFIX.size, length)
        if crc32c(rest, crc32c(prefix[12:])) != crc:
            raise self._corruption(8, "the checksum of the header does not match")
        if not 1 <= version <= FORMAT_VERSION:
            raise self._corruption(
                12, f"format version {version} is unknown; this release reads versions 1 to {FORMAT_VERSION}"
            )
        self.origin = self._decode(rest, BackupHeader, _PREFIX.size)
        if version > 1:
            self.origin = replace(self.origin, eventual=self._decode(rest, EventualPart, _PREFIX.size, "eventual"))
        self._header = prefix + rest
        self._trailer, self.facts = self._read_trailer(len(self._header) + self.origin.total_bytes)
        self.meta = SnapshotContent(self._snapshot(None)).meta
        _check_origin(file.path, self.meta, self.origin)

    @property
    def info(self) -> BackupInfo:
        return BackupInfo(self.origin, self.facts, self.size_bytes)

    def __iter__(self) -> Iterator[bytes]:
        crc = [crc32c(self._header)]

        def sink(data: bytes) -> None:
            crc[0] = crc32c(data, crc[0])

        content = SnapshotContent(self._snapshot(sink), bytes_max=self.facts.content_bytes)
        yield from content
        stop = len(self._header) + self.origin.total_bytes
        for at in range(len(self._header) + self.origin.snapshot_bytes, stop, CHUNK_BYTES):
            sink(self._read_exact(at, min(CHUNK_BYTES, stop - at)))
        end = self.size_bytes - _U32.size
        if crc32c(self._trailer[:-4], crc[0]) != _U32.unpack(self._trailer[-4:])[0]:
            raise self._corruption(end, "the checksum over the whole file does not match")
        if content.content_bytes != self.facts.content_bytes:
            raise self._corruption(end, "the snapshot size does not match the trailer")

    def eventual_content(self) -> Iterator[bytes]:
        """Yield the content of the snapshot of the eventually consistent databases, if the backup has one.

        Verification is complete only when the iteration ends.
        """
        if self.origin.eventual is not None:
            start = len(self._header) + self.origin.snapshot_bytes
            part = _Slice(self._file, start, self.origin.eventual.snapshot_bytes)
            yield from SnapshotContent(part, bytes_max=declared_bytes(part))

    def _snapshot(self, sink: Callable[[bytes], None] | None) -> _TeeReader:
        start, size = len(self._header), self.origin.snapshot_bytes
        return _TeeReader(self._file.path, size, lambda at, length: self._file.pread(length, start + at), sink)

    def _read_trailer(self, at: int) -> tuple[bytes, BackupTrailer]:
        length, crc = _TRAILER.unpack(self._read_exact(at, _TRAILER.size))
        if length > JSON_BYTES_MAX:
            raise self._corruption(at, f"the trailer length is invalid ({length} bytes)")
        trailer = self._read_exact(at, _TRAILER.size + length + _U32.size)
        text = trailer[_TRAILER.size : -_U32.size]
        if crc32c(text) != crc:
            raise self._corruption(at, "the checksum of the trailer does not match")
        if at + len(trailer) != self.size_bytes:
            raise self._corruption(at + len(trailer), "the file is longer than its header declares")
        return trailer, self._decode(text, BackupTrailer, at + _TRAILER.size)

    def _read_exact(self, at: int, length: int) -> bytes:
        data = self._file.pread(min(length, self.size_bytes - at), at) if at < self.size_bytes else b""
        if len(data) < length:
            raise self._corruption(self.size_bytes, f"the file ends after {self.size_bytes} bytes")
        return data

    def _decode(self, text: bytes, kind: type[T], at: int, within: str = "") -> T:
        scalars = [field for field in fields(kind) if field.name != "eventual"]
        try:
            found = json.loads(text)[within] if within else json.loads(text)
            decoded = kind(
                **{
                    scalar.name: found[scalar.name]
                    for scalar in scalars
                    if scalar.default is MISSING or scalar.name in found
                }
            )
            if any(type(getattr(decoded, scalar.name)).__name__ != scalar.type for scalar in scalars):
                raise TypeError("a field has the wrong type")
            if any(isinstance(value, int) and value < 0 for value in asdict(decoded).values()):
                raise ValueError("a number is negative")
        except (ValueError, TypeError, KeyError, RecursionError) as error:
            raise self._corruption(at, f"the backup metadata is invalid: {error!r}") from error
        return decoded

    def _corruption(self, offset: int, reason: str) -> CorruptBackupError:
        return CorruptBackupError(self._file.path, offset, reason)


def format_timestamp(stamp_ms: int) -> str:
    """Format a timestamp as ``2026-11-21T14:03:07.250Z``, or as milliseconds if it is out of calendar range."""
    if not stamp_ms:
        return "no time"
    try:
        found = datetime.fromtimestamp(stamp_ms // 1000, UTC)
    except (ValueError, OverflowError, OSError):
        return f"{stamp_ms} ms"
    return found.strftime("%Y-%m-%dT%H:%M:%S") + f".{stamp_ms % 1000:03d}Z"


def is_backup(file: Readable) -> bool:
    """Return whether the file starts with the backup magic."""
    return file.pread(len(MAGIC), 0) == MAGIC


class _Slice:
    """A range of a file, read as a file of its own."""

    def __init__(self, file: Readable, start: int, size: int) -> None:
        self.path = f"{file.path} (eventual part)"
        self._file = file
        self._start = start
        self._size = size

    def size(self) -> int:
        return self._size

    def pread(self, length: int, offset: int) -> bytes:
        return self._file.pread(max(0, min(length, self._size - offset)), self._start + offset)


class _TeeReader:
    """A forward-only, file-like view of a snapshot stream that checksums each byte and copies it to a sink."""

    def __init__(
        self, path: str, size: int, read: Callable[[int, int], bytes], sink: Callable[[bytes], None] | None
    ) -> None:
        self.path = path
        self.crc = 0
        self.put_bytes = 0
        self._size = size
        self._read = read
        self._sink = sink
        self._buffer = bytearray()
        self._fetched = 0

    def put(self, data: bytes) -> None:
        """Add ``data`` to the running checksum and pass it to the sink."""
        self.crc = crc32c(data, self.crc)
        self.put_bytes += len(data)
        if self._sink is not None:
            self._sink(data)

    def size(self) -> int:
        return self._size

    def pread(self, length: int, offset: int) -> bytes:
        if offset != self._fetched - len(self._buffer):
            raise ValueError("a snapshot stream is read forward only")
        while len(self._buffer) < length and self._fetched < self._size:
            data = self._read(self._fetched, min(max(length, CHUNK_BYTES), self._size - self._fetched))
            if not data:
                raise SnapshotError(f"{self.path} ended after {self._fetched} of {self._size} bytes")
            self._fetched += len(data)
            self.put(data)
            self._buffer += data
        found = bytes(self._buffer[:length])
        del self._buffer[:length]
        return found


def _check_origin(path: str, meta: SnapshotMeta, origin: BackupHeader) -> None:
    if (meta.index, meta.term) != (origin.index, origin.term):
        raise CorruptSnapshotError(
            path,
            0,
            f"it covers entry {meta.index}, term {meta.term}, not {origin.index}, term {origin.term} as announced",
        )


def _encode_json(value: BackupHeader | BackupTrailer) -> bytes:
    found: dict[str, Any] = {name: item for name, item in asdict(value).items() if item is not None}
    return json.dumps(found, sort_keys=True).encode()


def _encode_header(origin: BackupHeader) -> bytes:
    rest = _encode_json(origin)
    checked = Struct("<II").pack(FORMAT_VERSION if origin.eventual else 1, len(rest)) + rest
    return MAGIC + _U32.pack(crc32c(checked)) + checked
