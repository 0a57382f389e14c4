"""A replica's knowledge that its state differs from another's, and that it may be the wrong one.

Such a replica refuses reads and writes like a node without a leader, but still votes, applies entries and writes
snapshots. A leader refuses too: what it acknowledged meanwhile would be undone if its state were then overruled. The
dispute is stored, because a restart does not make the state right.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from raftkv.consensus.core import Core
from raftkv.util.callbacks import ignore


class Dispute:
    """Sets and clears ``Core.dispute``."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._store: Callable[[str], None] = ignore
        self.index = 0
        """The entry by which the states differed. An agreement at an earlier one settles nothing."""
        self.awaited = ""
        """A member that differs from this replica and may hold what clients were told. No majority overrules it."""
        self.wants_round = False
        """Whether something has happened since the last comparison of digests that calls for another."""
        self.on_change: Callable[[str], None] = ignore
        """Called with the reason when a dispute begins, and with an empty string when it ends."""

    def persist(self, stored: str, store: Callable[[str], None]) -> None:
        """Resume from the text that an earlier process last passed to ``store``, which may raise OSError."""
        self.awaited, _, self._core.dispute = stored.partition("\n")
        self._store, self.wants_round = store, bool(stored)

    def open(self, index: int, reason: str, awaited: str = "") -> None:
        """Stop serving, or update the reason. A dispute that awaits a member stays as it is."""
        self.index = max(self.index, index)
        if not self.awaited:
            self._set(reason, awaited)

    def settle(self) -> None:
        """Serve again."""
        self.index = 0
        self._set("", "")

    def _set(self, reason: str, awaited: str) -> None:
        core, before = self._core, self._core.dispute
        if reason == before:
            return
        core.dispute, self.awaited, core.changed = reason, awaited, True
        # A full disk must not halt the node. After a restart, digests find the difference again.
        with suppress(OSError):
            self._store(reason and f"{awaited}\n{reason}")
        if not (reason and before):
            self.on_change(reason)
