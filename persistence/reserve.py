"""Disk space held in reserve for when the disk fills up.

The reserve is a preallocated file, ``DIR/reserve``. When a log write would fail for lack of space, the file is deleted
and the write is retried. That leaves enough room to accept deletions, take a snapshot and compact the log, which frees
space. The directory's owner recreates the reserve when possible (:meth:`Reserve.allocate`), and reads
:attr:`Reserve.shortage` to learn which operation hit a full disk.

Other programs may take the released space. On a copy-on-write file system even an overwrite needs new blocks, so a
preallocated segment can still hit a full disk. The reserve covers that case too.
"""

from __future__ import annotations

import errno
import os
import threading
from contextlib import closing

from persistence.files import Files, file_size, join

RESERVE = "reserve"
PROBE_SUFFIX = ".probe"
DISK_FULL_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT})


def is_disk_full(error: BaseException) -> bool:
    """Return whether ``error`` reports a full disk or an exhausted quota."""
    return isinstance(error, OSError) and error.errno in DISK_FULL_ERRNOS


class Reserve:
    """Disk space that a data directory holds in a file and releases when the disk fills up.

    Thread-safe. A ``size_bytes`` of 0 disables the reserve.
    """

    def __init__(self, directory: str, size_bytes: int, files: Files) -> None:
        self.size_bytes = size_bytes
        self.shortage = ""
        """The operation that last hit a full disk, or empty if none has since :meth:`allocate` succeeded."""
        self._path = join(directory, RESERVE)
        self._files = files
        self._lock = threading.Lock()
        self.held = files.exists(self._path)
        """Whether the reserve file exists and can be released."""
        self._held_bytes = file_size(self._path, files) if self.held else 0
        self._allocated = False
        self.spent = False
        """Whether the reserve file was deleted to free disk space and has not been recreated yet. In that case, writes
        that the node can do without, such as preallocating a segment, must not use the freed space.
        """

    @property
    def held_bytes(self) -> int:
        """The size of the reserve file. A file left by an earlier process may differ from ``size_bytes``."""
        return self._held_bytes if self.held else 0

    @property
    def needs_allocation(self) -> bool:
        """Whether :meth:`allocate` should be called: the reserve file has not been allocated yet, or has been released,
        or an operation has run out of disk space. The disk itself is not examined.
        """
        return bool(self.shortage) or self.spent or not self._allocated

    def allocate(self) -> bool:
        """Create the file that reserves disk space. Return False if space is short; no partial file is left behind.

        After the disk has been full, also create and delete a second file of the same size, to test that there is room
        again. Only such a test can detect an exhausted quota. Allocation may be slow on a file system that must write
        blocks to allocate them. Raises OSError for errors other than a full disk.
        """
        with self._lock:
            if not self.size_bytes:
                self._drop()
            elif not self._claim(self._path):
                self.held = self._allocated = False
                return False
            self.held, self._held_bytes = self.size_bytes > 0, self.size_bytes
            self._allocated, self.spent = True, False
            if self.shortage and self.size_bytes:
                probe = self._path + PROBE_SUFFIX
                if not self._claim(probe):
                    return False
                self._files.unlink(probe)
            self.shortage = ""
            return True

    def _claim(self, path: str) -> bool:
        """Allocate a file of the reserve's size at ``path``. On failure, delete the file."""
        try:
            with closing(self._files.open(path, create=not self._files.exists(path))) as file:
                if file.size() > self.size_bytes:
                    file.truncate(self.size_bytes)
                file.claim(self.size_bytes)
        except OSError as error:
            if self._files.exists(path):
                self._files.unlink(path)
            if not is_disk_full(error):
                raise
            self.shortage = f"the reserve file: {os.strerror(error.errno or 0)}"
            return False
        return True

    def _drop(self) -> None:
        if self.held:
            self._files.unlink(self._path)
            self.held = False

    def release_if_full(self, error: OSError, what: str) -> bool:
        """Release the reserve if the operation ``what`` failed on a full disk. Return whether to retry."""
        if not is_disk_full(error):
            return False
        with self._lock:
            self.shortage = f"{what}: {os.strerror(error.errno or 0)}"
            self.spent = True
            released = self.held
            self._drop()
            return released

    def record_shortage(self, error: OSError, what: str) -> None:
        """If ``error`` means that the disk is full, record that the operation described by ``what`` ran out of space.

        The reserved disk space is not released, so this suits operations that the node can do without.
        """
        if is_disk_full(error):
            self.shortage = f"{what}: {os.strerror(error.errno or 0)}"
