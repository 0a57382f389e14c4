"""Durable writes and other file operations that differ between systems. Failures raise ``OSError``."""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

_MISSING: Final = frozenset({errno.ENOSYS, errno.EOPNOTSUPP, errno.ENOTSUP})
"""The errors of a call that the system lacks. A call that fails with one of them has done nothing."""
_UNSUPPORTED: Final = _MISSING | {errno.EINVAL, errno.ENOTTY}
"""The same for a file system."""
_SHARED_MEMORY: Final = "/dev/shm"  # noqa: S108 -- only the parent of a private directory

_full_sync: int | None = getattr(fcntl, "F_FULLFSYNC", None)
"""macOS's request to flush the drive's cache, in which its ``fsync`` leaves the data."""
_sync_flag: int = getattr(os, "RWF_DSYNC", 0)
"""The flag that makes a write durable, or 0 once the system has rejected it."""


def sync_all(fd: int) -> None:
    """Make a file's content and attributes, or a directory's entries, survive a power failure."""
    if _full_sync is not None:
        try:
            fcntl.fcntl(fd, _full_sync)
            return
        except OSError as error:
            # A network file system may lack the request. After any other error, fsync could succeed without the data.
            if error.errno not in _UNSUPPORTED:
                raise
    os.fsync(fd)


def sync_data(fd: int) -> None:
    """Make a file's content and size survive a power failure."""
    if _full_sync is None and hasattr(os, "fdatasync"):
        os.fdatasync(fd)
    else:
        sync_all(fd)


def sync_mapping(mapping: mmap.mmap, path: Path) -> None:
    """Make the changes to a mapping of the file ``path`` survive a power failure."""
    mapping.flush()
    if _full_sync is not None:
        with path.open("rb") as file:
            sync_all(file.fileno())


def write_at(fd: int, buffers: Sequence[bytes | bytearray | memoryview], offset: int, *, sync: bool) -> int:
    """Write ``buffers`` consecutively, and return how many bytes were written. With ``sync``, those are durable."""
    global _sync_flag  # noqa: PLW0603 -- what the system lacks is the same for the whole process
    if sync and _sync_flag:
        try:
            return os.pwritev(fd, buffers, offset, _sync_flag)  # one call also releases the GIL only once
        except NotImplementedError:  # Python was built without pwritev2
            _sync_flag = 0
        except OSError as error:  # the kernel, a sandbox or an emulator may lack it
            if error.errno not in _MISSING:
                raise
            _sync_flag = 0
    written = os.pwritev(fd, buffers, offset)
    if sync:
        sync_data(fd)
    return written


def allocate(fd: int, size: int) -> bool:
    """Allocate the blocks of a file's first ``size`` bytes, or return False if only writing them can do that.

    glibc emulates the call by writing. musl does not, and macOS lacks the call.
    """
    try:
        os.posix_fallocate(fd, 0, size)
    except AttributeError:
        return False
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
        return False
    return True


def memory_directory() -> str | None:
    """Return a directory whose files are kept in memory, or None if the system has none."""
    return _SHARED_MEMORY if Path(_SHARED_MEMORY).is_dir() else None


def anonymous_file(name: str) -> int:
    """Return the descriptor of a new file without a path. Where possible, it needs no temporary directory."""
    with suppress(AttributeError, OSError):
        return os.memfd_create(name)
    with tempfile.TemporaryFile(prefix=name) as file:
        return os.dup(file.fileno())


def lock_holder(path: Path) -> int | None:
    """Return the process that holds an ``flock`` on ``path``, or None if there is none or the system does not tell."""
    try:
        inode = path.stat().st_ino
        lines = Path("/proc/locks").read_text(encoding="ascii", errors="replace").splitlines()
    except OSError:
        return None
    for line in lines:
        columns = line.split()
        if "FLOCK" in columns and columns[-3].endswith(f":{inode}"):
            return int(columns[-4]) if columns[-4].isdigit() else None
    return None
