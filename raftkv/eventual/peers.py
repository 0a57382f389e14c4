"""The settings, per-member state and counters of :mod:`raftkv.eventual.exchange`."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from raftkv.eventual.chunks import Export
from raftkv.eventual.stamps import Stamp, Vector, join

RESTORE_FIRST_S: Final = 0.5
RESTORE_LAST_S: Final = 600.0
"""Bounds of the doubling interval at which a node asks a member for the shards of its quarantined keys."""


@dataclass(slots=True)
class Limits:
    """Settings of the exchange."""

    drain_threshold: int = 10_000
    """More operations than this are not sent one by one: the member gets whole shards."""
    drain_batch: int = 200
    drain_delay_s: float = 0.02
    drain_errors: int = 3
    skew_ms: int = 60_000
    """Clocks of others may be ahead by so much."""
    check_s: float = 5.0
    """Between two comparisons of a shard with one member."""
    away_s: float = 3600.0
    """A member that is absent for this long is excused even within the budget (see :mod:`.retention`)."""
    chunk_cells: int = 500
    """Cells in one chunk of a full sync, and in one step of merging it."""
    grace_s: float = 5.0
    """A member counts as absent when it has not caught up for this long."""
    retained_bytes: int = 64 * 1024 * 1024
    """The budget for tombstones and expired keys that wait for absent members."""


@dataclass(slots=True)
class Peer:
    """What is known of one member."""

    up: bool = False
    known: list[Vector] | None = None
    """Of what its shards have heard; None until it says so."""
    at: int = 0
    """The next of the feed to be looked at for it."""
    backlog: int = 0
    """What was in the feed when it came back is sent in small pieces up to here."""
    whole: dict[int, Vector | None] = field(default_factory=dict)
    """Shards that it gets whole, unless it hears of all this from others meanwhile."""
    doubts: dict[int, float] = field(default_factory=dict)
    """Shards that came whole from another member. Nothing more is told of them before this one has heard of what was new:
    from others, or it gets them whole, too, at this time.
    """
    inform: set[int] = field(default_factory=set)
    """Shards of which it is to be told what they have heard of."""
    export: Export | None = None
    """The transfer of one of ``whole`` that is under way."""
    replica: bytes = b""
    """The sender of its last chunk."""
    asked_s: float = 0.0
    sent: int = 0
    confirmed: int = 0
    marks: deque[tuple[int, int]] = field(default_factory=deque)
    """Messages on their way, and how far in the feed each brings the peer."""
    reached: int = 0
    """So much of the feed it surely has."""
    asked: bool = False
    """Somebody waits for it to say so."""
    heard: int = 0
    answered: int = 0
    """Of those, what it was told has arrived."""
    head: int = 0
    """How far it has told its feed."""
    passed: int = 0
    """How much of this node's feed it has surely heard, and told all that it knew before."""
    clock_ms: int = 0
    not_before: float = 0.0
    errors: int = 0
    spoke_s: float = 0.0
    moved_s: float = 0.0
    checked_s: float = 0.0
    shard: int = 0
    turn: int = 0
    """How often all shards were compared."""
    restore_at_s: float = 0.0
    restore_gap_s: float = RESTORE_FIRST_S

    def require(self, shard: int, stamps: Iterable[Stamp]) -> None:
        """Send a shard whole, unless the member gets these stamps, and all that were required before, from others."""
        lacks = self.whole.setdefault(shard, {})
        if lacks is not None:
            join(lacks, stamps)

    @property
    def needed(self) -> int:
        """The oldest operation of the feed that may still be sent to it."""
        return self.at if self.export is None else min(self.at, self.export.position)


class Counters:
    """For metrics."""

    def __init__(self) -> None:
        self.drains = 0
        self.skipped = 0
        self.drained = 0
        self.repaired = 0
        self.ahead = 0
