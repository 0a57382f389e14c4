"""Temporary files and directories for data that may not fit in memory."""

from __future__ import annotations

import fcntl
import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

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
