"""Times how long the disk takes to make log records durable, for the fsync histogram."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from persistence.files import Buffer, File, Files

WARN_EVERY_S: Final = 10.0
"""Slow syncs are reported together, at most this often."""


class SlowSyncs:
    """Counts slow fsyncs. The log thread records them, and the event loop thread reports them."""

    def __init__(self, bound_s: float = 0.0) -> None:
        self.bound_s = bound_s
        self.total = 0
        self._reported = 0
        self._reported_at = -WARN_EVERY_S
        self._slowest_s = 0.0

    def observe(self, seconds: float) -> None:
        """Record the duration of one fsync."""
        if seconds > self.bound_s > 0:
            self._slowest_s = max(self._slowest_s, seconds)
            self.total += 1

    def take_report(self, now: float) -> tuple[int, float] | None:
        """Return (count, slowest duration) of the slow fsyncs since the last report, or None if no report is due."""
        if self.total == self._reported or now - self._reported_at < WARN_EVERY_S:
            return None
        count, slowest = self.total - self._reported, self._slowest_s
        self._reported, self._reported_at, self._slowest_s = self.total, now, 0.0
        return count, slowest


class TimedFiles:
    """Files whose synchronous writes are timed; everything else passes through."""

    def __init__(self, files: Files, monotonic: Callable[[], float], observe: Callable[[float], None]) -> None:
        self._files = files
        self._monotonic = monotonic
        self._observe = observe

    def open(self, path: str, *, create: bool = False) -> File:
        return _TimedFile(self._files.open(path, create=create), self._monotonic, self._observe)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._files, name)


class _TimedFile:
    def __init__(self, file: File, monotonic: Callable[[], float], observe: Callable[[float], None]) -> None:
        self._file = file
        self._monotonic = monotonic
        self._observe = observe
        # A __getattr__ would slow down every attribute of this class, and so every log entry.
        self.append, self.pread, self.size, self.truncate = file.append, file.pread, file.size, file.truncate
        self.preallocate, self.claim, self.close = file.preallocate, file.claim, file.close

    @property
    def path(self) -> str:
        return self._file.path

    def pwrite(self, buffers: Sequence[Buffer], offset: int, *, sync: bool = False) -> None:
        started = self._monotonic()
        self._file.pwrite(buffers, offset, sync=sync)
        if sync:
            self._observe(self._monotonic() - started)

    def fdatasync(self) -> None:
        started = self._monotonic()
        self._file.fdatasync()
        self._observe(self._monotonic() - started)
