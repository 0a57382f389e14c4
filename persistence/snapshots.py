"""The snapshot store: a directory with one compressed, checksummed file per snapshot.

A snapshot is written to a ``.part`` file, synced and renamed, and then the directory is synced. A ``.snap`` file is
therefore always complete. Checksums detect later corruption (:mod:`persistence.snapshot_file`).

A snapshot that repairs a diverged state replaces the others (:meth:`SnapshotStore.replace`). It is first renamed to
``NAME.replacing``, which is the commit point. Then the old snapshots move to ``replaced/``, and the new one gets its
final name. Opening the store completes an interrupted replacement, so a replaced snapshot is never a fallback.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress

from crc32c import crc32c

from persistence.errors import CorruptSnapshotError, SnapshotError, UnknownVersionError
from persistence.files import Buffer, File, Files, OsFiles, file_size, freed_later, join
from persistence.incoming import IncomingSnapshot
from persistence.progress import Progress, no_progress
from persistence.reserve import Reserve
from persistence.snapshot_codecs import Codec, Encoder
from persistence.snapshot_file import (
    CHUNK,
    EXTRA_BYTES_MAX,
    FOOTER,
    NAME,
    PART_NAME,
    PART_SUFFIX,
    SEAL_BYTES,
    SnapshotContent,
    SnapshotInfo,
    SnapshotMeta,
    declared_bytes,
    encode_header,
    index_and_term,
    read_content,
    snapshot_name,
    verify_snapshot,
)

__all__ = [
    "SnapshotContent",
    "SnapshotInfo",
    "SnapshotMeta",
    "SnapshotStore",
    "SnapshotWriter",
    "snapshot_name",
]

INPUT_SLICE_BYTES = 1 << 20
"""Content is compressed in pieces of this size, which bounds the memory of one chunk."""
SYNC_BYTES = 64 << 20
"""A writer syncs after this many bytes. One sync of gigabytes would hold up the log's syncs for seconds."""
REPLACING_SUFFIX = ".replacing"
REPLACED = "replaced"
"""The subdirectory for old snapshots that were moved aside when a diverged replica was repaired from a peer's
snapshot.
"""
REPLACED_MAX = 4
"""The number of files kept in ``replaced/``, where snapshots go when a diverged replica is repaired.

The newest files are kept, normally those of the last two repairs.
"""


class SnapshotWriter:
    """Writes one snapshot. It shares no threads or locks, so it may be used from a forked child."""

    def __init__(
        self, store: SnapshotStore, meta: SnapshotMeta, level: int, codec: Codec, *, threaded: bool = False
    ) -> None:
        self._store = store
        self._meta = meta
        self._name = snapshot_name(meta.index, meta.term)
        self._path = join(store.directory, self._name + PART_SUFFIX)
        self._encoder = Encoder(codec, level, threaded=threaded)
        self._chunks = 0
        self._content_bytes = 0
        self._content_crc = 0
        header = encode_header(meta, codec)
        self._running = crc32c(header[8:12])
        self._file: File | None = store.files.open(self._path, create=True)
        self._size = self._synced_bytes = 0
        self._put(header)

    def write(self, chunk: Buffer) -> None:
        """Append content of any size. Raises OSError, after which the caller can only abort()."""
        view = memoryview(chunk)
        for start in range(0, len(view), INPUT_SLICE_BYTES):
            piece = view[start : start + INPUT_SLICE_BYTES]
            self._content_crc = crc32c(piece, self._content_crc)
            self._put_chunks(self._encoder.encode(piece))
        self._content_bytes += len(view)

    def commit(self) -> SnapshotInfo:
        """Sync and publish the snapshot, and delete snapshots beyond the store's ``keep``."""
        self._put_chunks(self._encoder.finish())
        footer = FOOTER.pack(self._content_bytes, self._content_crc, self._chunks)
        end = CHUNK.pack(0, crc32c(footer, self._running)) + footer
        self._put(end)
        self._sync()
        self._opened().close()
        self._file = None
        info = SnapshotInfo(self._name, self._meta, self._size, self._content_bytes, end[-SEAL_BYTES:])
        self._store.publish(self._path, info)
        return info

    def abort(self) -> None:
        """Delete the partial file. Idempotent; does nothing after commit()."""
        if self._file is not None:
            self._file.close()
            self._file = None
            self._store.files.unlink(self._path)

    def _put_chunks(self, bodies: list[bytes]) -> None:
        for body in bodies:
            self._running = crc32c(body, self._running)
            self._chunks += 1
            self._put(CHUNK.pack(len(body), self._running) + body)

    def _put(self, data: bytes) -> None:
        self._opened().pwrite([data], self._size)
        self._size += len(data)
        if self._size - self._synced_bytes >= SYNC_BYTES:
            self._sync()

    def _sync(self) -> None:
        self._opened().fdatasync()
        self._synced_bytes = self._size

    def _opened(self) -> File:
        if self._file is None:
            raise SnapshotError(f"the writer of snapshot {self._name} was committed or aborted")
        return self._file


