"""Decides which snapshots and log entries go into the archive next (:mod:`raftkv.offline.eventual_archive`)."""

from __future__ import annotations

import os
from typing import Final

from msgspec.structs import replace

from persistence.backup import BackupHeader
from persistence.entries import ArchivedEntry
from persistence.files import join
from raftkv import __version__
from raftkv.backups.channel import CopyEventual
from raftkv.config import Settings
from raftkv.offline.eventual import TERM
from raftkv.offline.eventual_archive import FOLDER
from raftkv.offline.repository import FORMAT_VERSION, CopyProgress, Progress
from raftkv.server.eventual.storage import EventualStorage

FILE_BYTES: Final = 4 << 20
FILE_ENTRIES: Final = 10_000
"""The limits of a file, whose entries are read on the event loop."""
BASE_RETRY_MS: Final = 300_000
CHECK_MS: Final = 300_000


class LogCopier:
    """Makes the requests for one copy of the log. It begins as early as it can, to overlap with its predecessor."""

    def __init__(self, settings: Settings, storage: EventualStorage, archive: str) -> None:
        self._settings, self._storage, self.archive = settings, storage, archive
        self._clock = clock = storage.store.clock
        self.name = f"{clock.now_ms}-{clock.replica.hex()}"
        self._path = join(join(archive, FOLDER), self.name)
        self._base = min(index for index in (0, *storage.snapshots.paths()) if index + 1 >= storage.log.first_index)
        self._base_due_ms = clock.now_ms + 1000 * settings.archive_base_s
        self._is_new = True
        self.progress = self.goal = CopyProgress(FORMAT_VERSION, settings.node_id, self._base)

    @property
    def can_continue(self) -> bool:
        """Whether the node still has what the copy needs next."""
        has_base = not self._is_new or self._base in (0, *self._storage.snapshots.paths())
        return has_base and self.progress.index + 1 >= self._storage.log.first_index

    def set_goal(self, clocks: dict[str, int], raft: Progress) -> None:
        """Aim for the present. The log must have all that each peer had when its clock read as in ``clocks``."""
        now_ms, last = self._clock.now_ms, self._storage.log.last_index
        # More may be written within the same millisecond.
        members = {name: max(ms - 1, 0) for name, ms in (clocks | {self._settings.node_id: now_ms}).items()}
        complete_ms = max(self.progress.complete_ms, min(members.values()))
        self.goal = replace(
            self.goal, index=last, reached_ms=now_ms, complete_ms=complete_ms, members=members, raft=raft
        )

    def next_request(self) -> CopyEventual:
        """Return the next step towards the goal. Pass it to :meth:`stored` if it succeeds."""
        settings, storage, progress = self._settings, self._storage, self.progress
        recipients = settings.backup_recipients if settings.shared_archive else ()
        request = CopyEventual(os.fsencode(self._path), recipients, settings.cluster_id, progress, self._is_new)
        if self._is_new:
            return self._with_base(request, self._base) if self._base else request
        if self._clock.now_ms >= self._base_due_ms and progress.index > self._base:
            storage.wants_snapshot = storage.snapshot_index <= self._base
            if self._base < storage.snapshot_index <= progress.index:
                self._base_due_ms = self._clock.now_ms + BASE_RETRY_MS  # a failing base must not hold up the entries
                return self._with_base(request, storage.snapshot_index)
        count = min(self.goal.index - progress.index, FILE_ENTRIES)
        found = storage.log.entries(progress.index + 1, count, FILE_BYTES) if count else []
        entries = [ArchivedEntry(index, term, progress.complete_ms, payload) for payload, index, term in found]
        is_last = progress.index + len(entries) == self.goal.index
        reached = self.goal if is_last else replace(progress, index=progress.index + len(entries))
        checks_files = reached.reached_ms // CHECK_MS > progress.reached_ms // CHECK_MS
        return replace(request, entries=entries, progress=reached, checks_files=checks_files)

    def stored(self, request: CopyEventual) -> None:
        self.progress, self._is_new = request.progress, False
        if (base := request.base) is not None:
            self._base, self._base_due_ms = base.index, base.taken_ms + 1000 * self._settings.archive_base_s

    def _with_base(self, request: CopyEventual, index: int) -> CopyEventual:
        node_id, now_ms = self._settings.node_id, self._clock.now_ms
        origin = BackupHeader(request.cluster_id, node_id, index, TERM, 0, now_ms, f"raftkv {__version__}")
        return replace(request, base=origin, snapshot=os.fsencode(self._storage.snapshots.paths()[index]))
