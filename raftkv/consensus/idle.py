"""Lets a member sleep longer between ticks, and skip most of them while its group is idle.

Entries and reads need no tick. So unless something else is in progress, a member's timer fires only when a heartbeat
or an election is due. After a second without any change or new entry, a member also *rests*, unless it is a leader with
learners:

* It runs one full tick per second, for as long as it stays in contact with its leader or with all voters.
* A leader sends up to half as many heartbeats, but at least four per election timeout.
* A follower sleeps for half an election timeout. A longer sleep could hide too much of a pause of its process from
  :class:`raftkv.consensus.heartbeat.HeartbeatThread`.
"""

from __future__ import annotations

from typing import Final

from raftkv.consensus.core import Core
from raftkv.consensus.election import ElectionGuard
from raftkv.consensus.replication import Replication

REST_AFTER_S: Final = 1.0
"""How long nothing must have happened before a member rests. Work of several steps needs a tick for each."""
RESTING_TICK_S: Final = 1.0
RESTING_HEARTBEATS: Final = 4
"""The number of heartbeats per minimum election timeout below which a resting leader does not slow down."""


class IdleDetector:
    """Decides how long a member's timer may wait, and whether a tick may be skipped."""

    def __init__(self, core: Core, election: ElectionGuard, replication: Replication) -> None:
        self._core = core
        self._election = election
        self._replication = replication
        self._last_index = 0
        self._is_busy = True
        self._active_at = self._rest_until = core.monotonic()
        timing = core.timing
        slowest_s = max(timing.heartbeat_s, timing.election_min_s / RESTING_HEARTBEATS)
        self._resting_heartbeat_s = min(2 * timing.heartbeat_s, slowest_s)
        self.heartbeat_s = timing.heartbeat_s
        """The current interval between heartbeats."""

    def on_tick(self, *, was_changed: bool, is_busy: bool) -> None:
        """Update the state after a full tick. ``is_busy`` says whether anything besides entries and reads is in progress."""
        core, now = self._core, self._core.monotonic()
        has_grown, self._last_index = core.log.last_index != self._last_index, core.log.last_index
        self._is_busy = is_busy
        self._rest_until, self.heartbeat_s = now, core.timing.heartbeat_s
        is_behind = core.applied < self._last_index or core.log.durable_sequence < core.log.sequence
        if was_changed or is_busy or has_grown or is_behind or core.halted:
            self._active_at = now
        elif core.is_leader and core.learners:
            return  # ticks time their catch-up rounds, which must be shorter than an election timeout
        elif now - self._active_at >= REST_AFTER_S and self._is_in_contact():
            self._rest_until += RESTING_TICK_S
            self.heartbeat_s = self._resting_heartbeat_s

    def _is_in_contact(self) -> bool:
        if self._core.is_leader:
            return all(map(self._replication.is_alive, self._core.peers))
        return self._election.has_leader_contact

    @property
    def is_resting(self) -> bool:
        """Whether nothing has happened since the last full tick, and the next one is not due."""
        core, now = self._core, self._core.monotonic()
        is_unchanged = not core.changed and core.log.last_index == self._last_index
        return is_unchanged and now < self._rest_until and self._is_in_contact()

    def wait_s(self) -> float:
        """Return the time until a heartbeat, an election or a full tick is due, or 0 if other work is in progress."""
        core, now = self._core, self._core.monotonic()
        if self._is_busy:
            return 0.0
        if core.is_leader:
            return min(self._replication.last_sent() - now, 0.0) + self.heartbeat_s
        sleep_s = core.timing.election_min_s / 2 if now < self._rest_until else self.heartbeat_s
        return min(self._election.deadline - now, sleep_s)
