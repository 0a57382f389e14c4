"""Entries that only let time pass: a key is gone when one was applied whose stamp is past its deadline."""

from __future__ import annotations

from collections.abc import Callable

from raftkv.consensus.node import RaftNode
from raftkv.errors import RaftKVError
from raftkv.machine.machine import StateMachine
from raftkv.replicator import Applied
from raftkv.server.clients import GroupTicket, Ticket
from raftkv.server.writes.leader_time import LeaderTime
from raftkv.server.writes.proposer import tick_group


class Ticker:
    """``submit`` brings a write to the leader, wherever it is."""

    def __init__(
        self, raft: RaftNode, machine: StateMachine, time: LeaderTime, submit: Callable[[Ticket], None]
    ) -> None:
        self._raft = raft
        self._machine = machine
        self._time = time
        self._submit = submit
        self._ticking = False

    def tick(self, done: Applied) -> None:
        """Let the log pass this moment; ``done`` gets the entry's index."""
        self._submit(GroupTicket(tick_group(), [], 2, done))

    def step(self) -> None:
        """Now and then: the leader removes keys that are due, the others learn its time while there are any."""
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
