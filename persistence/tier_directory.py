"""Claims the directory of a disk tier, so that wiping it never deletes the files of another program or node.

Layout::

    DIR/raftkv-tier    marks the directory as a tier; flock'ed by the process that uses it
    DIR/rocksdb/       the engine's files
    DIR/raftkv-tier-*/ the temporary tiers of helper processes

Only those subdirectories are ever wiped.
"""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftkv.platform.files import sync_all

MARKER: Final = "raftkv-tier"
ENGINE_FILES: Final = "rocksdb"
TEMPORARY_PREFIX: Final = f"{MARKER}-"
_ALLOWED: Final = frozenset({"lost+found"})
"""What an unused directory may contain: it may be the root of a file system."""


class TierDirectory:
    """An exclusive claim on a tier's directory, which is created if necessary and wiped.

    Raises OSError: ENOTEMPTY if the directory holds other files and is not a tier, and EBUSY if it is in use.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = Path(path).absolute()
        self.engine_path = self.path / ENGINE_FILES
        self._created = not self.path.exists()
        if not (self._created or self.path.is_dir()):
            raise OSError(errno.ENOTDIR, f"{self.path} is not a directory; set tier_dir to a new or empty directory")
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        names = {entry.name for entry in self.path.iterdir()} - _ALLOWED
        if names and MARKER not in names:
            raise OSError(
                errno.ENOTEMPTY,
                f"{self.path} contains files that do not belong to a disk tier, such as {min(names)!r}; "
                "set tier_dir to a new or empty directory",
            )
        self._marker = self._lock()
        try:
            self._sync()  # after a power cut, the engine's files must not exist without the marker
            self._wipe()
            self.engine_path.mkdir(mode=0o700)
        except OSError:
            os.close(self._marker)
            raise

    def free_bytes(self) -> int:
        """Return the free space of the file system. It may block if the disk does."""
        status = os.fstatvfs(self._marker)
        return status.f_bavail * status.f_frsize

    def release(self) -> None:
        """Delete the tier's files and give up the claim. Whatever cannot be deleted is wiped by the next claim."""
        with suppress(OSError):
            self._wipe()
            if {entry.name for entry in self.path.iterdir()} - _ALLOWED == {MARKER}:
                (self.path / MARKER).unlink()
                if self._created:
                    self.path.rmdir()
        os.close(self._marker)

    def _lock(self) -> int:
        marker = os.open(self.path / MARKER, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        try:
            with suppress(BlockingIOError):
                fcntl.flock(marker, fcntl.LOCK_EX | fcntl.LOCK_NB)
                if os.fstat(marker).st_nlink:  # otherwise its previous owner was just releasing it
                    return marker
            raise OSError(errno.EBUSY, f"{self.path} is in use by another node; give each node its own tier_dir")
        except OSError:
            os.close(marker)
            raise

    def _sync(self) -> None:
        directory = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            sync_all(directory)
        finally:
            os.close(directory)

    def _wipe(self) -> None:
        for path in (self.engine_path, *self.path.glob(f"{TEMPORARY_PREFIX}*")):
            with suppress(FileNotFoundError):
                shutil.rmtree(path)  # refuses to follow a symbolic link
