"""The log file and its rotation.

Just before each line is written, the file on disk is examined to decide whether to rotate or reopen it. A restart
therefore loses no rotation state. Also, unlike with the standard library's rotating handlers, logrotate may move or
truncate the file without notifying the process.
"""

from __future__ import annotations

import os
import re
import stat
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

_PERIOD_S: Final = {"hourly": 3_600, "daily": 86_400}
_STAMP: Final = "%Y-%m-%dT%H%M%S.%fZ"
_STAMPED: Final = r"\.\d{4}-\d\d-\d\dT\d{6}\.\d{6}Z"


class LogFile:
    """A rotating log file, configured by the ``logfile*`` settings. Raises OSError if it cannot be opened."""

    def __init__(self, path: Path, rotation: str, bytes_max: int, keep: int) -> None:
        self._path = path
        self._rotation = rotation
        self._bytes_max = bytes_max
        self._keep = keep
        self.descriptor = self._open()
        """The file descriptor, which keeps its number across rotations."""

    def write(self, descriptor: int, line: memoryview) -> int:
        """Rotate if due, then write like :func:`os.write`. Used by
        :class:`~raftkv.server.telemetry.log_writer.LineWriter`.
        """
        with suppress(OSError):  # a file that grows too long is better than a line that is lost
            self._rotate_if_due(len(line))
        with suppress(OSError):
            self._reopen_if_moved()
        return os.write(descriptor, line)

    def _open(self) -> int:
        self._path.parent.mkdir(parents=True, exist_ok=True)
        return os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o640)

    def _reopen_if_moved(self) -> None:
        if not (self._path.exists() and os.path.samestat(self._path.stat(), os.fstat(self.descriptor))):
            fresh = self._open()
            os.dup2(fresh, self.descriptor, inheritable=False)
            os.close(fresh)

    def _rotate_if_due(self, more_bytes: int) -> None:
        found = self._path.lstat()
        if self._rotation == "none" or not found.st_size or not stat.S_ISREG(found.st_mode):  # /dev/stdout is a link
            return
        period_s = _PERIOD_S.get(self._rotation)
        over = period_s is not None and found.st_mtime // period_s < time.time() // period_s
        if over or found.st_size + more_bytes > self._bytes_max:
            self._rotate(datetime.fromtimestamp(found.st_mtime, UTC))

    def _rotate(self, last_line: datetime) -> None:
        while (target := Path(f"{self._path}.{last_line:{_STAMP}}")).exists():  # file timestamps may be coarse
            last_line += timedelta(microseconds=1)
        self._path.rename(target)
        rotated = re.compile(re.escape(self._path.name) + _STAMPED)
        for old in sorted(path for path in self._path.parent.iterdir() if rotated.fullmatch(path.name))[: -self._keep]:
            old.unlink()