class SnapshotStore:
    """The snapshots in one directory, of which the newest ``keep`` are kept."""

    def __init__(
        self, directory: str, files: Files | None = None, keep: int = 2, reserve: Reserve | None = None
    ) -> None:
        """Open the store in ``directory``. ``reserve`` is disk space set aside for emergencies. That space is released
        if a snapshot received from another node would not fit otherwise.
        """
        if keep < 1:
            raise ValueError(f"keep must be at least 1, not {keep}")
        self.directory = directory
        self.files: Files = files or OsFiles()
        self.reserve = reserve or Reserve(directory, 0, self.files)
        self.damaged: dict[str, str] = {}
        """Snapshots that newest() had to skip: file name and reason."""
        self.unknown: UnknownVersionError | None = None
        """The error for a skipped snapshot that is intact but has an unsupported format version."""
        self._keep = keep
        self._verified: dict[str, SnapshotInfo] = {}
        self.files.make_dir(directory)
        self._finish_replacing()
        parts, names = self.parts(), self._names()
        useful = parts[-1:] if not names or (parts and index_and_term(parts[-1]) > index_and_term(names[0])) else []
        for name in self.files.listdir(directory):
            if name.endswith(PART_SUFFIX) and name not in useful:
                self.files.unlink(join(directory, name))
        # A process killed right after a rename may have left a snapshot whose name is visible but not yet durable.
        self.files.fsync_dir(directory)

    def begin(
        self, meta: SnapshotMeta, level: int = 3, codec: Codec = "zstd", *, threaded: bool = False
    ) -> SnapshotWriter:
        """Start a snapshot; ``level`` is zstd's (1 fast .. 19 small).

        With ``threaded``, zstd may compress on a thread of its own while the caller produces more content.
        """
        if len(meta.extra) > EXTRA_BYTES_MAX:
            raise SnapshotError(f"the extra metadata has {len(meta.extra)} bytes; the limit is {EXTRA_BYTES_MAX}")
        return SnapshotWriter(self, meta, level, codec, threaded=threaded)

    def newest(self) -> SnapshotInfo | None:
        """Return the newest snapshot whose checksums match, or None. Skipped snapshots are recorded in ``damaged``.

        A snapshot that has verified once is not read again.
        """
        for name in self._names():
            info, path = self._verified.get(name), join(self.directory, name)
            # A forked child may have rewritten it.
            if info is not None and info.size_bytes == file_size(path, self.files):
                return info
            try:
                info = verify_snapshot(self.files, path, name)
            except CorruptSnapshotError as error:
                self._skip(name, error)
                continue
            self.damaged.pop(name, None)
            self._verified[name] = info
            return info
        return None

    def load_newest(
        self, load: Callable[[Iterable[bytes]], None], progress: Progress = no_progress
    ) -> SnapshotInfo | None:
        """Pass the newest valid snapshot's content to ``load``, and return that snapshot's info.

        This combines :meth:`newest` and :meth:`read` so that a large file is read only once. It also prunes old
        snapshots, because a crash in :meth:`publish` can leave one more than ``keep``.

        ``load`` receives an iterator over the content. If the iterator raises CorruptSnapshotError, ``load`` is called
        again with an older snapshot. ``load`` must therefore have no side effects until the iteration ends. Any other
        exception from ``load`` propagates.
        """
        for name in self._names():
            file = self.files.open_read(join(self.directory, name))
            try:
                content = SnapshotContent(file, progress, declared_bytes(file))
                content.check_name(name)
                pieces = iter(content)
                load(pieces)
                for _ in pieces:  # whatever load() left unread has to verify, too
                    pass
                info = SnapshotInfo(name, content.meta, file.size(), content.content_bytes, content.seal)
            except CorruptSnapshotError as error:
                self._skip(name, error)
                continue
            finally:
                file.close()
            self.damaged.pop(name, None)
            self._verified[name] = info
            self._prune()
            return info
        return None

    def adopt(self, meta: SnapshotMeta) -> SnapshotInfo | None:
        """Register the snapshot of ``meta`` that a forked child has just written and synced in this directory.

        The file is trusted without being read again. Return None if it does not exist.
        """
        name = snapshot_name(meta.index, meta.term)
        try:
            file = self.files.open_read(join(self.directory, name))
        except FileNotFoundError:
            return None
        with closing(file):
            size = file.size()
            seal = file.pread(SEAL_BYTES, size - SEAL_BYTES)
            info = SnapshotInfo(name, meta, size, FOOTER.unpack_from(seal, 4)[0], seal)
        self._verified = {item: known for item, known in self._verified.items() if item in self._names()}
        self._verified[name] = info
        return info

    def discard(self, meta: SnapshotMeta) -> None:
        """Delete the partial file that a failed or killed process left for the snapshot of ``meta``."""
        part = join(self.directory, snapshot_name(meta.index, meta.term) + PART_SUFFIX)
        if self.files.exists(part):
            with freed_later(self.files, part):
                self.files.unlink(part)

    def read(self, info: SnapshotInfo) -> Iterator[bytes]:
        """Yield the snapshot's content, verifying it along the way.

        CorruptSnapshotError may be raised after the last piece, so the content must not be used until the iteration
        ends.
        """
        return read_content(self.files, join(self.directory, info.name))

    def read_raw(self, info: SnapshotInfo, offset: int, length: int) -> bytes:
        """Read raw file bytes to send to a follower. Raises SnapshotError if the snapshot has been deleted."""
        with closing(self.open(info)) as file:
            return file.pread(max(0, min(length, info.size_bytes - offset)), offset)

    def open(self, info: SnapshotInfo) -> File:
        """Open the snapshot's file, which stays readable even if the snapshot is deleted later.

        Raises SnapshotError if it was already deleted.
        """
        try:
            return self.files.open_read(join(self.directory, info.name))
        except FileNotFoundError:
            raise SnapshotError(f"snapshot {info.name} was replaced by a newer one") from None

    def receive(self, name: str, total_bytes: int, seal: bytes) -> IncomingSnapshot:
        """Start or resume receiving the snapshot file identified by ``name``, ``total_bytes`` and ``seal`` (its final
        checksums).

        Partial files of other transfers are deleted. The arguments come from the network: raises SnapshotError if they
        are invalid. Raises OSError.
        """
        if NAME.fullmatch(name) is None or len(seal) != SEAL_BYTES:
            raise SnapshotError(f"{name!r} with a seal of {len(seal)} bytes is not a valid snapshot name")
        return IncomingSnapshot(self, name, total_bytes, seal)

    def paths(self) -> dict[int, str]:
        """Return the path of each snapshot that is not known to be damaged, by its index."""
        names = (name for name in self._names() if name not in self.damaged)
        return {index_and_term(name)[0]: join(self.directory, name) for name in names}

    def parts(self) -> list[str]:
        """Return the names of partially received snapshots, newest last."""
        return sorted(name for name in self.files.listdir(self.directory) if PART_NAME.fullmatch(name))

    def remove_part(self, name: str) -> None:
        """Delete a partially received snapshot, if it exists."""
        path = join(self.directory, name)
        with suppress(FileNotFoundError), freed_later(self.files, path):  # a forked child also deletes such files
            self.files.unlink(path)

    def _skip(self, name: str, error: CorruptSnapshotError) -> None:
        self.damaged[name] = str(error)
        if isinstance(error, UnknownVersionError):
            self.unknown = error

    def publish(self, path: str, info: SnapshotInfo) -> None:
        """Give the complete, synced snapshot file at ``path`` its final name, and delete the files that the new
        snapshot makes obsolete.
        """
        self.files.rename(path, join(self.directory, info.name))
        self.files.fsync_dir(self.directory)
        self._verified[info.name] = info
        self.damaged.pop(info.name, None)
        self._prune()
        for part in self.parts():
            if index_and_term(part) <= index_and_term(info.name):
                self.remove_part(part)

    def replace(self, path: str, info: SnapshotInfo) -> None:
        """Install the file at ``path`` as a snapshot that replaces the existing ones, to repair a diverged state.

        Existing snapshots are moved to :attr:`replaced_path`, unless they are newer than this one. Raises OSError.
        """
        self.files.rename(path, join(self.directory, info.name + REPLACING_SUFFIX))
        self._finish_replacing()
        self._verified[info.name] = info

    @property
    def replaced_path(self) -> str:
        """The directory in which replaced snapshots are kept for inspection."""
        return join(self.directory, REPLACED)

    def _finish_replacing(self) -> None:
        files, replaced_dir = self.files, self.replaced_path
        for marked in files.listdir(self.directory):
            name = marked.removesuffix(REPLACING_SUFFIX)
            if name == marked or not NAME.fullmatch(name):
                continue
            files.fsync_dir(self.directory)  # the replacement must be durable before any snapshot is moved
            files.make_dir(replaced_dir)
            for old in self._names():
                if old <= name:
                    files.rename(join(self.directory, old), join(replaced_dir, old))
                    self._verified.pop(old, None)
                    self.damaged.pop(old, None)
            for old in [item for item in files.listdir(replaced_dir) if NAME.fullmatch(item)][:-REPLACED_MAX]:
                with freed_later(files, join(replaced_dir, old)):
                    files.unlink(join(replaced_dir, old))
            files.fsync_dir(replaced_dir)
            files.fsync_dir(self.directory)
            files.rename(join(self.directory, marked), join(self.directory, name))
            files.fsync_dir(self.directory)

    def _prune(self) -> None:
        """Delete old snapshots. The newest ``keep`` snapshots that are not known to be corrupt are kept."""
        kept = 0
        for name in self._names():
            if kept >= self._keep:
                with freed_later(self.files, join(self.directory, name)):
                    self.files.unlink(join(self.directory, name))
                self._verified.pop(name, None)
                self.damaged.pop(name, None)
            elif name not in self.damaged:
                kept += 1

    def _names(self) -> list[str]:
        """Return the snapshot file names, newest first."""
        return sorted((name for name in self.files.listdir(self.directory) if NAME.fullmatch(name)), reverse=True)
