"""Log compaction policy: when to take a snapshot, and how much of the log before it to retain.

Entries covered by the newest snapshot can be deleted unless a *hold* retains them. A hold is a function that returns
the first log index it needs. Each hold has a byte limit, so none can retain the log indefinitely. Holds apply on every
node, because any node may become leader, but only a leader knows its followers' progress.

| hold | retains | limit |
|---|---|---|
| tail | as much as the limit allows, for members that were offline | ``retain_bytes`` |
| fallback | entries after the previous snapshot, for recovery if the newest snapshot is corrupt | ``log_bytes`` |
| followers | entries that the slowest live follower lacks, or that follow the snapshot being sent to it | ``hold_bytes`` |

:meth:`Retention.hold` adds further holds. Only whole segments are deleted, so slightly more may be retained.

With the disk tier the state can be far larger than these limits. They then grow with the newest snapshot
(:meth:`CompactionPolicy.for_tiered_state`).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from raftkv.consensus.core import Core
from raftkv.consensus.journal import NOTHING_KEPT
from raftkv.consensus.replication import Replication
from raftkv.consensus.snapshots.manager import Snapshots

LIVE_S: Final = 60.0
"""A follower counts as live for this long after its last message, so that a restart does not force a snapshot
transfer.
"""

ENTRIES_SCALE_MAX: Final = 4
"""The most that a tiered state multiplies the entry threshold by, because the log keeps an index of its entries in
memory.
"""

PRECAUTIONARY_HOLDS: Final = frozenset({"tail", "fallback"})
"""The names of the log retention rules (holds) that keep entries only as a precaution. An explicit COMPACT ignores
them.
"""


@dataclass(frozen=True, slots=True)
class CompactionPolicy:
    """Thresholds for taking snapshots and limits on log retention."""

    log_bytes: int = 256 * 1024 * 1024
    """A snapshot starts when the log has grown by this many bytes, or by ``entries`` entries, since the last one."""
    entries: int = 1_000_000
    retain_bytes: int = 64 * 1024 * 1024
    hold_bytes: int = 256 * 1024 * 1024
    state_multiple: int = 0
    """``log_bytes`` is raised to this multiple of the newest snapshot's uncompressed size. A snapshot costs time in
    proportion to that size, so its share of each write then stays the same however large the state is.
    """

    def for_state(self, state_bytes: int) -> CompactionPolicy:
        """Return the limits for a state in memory whose newest snapshot has this uncompressed size."""
        return replace(self, log_bytes=max(self.log_bytes, self.state_multiple * state_bytes))

    def for_tiered_state(self, state_bytes: int) -> CompactionPolicy:
        """Return the limits for a state that is partly on disk.

        A snapshot then writes about as much as the log did since the previous one. A follower that receives a snapshot
        may fall behind by two such intervals before it needs another.
        """
        if state_bytes <= self.log_bytes:
            return self
        scale = state_bytes / max(1, self.log_bytes)
        return replace(
            self,
            log_bytes=state_bytes,
            entries=int(self.entries * min(scale, ENTRIES_SCALE_MAX)),
            retain_bytes=max(self.retain_bytes, min(int(self.retain_bytes * scale), state_bytes)),
            hold_bytes=max(self.hold_bytes, 2 * state_bytes),
        )


class Retention:
    """Requests snapshots and decides which log entries must be retained."""

    def __init__(self, core: Core, policy: CompactionPolicy, snapshots: Snapshots, replication: Replication) -> None:
        self._core = core
        self._policy = policy
        self._snapshots = snapshots
        self._replication = replication
        self._holds: dict[str, tuple[Callable[[], int], int]] = {}
        self.is_tiered: Callable[[], bool] = lambda: False
        """Whether values are moved to the disk tier."""
        self._limits = policy
        self._limits_for = (0, False)
        self.hold("tail", _whole_log, policy.retain_bytes)
        self.hold("fallback", self._fallback, policy.log_bytes)
        self.hold("followers", self._slowest_follower, policy.hold_bytes)

    def hold(self, name: str, first_needed: Callable[[], int], bytes_max: int) -> None:
        """Retain entries from ``first_needed()`` onwards, but at most the last ``bytes_max`` bytes of the log.

        ``first_needed`` returns NOTHING_KEPT when it needs no entries. An existing hold of the same name is replaced.
        """
        self._holds[name] = (first_needed, bytes_max)

    def release(self, name: str) -> None:
        """Remove the log retention rule that :meth:`hold` registered as ``name``."""
        self._holds.pop(name, None)

    def first_kept(self) -> int:
        """Return the first log index that any retention rule (see :meth:`hold`) keeps, or an index beyond the end of
        the log if there is none.
        """
        return self._first_kept(frozenset())

    def first_needed(self) -> int:
        """Return the first log index that the COMPACT command must retain.

        Automatic compaction (:meth:`first_kept`) also retains entries as a precaution: for offline members, or in case
        the newest snapshot is corrupt. COMPACT may delete those entries.
        """
        return self._first_kept(PRECAUTIONARY_HOLDS)

    def first_unread(self) -> int:
        """Return the first log index that this node, a live follower or another reader of the log has yet to read."""
        readers = [needed() for name, (needed, _) in self._holds.items() if name not in PRECAUTIONARY_HOLDS]
        return min(self._core.applied, *readers)

    def _first_kept(self, excluded: frozenset[str]) -> int:
        log = self._core.log
        reasons = (reason for name, reason in self._holds.items() if name not in excluded)
        return min((max(needed(), log.first_within(limit)) for needed, limit in reasons), default=NOTHING_KEPT)

    def holds(self) -> dict[str, int]:
        """Return the first log index that each retention rule (see :meth:`hold`) needs, ignoring the rule's byte limit.

        The index is NOTHING_KEPT for a rule that needs no entries.
        """
        return {name: needed() for name, (needed, _) in self._holds.items()}

    def tick(self) -> None:
        """Request a snapshot if a threshold has been reached or the last attempt failed."""
        core, snapshots = self._core, self._snapshots
        if snapshots.is_pending or snapshots.is_backing_off or core.apply_paused:
            return
        self._update_limits()
        grown = core.applied - snapshots.index >= self._limits.entries
        if grown or snapshots.failed or core.log.bytes_from(snapshots.index + 1) >= self._limits.log_bytes:
            snapshots.request()

    def _update_limits(self) -> None:
        """Adapt the limits to the size of the newest snapshot, and to whether tiering is on."""
        newest, policy, old = self._snapshots.newest, self._policy, self._limits
        state_bytes, is_tiered = 0 if newest is None else newest.content_bytes, self.is_tiered()
        if (state_bytes, is_tiered) == self._limits_for:
            return
        self._limits_for = (state_bytes, is_tiered)
        self._limits = new = policy.for_tiered_state(state_bytes) if is_tiered else policy.for_state(state_bytes)
        self.hold("fallback", self._fallback, new.log_bytes)
        if (new.retain_bytes, new.hold_bytes) != (old.retain_bytes, old.hold_bytes):
            self.hold("tail", _whole_log, new.retain_bytes)
            self.hold("followers", self._slowest_follower, new.hold_bytes)

    def _fallback(self) -> int:
        return max(1, self._snapshots.previous_index - 1)  # the engine also needs the entry before the snapshot's last

    def _slowest_follower(self) -> int:
        core, replication = self._core, self._replication
        if not core.is_leader:
            return NOTHING_KEPT
        now = core.monotonic()
        live = {peer for peer, last_contact in replication.contact.items() if now - last_contact < LIVE_S}
        needed = NOTHING_KEPT
        for peer, progress in replication.progress.items():
            if peer not in live:
                continue
            if progress.needs_snapshot:
                behind = self._snapshots.sender.index(peer)
            else:
                behind = progress.match_index or progress.next_index - 1
            needed = min(needed, max(1, behind))  # the consistency check needs the preceding entry
        return needed


def _whole_log() -> int:
    return 1
