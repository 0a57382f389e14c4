"""Counts the arrival of part of a message as a sign of life, for the election timer and for check-quorum.

A heartbeat overtakes the bulk data in its sender's queues, but not the few hundred kilobytes that the connection has
already accepted (:mod:`raftkv.consensus.transport.lanes`). While TCP's congestion window is small, those take five round
trips, which between regions is longer than an election timeout. Their bytes arrive in every round trip, though.

Bulk data also overflows the bottleneck's queue. TCP then delivers nothing until the lost packets have been resent, which
takes up to several round trips. The kernel counts the packets that arrive meanwhile, and they are a sign of life too.

Bytes do not prove that their sender still leads or follows. So they count only for :data:`GRACE_S` after a message that
did, and only timers depend on them: votes, commits and leases do not.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftkv.consensus.appends import AppendGuard
from raftkv.consensus.core import Core
from raftkv.consensus.election import ElectionGuard
from raftkv.consensus.replication import Replication

GRACE_S: Final = 5.0
"""The longest time for which a heartbeat or its reply is assumed to be behind other data."""


class PartialFrames:
    """Keeps a leader and its followers in contact while bulk data delays their heartbeats."""

    def __init__(self, core: Core, election: ElectionGuard, replication: Replication, appends: AppendGuard) -> None:
        self._core = core
        self._election = election
        self._replication = replication
        self._appends = appends
        self._reply_due = 0.0

    def poll(self, is_recovering: Callable[[str], bool]) -> None:
        """Look for data that TCP holds back on the links from distant peers. Call this before a periodic tick."""
        core = self._core
        for peer in core.peers if core.is_leader else (core.engine.leader_id,):
            if core.is_distant(peer) and is_recovering(peer):
                self.on_received(peer)

    def on_received(self, peer: str) -> None:
        """Handle data from ``peer`` that ends in the middle of a message."""
        core = self._core
        if core.halted:
            return
        now = core.monotonic()
        if core.is_leader:
            progress = self._replication.progress.get(peer)
            if progress is not None and now - progress.last_reply < GRACE_S:
                core.engine.last_response[peer] = now
            return
        is_late = core.timing.heartbeat_s <= self._election.since_contact_s < GRACE_S
        if is_late and now >= self._reply_due and self._appends.repeat_reply(peer):
            self._reply_due = now + core.timing.heartbeat_s
            self._election.postpone()
