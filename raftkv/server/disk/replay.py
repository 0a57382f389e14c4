"""The last phase of startup: waiting until the log is applied up to the leader's commit index."""

from __future__ import annotations

from raftkv.consensus.node import RaftNode
from raftkv.errors import RaftKVError
from raftkv.machine.machine import StateMachine
from raftkv.server.runtime import Component
from raftkv.server.telemetry import Logger, Progress


class ReplayTracker(Component):
    """Tracks log replay at startup, which is complete once a read barrier succeeds."""

    def __init__(self, recovery: Progress, raft: RaftNode, machine: StateMachine, log: Logger) -> None:
        self._recovery = recovery
        self._raft = raft
        self._machine = machine
        self._log = log
        self._start = raft.replica.snapshots.index
        self._barrier_pending = False
        self.caught_up = False
        """Whether all entries committed before startup are applied. A node that has halted or is not a member ends its
        recovery without this becoming true.
        """

    def step(self) -> None:
        """Report progress and request a read barrier if none is pending. Called periodically."""
        recovery, core = self._recovery, self._raft.replica.core
        if self.caught_up:
            return
        if not recovery.finished:
            recovery.update(core.applied - self._start, core.committed - self._start)
        if self._raft.refusal() is not None:
            if not recovery.finished:
                recovery.end()  # not a member, or halted: there is nothing to catch up with
        elif not self._barrier_pending:
            self._barrier_pending = True
            self._raft.read_barrier(self._on_barrier)

    def _on_barrier(self, _now_ms: int, error: RaftKVError | None) -> None:
        self._barrier_pending = False
        self.caught_up = error is None
        if error is None and not self._recovery.finished:
            self._recovery.end()
            seconds = {f"{phase}_s": round(taken, 3) for phase, taken in self._recovery.seconds.items()}
            self._log.info(
                "recovered",
                snapshot=self._start,
                applied=self._raft.replica.core.applied,
                keys=sum(database.size for database in self._machine.keyspace.databases),
                **seconds,
            )
