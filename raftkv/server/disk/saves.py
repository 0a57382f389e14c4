"""Starts snapshots for SAVE and COMPACT, one at a time, and keeps statistics about all of the node's snapshots.

Snapshots started by the compaction policy are counted too. Durability does not depend on snapshots, because an
acknowledged write is already in the log of a majority.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeVar

from raftkv.errors import CommandError, NodeStoppedError, RaftKVError
from raftkv.replicator import Compacted, Replicator
from raftkv.server.runtime import Component, GroupEvents
from raftkv.util.callbacks import ignore
from raftkv.util.clock import Clock

T = TypeVar("T")

IN_PROGRESS: Final = "Background save already in progress"


class SaveTracker(Component):
    """Runs the snapshots that commands request, and tracks all snapshots since the node started."""

    def __init__(self, replicator: Replicator, clock: Clock, started_s: int, applied_index: Callable[[], int]) -> None:
        self._replicator = replicator
        self._clock = clock
        self.started_s = started_s
        """The node's start time in Unix seconds, stored because the clock may be adjusted later."""
        self.last_s = 0
        """The Unix time at which the last snapshot was written or received, or 0 if none since startup."""
        self.running = ""
        """The kind of command-initiated snapshot in progress: ``save``, ``rewrite`` or empty. Only INFO tells them
        apart.
        """
        self.scheduled = ""
        """The kind of snapshot to start when the current one finishes, or empty."""
        self.last_ok = True
        self.last_seconds = -1
        """The duration of the last snapshot, or -1 if none since startup."""
        self.count = 0
        """The number of snapshots completed since startup."""
        self._base_bytes = replicator.disk().log_bytes
        self._applied_index = applied_index
        self._measured_at = applied_index()

    @property
    def base_bytes(self) -> int:
        """The size of the log just after the last snapshot, or at startup.

        The log shrinks only some time after the snapshot, once the compaction record is synced. So this is the smallest
        size seen since, and :meth:`step` looks whenever the log has grown.
        """
        return min(self._base_bytes, self._replicator.disk().log_bytes)

    @property
    def in_progress(self) -> str:
        """The kind of snapshot being written: ``save`` (including automatic ones), ``rewrite`` or empty."""
        return self.running or ("save" if self._replicator.status().saving_s >= 0 else "")

    # ------------------------------------------------------------ by command
    def begin_snapshot(self, done: Callable[[int, RaftKVError | None], None], kind: str = "save") -> None:
        """Start a snapshot. ``done`` receives the log index that it covers.

        Raises CommandError if a snapshot is in progress, or NodeStoppedError if the node is halted and could never
        finish.
        """
        self._begin(kind, self._replicator.take_snapshot, done)

    def begin_compaction(self, done: Callable[[Compacted | None, RaftKVError | None], None]) -> None:
        """Start a snapshot and then compact the log. Raises the same errors as :meth:`begin_snapshot`."""
        self._begin("save", self._replicator.compact, done)

    def _begin(
        self,
        kind: str,
        work: Callable[[Callable[[T, RaftKVError | None], None]], None],
        done: Callable[[T, RaftKVError | None], None],
    ) -> None:
        if halted := self._replicator.status().halted:
            raise NodeStoppedError(halted)
        if self.in_progress:
            raise CommandError(IN_PROGRESS)
        self.running = kind

        def finished(result: T, error: RaftKVError | None) -> None:
            self.running = ""
            self.last_ok = error is None
            if error is None:
                self.count += 1
                self.last_s = self._now_s()
            done(result, error)

        work(finished)

    # ------------------------------------------------------------ background events
    def attach(self, events: GroupEvents) -> None:
        events.snapshot_written.subscribe(self.on_written)
        events.snapshot_received.subscribe(self.on_received)

    def step(self) -> None:
        """Start a scheduled snapshot once the previous one has finished. Called periodically."""
        if self.scheduled and not self.in_progress:
            kind, self.scheduled = self.scheduled, ""
            with suppress(NodeStoppedError):
                self.begin_snapshot(ignore, kind)
        if (index := self._applied_index()) != self._measured_at:
            self._measured_at, self._base_bytes = index, self.base_bytes

    def on_written(self, _index: int, size_bytes: int, seconds: float) -> None:
        """Update the statistics after an attempt to write a snapshot, whether automatic or requested by a command.

        ``size_bytes`` is 0 if the attempt failed.
        """
        self.last_seconds = round(seconds)
        if not self.running:  # a command-initiated snapshot records its own outcome
            self.last_ok = size_bytes > 0
            self.count += bool(size_bytes)
            self.last_s = self._now_s() if size_bytes else self.last_s
        if size_bytes:
            self._base_bytes = self._replicator.disk().log_bytes

    def on_received(self) -> None:
        """Record that a snapshot was received from the leader."""
        self.last_s = self._now_s()
        self._base_bytes = self._replicator.disk().log_bytes

    def _now_s(self) -> int:
        return self._clock.wall_ms() // 1000
