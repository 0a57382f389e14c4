"""Waits for a real fsync of this node's log, regardless of the fsync setting. Used by WAITAOF, SYNC and COMPACT.

With ``fsync = everysec`` or ``no``, the log reports a record as durable before it has been fsynced, so each waiting
request asks for an fsync itself. The entry that a request waits for is committed and already written to the log. The
request therefore only remembers the sequence number of the log's latest write, and completes once an fsync has covered
that write.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from raftkv.consensus.core import Core
from raftkv.consensus.outcomes import Cause
from raftkv.consensus.reads.read_index import ReadIndex
from raftkv.errors import RaftKVError

WAITING_MAX: Final = 10_000
"""The limit on concurrent waits for a sync. Further waits are refused as busy."""

Synced = Callable[[RaftKVError | None], None]


class SyncWaiters:
    """The queue of requests waiting for an fsync, oldest first."""

    def __init__(self, core: Core, reads: ReadIndex) -> None:
        self._core = core
        self._reads = reads
        self._waiting: deque[tuple[int, Synced]] = deque()

    def wait(self, index: int, done: Synced) -> None:
        """Call ``done`` once the committed entry ``index`` is applied locally and the log up to it is synced.

        ``done`` gets an error if waiting for the entry fails (:meth:`ReadIndex.await_applied`), if too many requests
        are already waiting for an fsync, or if the log fails or the node halts.
        """
        if not index:  # this needs no state, so it also works during a dispute
            self._sync(done)
            return
        self._reads.await_applied(index, lambda error: done(error) if error is not None else self._sync(done))

    def _sync(self, done: Synced) -> None:
        log = self._core.log
        if log.failed is not None or self._core.halted:
            done(self._stopped())
        elif log.synced_sequence >= log.sequence:
            done(None)
        elif len(self._waiting) >= WAITING_MAX:
            done(Cause.SYNCS_FULL.error(WAITING_MAX))
        else:
            self._waiting.append((log.sequence, done))
            self._core.awaits_disk = True
            log.request_fsync()

    def on_durable(self) -> None:
        """Call back the waiting requests whose log records have now been fsynced."""
        waiting = self._waiting
        if not waiting:  # fast path: called after every sync
            return
        synced = self._core.log.synced_sequence
        while waiting and waiting[0][0] <= synced:
            waiting.popleft()[1](None)

    @property
    def awaits_disk(self) -> bool:
        """Whether any request is waiting for a sync."""
        return bool(self._waiting)

    def tick(self) -> None:
        """Fail all waits if the log has failed or the node has halted."""
        if self._waiting and (self._core.log.failed is not None or self._core.halted):
            waiting, self._waiting = self._waiting, deque()
            for _, done in waiting:
                done(self._stopped())

    def _stopped(self) -> RaftKVError:
        return Cause.READ_STOPPED.error(self._core.halted or self._core.log.failed)
