"""Writes an incoming snapshot off the event loop.

The kernel throttles a process that writes faster than its disk, and one such write can take longer than an election
timeout.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from persistence.errors import SnapshotError
from persistence.incoming import IncomingSnapshot
from raftkv.consensus.background import BackgroundRunner

QUEUE_BYTES_MAX: Final = 4 * 1024 * 1024
"""The limit of unwritten data. Only written data is acknowledged, so a sender's window keeps the queue below it."""
REWRITE_BYTES: Final = 4 * 1024 * 1024
"""How much of a resumed file is written again at a time, between new chunks."""


class WriteBehind:
    """Queues consecutive chunks, and writes them in order with one background job at a time."""

    def __init__(self, file: IncomingSnapshot, background: BackgroundRunner, on_written: Callable[[int], None]) -> None:
        """:meth:`step` calls ``on_written`` with the number of chunks of each job that has finished."""
        self._on_written = on_written
        self._file = file
        self._background = background
        self._queue: list[tuple[int, bytes]] = []
        """The chunks that no job has taken yet, each with its offset."""
        self._end = file.offset
        """The offset of the next chunk."""
        self._job: Callable[[], bool] | None = None
        self._job_chunks = 0

    @property
    def is_busy(self) -> bool:
        """Whether a job may be using the file, which must then stay open."""
        return self._job is not None

    def add(self, offset: int, data: bytes) -> bool:
        """Queue a chunk. Return False instead if it is not the next one, or too much is unwritten."""
        if self._job is None and not self._queue:
            self._end = self._file.offset  # a job that outlived a rewind may have written more
        if offset != self._end or offset - self._file.offset >= QUEUE_BYTES_MAX:
            return False
        self._queue.append((offset, data))
        self._end += len(data)
        return True

    def rewind(self) -> None:
        """Forget the queued chunks, and continue at the end of the file, which has been cut."""
        self._queue, self._end = [], self._file.offset

    def step(self) -> None:
        """Report a job that has finished, or raise its OSError. Start the next job if there is work for one."""
        if self.collect():
            self._on_written(self._job_chunks)
        if self._job is None and (self._queue or not self._file.is_rewritten):
            chunks, self._queue = self._queue, []
            self._job, self._job_chunks = self._background(partial(self._write, chunks)), len(chunks)
            if self.collect():
                self._on_written(self._job_chunks)

    def collect(self) -> bool:
        """Return whether the running job has just finished. Raises its OSError."""
        job, self._job = self._job, None
        if job is None or job():
            return job is not None
        self._job = job
        return False

    def _write(self, chunks: list[tuple[int, bytes]]) -> None:
        with suppress(SnapshotError):  # the file has been cut meanwhile
            for offset, data in chunks:
                self._file.write(offset, data)
        self._file.rewrite_resumed(REWRITE_BYTES)
