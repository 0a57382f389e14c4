"""Simulates a node's ``apply-progress`` file, in which a replica records the entry that it is applying, so that it can
tell after a restart whether it was killed inside that entry.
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
