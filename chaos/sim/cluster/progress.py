"""Simulates a node's ``apply-progress`` file.

A replica records in this file which log entry it is applying. After a restart, the file shows whether the process was
killed while applying that entry.
"""

from __future__ import annotations

from persistence.apply_progress import EMPTY, ApplyProgress


class ProgressFile:
    """An in-memory file that survives a kill intact. A power cut leaves only what was synced."""

    def __init__(self) -> None:
        self._cached = bytearray(EMPTY)
        self._synced = EMPTY
        self._complete_after: int | None = None

    def open(self) -> ApplyProgress:
        progress = ApplyProgress(self._cached, self._sync, self._store_complete_after)
        progress.complete_after = self._complete_after
        return progress

    def _store_complete_after(self, index: int) -> None:
        self._complete_after = index

    def _sync(self) -> None:
        self._synced = bytes(self._cached)

    def power_cut(self) -> None:
        self._cached, self._complete_after = bytearray(self._synced), None
