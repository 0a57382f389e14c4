"""The last phase of a start: the log is applied as far as the leader says that it is committed."""

from __future__ import annotations

from raftkv.consensus.node import RaftNode
from raftkv.errors import RaftKVError
from raftkv.machine.machine import StateMachine
from raftkv.server.telemetry import Logger, Progress


class Replay:
    """Recovery is over when a read could be answered: all that was committed before is applied then."""

    def __init__(self, recovery: Progress, raft: RaftNode, machine: StateMachine, log: Logger) -> None:
        self._recovery = recovery
        self._raft = raft
        self._machine = machine
        self._log = log
        self._start = raft.replica.snapshots.index
        self._asked = False
        self.caught_up = False
        """Everything committed before the start is applied. Recovery can end sooner, when there is no leader to ask."""

    def step(self) -> None:
        """Now and then: say how far it is."""
        recovery, core = self._recovery, self._raft.replica.core
        if self.caught_up:
            return
        if not recovery.over:
            recovery.at(core.applied - self._start, core.committed - self._start)
        if self._raft.refusal() is not None:
            if not recovery.over:
                recovery.end()  # no member, or halted: there is nothing to catch up with
        elif not self._asked:
            self._asked = True
            self._raft.read_barrier(self._answered)

    def _answered(self, _now_ms: int, error: RaftKVError | None) -> None:
        self._asked = False
        self.caught_up = error is None
        if error is None and not self._recovery.over:
            self._recovery.end()
            seconds = {f"{phase}_s": round(taken, 3) for phase, taken in self._recovery.seconds.items()}
            self._log.info(
                "recovered", snapshot=self._start, applied=self._raft.replica.core.applied,
                keys=sum(one.size for one in self._machine.keyspace.databases), **seconds,
            )  # fmt: skip
