"""The group-commit thread of a log, and the thread that prepares its next segment."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Protocol

from persistence.spares import SparePool

PREALLOCATE_RETRY_S = 1.0
"""The delay after a failed attempt to preallocate a segment."""
EVERYSEC_S = 1.0
"""The maximum time between two syncs with fsync=everysec."""


class CommitTarget(Protocol):
    """The part of the write-ahead log that the committer drives."""

    failed: Exception | None

    @property
    def durable_sequence(self) -> int: ...

    def run_round(self, *, sync: bool) -> None: ...

    def retire_segments(self) -> None: ...


class Committer:
    """Runs group-commit rounds one at a time. Any requests made during a round cause exactly one more round."""

    def __init__(
        self,
        log: CommitTarget,
        spares: SparePool,
        fsync: str,
        on_durable: Callable[[int], None],
        on_failed: Callable[[Exception], None],
    ) -> None:
        self._log = log
        self._fsync = fsync
        self._on_durable = on_durable
        self._on_failed = on_failed
        self._requested = False
        self._sync_requested = False
        self._written = False
        self._synced_at = time.monotonic()
        self._unsynced = False
        self._stopping = False
        # A binary semaphore. Signalling it costs the appending thread far less than a Condition would.
        self._wake = threading.Lock()
        self._wake.acquire()
        self._thread = threading.Thread(target=self._run, name="wal-committer", daemon=True)
        self._preallocator = Preallocator(spares)

    def start(self) -> None:
        self._preallocator.start()
        self._thread.start()

    def request(self) -> None:
        """Ask the committer thread to run a group commit.

        No wakeup is lost: only the thread that appends to the log sets the ``_requested`` flag, and only the committer
        clears it, after acquiring the semaphore.
        """
        if not self._requested:
            self._requested = True
            self._wake.release()

    def request_fsync(self) -> None:
        """Request a group commit that syncs regardless of the fsync setting."""
        self._sync_requested = True
        self.request()

    def sync_later(self) -> None:
        """Schedule a sync within a second, if the fsync setting requires one.

        The appending thread calls this after it has written records to the file itself, without a group commit.
        """
        if not self._written:
            self._written = True
            self.request()

    def stop(self) -> None:
        """Finish any group commit in progress, and wait for the committer and preallocator threads to exit."""
        self._stopping = True
        self.request()
        if threading.current_thread() is not self._thread:
            self._thread.join()
        self._preallocator.stop()

    def _run(self) -> None:
        log, always = self._log, self._fsync == "always"
        while not self._stopping:
            if always:
                self._wake.acquire()
                self._requested = False  # before the round takes the buffered records, so that no request is lost
                log.run_round(sync=True)
            else:
                self._run_unsynced_round()
            if log.failed is not None:
                self._on_failed(log.failed)
                return
            self._on_durable(log.durable_sequence)
            log.retire_segments()
            self._preallocator.request()

    def _run_unsynced_round(self) -> None:
        """Wait for a request and run a round that syncs only if that was requested, or is due with fsync=everysec."""
        timeout_s = max(0.0, self._synced_at + EVERYSEC_S - time.monotonic()) if self._unsynced else -1
        requested = self._wake.acquire(timeout=timeout_s)
        self._requested = self._requested and not requested
        # Clear the request before the round takes the buffered records, so that no later request is lost.
        forced, self._sync_requested = self._sync_requested, False
        sync = forced or (self._unsynced and time.monotonic() >= self._synced_at + EVERYSEC_S)
        if sync:
            self._written = False  # cleared before the round, so that later writes request another sync
        self._log.run_round(sync=sync)
        if sync:
            self._synced_at = time.monotonic()
        self._unsynced = self._fsync == "everysec" and not sync


class Preallocator:
    """Keeps a zero-filled segment ready, so that a segment rollover costs only a rename."""

    def __init__(self, spares: SparePool) -> None:
        self._spares = spares
        self._stopping = False
        self._retry_at = 0.0
        self._wake = threading.Semaphore(0)
        self._thread = threading.Thread(target=self._run, name="wal-preparer", daemon=True)

    def start(self) -> None:
        self._thread.start()
        self.request()

    def request(self) -> None:
        if self._spares.needs_spare and time.monotonic() >= self._retry_at:
            self._wake.release()

    def stop(self) -> None:
        self._stopping = True
        self._wake.release()
        self._thread.join()

    def _run(self) -> None:
        while True:
            self._wake.acquire()
            if self._stopping:
                return
            if self._spares.needs_spare and time.monotonic() >= self._retry_at:
                try:
                    self._spares.prepare(lambda: self._stopping)
                except OSError as error:
                    # Preallocation is optional. The committer reports failures that actually affect the log.
                    self._spares.reserve.record_shortage(error, "preparing a segment of the log")
                    self._retry_at = time.monotonic() + PREALLOCATE_RETRY_S
