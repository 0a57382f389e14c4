"""Drains a member's unreplicated eventual writes before the member is removed.

A write to an eventual database is acknowledged by a single node, and would be lost if that node were removed right
afterwards. So before it commits a removal, the leader asks the member to drain. The member stops accepting eventual
writes, and responds once another member has all of its operations. A member that does not respond is removed anyway.
"""

from __future__ import annotations

import math
from functools import partial
from typing import Final

from raftkv.consensus.node import RaftNode
from raftkv.machine.machine import StateMachine
from raftkv.server.writes.calls import PeerCalls
from raftkv.util.clock import Clock

DRAIN_HOLD_S: Final = 5.0
"""After this long, a drained member asks a quorum whether it is still a member, and if so accepts writes again."""
DRAIN_VALID_S: Final = 2.0
"""How long the leader treats a completed drain as valid."""


class MemberDrain:
    """Tracks the draining of members that the leader is about to remove.

    To *drain*, a member replicates its remaining writes to eventually consistent databases. This class asks the member
    to drain, and records when the member has finished.
    """

    def __init__(self, raft: RaftNode, machine: StateMachine, calls: PeerCalls, clock: Clock) -> None:
        self._machine = machine
        self._raft = raft
        self._calls = calls
        self._clock = clock
        self._drained_at: dict[str, float | None] = {}
        """When each member responded; None while its call is outstanding."""
        raft.replica.membership.may_remove = self.is_drained

    def is_drained(self, member: str) -> bool:
        """Return whether the member may be removed from the cluster now. If needed, first ask the member to replicate
        the writes to eventually consistent databases that no other member has yet.

        Poll until this method returns True.
        """
        if not (self._machine.eventual and self._raft.can_call(member)):  # nothing to drain, or no way to ask
            return True
        drained_at = self._drained_at.get(member, -math.inf)
        if drained_at is None:
            return False
        if self._clock.monotonic() - drained_at < DRAIN_VALID_S:
            return True
        self._drained_at[member] = None
        self._calls.call(member, "part", 0, partial(self._on_response, member))
        return False

    def _on_response(self, member: str, *_: object) -> None:
        self._drained_at[member] = self._clock.monotonic()
