"""Temporary files and directories for nodes whose data is discarded, and for data that may not fit in memory."""

from __future__ import annotations

import fcntl
import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftkv.errors import ConfigError
from raftkv.platform.files import memory_directory

ON_DISK: Final = "/var/tmp"  # noqa: S108 -- only the parent of names that tempfile chooses
PREFIX: Final = "raftkv-tier-"
"""A node also wipes directories of this name in its ``tier_dir``."""


def large_files_directory() -> str:
    """Return ``TMPDIR`` if it is set. Otherwise prefer /var/tmp, because /tmp is often held in memory."""
    if chosen := os.environ.get("TMPDIR"):
        return chosen
    return ON_DISK if os.access(ON_DISK, os.W_OK | os.X_OK) else tempfile.gettempdir()


class LockedDirectory:
    """A private directory that stays locked while its process lives, so that others can remove it after a kill."""

    def __init__(self, parent: str, prefix: str = PREFIX) -> None:
        """Create the directory in ``parent``, and remove the abandoned ones there. Raises OSError."""
        remove_abandoned(parent, prefix)
        while True:  # another process may remove the new directory before it is locked
            self.path = tempfile.mkdtemp(prefix=prefix, dir=parent)
            with suppress(FileNotFoundError):
                self.lock = _open(self.path)
                fcntl.flock(self.lock, fcntl.LOCK_EX)
                if Path(self.path).exists():
                    return
                os.close(self.lock)

    def remove(self) -> None:
        shutil.rmtree(self.path, ignore_errors=True)
        os.close(self.lock)


def require_memory_directory() -> str:
    """Return a directory whose files are kept in memory. Raises ConfigError."""
    if (directory := memory_directory()) is None:
        raise ConfigError("in_memory needs /dev/shm, which this system lacks; omit it to use a temporary directory")
    return directory


def temporary_directory(parent: str) -> LockedDirectory:
    """Create a directory for nodes in ``parent``, and remove those that killed ones have left. Raises ConfigError."""
    try:
        return LockedDirectory(parent, "raftkv-temporary-")
    except OSError as error:
        raise ConfigError(f"cannot create a directory in {parent}: {error.strerror}; give a data directory") from None


def remove_abandoned(parent: str, prefix: str = PREFIX) -> None:
    """Remove each :class:`LockedDirectory` of this user in ``parent`` whose process has died."""
    for path in Path(parent).glob(prefix + "*"):
        with suppress(OSError):
            lock = _open(str(path))
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                if os.fstat(lock).st_uid == os.geteuid():
                    shutil.rmtree(path)
            finally:
                os.close(lock)


def _open(path: str) -> int:
    return os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
