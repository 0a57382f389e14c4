"""Lets a member sleep longer between ticks, and skip most of them while its group is idle.

Replicating entries needs no tick. So unless something else is in progress, a member's timer fires only when a heartbeat
or an election is due. After a second without any change or new entry, the member also *rests*: the timer only keeps
the heartbeats going, except for one full tick per half election timeout. That is often enough to stop resting before
check-quorum expires.
"""

from __future__ import annotations

from typing import Final

from raftkv.consensus.core import Core
from raftkv.consensus.election import ElectionGuard
from raftkv.consensus.replication import Replication

REST_AFTER_S: Final = 1.0
"""How long nothing must have happened before a member rests. Work of several steps needs a tick for each."""


class IdleDetector:
    """Decides how long a member's timer may wait, and whether a tick may be skipped."""

    def __init__(self, core: Core, election: ElectionGuard, replication: Replication) -> None:
        self._core = core
        self._election = election
        self._replication = replication
        self._last_index = 0
        self._is_busy = True
        self._active_at = self._rest_until = core.monotonic()

    def on_tick(self, *, was_changed: bool, is_busy: bool) -> None:
        """Update the state after a full tick. ``is_busy`` says whether anything besides log entries is in progress."""
        core, now = self._core, self._core.monotonic()
        has_grown, self._last_index = core.log.last_index != self._last_index, core.log.last_index
        self._is_busy = is_busy
        self._rest_until = now
        if was_changed or is_busy or has_grown or core.applied < self._last_index or core.halted:
            self._active_at = now
        elif now - self._active_at >= REST_AFTER_S and self._is_in_contact():
            self._rest_until += core.timing.election_min_s / 2

    def _is_in_contact(self) -> bool:
        if self._core.is_leader:
            return all(map(self._replication.is_alive, self._core.peers))
        return self._election.has_leader_contact

    @property
    def is_resting(self) -> bool:
        """Whether nothing has happened since the last full tick, and the next one is not due."""
        core, now = self._core, self._core.monotonic()
        is_unchanged = not core.changed and core.log.last_index == self._last_index
        return is_unchanged and now < self._rest_until and (core.is_leader or now < self._election.deadline)

    def wait_s(self) -> float:
        """Return the time until a heartbeat or an election is due, or 0 if other work is in progress."""
        core = self._core
        if self._is_busy:
            return 0.0
        due = self._replication.next_heartbeat() if core.is_leader else self._election.deadline
        return min(due - core.monotonic(), core.timing.heartbeat_s)
