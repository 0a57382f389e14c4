"""Tells a lack of memory or file descriptors from damage.

Either can make a read, a write or a decoder fail while the disk and its files are intact. Reporting that as damage
would make a node set good files aside, or an operator replace a good disk.
"""

from __future__ import annotations

import errno
import os
from typing import Final, NamedTuple


class Resource(NamedTuple):
    """Something that a process can run out of."""

    name: str
    remedy: str


MEMORY: Final = Resource("memory", "give it more memory, or lower maxmemory")
FILES: Final = Resource("file descriptors", "raise the limit of open files, or lower maxclients")
_BY_ERRNO: Final = {errno.ENOMEM: MEMORY, errno.ENFILE: FILES, errno.EMFILE: FILES}
_ERRNO_BY_TEXT: Final = {os.strerror(number): number for number in _BY_ERRNO} | {"not enough memory": errno.ENOMEM}


def exhausted(error: BaseException | None) -> Resource | None:
    """Return the resource whose lack led to ``error`` or one of its causes, or None."""
    while error is not None:
        if isinstance(error, MemoryError):
            return MEMORY
        if isinstance(error, OSError) and error.errno in _BY_ERRNO:
            return _BY_ERRNO[error.errno]
        error = error.__cause__
    return None


def exhaustion_errno(error: Exception) -> int | None:
    """Return ENOMEM, EMFILE or ENFILE if that is what ``error`` means. RocksDB and zstd say so only in its text."""
    if isinstance(error, MemoryError):
        return errno.ENOMEM
    return next((number for text, number in _ERRNO_BY_TEXT.items() if text in str(error)), None)


def raise_if_out_of_memory(error: Exception) -> None:
    """Raise MemoryError if a library failed for lack of memory. Call this before reporting its error as damage."""
    if exhaustion_errno(error) == errno.ENOMEM:
        raise MemoryError(str(error)) from error
