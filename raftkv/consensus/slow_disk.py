"""Detects a leader whose disk delays writes that the other voters could commit much sooner.

The leader times one new entry after another: until it is durable locally, and until a majority that excludes the leader
has acknowledged it. Only the difference counts, so nothing happens if all disks are slow or the quorum needs this node.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from raftkv.consensus.core import Core
from raftkv.consensus.replication import Replication

SLOW_FACTOR: Final = 4
"""Equal disks can differ by a factor of two, because an entry may first wait for a sync that is already running."""
MARGIN_S: Final = 0.1
MARGIN_HEARTBEATS: Final = 2.5
"""Times are measured in ticks, so smaller differences mean nothing."""
LIMIT_STALLS: Final = 3
"""A disk is slow once slow entries have taken this many times ``timing.stall_s`` longer than all other entries."""
DECAY: Final = 0.01
"""The rate at which that excess is forgotten, so that an idle node recovers too."""


@dataclass(slots=True)
class _Sample:
    index: int
    began: float
    own_s: float = 0.0
    others_s: float = 0.0
    holders: tuple[str, ...] = ()
    """The first majority that acknowledged the entry."""


class SlowDiskDetector:
    """Compares this node's syncs with its followers'. A slow node goes on timing its own after it has stepped down."""

    def __init__(self, core: Core, replication: Replication) -> None:
        self._core = core
        self._replication = replication
        self.is_slow = False
        self.faster_voters: tuple[str, ...] = ()
        """The voters that were much faster with the last timed entry, if this node leads and is slow."""
        self._excess_s = 0.0
        self._sample: _Sample | None = None
        self._last_index, self._ticked_at = 0, core.monotonic()

    def tick(self) -> None:
        core, log, now = self._core, self._core.log, self._core.monotonic()
        margin_s = max(MARGIN_S, MARGIN_HEARTBEATS * core.timing.heartbeat_s)
        passed, self._ticked_at = now - self._ticked_at, now
        has_grown, self._last_index = log.last_index > self._last_index, log.last_index
        self._add(-DECAY * passed)
        if (sample := self._sample) is None:
            if has_grown and (core.is_leader or self.is_slow):
                self._sample = _Sample(log.last_index, now)
        elif log.durable_index < sample.index <= log.last_index:
            if passed < margin_s:  # a late tick shows a lack of CPU time, which holds up the sync thread too
                sample.own_s += passed
            if core.is_leader and not sample.holders:
                sample.holders = self._majority_with(sample.index)
                sample.others_s = sample.others_s if sample.holders else now - sample.began
        else:
            was_slow = sample.own_s > SLOW_FACTOR * sample.others_s + margin_s
            self._add(sample.own_s if was_slow else sample.began - now)
            self.faster_voters, self._sample = sample.holders if was_slow and self.is_slow else (), None

    def _majority_with(self, index: int) -> tuple[str, ...]:
        holders = self._replication.voters_with(index)
        return holders if self._core.is_majority(len(holders) - 1) else ()

    def _add(self, seconds: float) -> None:
        limit_s = LIMIT_STALLS * self._core.timing.stall_s
        self._excess_s = max(0.0, min(self._excess_s + seconds, limit_s))
        self.is_slow = self._excess_s > 0 and (self.is_slow or self._excess_s >= limit_s)
