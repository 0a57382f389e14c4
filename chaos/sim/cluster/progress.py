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

    def open(self) -> ApplyProgress:
        return ApplyProgress(self._cached, self._sync)

    def _sync(self) -> None:
        self._synced = bytes(self._cached)

    def power_cut(self) -> None:
        self._cached = bytearray(self._synced)
