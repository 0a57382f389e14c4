"""The settings, per-member state and counters of :mod:`raftkv.eventual.replication`."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from raftkv.eventual.backpressure import Credit
from raftkv.eventual.chunks import StripeTransfer
from raftkv.eventual.timestamps import Timestamp, VersionVector, join_vector

RESTORE_FIRST_S: Final = 0.5
RESTORE_LAST_S: Final = 600.0
"""Bounds of the doubling interval at which a node asks a member for the stripes of its quarantined keys."""


@dataclass(slots=True)
class Limits:
    """Tunable limits of the replication protocol."""

    drain_threshold: int = 10_000
    """A peer that is missing this many operations gets a full sync of the affected stripes instead."""
    drain_batch: int = 200
    drain_delay_s: float = 0.02
    drain_errors: int = 3
    skew_ms: int = 60_000
    """How far a peer's clock may be ahead of the local clock."""
    check_s: float = 5.0
    """The interval between anti-entropy probes to one peer."""
    away_s: float = 3600.0
    """After a member has been absent this long, newer tombstones and expired keys are no longer kept for it, even if
    they fit in ``retained_bytes`` (see :mod:`.retention`).
    """
    chunk_cells: int = 500
    """The number of strings or container elements in one chunk of a full sync, and in one step of merging it."""
    grace_s: float = 5.0
    """A member counts as absent when it has not caught up for this long."""
    retained_bytes: int = 64 * 1024 * 1024
    """The memory limit for tombstones and expired keys that are kept for absent members."""


@dataclass(slots=True)
class Peer:
    """The replication state of the link to one peer."""

    up: bool = False
    known: list[VersionVector] | None = None
    """The peer's version vector for each stripe. None until its hello arrives."""
    next_position: int = 0
    """The next backlog position to consider for the peer."""
    catch_up_until: int = 0
    """The backlog's head when the peer reconnected. Operations before it are sent in small, throttled batches."""
    full_sync: dict[int, VersionVector | None] = field(default_factory=dict)
    """Stripes queued for a full sync. A sync is cancelled if the peer reaches the given version vector by
    other means.
    """
    held_back: dict[int, float] = field(default_factory=dict)
    """Stripes whose operations are not sent to the peer for now, each with a timeout.

    This node received changes to these stripes in a full sync from another member, so it cannot stream them. The peer
    must get those changes first, from another member or, after the timeout, by a full sync from this node.
    """
    vectors_to_send: set[int] = field(default_factory=set)
    """The stripes whose version vectors must be sent to the peer."""
    transfer: StripeTransfer | None = None
    """The stripe transfer in progress, for one of the stripes in ``full_sync``."""
    replica: bytes = b""
    """The replica ID in the last chunk that the peer sent."""
    vectors_sent_s: float = 0.0
    sent: int = 0
    acked: int = 0
    in_flight: deque[tuple[int, int]] = field(default_factory=deque)
    """Unacknowledged messages: the sequence number of each, and the backlog position that it brings the peer to."""
    acked_position: int = 0
    """The backlog position that the peer has acknowledged."""
    ack_requested: bool = False
    """Whether a client is waiting for the peer's acknowledgement."""
    credit: Credit = field(default_factory=Credit)
    received: int = 0
    ack_sent: int = 0
    """The last message number that this node has acknowledged to the peer."""
    head: int = 0
    """The position in the peer's backlog up to which this node has received operations."""
    passed: int = 0
    """The position in this node's backlog that the peer had reached when it last reported having sent everything."""
    clock_ms: int = 0
    not_before: float = 0.0
    errors: int = 0
    last_send_s: float = 0.0
    last_chunk_s: float = 0.0
    """When the last chunk of a full sync arrived."""
    last_progress_s: float = 0.0
    checked_s: float = 0.0
    stripe: int = 0
    sample_round: int = 0
    """The number of completed anti-entropy rounds over all stripes."""
    restore_at_s: float = 0.0
    restore_gap_s: float = RESTORE_FIRST_S

    def require(self, stripe: int, stamps: Iterable[Timestamp]) -> None:
        """Schedule sending a whole stripe (a range of hash slots) to this peer, because the peer lacks some CRDT
        operations. ``stamps`` holds the timestamps of those operations.

        Repeated calls add to the set of missing operations. The transfer is cancelled if the peer gets all of them from
        another member first.
        """
        lacks = self.full_sync.setdefault(stripe, {})
        if lacks is not None:
            join_vector(lacks, stamps)

    @property
    def needed(self) -> int:
        """The oldest position in this node's backlog of CRDT operations that may still have to be sent to the peer."""
        return self.next_position if self.transfer is None else min(self.next_position, self.transfer.position)


class Counters:
    """Replication counters that are exported as metrics."""

    def __init__(self) -> None:
        self.drains = 0
        self.skipped = 0
        self.drained = 0
        self.repaired = 0
        self.ahead = 0
        self.throttled_s = 0.0
