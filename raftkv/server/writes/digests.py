"""Puts the leader's state digests into the log, where followers compare them with their own."""

from __future__ import annotations

from raftkv.consensus.node import RaftNode
from raftkv.machine.machine import StateMachine
from raftkv.server.client_state import PendingGroup
from raftkv.server.runtime import Component
from raftkv.server.writes.proposer import Proposer, digest_group


class DigestProposer(Component):
    """Proposes each digest that the state machine computes while this node is the leader."""

    def __init__(self, raft: RaftNode, machine: StateMachine, proposer: Proposer) -> None:
        self._raft = raft
        self._proposer = proposer
        machine.verifier.on_digest = self._on_digest

    def _on_digest(self, index: int, digest: int) -> None:
        # While the replicas disagree this digest may be wrong, and nodes of older releases halt on a mismatch.
        if self._raft.is_leader and not self._raft.replica.core.dispute:
            self._proposer.add(PendingGroup(digest_group(index, digest), [], 2, lambda _result, _error: None))
