"""Reacts to disk problems: raises an alarm when the disk is full, warns when it is slow, and exits when it fails."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from persistence.files import DiskSpace, OsFiles
from persistence.reserve import Reserve
from persistence.tier import HEADROOM_BYTES, RocksEngine
from raftkv.commands.registry import Argv
from raftkv.config import Settings
from raftkv.consensus.node import RaftNode
from raftkv.machine.alarms import NOSPACE, Alarm
from raftkv.machine.machine import StateMachine
from raftkv.replicator import Applied
from raftkv.server.client_state import PendingGroup, PendingRequest
from raftkv.server.disk.failure import EXIT_DISK, exit_if_exhausted, schedule_exit
from raftkv.server.disk.space import SpaceAlarmPolicy, SpacePoller, alarm_group
from raftkv.server.disk.state import DiskStatus
from raftkv.server.runtime import Component, GroupEvents
from raftkv.server.telemetry import Logger, Metrics, human_bytes
from raftkv.util.callbacks import ignore
from raftkv.util.clock import Clock


class DiskMonitor(Component):
    """Monitors the node's disk. It runs on the event loop, except for the :class:`SpacePoller` thread."""

    def __init__(
        self,
        settings: Settings,
        path: str,
        reserve: Reserve,
        clock: Clock,
        raft: RaftNode,
        machine: StateMachine,
        metrics: Metrics,
        log: Logger,
        submit: Callable[[PendingRequest], None],
        alarms_changed: Callable[[], None],
    ) -> None:
        """``path`` is the data directory. ``submit`` sends a write to the leader."""
        self._settings = settings
        self.state = DiskStatus()
        self.failed = asyncio.Event()
        """Set when the log can no longer be written."""
        self.tier_engine: Callable[[], RocksEngine | None] = lambda: None
        """Returns the disk tier's engine while there is one. Its directory may be on another file system."""
        self._reserve = reserve
        self._clock = clock
        self._raft = raft
        self._machine = machine
        self._metrics = metrics
        self._log = log
        self._submit = submit
        self._alarms_changed = alarms_changed
        self._alarms: tuple[Alarm, ...] = ()
        self._stalled = self._apply_stalled = self._is_slow = False
        self._space_alarms = SpaceAlarmPolicy(
            settings.node_id, reserve, lambda: machine.alarms, self._propose, self._shortage
        )
        loop = asyncio.get_running_loop()
        self._poller = SpacePoller(
            path,
            reserve,
            OsFiles(),
            lambda: self._settings.disk_low_bytes,
            lambda space: loop.call_soon_threadsafe(self._on_space, space),
        )
        machine.on_alarms = self._on_alarms
        raft.on_log_failed = self._on_log_failed
        self._on_alarms()

    def attach(self, events: GroupEvents) -> None:
        events.snapshot_written.subscribe(self._on_snapshot_failed)

    def apply_settings(self, settings: Settings) -> None:
        self._settings = settings
        self._metrics.slow_syncs.bound_s = settings.disk_slow_ms / 1000

    async def start(self) -> None:
        self._poller.start()

    async def drain(self) -> None:
        self._poller.stop()

    # ------------------------------------------------------------ space
    def _on_space(self, space: DiskSpace) -> None:
        settings, reserve, disk = self._settings, self._reserve, self.state
        disk.free_bytes, disk.total_bytes = space.free, space.total
        disk.reserve_bytes = reserve.held_bytes
        now = self._clock.monotonic()
        free = space.free
        if (tier := self.tier_engine()) is not None:
            free = min(free, tier.free_bytes)
            tier.wanted_free_bytes = settings.disk_high_bytes
        self._space_alarms.update(now, free, settings.disk_low_bytes, settings.disk_high_bytes)
        if self._raft.is_leader and self._machine.alarms.active:
            self._space_alarms.clear_removed_members(now, self._raft.replica.membership.latest.ids)

    def _shortage(self) -> str:
        """Describe what lacks disk space, other than the log, or return an empty string."""
        tier, low = self.tier_engine(), self._settings.disk_low_bytes
        if tier is not None and self.state.free_bytes >= low and (tier.is_full or tier.free_bytes < low):
            text = f"{human_bytes(tier.free_bytes)} free for the disk tier in {tier.path}"
            if tier.free_bytes >= max(low, 2 * HEADROOM_BYTES):  # RocksDB does not recover from an exceeded quota
                text += ", but a write failed; if a quota was exceeded, raise it and restart the node"
            return text
        return self._raft.replica.snapshots.receiver.shortage

    def _propose(self, argv: Argv) -> None:
        self.propose_alarm(argv, ignore)

    def propose_alarm(self, argv: Argv, done: Applied) -> None:
        """Propose, through the leader, a command that raises or clears an alarm."""
        self._submit(PendingGroup(alarm_group(argv), [argv], 2, done))

    def _on_alarms(self) -> None:
        """Log and announce any change in the cluster's alarms. An active alarm blocks commands that consume space.

        If this node's own NOSPACE alarm was just raised, also take a snapshot so that the log can be compacted.
        """
        before, self._alarms = self._alarms, self._machine.alarms.active
        if self._alarms == before:
            return
        self._alarms_changed()
        for alarm in set(self._alarms) - set(before):
            self._log.warning("alarm raised", node=alarm.node, kind=alarm.kind, reason=alarm.reason)
        for alarm in set(before) - set(self._alarms):
            self._log.warning("alarm cleared", node=alarm.node, kind=alarm.kind, reason=alarm.reason)
        own = (self._settings.node_id, NOSPACE)
        if own in {alarm[:2] for alarm in self._alarms} - {alarm[:2] for alarm in before}:
            # A snapshot allows the log to be compacted, and the log may be what fills the disk.
            asyncio.get_running_loop().call_soon(self._raft.replica.take_snapshot)

    def _on_snapshot_failed(self, _index: int, size_bytes: int, _seconds: float) -> None:
        error = self._raft.replica.snapshots.error
        if not size_bytes and isinstance(error, OSError) and self._reserve.release_if_full(error, "a snapshot"):
            self._log.warning("the reserve was released for a snapshot", bytes=self._reserve.size_bytes)

    # ------------------------------------------------------------ slow, failed
    def step(self) -> None:
        """Log slow and stalled syncs."""
        stall = self._raft.replica.stall
        self.state.waits_s = stall.waits_s
        if stall.stalled != self._stalled:
            self._stalled = stall.stalled
            if stall.stalled:
                self._log.error(
                    "the disk is not responding: the log has been waiting for longer than disk_stall_ms",
                    waits_ms=round(1000 * stall.waits_s),
                    leads=self._raft.is_leader,
                )
            else:
                self._log.warning("the disk is responding again")
        if stall.apply_stalled != self._apply_stalled:
            self._apply_stalled = stall.apply_stalled
            if stall.apply_stalled:
                self._log.error(
                    "the tier's disk is not responding: an entry has been waiting for longer than disk_stall_ms",
                    leads=self._raft.is_leader,
                )
            else:
                self._log.warning("the tier's disk is responding again")
        was_slow, self._is_slow = self._is_slow, stall.slow_disk.is_slow
        if self._is_slow and not was_slow:
            self._log.warning("the disk is much slower than those of the other voters, so this node avoids leading")
        self.state.slow_syncs = self._metrics.slow_syncs.total
        news = self._metrics.slow_syncs.take_report(self._clock.monotonic())
        if news is not None:
            count, slowest_s = news
            self._log.warning(
                "slow disk: syncs of the log took longer than disk_slow_ms",
                syncs=count,
                slowest_ms=round(1000 * slowest_s),
                disk_slow_ms=self._settings.disk_slow_ms,
            )

    def _on_log_failed(self, error: Exception) -> None:
        exit_if_exhausted(error)
        schedule_exit()
        self._log.error(
            "the disk failed: this process will exit, and recovers from the disk when it is restarted",
            reason=str(error),
            exit_code=EXIT_DISK,
        )
        self.failed.set()
