"""The file system interface (:class:`Files` and :class:`File`) and its operating system implementation.

The durability contract: after :meth:`File.fdatasync` returns, all earlier writes and the file's size survive a power
cut. After :meth:`Files.fsync_dir` returns, so do earlier creations, renames and deletions in that directory. Unsynced
changes may survive partially and in any order. Failures raise ``OSError``.
"""

# ruff: noqa: PTH100, PTH102, PTH104, PTH108, PTH120, PTH208 -- the thin layer over the system calls; paths are strings
from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import stat
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, Protocol, TypeAlias

from raftkv.platform.files import allocate, sync_all, sync_data, write_at

Buffer: TypeAlias = bytes | bytearray | memoryview

IOV_BUFFERS_MAX = 1024
"""Buffers in one pwritev; Linux refuses more (IOV_MAX)."""
SLOW_TO_FREE_BYTES = 32 << 20
ZERO_SLICE_BYTES = 1 << 20
"""Preallocation writes and syncs this much at a time, so that the log's own syncs wait for one slice at most."""
ZERO_REST_RATIO = 3
"""Preallocation sleeps this many times as long as the last slice took, to leave the disk free for log syncs."""
ZERO_REST_S_MAX = 0.2
_ZEROS = bytes(ZERO_SLICE_BYTES)


def join(directory: str, name: str) -> str:
    """Return the path of ``name`` in ``directory``, valid for any :class:`Files` implementation."""
    return f"{directory.rstrip('/')}/{name}"


class Readable(Protocol):
    """The read-only subset of :class:`File`."""

    @property
    def path(self) -> str: ...
    def pread(self, length: int, offset: int) -> bytes: ...
    def size(self) -> int: ...


class File(Protocol):
    """One open file."""

    @property
    def path(self) -> str: ...

    def append(self, data: Buffer) -> None:
        """Write all of ``data`` at the end."""
        ...

    def pwrite(self, buffers: Sequence[Buffer], offset: int, *, sync: bool = False) -> None:
        """Write all of ``buffers`` consecutively, starting at ``offset``.

        With ``sync``, these bytes (but not those of earlier calls) are durable when the call returns.
        """
        ...

    def pread(self, length: int, offset: int) -> bytes:
        """Read ``length`` bytes at ``offset``. The result is shorter only at the end of the file."""
        ...

    def size(self) -> int:
        """Return the file size in bytes."""
        ...

    def truncate(self, size: int) -> None:
        """Cut or extend (with zeros) to ``size`` bytes."""
        ...

    def fdatasync(self) -> None:
        """Make the content and the size durable."""
        ...

    def preallocate(self, size: int, cancelled: Callable[[], bool]) -> bool:
        """Fill the file with ``size`` durable zero bytes, so that later writes in that range need no new blocks.

        Poll ``cancelled`` between slices, and return False if it stopped the work.
        """
        ...

    def claim(self, size: int) -> None:
        """Allocate ``size`` bytes of blocks with unspecified content. Raises OSError (ENOSPC) if the disk is full."""
        ...

    def close(self) -> None:
        """Close the file without syncing. Idempotent."""
        ...


class FileLock(Protocol):
    """A file lock, held until :meth:`release` is called or the process exits."""

    def release(self) -> None: ...


class LockHeldError(Exception):
    """Another process holds the lock; ``note`` is what it left in the lock file."""

    def __init__(self, note: bytes) -> None:
        self.note = note
        super().__init__("the lock is held by another process")


class DiskSpace(NamedTuple):
    """The total and free bytes of a file system."""

    total: int
    free: int
    """The bytes available to this process, excluding reserved blocks."""


class Files(Protocol):
    """A file system. Paths are strings; a directory's parent must exist."""

    def open(self, path: str, *, create: bool = False) -> File:
        """Open for reading and writing; ``create`` makes it new and empty."""
        ...

    def open_read(self, path: str) -> File:
        """Open for reading only."""
        ...

    def make_dir(self, path: str) -> None:
        """Create the directory unless it is there; its name is durable on return."""
        ...

    def exists(self, path: str) -> bool: ...

    def listdir(self, path: str) -> list[str]:
        """Return the names in the directory, sorted."""
        ...

    def rename(self, old: str, new: str) -> None:
        """Rename atomically, replacing ``new``. The rename is durable after :meth:`fsync_dir`."""
        ...

    def unlink(self, path: str) -> None: ...

    def fsync_dir(self, path: str) -> None: ...

    def space(self, path: str) -> DiskSpace:
        """Return the total and free space of the file system that holds ``path``."""
        ...

    def lock(self, path: str, note: bytes) -> FileLock:
        """Take the lock and leave ``note`` in its file, or raise :class:`LockHeldError` at once."""
        ...


def read_file(path: str, files: Files, length: int | None = None) -> bytes:
    """Return a whole file, or its first ``length`` bytes."""
    with contextlib.closing(files.open_read(path)) as file:
        return file.pread(file.size() if length is None else length, 0)


def file_size(path: str, files: Files) -> int:
    with contextlib.closing(files.open_read(path)) as file:
        return file.size()


