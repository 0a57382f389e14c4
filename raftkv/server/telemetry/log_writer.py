"""Writes log lines on a dedicated thread, so that a stalled log reader cannot stall the node.

A pipe that is not being read accepts 64 KiB and then blocks the writer. Here only the thread blocks. Lines queue up to
``QUEUED_BYTES_MAX``, and further lines are dropped and counted. The next line that fits is preceded by a notice with
the number of dropped lines.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable
from queue import SimpleQueue
from time import monotonic
from typing import Final

QUEUED_BYTES_MAX: Final = 4 * 1024 * 1024
"""Maximum size of the queued lines. Further lines are dropped."""
FLUSH_S: Final = 1.0
"""How long the process waits at exit for queued lines to be written."""


class LineWriter:
    """Queues lines and writes them to a file descriptor, which it never closes."""

    def __init__(self, descriptor: int, write: Callable[[int, memoryview], int] = os.write) -> None:
        self.refused = 0
        """The number of lines dropped because the queue was full."""
        self.failed = 0
        """Lines whose write failed. Only the thread counts them."""
        self.reported = 0
        """The number of dropped lines that a notice has already reported."""
        self._descriptor = descriptor
        self._write = write
        self._lines: SimpleQueue[bytes] = SimpleQueue()
        self._put_bytes = 0
        self._done_bytes = 0  # written only by the thread, so no lock is needed
        self._thread = threading.Thread(target=self._run, name="log-writer", daemon=True)
        self._started = False

    def put(self, line: bytes) -> bool:
        """Queue a line. Return False if the queue is full. Not thread-safe; the logging handler's lock serializes
        calls.
        """
        if self._put_bytes - self._done_bytes + len(line) > QUEUED_BYTES_MAX:
            return False
        if not self._started:
            self._started = True
            self._thread.start()
        self._put_bytes += len(line)
        self._lines.put(line)
        return True

    @property
    def dropped(self) -> int:
        """The number of log lines dropped since this writer was created."""
        return self.refused + self.failed

    def flush(self, within_s: float = FLUSH_S) -> bool:
        """Wait until all queued lines are written. Return False on timeout."""
        deadline = monotonic() + within_s
        pause = threading.Event()
        while self._done_bytes < self._put_bytes:
            if monotonic() >= deadline:
                return False
            pause.wait(0.005)
        return True

    def _run(self) -> None:
        while True:
            line = self._lines.get()
            try:
                rest = memoryview(line)
                while rest:
                    rest = rest[self._write(self._descriptor, rest) :]
            except OSError:
                self.failed += 1  # the reader is gone or the disk is full, so this cannot be logged
            self._done_bytes += len(line)


class QueueingHandler(logging.Handler):
    """A logging handler that queues each formatted line in a :class:`LineWriter`. A record is formatted immediately,
    because the objects that it refers to may change later.
    """

    def __init__(self, writer: LineWriter) -> None:
        super().__init__()
        self._writer = writer

    def emit(self, record: logging.LogRecord) -> None:
        try:
            writer = self._writer
            missing = writer.dropped - writer.reported
            if missing and writer.put(self._line(_notice(record, missing))):
                writer.reported += missing
                missing = 0
            if missing or not writer.put(self._line(record)):  # never write past an unreported gap
                writer.refused += 1
        except Exception:  # noqa: BLE001 -- logging reports records that cannot be formatted
            self.handleError(record)

    def _line(self, record: logging.LogRecord) -> bytes:
        return (self.format(record) + "\n").encode("utf-8", "backslashreplace")

    def flush(self) -> None:
        self._writer.flush()


def _notice(record: logging.LogRecord, dropped: int) -> logging.LogRecord:
    """Build a warning that ``dropped`` log lines were lost, to be written just before ``record``."""
    text = "log lines were dropped, because the log output was too slow or its disk was full"
    notice = logging.LogRecord("raftkv.logs", logging.WARNING, "", 0, text, (), None)
    notice.created = record.created
    notice.fields = {"lines": dropped}
    return notice
