"""Remembers that a replica's state is a copy of another's, and so no evidence that this state is right."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from raftkv.util.callbacks import ignore


class StateOrigin:
    """Tracks the last copied snapshot until the state is confirmed (:mod:`raftkv.consensus.repair.verification`)."""

    def __init__(self) -> None:
        self._store: Callable[[int], None] = ignore
        self.copied_at = 0
        """The last index of that snapshot, or 0."""

    def persist(self, stored: int, store: Callable[[int], None]) -> None:
        """Resume from the index that an earlier process last passed to ``store``."""
        self.copied_at, self._store = stored, store

    def mark_copied(self, index: int) -> None:
        """Record a copy before a restart can load its snapshot. Raises OSError."""
        self._store(index)
        self.copied_at = index

    def confirm(self) -> None:
        """Let the state count as evidence again."""
        if self.copied_at:
            self.copied_at = 0
            with suppress(OSError):  # after a restart, the next comparison confirms it again
                self._store(0)
