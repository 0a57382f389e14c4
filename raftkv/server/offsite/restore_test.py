"""The scheduled restore test: a group's leader digests its state, and a child process restores that entry."""

from __future__ import annotations

import os
from typing import Final

from raftkv.backups.channel import Destination, EventualPoint, RestoreTest, Result
from raftkv.consensus.node import RaftNode
from raftkv.consensus.snapshots.fork import ForkedDigester
from raftkv.errors import BadValue
from raftkv.machine.full_digest import full_digest
from raftkv.server.connections import ConnectionHost
from raftkv.server.disk import ArchiveState
from raftkv.server.offsite.job import JobSlot

RETRY_S: Final = 600.0
GRACE_S: Final = 60
"""How long a test may take, besides its interval and the wait for the archive."""


class RestoreTester:
    """Runs the test. The storage records when it last passed, so a new leader keeps to the schedule."""

    def __init__(self, node: ConnectionHost, raft: RaftNode) -> None:
        self._node = node
        self._raft = raft
        self._digester = ForkedDigester(self._compute_digest, lambda _values: None, self._failed)
        self._slot = JobSlot()
        self._index = 0
        self._eventual: EventualPoint | None = None
        self._digest: int | None = None
        self._retry_at = 0.0
        self.error = ""
        self.forget()

    def forget(self) -> None:
        """Disregard the tests so far, because they were of other files."""
        self.tested_ms = 0
        self._untested_since_ms = self._node.clock.wall_ms()

    def overdue(self, tested_ms: int) -> str:
        """Return an error if the cluster's last passed test, which is 0 if none is known, is too long ago."""
        settings = self._node.settings
        limit_s = 2 * settings.restore_test_interval_s + settings.archive_file_s + GRACE_S
        if self._node.clock.wall_ms() - (tested_ms or self._untested_since_ms) <= 1000 * limit_s:
            return ""
        return (
            f"no test has passed within {limit_s:.0f} seconds; check archive_error on every shard, or raise "
            "restore_test_interval_s if a restore takes that long"
        )

    def reset(self) -> None:
        self._slot.cancel()
        self._index, self._digest, self._retry_at = 0, None, 0.0

    def poll(self) -> None:
        """Collect the digest. A node that no longer leads must do so too."""
        if self._digester.running:
            self._digest = self._digester.poll()

    def step(self, destination: Destination, archive: ArchiveState, recorded_ms: int) -> None:
        """``recorded_ms`` is the time of a passed test in the storage."""
        settings, clock = self._node.settings, self._node.clock
        self.tested_ms = max(self.tested_ms, recorded_ms)
        if self._digester.running or not self._slot.is_free:
            return
        if self._index and self._digest is not None:
            point, stored = self._eventual, archive.eventual
            if point is not None and (stored is None or stored.copy != point.copy):
                self._index = 0  # the new copy may begin after that point
            elif archive.index >= self._index and (point is None or stored is None or stored.index >= point.entry):
                identity = os.fsencode(settings.restore_test_identity_file or "")
                self._slot.start(RestoreTest(destination, self._index, self._digest, identity, point), self._done)
                self._index = 0
        elif self.error or abs(clock.wall_ms() - self.tested_ms) >= 1000 * settings.restore_test_interval_s:
            status = self._raft.status()
            if clock.monotonic() >= self._retry_at and not status.apply_paused and not status.halted:
                self._begin(status.applied_index, archive)

    def _begin(self, index: int, archive: ArchiveState) -> None:
        self._eventual, databases = None, self._node.eventual
        if databases is not None and archive.eventual is not None:
            if not archive.eventual.copy or (entry := databases.settled_index()) is None:
                return
            self._eventual = EventualPoint(archive.eventual.copy, entry, databases.store.clock.now_ms)
        self._index, self._digest = index, None
        self._digester.start()

    def _compute_digest(self) -> tuple[int, list[BadValue]]:
        digest, bad = full_digest(self._node.machine)
        if self._node.eventual is not None and self._eventual is not None:
            digest ^= self._node.eventual.store.full_digest(self._eventual.time_ms)
        return digest, bad

    def _done(self, result: Result) -> None:
        if result.error:
            self._failed(result.error)
        else:
            self.tested_ms, self.error = result.tested_ms, ""
            self._node.log.info("restore test passed")

    def _failed(self, reason: str) -> None:
        self.error = reason
        self._retry_at = self._node.clock.monotonic() + min(RETRY_S, self._node.settings.restore_test_interval_s)
        self._node.log.error("restore test failed", reason=reason)
