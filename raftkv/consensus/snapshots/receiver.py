"""The follower's side of a snapshot transfer: receives the file and loads it alongside the live state.

The node's state does not change until the whole file is received, verified, loaded and durable. Another thread writes
the chunks to the file, and only written data is acknowledged, so a slow disk slows the sender. Ticks then verify and
decompress the file and build a second state from it, a few milliseconds at a time. Finally the file is renamed into
place, and the engine, log and state machine switch to it in one step. While the disk tier is behind, loading pauses and
the received data waits in the file.

A partial file survives link failures, leader changes and restarts. A transfer resumes only with the identical file:
every chunk and acknowledgement identifies it by its size and its *seal* (the checksums at the end of the file), and
cumulative chunk checksums verify it. An obsolete partial file is deleted.

A disk error ends the transfer but leaves the node running and unchanged. Retries back off exponentially, and a transfer
does not start if the disk has no space for the file.

State repair snapshots (:mod:`raftkv.consensus.repair.state_repair`) arrive the same way, from any member. A leader's snapshot
takes precedence over them.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Protocol

from persistence.errors import CorruptSnapshotError
from persistence.incoming import IncomingSnapshot
from persistence.reserve import is_disk_full
from persistence.snapshot_file import SnapshotInfo, snapshot_name
from raftkv.consensus.background import BackgroundRunner
from raftkv.consensus.core import Core
from raftkv.consensus.snapshots.write_behind import WriteBehind
from raftkv.consensus.transport.messages import REPAIR_TERM, SnapshotAck, SnapshotChunk
from raftkv.errors import InvariantError

SLICE_BYTES: Final = 64 * 1024
"""The bytes loaded per tick, which take a few milliseconds with the smallest keys."""
RELEASE_UNITS: Final = 64
"""How many hash slots of the old keyspace are freed per tick, after a received snapshot has replaced it."""
RETRY_S: Final = 1.0
RETRY_S_MAX: Final = 60.0
"""The backoff after a failed snapshot write doubles from RETRY_S up to this limit."""


class Staged(Protocol):
    """A second copy of the state, built from an incoming snapshot while the node keeps using its current state.

    Implemented by :class:`raftkv.machine.snapshot.StagedSnapshot`.
    """

    @property
    def uses_tier(self) -> bool: ...
    def offer(self, chunk: bytes) -> bool:
        """Take the next content. Return False if some of it is still buffered, as when the disk tier is behind."""
        ...

    @property
    def waits_for_disk(self) -> bool:
        """Whether the buffered content cannot be loaded at once, because the disk tier is behind."""
        ...

    def finish(self) -> None: ...
    def release(self, units: int) -> bool: ...


class Repair(Protocol):
    """The callbacks through which the snapshot receiver takes part in a repair.

    A repair replaces this replica's untrusted state with a snapshot from another member.
    """

    def wants(self, peer: str, index: int) -> bool:
        """Return whether this replica wants to replace its untrusted state with the snapshot that ``peer`` offers.
        ``index`` is the last entry that the snapshot covers.
        """
        ...

    def can_install(self, index: int) -> bool: ...
    def install(self, info: SnapshotInfo, staged: Staged) -> None: ...
    def try_next_source(self) -> None: ...


class _Transfer:
    """An incoming snapshot: its file, the state being built from it, and the sender and term."""

    def __init__(self, message: SnapshotChunk, incoming: IncomingSnapshot, writer: WriteBehind, staged: Staged) -> None:
        self.index, self.last_term = message.index, message.last_term
        self.total_bytes, self.seal = message.total_bytes, message.seal
        self.incoming = incoming
        self.writer = writer
        self.staged = staged
        self.peer, self.term = "", message.term
        self.syncing: Callable[[], bool] | None = None
        """Set while the complete file is being made durable."""
        self.is_durable = False
        self.is_stalled = False
        """Whether ``staged`` has yet to load some of the content that it was given."""

    @property
    def is_repair(self) -> bool:
        """Whether the snapshot was requested to replace this replica's untrusted state, rather than sent by the leader
        for catch-up.
        """
        return self.term == REPAIR_TERM

    def matches(self, message: SnapshotChunk) -> bool:
        """Return whether the chunk belongs to this transfer's file."""
        return (self.index, self.last_term, self.total_bytes, self.seal) == (
            message.index,
            message.last_term,
            message.total_bytes,
            message.seal,
        )


