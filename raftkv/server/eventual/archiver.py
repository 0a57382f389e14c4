"""Archives the log of eventual databases through a child process, wherever this node archives the Raft log."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final

from raftkv.backups.channel import CopyEventual, DeletedError, Worker
from raftkv.config import Settings
from raftkv.server.disk import Archiver, EventualProgress
from raftkv.server.eventual.log_copier import LogCopier
from raftkv.server.eventual.storage import EventualStorage
from raftkv.server.telemetry import Logger

STOP_S: Final = 5.0
CONFIRM_S: Final = 0.5


class EventualArchiver:
    """Brings the archive up to date every ``archive_file_s``, and once more when this node stops writing to it."""

    def __init__(
        self,
        settings: Settings,
        storage: EventualStorage,
        main: Archiver,
        logged_clocks: Callable[[], dict[str, int]],
        log: Logger,
    ) -> None:
        self._settings, self._storage, self._main = settings, storage, main
        self._logged_clocks, self._log = logged_clocks, log
        self._thread = ThreadPoolExecutor(1, "eventual-archiver")
        self._worker: Worker | None = None
        self._copier: LogCopier | None = None
        self._task: asyncio.Task[None] | None = None
        self._archive = ""
        """Where this node writes, until its last round there has begun."""
        self._due = self._confirm_at = 0.0
        self._last_index = self._first_write_ms = self._last_write_ms = 0
        """The end of the log at the last step, and the times between which its unarchived entries were written."""
        storage.retain_bytes = settings.archive_retain_bytes

    def step(self, now: float) -> None:
        self._update_lag(now)
        if self._settings.own_archive and now >= max(self._confirm_at, self._due - CONFIRM_S):
            self._confirm_at = now + CONFIRM_S
            self._main.confirm()
        archive = self._main.verified_path
        if (self._task is None or self._task.done()) and (archive != self._archive or (archive and now >= self._due)):
            self._task = asyncio.create_task(self._round(archive or self._archive))
            self._archive, self._due = archive, now + self._settings.archive_file_s

    def _update_lag(self, now: float) -> None:
        """Count only the writes that this node has. A member that is cut off reports its own."""
        state, now_ms = self._main.state, self._storage.store.clock.now_ms
        state.eventual = state.eventual or EventualProgress()
        archived_ms = state.eventual.members.get(self._settings.node_id, 0)
        is_current = archived_ms >= self._last_write_ms
        self._first_write_ms = 0 if is_current else self._first_write_ms and max(self._first_write_ms, archived_ms)
        if self._last_index != self._storage.log.last_index:
            self._last_index, self._last_write_ms = self._storage.log.last_index, now_ms
            self._first_write_ms = self._first_write_ms or now_ms
        state.eventual_behind_since = now - (now_ms - self._first_write_ms) / 1000 if self._first_write_ms else None

    async def stop(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(STOP_S):
                if self._task is not None:
                    await self._task
                if self._archive:
                    await self._round(self._archive)
        if worker := self._worker:
            worker.kill()
        self._thread.submit(self._end_worker)
        self._thread.shutdown(wait=False)

    async def _round(self, archive: str) -> None:
        failure = None
        try:
            await self._copy(archive)
        except Exception as error:  # noqa: BLE001 -- no archiving error may stop the node
            failure, self._copier = error, None if isinstance(error, DeletedError) else self._copier
        if not self._archive and self._settings.shared_archive:  # the next leader continues
            failure = self._storage.archived_index = None
            self._main.state.eventual = EventualProgress()
            self._thread.submit(self._end_worker)
        self._main.report_eventual(failure)

    async def _copy(self, archive: str) -> None:
        clocks, copier = self._logged_clocks(), self._copier
        if copier is None or copier.archive != archive or not copier.can_continue:
            if copier is not None and not copier.can_continue and self._storage.archived_index is not None:
                self._main.state.gaps += 1
                self._log.error(
                    "ARCHIVE GAP: eventual writes left the log before they were archived", directory=archive
                )
            copier = self._copier = LogCopier(self._settings, self._storage, archive)
            self._main.state.eventual = EventualProgress()
        copier.set_goal(clocks, self._main.complete)
        while copier.progress != copier.goal and copier.can_continue:
            self._storage.archived_index = copier.progress.index
            request = copier.next_request()
            await asyncio.wrap_future(self._thread.submit(self._store, request))
            copier.stored(request)
        if (progress := copier.progress).reached_ms:
            self._main.state.eventual = EventualProgress(
                copier.name, progress.index, progress.complete_ms, progress.members
            )

    # ------------------------------------------------------------ on the thread
    def _store(self, request: CopyEventual) -> None:
        self._worker = self._worker or Worker()
        is_reusable = False
        try:
            self._worker.call(request, lambda _question: None)
            is_reusable = request.base is None  # a base leaves the process large
        finally:
            if not is_reusable:
                self._end_worker()

    def _end_worker(self) -> None:
        if self._worker is not None:
            self._worker.close()
            self._worker = None
