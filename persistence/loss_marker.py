"""The empty file ``may-lack-entries``, which says that a log may lack entries that its node has acknowledged.

A log that acknowledges entries before it syncs them keeps the file while it is open, so only a clean stop removes it.
Recovery creates it before discarding an invalid record, which may be a damaged one rather than a torn one. A file that
is found at startup stays, also across further restarts, until the node has caught up with a leader.
"""

from __future__ import annotations

from typing import Final

from persistence.files import Files, join

FILE_NAME: Final = "may-lack-entries"


class LossMarker:
    """The marker of the log in ``directory``. Its methods raise OSError."""

    def __init__(self, directory: str, files: Files) -> None:
        self._directory, self._path, self._files = directory, join(directory, FILE_NAME), files

    def exists(self) -> bool:
        return self._files.exists(self._path)

    def create(self) -> None:
        if not self.exists():
            self._files.open(self._path, create=True).close()
        self._files.fsync_dir(self._directory)  # an earlier process may have been killed before this

    def remove(self) -> None:
        if self.exists():
            self._files.unlink(self._path)
            self._files.fsync_dir(self._directory)