class SnapshotReceiver:
    """Receives at most one snapshot at a time: from the leader for catch-up, or from any member to replace this
    replica's untrusted state.
    """

    def __init__(
        self,
        core: Core,
        receive: Callable[[str, int, bytes], IncomingSnapshot],
        stage: Callable[[], Staged],
        install: Callable[[str, int, SnapshotInfo, Staged], None],
        background: BackgroundRunner,
    ) -> None:
        """``install(peer, term, info, staged)`` is called with a fully received snapshot. It replaces the node's state
        with the snapshot, or halts the node if that fails.
        """
        self._core = core
        self._receive = receive
        self._stage = stage
        self._install = install
        self._background = background
        self._transfer: _Transfer | None = None
        self._dropped: _Transfer | None = None
        """A transfer that has ended, but whose file is still being written to. The next one waits for it."""
        self._released: list[Staged] = []
        self._has_data_to_load = False
        self._pause_s = 0.0
        self._not_before = -1e9
        self._refused: tuple[int, int, int] | None = None
        """The index, term and size of the snapshot that could not be written."""
        self.failure: OSError | None = None
        """The disk error for a snapshot that this node still needs, or None."""
        self.on_end: Callable[[str, int, OSError | None], None] | None = None
        """Called with (file name, size, error) when a snapshot is installed or fails with a new kind of error."""
        self.before_publish: Callable[[int], None] = lambda _index: None
        """Called with a snapshot's last index before its file gets its final name. An OSError fails the transfer."""
        self.installed_total = 0
        self.repair: Repair | None = None

    @property
    def is_receiving(self) -> bool:
        """Whether a transfer is in progress."""
        return self._transfer is not None

    @property
    def is_complete(self) -> bool:
        """Whether all bytes of the snapshot have arrived, so that its sender is no longer needed."""
        return self._transfer is not None and self._transfer.incoming.offset == self._transfer.total_bytes

    @property
    def shortage(self) -> str:
        """An error message if the leader's snapshot cannot be received because the disk or the quota is full; otherwise
        empty.
        """
        if self.failure is None or self._refused is None or not is_disk_full(self.failure):
            return ""
        return f"a snapshot of {self._refused[2]} bytes from the leader: {self.failure.strerror}"

    @property
    def has_more_to_do(self) -> bool:
        """Whether the next tick should run immediately, because received snapshot data remains to be loaded or an old
        state remains to be freed.
        """
        waits = self._transfer is not None and self._transfer.staged.waits_for_disk
        return (self._has_data_to_load and not waits) or bool(self._released)

    # ------------------------------------------------------------ chunks
    def on_chunk(self, peer: str, message: SnapshotChunk) -> None:
        """Store and acknowledge a chunk. The caller has checked that ``peer`` is the leader of this term."""
        if not self._is_needed(message.index, message.last_term):
            self._not_needed(peer, message)
            return
        self._store_chunk(peer, message)

    def on_repair_chunk(self, peer: str, message: SnapshotChunk) -> None:
        """Handle a chunk of a snapshot sent to replace this replica's untrusted state. If the snapshot is not wanted,
        tell the sender to stop.
        """
        if self.repair is None or not self.repair.wants(peer, message.index):
            self._core.wire.send(peer, _installed(REPAIR_TERM, message.index, message.seal, message.total_bytes))
        elif self._transfer is None or self._transfer.is_repair:
            self._store_chunk(peer, message)

    def _store_chunk(self, peer: str, message: SnapshotChunk) -> None:
        transfer = self._transfer_of(message)
        if transfer is None:
            return
        transfer.peer, transfer.term = peer, message.term
        if not transfer.writer.add(message.offset, message.data):
            self._acknowledge(transfer)  # tells the sender where to go on
        try:
            transfer.writer.step()
        except OSError as error:
            self._abandon(message, error)
            return
        self._core.changed = True

    def _on_written(self, chunks: int) -> None:
        assert self._transfer is not None
        self._has_data_to_load = True
        for _ in range(chunks):  # the sender refills its window by a few chunks for each acknowledgement
            self._acknowledge(self._transfer)

    def _is_needed(self, index: int, last_term: int) -> bool:
        """Return whether to install a snapshot whose last entry has ``index`` and ``last_term``.

        That entry must be after the commit index and absent from the local log. Otherwise, installing the snapshot
        would replace newer entries.
        """
        return index > self._core.committed and self._core.log.term_at(index) != last_term

    def _not_needed(self, peer: str, message: SnapshotChunk) -> None:
        core = self._core
        core.count("snapshots_not_needed")
        if message.index > core.committed:
            core.deliver(peer, empty_append(message.term, message.index))
        core.wire.send(peer, _installed(message.term, message.index, message.seal, message.total_bytes))

    def _transfer_of(self, message: SnapshotChunk) -> _Transfer | None:
        """Return the snapshot transfer that this chunk belongs to, starting a new transfer if needed.

        Return None if a new transfer cannot start yet. The sender then retries.
        """
        transfer = self._transfer
        if transfer is not None:
            if transfer.matches(message):
                return transfer
            if transfer.syncing is not None:
                return None  # the current transfer's file is still being synced
            self._drop()
        if self._dropped is not None or self._core.monotonic() < self._not_before:
            return None
        name = snapshot_name(message.index, message.last_term)
        try:
            incoming = self._receive(name, message.total_bytes, message.seal)
        except OSError as error:
            self._abandon(message, error)
            return None
        if incoming.resumed_bytes:
            self._core.count("snapshots_resumed")
        writer = WriteBehind(incoming, self._background, self._on_written)
        self._transfer = _Transfer(message, incoming, writer, self._stage())
        return self._transfer

    def _acknowledge(self, transfer: _Transfer, *, damaged: bool = False) -> None:
        offset = transfer.incoming.offset
        ack = SnapshotAck(transfer.term, transfer.index, transfer.seal, offset, installed=False, damaged=damaged)
        self._core.wire.send(transfer.peer, ack)

    def _abandon(self, one: SnapshotChunk | _Transfer, error: OSError) -> None:
        """Abandon the transfer after a disk error and back off. The local state is unchanged, and the leader
        retries.
        """
        core, known = self._core, self.failure
        core.count("snapshots_not_written")
        core.counters["last_snapshot_errno"] = error.errno or 0
        # A transfer that never started cost nothing, so it is retried soon.
        self._pause_s = min(RETRY_S_MAX, 2 * self._pause_s or RETRY_S) if self._transfer is not None else RETRY_S
        self._not_before = core.monotonic() + self._pause_s
        self._drop()
        self._refused = (one.index, one.last_term, one.total_bytes)
        if known is None or known.errno != error.errno:  # report each kind of error once
            self.failure = error
            self._notify_end(one, error)

    def _notify_end(self, one: SnapshotChunk | _Transfer, error: OSError | None) -> None:
        if self.on_end is not None:
            self.on_end(snapshot_name(one.index, one.last_term), one.total_bytes, error)

    def _clear_failure(self) -> None:
        self.failure = self._refused = None
        self._pause_s, self._not_before = 0.0, -1e9

    def _drop(self) -> None:
        transfer, self._transfer = self._transfer, None
        self._has_data_to_load = False
        if transfer is not None:
            self._discard(transfer.staged)
            self._dropped = transfer
            self._delete_dropped(transfer)

    def _delete_dropped(self, transfer: _Transfer) -> None:
        """Delete the file of the dropped transfer, unless another thread still uses its descriptor."""
        with suppress(OSError):
            transfer.writer.collect()
        if transfer.writer.is_busy:
            return
        self._dropped = None
        try:
            transfer.incoming.abort()
        except OSError:
            self._core.count("snapshot_parts_left")  # the next transfer, or the next start, deletes it

    def _discard(self, staged: Staged) -> None:
        # The garbage collector would free it eventually, but does not know about the disk space that it holds.
        if staged.uses_tier:
            self._released.append(staged)

    # ------------------------------------------------------------ slices
    def tick(self, *, may_load: bool = True) -> None:
        """Do a few milliseconds of work: load more of the received snapshot, and free more of the state that a snapshot
        replaced.
        """
        if self._released and not self._released[0].release(RELEASE_UNITS):
            del self._released[0]
        if self._dropped is not None:
            self._delete_dropped(self._dropped)
        refused, transfer = self._refused, self._transfer
        if refused is not None and self.repair is None and not self._is_needed(refused[0], refused[1]):
            self._clear_failure()
        if transfer is None:
            return
        try:
            transfer.writer.step()
            if transfer.syncing is not None and transfer.syncing():
                transfer.syncing, transfer.is_durable = None, True
            if transfer.syncing is None and may_load:
                self._advance(transfer)
        except OSError as error:
            self._abandon(transfer, error)

    def _advance(self, transfer: _Transfer) -> None:
        core, repair = self._core, self.repair
        if transfer.is_repair:
            needed = repair is not None and repair.wants(transfer.peer, transfer.index)
        else:
            needed = self._is_needed(transfer.index, transfer.last_term)
        if not needed:
            self._drop()
        elif not transfer.is_durable:
            if self._has_data_to_load:
                self._load_slice(transfer)
        elif transfer.is_repair:
            if repair is not None and repair.can_install(transfer.index):
                self._finish(transfer)
        elif (core.term, core.engine.leader_id) == (transfer.term, transfer.peer):
            self._finish(transfer)
        # Otherwise wait: the next leader's first chunk shows whether it has the same file.

    def _load_slice(self, transfer: _Transfer) -> None:
        incoming, core = transfer.incoming, self._core
        if not incoming.is_rewritten:
            self._has_data_to_load = False
            return
        try:
            if not transfer.is_stalled:
                self._has_data_to_load = incoming.advance(transfer.staged.offer, SLICE_BYTES)
            transfer.is_stalled = not transfer.staged.offer(b"")
            if transfer.is_stalled:
                self._has_data_to_load = True
            elif incoming.is_complete and not transfer.writer.is_busy:
                self._has_data_to_load = False
                transfer.staged.finish()
                transfer.syncing = self._background(incoming.sync)
        except CorruptSnapshotError:
            core.count("snapshots_damaged")
            self._discard(transfer.staged)
            transfer.staged = self._stage()
            transfer.writer.rewind()
            self._has_data_to_load = True
            self._acknowledge(transfer, damaged=True)
        except InvariantError as error:
            self._has_data_to_load = False
            if transfer.is_repair and self.repair is not None:
                core.count("snapshots_damaged")
                self._drop()
                self.repair.try_next_source()
                return
            core.halt(f"snapshot {snapshot_name(transfer.index, transfer.last_term)} cannot be loaded: {error.message}")

    def _finish(self, transfer: _Transfer) -> None:
        core = self._core
        repair = self.repair if transfer.is_repair else None
        self.before_publish(transfer.index)
        info = transfer.incoming.publish(replacing=repair is not None)
        self._transfer = None
        if repair is None:
            self._install(transfer.peer, transfer.term, info, transfer.staged)
        else:
            repair.install(info, transfer.staged)
        self._released.append(transfer.staged)
        if not core.halted:
            self.installed_total += 1
            self._clear_failure()
            if repair is None:
                self._notify_end(transfer, None)
            message = _installed(transfer.term, transfer.index, transfer.seal, transfer.total_bytes)
            core.wire.send(transfer.peer, message)


def _installed(term: int, index: int, seal: bytes, offset: int) -> SnapshotAck:
    return SnapshotAck(term, index, seal, offset, installed=True, damaged=False)


def empty_append(term: int, commit: int) -> dict[str, Any]:
    """Build an AppendEntries in pysyncobj's format that carries a term and a commit index, but no entries."""
    return {"type": "append_entries", "term": term, "commit_index": commit}
