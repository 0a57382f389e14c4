"""The leader's side of a snapshot transfer: sends a snapshot to followers that need compacted entries.

Each follower has its own transfer with a bounded window, so a slow follower delays no other. The file is read ahead
on another thread. It stays open even after newer snapshots replace it; otherwise a transfer that takes
longer than the snapshot interval would restart forever. The log retains the entries that follow the snapshot being sent
(:mod:`raftkv.consensus.snapshots.compaction`). A transfer that makes no progress for STALL_TIMEOUT_S is abandoned and
its file closed.

Messages may be lost, duplicated or delayed. Sending always resumes from the file and offset that the follower reports.

Any member also sends snapshots to replicas that request a state repair (:meth:`SnapshotSender.offer`).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from persistence.errors import SnapshotError
from persistence.snapshot_file import SnapshotInfo
from raftkv.consensus.background import BackgroundRunner
from raftkv.consensus.core import Core
from raftkv.consensus.replication import Replication
from raftkv.consensus.snapshots.read_ahead import ReadAheadFile
from raftkv.consensus.transport.messages import REPAIR_TERM, SnapshotAck, SnapshotChunk
from raftkv.replicator import SnapshotFile

CHUNK_BYTES: Final = 256 * 1024
WINDOW_CHUNKS: Final = 8
"""Chunks in flight to one follower."""
CHUNKS_AT_ONCE: Final = 2
"""Chunks sent per call. Each acknowledgement triggers this many more, until the window is full."""
STALL_TIMEOUT_S: Final = 60.0
"""A transfer that makes no progress for this long is abandoned."""
VERIFY_FAILURES_MAX: Final = 3
"""After this many verification failures at a follower, the file is assumed corrupt and a new snapshot is written."""


@dataclass(slots=True)
class _Sending:
    info: SnapshotInfo
    file: ReadAheadFile
    repairs: bool
    """Whether the transfer replaces the peer's untrusted state, rather than catching up a follower that is behind the
    leader's log.
    """
    acked: int = 0
    sent: int = 0
    verify_failures: int = 0
    last_ack: float = 0.0
    last_progress: float = 0.0


class SnapshotSender:
    """Runs one snapshot transfer per peer that needs one."""

    def __init__(
        self,
        core: Core,
        replication: Replication,
        newest: Callable[[], SnapshotInfo | None],
        open_file: Callable[[SnapshotInfo], SnapshotFile],
        write_another: Callable[[], None],
        background: BackgroundRunner,
    ) -> None:
        """``open_file`` opens a snapshot file, and may raise SnapshotError or OSError. ``write_another`` asks this node
        to write a new snapshot.
        """
        self._core = core
        self._replication = replication
        self._newest = newest
        self._open = open_file
        self._write_another = write_another
        self._background = background
        self._sending: dict[str, _Sending] = {}
        self.is_withholding = False
        """Whether snapshots are withheld from followers, because this node's state is known to be wrong."""

    @property
    def peers(self) -> tuple[str, ...]:
        """The peers with a transfer in progress."""
        return tuple(self._sending)

    @property
    def waits_for_disk(self) -> bool:
        """Whether a transfer waits for a read of its file. Only a tick notices when that has finished."""
        return any(sending.file.is_behind for sending in self._sending.values())

    def index(self, peer: str) -> int:
        """Return the last index of the snapshot that ``peer`` is receiving or would receive, or 0 if there is none."""
        sending = self._sending.get(peer)
        info = self._newest() if sending is None else sending.info
        return 0 if info is None else info.meta.index

    def send(self) -> None:
        """Send the next chunks to each peer that needs a snapshot."""
        needed: tuple[str, ...] = ()
        if self._core.is_leader and not (self.is_withholding or self._core.dispute):  # or the copy would serve
            needed = tuple(peer for peer, progress in self._replication.progress.items() if progress.needs_snapshot)
        for peer, sending in list(self._sending.items()):
            if not sending.repairs:
                if peer not in needed:
                    self._end(peer)
            elif peer in needed or self._core.state_invalid:
                # End the repair transfer: the peer must catch up first, or the local state is invalid.
                self._end(peer)
            else:
                self._send_to(peer)
        for peer in needed:
            self._send_to(peer)

    def offer(self, peer: str, index: int) -> bool:
        """Start sending a snapshot to ``peer``, which asked for one because its own state may be wrong. The snapshot
        must include log entry ``index``. Return False if this node has no such snapshot.
        """
        sending = self._sending.get(peer)
        if sending is not None:
            if not sending.repairs or sending.info.meta.index >= index:
                return True
            self._end(peer)
        return self.index(peer) >= index and self._begin(peer, repairs=True) is not None

    def _send_to(self, peer: str) -> None:
        sending = self._sending.get(peer) or self._begin(peer, repairs=False)
        if sending is None:
            return
        core, info = self._core, sending.info
        now = core.monotonic()
        if now - sending.last_progress > STALL_TIMEOUT_S:
            core.count("snapshots_given_up")
            self._end(peer)
            return
        total = info.size_bytes
        if self._replication.is_lost(peer, sending.sent - sending.acked, now - sending.last_ack):
            # A chunk or the final ack was lost. Resend at least the last byte, so that the follower reports its offset.
            sending.sent, sending.last_ack = min(sending.acked, total - 1), now
        for _ in range(CHUNKS_AT_ONCE):
            if sending.sent >= total or sending.sent - sending.acked >= WINDOW_CHUNKS * CHUNK_BYTES:
                return
            data = sending.file.read(CHUNK_BYTES, sending.sent)
            if data is None:
                return
            if not data:
                core.count("snapshots_unreadable")
                self._discard_suspect(peer, info)
                return
            meta = info.meta
            chunk = SnapshotChunk(self._term_of(sending), meta.index, meta.term, total, info.seal, sending.sent, data)
            if not core.wire.send(peer, chunk):
                return
            sending.sent += len(data)

    def _term_of(self, sending: _Sending) -> int:
        return REPAIR_TERM if sending.repairs else self._core.term

    def _begin(self, peer: str, *, repairs: bool) -> _Sending | None:
        core, info = self._core, self._newest()
        if info is None:
            return None
        try:
            file = ReadAheadFile(self._open(info), info.size_bytes, self._background)
        except (SnapshotError, OSError):
            core.count("snapshots_unreadable")
            self._write_another()
            return None
        now = core.monotonic()
        sending = self._sending[peer] = _Sending(info, file, repairs, last_ack=now, last_progress=now)
        core.count("snapshots_started")
        return sending

    def _end(self, peer: str) -> None:
        self._sending.pop(peer).file.close()

    def _discard_suspect(self, peer: str, info: SnapshotInfo) -> None:
        """Stop sending ``peer`` a snapshot file that seems corrupt. If that file is this node's newest snapshot, have
        this node write a new one.
        """
        self._end(peer)
        newest = self._newest()
        if newest is not None and newest.seal == info.seal:
            self._write_another()

    def on_ack(self, peer: str, message: SnapshotAck) -> None:
        """Continue the transfer from the acknowledged offset. Once the snapshot is installed, resume log
        replication.
        """
        core = self._core
        sending = self._sending.get(peer)
        if sending is None or message.term != self._term_of(sending):
            return
        progress = None
        if not sending.repairs:
            progress = self._replication.progress.get(peer)
            if not core.is_leader or progress is None:
                return
        info, offset = sending.info, message.offset
        if (message.index, message.seal) != (info.meta.index, info.seal) or offset > info.size_bytes:
            return
        sending.last_ack = core.monotonic()
        if message.installed:
            self._end(peer)
            if progress is not None:
                progress.needs_snapshot = False
                progress.restart(message.index + 1)
                if progress.next_index <= core.log.first_index:
                    progress.needs_snapshot = True  # the log was compacted meanwhile: the next snapshot follows
            return
        sending.verify_failures += message.damaged
        if sending.verify_failures >= VERIFY_FAILURES_MAX:
            core.count("snapshots_doubted")
            self._discard_suspect(peer, info)
            return
        # An ack of the complete file also counts as progress: the follower is loading it, which can be slow.
        if offset > sending.acked or offset == info.size_bytes:
            sending.last_progress = sending.last_ack
        # A lower offset means that the follower lost or discarded part of the file.
        sending.sent = offset if offset < sending.acked else max(sending.sent, offset)
        sending.acked = offset
        self._send_to(peer)
