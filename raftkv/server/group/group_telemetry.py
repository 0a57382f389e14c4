"""Reports the snapshots and internal errors of a Raft group in the metrics and logs of the process."""

from __future__ import annotations

from functools import partial

from raftkv.consensus.node import RaftNode
from raftkv.errors import ApplyFailedError
from raftkv.machine.machine import StateMachine
from raftkv.server.runtime import Component, GroupEvents
from raftkv.server.telemetry import Logger, Metrics, internal_errors


class GroupTelemetry(Component):
    """Turns a group's events into metrics and log lines."""

    def __init__(self, raft: RaftNode, machine: StateMachine, metrics: Metrics, log: Logger) -> None:
        self._metrics = metrics
        self._log = log
        metrics.raft_events = raft.replica.core.counters
        machine.runner.on_reply_error = partial(internal_errors.report, "reply")

    def attach(self, events: GroupEvents) -> None:
        events.snapshot_written.subscribe(self._on_snapshot)
        events.apply_failed.subscribe(_report_apply_failure)

    def _on_snapshot(self, index: int, size_bytes: int, seconds: float) -> None:
        if size_bytes:
            self._metrics.observe_snapshot(seconds, size_bytes)
            self._log.info("snapshot written", index=index, bytes=size_bytes, seconds=round(seconds, 3))
        else:
            self._metrics.snapshots_failed += 1


def _report_apply_failure(error: ApplyFailedError) -> None:
    internal_errors.report("apply", error.__cause__ or error, index=error.index, position=error.position or "unknown")
