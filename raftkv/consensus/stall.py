"""Transfers leadership away from a node whose disk has stalled or is slow.

A leader commits only entries that are durable locally (:mod:`raftkv.consensus.durability`), so a stalled disk blocks
the whole cluster, while heartbeats, which need no disk, prevent an election. A leader whose writes have waited for
``timing.stall_s`` therefore transfers leadership to a voter that holds them durably (Raft thesis 3.10). The successor
commits the pending entries, and this node replies to its clients when it learns of the commit.

The transfer itself must not block on the disk. Terms and votes are synced directly on the event loop, so a stalled node
drops every message that would change either, and does not campaign. Dropping messages is always safe. The node stays
responsive, soon reports that it has no leader, and rejoins with the first heartbeat after the disk recovers.

A leader whose apply has waited that long for the disk tier transfers leadership too: it commits entries, but can reply
to none. Its log works, so it drops no messages. The same holds for a leader whose disk works, but much more slowly than
those of the others (:mod:`raftkv.consensus.slow_disk`).

Caveats. A node with nothing to write does not notice a stall. A node that must vote, take over or adopt a new term
during the first ``stall_s`` blocks until the disk responds.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftkv.consensus.core import Core
from raftkv.consensus.heartbeat import LATE_HEARTBEATS
from raftkv.consensus.slow_disk import SlowDiskDetector
from raftkv.consensus.transport.messages import (
    PreVote,
    PreVoteGranted,
    RequestVote,
    RestartedVote,
    SnapshotChunk,
    TimeoutNow,
    Vote,
)
from raftkv.util.callbacks import ignore

if TYPE_CHECKING:
    from raftkv.consensus.leadership import LeadershipTransfer
    from raftkv.consensus.replication import Replication

CHECK_GAP_S_MAX: Final = 0.2
"""At most this much of the time between two stall checks counts as waiting for the disk, unless ticks are normally
further apart. A longer gap may mean that this process was paused.
"""
COOLDOWN_S: Final = 5.0
"""The cooldown after an election or a transfer attempt, so that leadership does not bounce between two slow disks."""
BLOCKING_MESSAGES: Final = frozenset(
    {RequestVote, Vote, PreVote, PreVoteGranted, RestartedVote, TimeoutNow, SnapshotChunk}
)
"""Messages that cause a synchronous write, or could make this node the leader."""


class StallGuard:
    """Detects a stalled log, transfers leadership, and drops messages whose handling would block on the disk."""

    def __init__(self, core: Core, replication: Replication, transfer: LeadershipTransfer) -> None:
        self._core = core
        self._replication = replication
        self._transfer = transfer
        self.slow_disk = SlowDiskDetector(core, replication)
        self.stalled = False
        self.waits_s = 0.0
        """How long the tracked write has been observed waiting to become durable."""
        self.apply_stalled = False
        """Whether the apply gate has refused the same entry for ``timing.stall_s``."""
        self._apply_waits_s = 0.0
        self._held_index = -1
        """The applied index at the last tick that ended with a refusal by the gate."""
        self._waits_for = 0
        self._stalled_index = 0
        self._checked_at = core.monotonic()
        self._was_leader = False
        self._not_before = 0.0

    def update(self) -> None:
        """Update the stall timer, after a tick or a log sync."""
        core, log = self._core, self._core.log
        now = core.monotonic()
        gap_s_max = max(CHECK_GAP_S_MAX, LATE_HEARTBEATS * core.timing.heartbeat_s)
        passed, self._checked_at = min(now - self._checked_at, gap_s_max), now
        if log.durable_sequence < self._waits_for:
            self.waits_s += passed
        else:
            self.waits_s = 0.0
            self._waits_for = log.sequence if log.sequence > log.durable_sequence else 0
            self._stalled_index = log.last_index
        self.stalled = 0.0 < core.timing.stall_s <= self.waits_s
        self._apply_waits_s = self._apply_waits_s + passed if core.applied == self._held_index else 0.0
        self.apply_stalled = 0.0 < core.timing.stall_s <= self._apply_waits_s

    def tick(self) -> None:
        """If this node is the leader and its disk has stalled or is slow, transfer leadership to a voter that has
        acknowledged the entries for which this node had to wait.

        No transfer starts within ``COOLDOWN_S`` of becoming leader or of the previous attempt.
        """
        core = self._core
        self.slow_disk.tick()
        if core.engine.is_held and core.applied != self._held_index:
            self._held_index, self._apply_waits_s = core.applied, 0.0
        now, leads = core.monotonic(), core.is_leader
        if leads and not self._was_leader:
            self._not_before = now + COOLDOWN_S
        self._was_leader = leads
        if not leads or self._transfer.target or now < self._not_before:
            return
        if self.stalled or self.apply_stalled:
            holders = self._replication.voters_with(self._stalled_index if self.stalled else 0)
            self._hand_over(holders, committed=not self.stalled)
        elif healthy := tuple(peer for peer in self.slow_disk.faster_voters if self._transfer.rank(peer) >= 0):
            self._hand_over(healthy, committed=False)  # its own syncs could outlast the transfer's deadline

    def _hand_over(self, candidates: tuple[str, ...], *, committed: bool) -> None:
        self._not_before = self._core.monotonic() + COOLDOWN_S
        successor = self._transfer.best_successor(candidates)
        self._core.count("stalled_hand_overs" if successor else "stalled_without_successor")
        if successor:
            self._transfer.start(successor, ignore, committed=committed)

    def must_drop(self, message: Any) -> bool:
        """Return whether ``message`` must be dropped while the disk is stalled."""
        return type(message) in BLOCKING_MESSAGES or getattr(message, "term", 0) > self._core.term
