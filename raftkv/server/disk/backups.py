"""Holds snapshots open while backup clients read them.

An open file stays readable after newer snapshots replace it, and uses disk space until it is released. Each held
snapshot belongs to a backup id rather than a connection, so a client can reconnect and continue.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftkv.errors import BusyError, CommandError
from raftkv.replicator import OpenSnapshot
from raftkv.server.runtime import Component

HELD_MAX: Final = 8
"""The maximum number of concurrent backups."""
IDLE_TIMEOUT_S: Final = 60.0
"""The idle time after which a held snapshot is released."""
PIECE_BYTES_MAX: Final = 1024 * 1024
"""The maximum size of one read."""


@dataclass(slots=True)
class BackupState:
    """The status of the cluster's scheduled backups, for INFO and metrics."""

    last_success_ms: int = 0
    """When the newest verified backup was finished, or 0 if none is known."""
    error: str = ""
    """Why the last attempt failed, or empty if it succeeded."""
    is_known: bool = False
    """Whether a leader has read ``last_success_ms`` from the storage, so that 0 means that there is no backup."""


@dataclass(slots=True)
class RestoreState:
    """What the backups and the archive can restore, for INFO and metrics. A time is 0 if none is known."""

    first_ms: int = 0
    last_ms: int = 0
    tested_ms: int = 0
    """When the restore test last passed, on every shard."""
    test_error: str = ""
    timeline: str = ""
    error: str = ""
    """Why the last listing or pruning failed, in which case the times may be out of date."""

    @property
    def first_s(self) -> int:
        """Rounded up, because nothing earlier can be restored."""
        return -(-self.first_ms // 1000)

    @property
    def last_s(self) -> int:
        return max(self.first_s, self.last_ms // 1000)


@dataclass(slots=True)
class _HeldSnapshot:
    snapshot: OpenSnapshot
    last_used: float
    readers: int = 0
    ended: bool = False
    eventual: OpenSnapshot | None = None

    def pread(self, length: int, offset: int) -> bytes:
        """Read from the concatenation of the main snapshot and the snapshot of eventual databases."""
        if self.eventual is not None and offset >= self.snapshot.size_bytes:
            return self.eventual.file.pread(length, offset - self.snapshot.size_bytes)
        return self.snapshot.file.pread(length, offset)

    def close(self) -> None:
        self.snapshot.file.close()
        if self.eventual is not None:
            self.eventual.file.close()


class Backups(Component):
    """The snapshots held open for running backups, by id. ``monotonic`` returns the time in seconds."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._held: dict[int, _HeldSnapshot] = {}
        self._last_id = 0
        self.writing = asyncio.Lock()
        """Held while a snapshot of eventual databases is written."""

    def __len__(self) -> int:
        return len(self._held)

    def hold(self, snapshot: OpenSnapshot, eventual: OpenSnapshot | None = None) -> int:
        """Keep a snapshot file open for a backup client to read, and return the new backup's id.

        If HELD_MAX backups are already in progress, close the snapshot and raise BusyError.
        """
        held = _HeldSnapshot(snapshot, self._monotonic(), eventual=eventual)
        if len(self._held) >= HELD_MAX:
            held.close()
            raise BusyError(f"{HELD_MAX} backups are being read from this node; wait until one is done")
        self._last_id += 1
        self._held[self._last_id] = held
        return self._last_id

    async def read(self, backup_id: int, offset: int, length: int) -> bytes:
        """Read up to ``length`` bytes (at most PIECE_BYTES_MAX) on a worker thread."""
        held = self._get(backup_id)
        held.last_used = self._monotonic()
        held.readers += 1
        try:
            return await asyncio.to_thread(held.pread, min(length, PIECE_BYTES_MAX), offset)
        except OSError as error:
            raise CommandError(f"the snapshot cannot be read: {error.strerror or error}; try another node") from error
        finally:
            held.readers -= 1
            held.last_used = self._monotonic()
            self._close_if_done(held)

    def end(self, backup_id: int) -> None:
        """Release a backup's snapshot."""
        held = self._get(backup_id)
        del self._held[backup_id]
        held.ended = True
        self._close_if_done(held)

    def step(self) -> None:
        """Release the snapshots that have been idle for IDLE_TIMEOUT_S."""
        if not self._held:
            return
        oldest = self._monotonic() - IDLE_TIMEOUT_S
        for backup_id in [
            backup_id for backup_id, held in self._held.items() if held.last_used < oldest and not held.readers
        ]:
            self.end(backup_id)

    def _get(self, backup_id: int) -> _HeldSnapshot:
        held = self._held.get(backup_id)
        if held is None:
            raise CommandError(
                f"no backup {backup_id} is being read: it was ended, it was idle for {IDLE_TIMEOUT_S:g} s, or the node "
                "restarted; start the backup again"
            )
        return held

    @staticmethod
    def _close_if_done(held: _HeldSnapshot) -> None:
        # Never close during a read: the descriptor could be reused for another file.
        if held.ended and not held.readers:
            held.close()
