"""A copy-on-write file system overlay that keeps all changes in memory and only reads the underlying files.

It lets inspection tools run code that would otherwise modify a directory: log recovery truncates a torn tail, and
opening a snapshot store deletes unfinished files.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Sequence

from persistence.files import Buffer, DiskSpace, File, FileLock, Files


class _Content:
    """A file's content: the underlying file, if any, plus the writes made over it, oldest first."""

    def __init__(self, lower: File | None) -> None:
        self.lower = lower
        self.size = 0 if lower is None else lower.size()
        self._lower_bytes = self.size
        self._written: list[tuple[int, bytes]] = []

    def write(self, data: bytes, offset: int) -> None:
        if data:
            self._written.append((offset, data))
            self.size = max(self.size, offset + len(data))

    def truncate(self, size: int) -> None:
        self._lower_bytes = min(self._lower_bytes, size)
        self._written = [(offset, data[: size - offset]) for offset, data in self._written if offset < size]
        self.size = size

    def read(self, length: int, offset: int) -> bytes:
        end = min(offset + length, self.size)
        if self.lower is not None and not self._written and offset < end <= self._lower_bytes:
            # Fast path for reading whole segments. The general path would copy each segment twice more.
            return self.lower.pread(end - offset, offset).ljust(end - offset, b"\0")
        found = bytearray(max(0, end - offset))
        if self.lower is not None and offset < self._lower_bytes:
            data = self.lower.pread(min(end, self._lower_bytes) - offset, offset)
            found[: len(data)] = data
        for start, data in self._written:
            low, high = max(start, offset), min(start + len(data), end)
            if low < high:
                found[low - offset : high - offset] = data[low - start : high - start]
        return bytes(found)


class OverlayFile:
    """An open file of the overlay. Syncs do nothing."""

    def __init__(self, path: str, content: _Content) -> None:
        self.path = path
        self._content = content

    def append(self, data: Buffer) -> None:
        self.pwrite([data], self.size())

    def pwrite(self, buffers: Sequence[Buffer], offset: int, *, sync: bool = False) -> None:  # noqa: ARG002 -- required by File
        self._content.write(b"".join(buffers), offset)

    def pread(self, length: int, offset: int) -> bytes:
        return self._content.read(length, offset)

    def size(self) -> int:
        return self._content.size

    def truncate(self, size: int) -> None:
        self._content.truncate(size)

    def fdatasync(self) -> None:
        pass

    def preallocate(self, size: int, cancelled: Callable[[], bool]) -> bool:  # noqa: ARG002 -- required by File
        self._content.size = max(self._content.size, size)
        return True

    def claim(self, size: int) -> None:
        self._content.size = max(self._content.size, size)

    def close(self) -> None:
        """Do nothing: the content stays available for the next open."""


class OverlayFiles:
    """Implements :class:`persistence.files.Files` on top of another file system, which is never modified."""

    def __init__(self, lower: Files) -> None:
        self._lower = lower
        self._contents: dict[str, _Content] = {}
        self._removed: set[str] = set()
        """Underlying paths that were removed or renamed in the overlay."""
        self._directories: set[str] = set()
        self._opened: list[File] = []

    def close(self) -> None:
        """Close the underlying files."""
        for file in self._opened:
            file.close()

    def open(self, path: str, *, create: bool = False) -> OverlayFile:
        if create:
            self._contents[path] = _Content(None)
        elif path not in self._contents:
            if path in self._removed:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
            self._opened.append(self._lower.open_read(path))
            self._contents[path] = _Content(self._opened[-1])
        return OverlayFile(path, self._contents[path])

    def open_read(self, path: str) -> OverlayFile:
        return self.open(path)

    def make_dir(self, path: str) -> None:
        self._directories.add(path)

    def exists(self, path: str) -> bool:
        if path in self._contents or path in self._directories:
            return True
        return path not in self._removed and self._lower.exists(path)

    def listdir(self, path: str) -> list[str]:
        prefix = path.rstrip("/") + "/"
        created = [name for name in (*self._contents, *self._directories) if name.startswith(prefix)]
        names = {name.removeprefix(prefix) for name in created if "/" not in name.removeprefix(prefix)}
        if path not in self._directories or self._lower.exists(path):
            names.update(name for name in self._lower.listdir(path) if prefix + name not in self._removed)
        return sorted(names)

    def rename(self, old: str, new: str) -> None:
        self.open(old)
        self._contents[new] = self._contents.pop(old)
        self._removed.add(old)

    def unlink(self, path: str) -> None:
        self.open(path)
        del self._contents[path]
        self._removed.add(path)

    def fsync_dir(self, path: str) -> None:
        pass

    def space(self, path: str) -> DiskSpace:
        return self._lower.space(path)

    def lock(self, path: str, note: bytes) -> FileLock:
        """Take the real lock, so that other processes stay out during the inspection."""
        return self._lower.lock(path, note)