class OsFile:
    """A file descriptor of the operating system."""

    __slots__ = ("_fd", "path")

    def __init__(self, path: str, fd: int) -> None:
        self.path = path
        self._fd = fd

    def append(self, data: Buffer) -> None:
        self.pwrite([data], self.size())

    def pwrite(self, buffers: Sequence[Buffer], offset: int, *, sync: bool = False) -> None:
        if len(buffers) <= IOV_BUFFERS_MAX:
            self._write(buffers, offset, sync=sync)
            return
        for start in range(0, len(buffers), IOV_BUFFERS_MAX):
            offset = self._write(buffers[start : start + IOV_BUFFERS_MAX], offset)
        if sync:
            sync_data(self._fd)

    def _write(self, buffers: Sequence[Buffer], offset: int, *, sync: bool = False) -> int:
        remaining = sum(map(len, buffers))
        while True:
            written = write_at(self._fd, buffers, offset, sync=sync)
            offset += written
            remaining -= written
            if not remaining:
                return offset
            buffers = _skip(buffers, written)

    def pread(self, length: int, offset: int) -> bytes:
        data = os.pread(self._fd, length, offset)
        if len(data) == length or not data:
            return data
        parts = [data]
        got = len(data)
        while got < length and (data := os.pread(self._fd, length - got, offset + got)):
            parts.append(data)
            got += len(data)
        return b"".join(parts)

    def size(self) -> int:
        return os.fstat(self._fd).st_size

    def is_pipe(self) -> bool:
        return stat.S_ISFIFO(os.fstat(self._fd).st_mode)

    def truncate(self, size: int) -> None:
        os.ftruncate(self._fd, size)

    def fdatasync(self) -> None:
        sync_data(self._fd)

    def preallocate(self, size: int, cancelled: Callable[[], bool]) -> bool:
        # fallocate claims the blocks (and finds a full disk) at once, but leaves them "unwritten": the first
        # sync of each would have to change metadata. Real zeros make later syncs pure data writes.
        allocate(self._fd, size)
        for offset in range(0, size, ZERO_SLICE_BYTES):
            if cancelled():
                return False
            started = time.monotonic()
            self._write([_ZEROS[: size - offset]], offset)
            sync_data(self._fd)
            if offset + ZERO_SLICE_BYTES < size:
                time.sleep(min(ZERO_REST_S_MAX, ZERO_REST_RATIO * (time.monotonic() - started)))
        return True

    def claim(self, size: int) -> None:
        if not allocate(self._fd, size):
            for offset in range(0, size, ZERO_SLICE_BYTES):
                self._write([_ZEROS[: size - offset]], offset)

    def close(self) -> None:
        if self._fd >= 0:
            fd, self._fd = self._fd, -1
            if not _close_in_background(fd):
                os.close(fd)


def _close_in_background(fd: int) -> bool:
    """Close ``fd`` on another thread if it belongs to a large deleted file, and return whether it does.

    The last close of a deleted file frees its blocks and cached pages, which can take a second per gigabyte.
    """
    try:
        found = os.fstat(fd)
        if found.st_nlink or found.st_size < SLOW_TO_FREE_BYTES:
            return False
        threading.Thread(target=os.close, args=(fd,), name="file-deleter", daemon=True).start()
    except (OSError, RuntimeError):  # the latter if no thread can be started
        return False
    return True


@contextlib.contextmanager
def freed_later(files: Files, path: str) -> Iterator[None]:
    """Hold a file open while the caller deletes it, so that a large file's space is freed in the background."""
    try:
        held = files.open_read(path)
    except OSError:
        held = None
    try:
        yield
    finally:
        if held is not None:
            held.close()


def _skip(buffers: Sequence[Buffer], count: int) -> list[Buffer]:
    """Return ``buffers`` without their first ``count`` bytes."""
    rest: list[Buffer] = []
    for buffer in buffers:
        if count >= len(buffer):
            count -= len(buffer)
        else:
            rest.append(memoryview(buffer)[count:] if count else buffer)
            count = 0
    return rest


class OsFileLock:
    """An flock on a file. The kernel releases it when the process exits for any reason."""

    __slots__ = ("_fd",)

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def release(self) -> None:
        if self._fd >= 0:
            fcntl.flock(self._fd, fcntl.LOCK_UN)
            fd, self._fd = self._fd, -1
            os.close(fd)


class OsFiles:
    """The operating system's file system."""

    __slots__ = ()

    def open(self, path: str, *, create: bool = False) -> OsFile:
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT | os.O_TRUNC if create else 0)
        return OsFile(path, os.open(path, flags, 0o600))

    def open_read(self, path: str) -> OsFile:
        file = OsFile(path, os.open(path, os.O_RDONLY | os.O_CLOEXEC))
        if file.is_pipe():  # a pipe reports size 0 and would be mistaken for a truncated file
            file.close()
            raise OSError(errno.ESPIPE, "it is a pipe, but a regular file is required", path)
        return file

    def make_dir(self, path: str) -> None:
        parent = os.path.dirname(os.path.abspath(path))
        try:
            os.mkdir(path, 0o700)
        except FileExistsError:
            # The directory's creator may have been killed before it synced the parent. If the parent cannot be opened,
            # this program did not create the directory.
            with contextlib.suppress(PermissionError):
                self.fsync_dir(parent)
        else:
            self.fsync_dir(parent)

    def exists(self, path: str) -> bool:
        return os.path.lexists(path)

    def listdir(self, path: str) -> list[str]:
        return sorted(os.listdir(path))

    def rename(self, old: str, new: str) -> None:
        os.rename(old, new)

    def unlink(self, path: str) -> None:
        os.unlink(path)

    def fsync_dir(self, path: str) -> None:
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            sync_all(fd)
        finally:
            os.close(fd)

    def space(self, path: str) -> DiskSpace:
        found = os.statvfs(path)
        return DiskSpace(found.f_blocks * found.f_frsize, found.f_bavail * found.f_frsize)

    def lock(self, path: str, note: bytes) -> OsFileLock:
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.ftruncate(fd, 0)
            os.pwrite(fd, note, 0)
        except BlockingIOError:
            held_by = os.pread(fd, 4096, 0)
            os.close(fd)
            raise LockHeldError(held_by) from None
        except BaseException:
            os.close(fd)
            raise
        return OsFileLock(fd)
