"""Tick entries, which only advance time. A key expires when an entry with a timestamp past its deadline is applied."""

from __future__ import annotations

from collections.abc import Callable

from raftkv.consensus.node import RaftNode
from raftkv.errors import RaftKVError
from raftkv.machine.batch import tick_group
from raftkv.machine.machine import StateMachine
from raftkv.replicator import Applied
from raftkv.server.client_state import PendingGroup, PendingRequest
from raftkv.server.runtime import Component
from raftkv.server.writes.leader_time import LeaderTime


class Ticker(Component):
    """Proposes ticks: log entries without commands, whose timestamps advance the state machine's time so that keys
    expire.

    ``submit`` sends a write to the leader, from any node.
    """

    def __init__(
        self, raft: RaftNode, machine: StateMachine, time: LeaderTime, submit: Callable[[PendingRequest], None]
    ) -> None:
        self._raft = raft
        self._machine = machine
        self._time = time
        self._submit = submit
        self._ticking = False

    def tick(self, done: Applied) -> None:
        """Propose a log entry without commands, whose timestamp advances the state machine's time to the leader's
        current time. ``done`` receives the entry's index.
        """
        self._submit(PendingGroup(tick_group(), [], 2, done))

    def step(self) -> None:
        """On the leader, expire the keys that are due; on a follower, sample the leader's time. Called periodically."""
        due = self._machine.next_expiry_ms
        if not self._raft.is_leader:
            if due is not None or not self._time.is_known:
                self._time.follow(self._raft.read_barrier)
        elif due is not None and due <= self._time.wall_ms() and not self._ticking:
            self._ticking = True
            self.tick(self._ticked)

    def _ticked(self, _result: object, error: RaftKVError | None) -> None:
        self._ticking = False
        due = self._machine.next_expiry_ms
        # An entry removes a bounded number of keys. Only a backlog is worth another entry before the next step.
        if error is None and due is not None and due <= self._machine.stamp_ms:
            self.step()
