"""Reports the elections, snapshots and internal errors of a Raft group in the telemetry of the process."""

from __future__ import annotations

from functools import partial

from raftkv.consensus.node import RaftNode
from raftkv.errors import ApplyFailedError
from raftkv.machine.machine import StateMachine
from raftkv.server.runtime import Component, GroupEvents
from raftkv.server.telemetry import History, Logger, Metrics, internal_errors


class GroupTelemetry(Component):
    """Turns a group's events into metrics, history and log lines."""

    def __init__(self, raft: RaftNode, machine: StateMachine, metrics: Metrics, history: History, log: Logger) -> None:
        self._metrics = metrics
        self._history = history
        self._log = log
        self._core = raft.replica.core
        self._elected_term = self._core.term
        metrics.raft_events = raft.replica.core.counters
        machine.runner.on_reply_error = partial(internal_errors.report, "reply")

    def attach(self, events: GroupEvents) -> None:
        events.snapshot_written.subscribe(self._on_snapshot)
        events.snapshot_received.subscribe(partial(self._history.record, "snapshot_installed"))
        events.leader_changed.subscribe(self._on_leader)
        events.apply_failed.subscribe(_report_apply_failure)

    def _on_leader(self, leader: str) -> None:
        # Finding the same leader again after a partition or a restart is not an election.
        if leader and self._core.term > self._elected_term:
            self._elected_term = self._core.term
            self._history.record("election", leader, self._elected_term)

    def _on_snapshot(self, index: int, size_bytes: int, seconds: float) -> None:
        if size_bytes:
            self._metrics.observe_snapshot(seconds, size_bytes)
            self._history.record("snapshot", number=index)
            self._log.info("snapshot written", index=index, bytes=size_bytes, seconds=round(seconds, 3))
        else:
            self._metrics.snapshots_failed += 1


def _report_apply_failure(error: ApplyFailedError) -> None:
    if not error.is_interruption:
        cause = error.__cause__ or error
        internal_errors.report("apply", cause, index=error.index, position=error.position or "unknown")
