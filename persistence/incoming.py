"""Receives a snapshot from another node. The transfer is verified per chunk and resumes after a disconnect or restart.

Data is written to ``incoming-INDEX-TERM-SIZE-SEAL.part``, whose name identifies the sender's file (SEAL stands for the
checksums and counts at the end of that file). Bytes received before a restart are not trusted: they are verified and
decompressed like new data, and then rewritten.
"""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Callable, Iterator
from typing import Protocol

from crc32c import crc32c

from persistence.errors import CorruptSnapshotError, SnapshotError
from persistence.files import Buffer, File, Files, join
from persistence.reserve import Reserve
from persistence.snapshot_codecs import CHUNK_BYTES, CHUNK_BYTES_MAX, DecompressionError, new_decoder
from persistence.snapshot_file import (
    CHUNK,
    FOOTER,
    HEADER_BYTES_MAX,
    PART_PREFIX,
    PART_SUFFIX,
    PREFIX,
    SEAL_BYTES,
    SUFFIX,
    ChunkReader,
    SnapshotInfo,
)


class SnapshotDirectory(Protocol):
    """The part of :class:`persistence.snapshots.SnapshotStore` that an incoming snapshot uses."""

    directory: str
    files: Files
    reserve: Reserve

    def parts(self) -> list[str]: ...
    def remove_part(self, name: str) -> None: ...
    def publish(self, path: str, info: SnapshotInfo) -> None: ...
    def replace(self, path: str, info: SnapshotInfo) -> None: ...


class IncomingSnapshot:
    """A snapshot file being received from another node, verified and decompressed as it arrives.

    ``offset`` is the file offset at which the next write must start. It can move backwards, because corrupt data is
    truncated.

    One other thread may call :meth:`write`, :meth:`rewrite_resumed` and :meth:`sync`. :meth:`advance` may run meanwhile,
    but only once :attr:`is_rewritten` is true.
    """

    def __init__(self, store: SnapshotDirectory, name: str, total_bytes: int, seal: bytes) -> None:
        self.name = name
        self.total_bytes = total_bytes
        self._seal = seal
        self._content_bytes_max = int(FOOTER.unpack_from(seal, SEAL_BYTES - FOOTER.size)[0])
        self._store = store
        part = f"{PART_PREFIX}{name.removesuffix(SUFFIX)}-{total_bytes}-{seal.hex()}{PART_SUFFIX}"
        self._part = part
        self._path = join(store.directory, part)
        parts = store.parts()
        for other in parts:
            if other != part:
                store.remove_part(other)
        self._file: File | None = store.files.open(self._path, create=part not in parts)
        self.offset = self._file.size()
        if self.offset > total_bytes:
            self._file.truncate(0)
            self.offset = 0
        self._require_space()
        self.resumed_bytes = self.offset
        """The number of bytes received before this transfer resumed. They are verified again before use."""
        self._rewritten_bytes = 0
        self._appending = threading.Lock()
        """Held while the end of the file moves."""
        self._reset_reader()

    def _require_space(self) -> None:
        """Raise OSError (ENOSPC) if the rest of the snapshot cannot fit, instead of filling the disk.

        Data that was already received is kept. Quotas are not taken into account.
        """
        store, missing = self._store, self.total_bytes - self.offset
        reserve, space = store.reserve, store.files.space(store.directory)
        free = space.free + (reserve.size_bytes if reserve.held else 0)
        if free >= missing or not space.total:  # a total of 0 means that the file system does not report space
            return
        if self.offset:
            self.close()
        else:
            self.abort()
        reason = f"{os.strerror(errno.ENOSPC)}: {missing} bytes are needed, {free} are free"
        raise OSError(errno.ENOSPC, reason, self._path)

    def _reset_reader(self) -> None:
        self._reader: ChunkReader | None = None
        self._pieces: Iterator[bytes] = iter(())
        """The rest of the current chunk's content."""
        self._content_bytes = self._content_crc = 0
        self._info: SnapshotInfo | None = None

    @property
    def is_complete(self) -> bool:
        """Whether the whole snapshot has been received and verified."""
        return self._info is not None

    @property
    def is_rewritten(self) -> bool:
        """Whether :meth:`rewrite_resumed` has nothing left to do."""
        return self._rewritten_bytes >= self.resumed_bytes

    def write(self, offset: int, data: Buffer) -> None:
        """Write ``data`` at ``offset``. Raises SnapshotError, changing nothing, unless ``offset == self.offset``.

        If the disk is full, release the disk space held in reserve (:mod:`persistence.reserve`) and retry. Raises
        OSError.
        """
        with self._appending:
            if self._file is None or offset != self.offset or offset + len(data) > self.total_bytes:
                raise SnapshotError(
                    f"a chunk of {len(data)} bytes at offset {offset} does not fit snapshot {self.name}: "
                    f"{self.offset} of {self.total_bytes} bytes received so far"
                )
            written = False
            while not written:
                try:
                    self._file.pwrite([data], offset)
                    written = True
                except OSError as error:
                    if not self._store.reserve.release_if_full(error, "a snapshot from the leader"):
                        raise
            self.offset += len(data)

    def advance(self, sink: Callable[[bytes], object], limit: int) -> bool:
        """Verify the received data and pass about ``limit`` bytes of decompressed content to ``sink``.

        Return False when all received data has been processed. On corruption, truncate the file after the last valid
        chunk and raise CorruptSnapshotError. The content then restarts from the beginning and needs a new sink.
        """
        file = self._opened()
        delivered = 0
        try:
            while delivered < limit:
                piece = next(self._pieces, None)
                if piece is None:
                    end = 0 if self.is_complete else self._end_of_next(file)
                    if not end:
                        return False
                    self.rewrite_resumed(end - self._rewritten_bytes)
                    self._read_next(file)
                    continue
                self._content_bytes += len(piece)
                if self._content_bytes > self._content_bytes_max:
                    self._truncate(0)
                    raise CorruptSnapshotError(self._path, 0, "it decompresses to more than the announced size")
                self._content_crc = crc32c(piece, self._content_crc)
                delivered += len(piece)
                sink(piece)
        except DecompressionError as error:
            self._truncate(0)
            raise CorruptSnapshotError(self._path, 0, f"decompression failed: {error}") from error
        return True

    def _end_of_next(self, file: File) -> int:
        """Return the end offset of the next header, chunk or footer, or 0 if it has not fully arrived."""
        at = 0 if self._reader is None else self._reader.offset
        received = self.offset  # another thread may raise it
        if self._reader is None:
            head = file.pread(min(PREFIX.size, received), 0)
            need = PREFIX.size
            if len(head) == need:
                need += min(PREFIX.unpack(head)[3], HEADER_BYTES_MAX)
        else:
            head = file.pread(min(CHUNK.size, received - at), at)
            need = CHUNK.size
            if len(head) == need:
                need += min(CHUNK.unpack(head)[0], CHUNK_BYTES_MAX) or FOOTER.size
        if received - at >= need:
            return at + need
        return received if received == self.total_bytes else 0  # truncated file: the reader reports the error

    def _read_next(self, file: File) -> None:
        reader = self._reader
        start = 0 if reader is None else reader.offset
        try:
            if reader is None:
                self._reader = reader = ChunkReader(file)
                reader.check_name(self.name)
                self._decoder = new_decoder(reader.codec)
                return
            reader.size = self.offset
            body = reader.read()
        except CorruptSnapshotError:
            self._truncate(start)
            raise
        if body:
            self._pieces = self._decoder.decode(body)
        else:
            self._verify_end(reader)

    def rewrite_resumed(self, limit: int) -> None:
        """Rewrite the next ``limit`` of the bytes received before the transfer resumed. Raises OSError.

        After a failed sync the page cache may hold data that is not on disk, and the next sync would skip that data.
        """
        file, end = self._opened(), min(self._rewritten_bytes + limit, self.resumed_bytes)
        while self._rewritten_bytes < end:
            piece = file.pread(min(CHUNK_BYTES, end - self._rewritten_bytes), self._rewritten_bytes)
            file.pwrite([piece], self._rewritten_bytes)
            self._rewritten_bytes += len(piece)

    def _verify_end(self, reader: ChunkReader) -> None:
        announced = (self._seal, self.total_bytes)
        content = (self._content_bytes, self._content_crc)
        if (reader.seal, reader.size) != announced or content != (reader.content_bytes, reader.content_crc):
            reason = "it is not the file that was announced"
        elif not self._decoder.is_finished:
            reason = "the compressed stream does not end with the last chunk"
        else:
            self._info = SnapshotInfo(self.name, reader.meta, self.total_bytes, self._content_bytes, self._seal)
            return
        self._truncate(0)
        raise CorruptSnapshotError(self._path, 0, reason)

    def _truncate(self, offset: int) -> None:
        self._reset_reader()
        with self._appending:
            self.offset = min(offset, self.offset)
            self._opened().truncate(self.offset)

    def sync(self) -> None:
        """Make the received data durable."""
        self._opened().fdatasync()

    def publish(self, *, replacing: bool = False) -> SnapshotInfo:
        """Rename the snapshot to its final name. It must be complete and synced. Raises OSError.

        With ``replacing``, the store's other snapshots are moved aside.
        """
        info, file = self._info, self._opened()
        if info is None:
            raise SnapshotError(f"snapshot {self.name} is incomplete: {self.offset} of {self.total_bytes} bytes")
        (self._store.replace if replacing else self._store.publish)(self._path, info)
        file.close()
        self._file = None
        return info

    def finish(self) -> SnapshotInfo:
        """Verify the remaining data, then sync and publish the snapshot.

        Raises SnapshotError if the snapshot is incomplete (the transfer can continue), or CorruptSnapshotError if it is
        corrupt (see :meth:`advance`). Existing snapshots are unaffected in both cases.
        """
        while self.advance(lambda _piece: None, CHUNK_BYTES):
            pass
        self.sync()
        return self.publish()

    def close(self) -> None:
        """Close the file and keep it, so that the transfer can be resumed. Idempotent."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def abort(self) -> None:
        """Delete the partial file. Idempotent; does nothing after publish()."""
        if self._file is not None:
            self.close()
            self._store.remove_part(self._part)

    def _opened(self) -> File:
        if self._file is None:
            raise SnapshotError(f"the transfer of snapshot {self.name} has ended")
        return self._file
