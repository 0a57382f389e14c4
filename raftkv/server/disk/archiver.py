"""Continuous archiving: copies committed log entries into an archive (:mod:`persistence.archive`).

The event loop reads slices of applied entries from the log, and a separate thread compresses, writes and syncs them.
Archive problems never stop the node: a failure is logged and retried, and a hung disk blocks only that thread.

The log retains unarchived entries up to a limit. If the limit is exceeded or the log's history changes, the archive has
a **gap**, which is logged as an error. The archive then starts a new *run* (a gapless sequence of entries) with a fresh
base backup. After a failure or restart, archiving resumes from the last complete file.

An archive belongs to one incarnation of the cluster. Another incarnation writes nothing to it, not even a new run,
because a restore and pruning both prefer the newest run.
"""

from __future__ import annotations

import asyncio
import queue
import threading
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

from persistence.archive import ArchiveWriter, WriterState
from persistence.backup import BackupHeader, ContentObserver
from persistence.directory import to_directory_error
from persistence.entries import ArchivedEntry
from persistence.errors import ArchiveError, PersistenceError
from persistence.files import Files
from raftkv import __version__
from raftkv.errors import RaftKVError
from raftkv.machine.batch import timestamp_of
from raftkv.machine.summary import StateSummary
from raftkv.offline.backup import Read
from raftkv.replicator import OpenSnapshot, Report
from raftkv.server.runtime import Component
from raftkv.util.clock import Clock

SLICE_BYTES: Final = 4 * 1024 * 1024
"""The size of the log entries handed to the writer thread at once. The next batch waits until this one is
compressed.
"""
SLICE_ENTRIES: Final = 64
"""The number of entries read from the log at a time. Large entries are read singly."""
RETRY_S: Final = 1.0
RETRY_S_MAX: Final = 60.0
"""The limit of the retry delay, which doubles after each failure."""
STOP_S: Final = 5.0
"""How long a stopping node waits for its last archive file to be written."""
REGULAR: Final = 0
"""The first byte of a state machine entry. Only these entries have a timestamp."""


class Log(Protocol):
    """The node's log, accessed only from the event loop thread."""

    @property
    def first_index(self) -> int: ...
    def entries(self, low: int, count: int) -> Sequence[tuple[bytes, int, int]]: ...
    def term_at(self, index: int) -> int | None: ...


class ArchiveSource(Protocol):
    """The replica whose log and snapshots are archived."""

    @property
    def log(self) -> Log: ...
    @property
    def applied(self) -> int: ...
    @property
    def incarnation(self) -> str: ...
    def open_snapshot(self) -> OpenSnapshot | None: ...
    def take_snapshot(self, done: Callable[[int, RaftKVError | None], None]) -> None: ...


@dataclass(frozen=True, slots=True)
class ArchiverOptions:
    """The values of the ``archive_*`` settings."""

    directory: str
    file_bytes: int
    file_s: float
    base_s: float


class Writer(Protocol):
    """The part of :class:`ArchiveWriter` that every archive needs."""

    @property
    def state(self) -> WriterState: ...
    def begin_run(self, origin: BackupHeader | None, read: Read, observer: ContentObserver, /) -> None: ...
    def add_base(self, origin: BackupHeader, read: Read, observer: ContentObserver, /) -> object: ...
    def add(self, entries: Iterable[ArchivedEntry]) -> None: ...
    def flush(self) -> int: ...
    def close(self) -> None: ...


@dataclass(slots=True)
class ArchiveState:
    """The archiver's status for INFO and metrics. Totals count from node start."""

    run: int = 0
    index: int = 0
    """The last index covered by a complete entries file or base backup."""
    base_index: int = 0
    behind_since: float | None = None
    """The monotonic time at which the oldest unarchived entry was noticed, or None if there is none."""
    error: str = ""
    """Why the last attempt failed, or empty if it succeeded."""
    failures: int = 0
    gaps: int = 0
    written_bytes: int = 0
    files: int = 0

    def lag_s(self, now: float) -> float:
        """Return the age of the oldest unarchived entry, or 0.0 if there is none."""
        return 0.0 if self.behind_since is None else max(0.0, now - self.behind_since)


class Archiver(Component):
    """Archives a node's log in the background. The node calls :meth:`step` a few times per second."""

    def __init__(
        self,
        source: ArchiveSource,
        options: ArchiverOptions,
        *,
        cluster_id: str,
        node_id: str,
        clock: Clock,
        report: Report,
        call_soon_threadsafe: Callable[[Callable[[], None]], object],
        files: Files | None = None,
    ) -> None:
        self._source = source
        self._options = options
        self._cluster_id, self._node_id = cluster_id, node_id
        self._clock = clock
        self._report = report
        self._call_soon = call_soon_threadsafe
        self._files = files
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._writer: Writer | None = None  # owned by the thread while a job runs
        self._view: WriterState | None = None
        self._busy = self._stopping = self._snapshot_requested = False
        self._retry_at = 0.0
        self._retry_s = RETRY_S
        self._retain_from = 0
        """The first entry to retain for a base backup that is being written, or 0."""
        self._newest = 0
        """The highest log index that this process has seen in the archive. It is reset to 0 once a gap in the archive
        after that index has been reported.
        """
        self._stopped: asyncio.Event | None = None
        self.state = ArchiveState()
        self._thread = threading.Thread(target=self._work, name="archiver", daemon=True)
        self._thread.start()

    # ------------------------------------------------------------ log retention
    def first_needed(self) -> int:
        """Return the first log index that the archiver still needs, so that compaction keeps it. Return 1, which keeps
        the whole log, until the archive's position is known.
        """
        if self._retain_from:
            return self._retain_from
        return max(1, self._view.archived.index) if self._view is not None else 1

    # ------------------------------------------------------------ steps, on the loop
    def step(self) -> None:
        """Start the next archiving job, if any. Never raises, because archiving must not stop the node."""
        now = self._clock.monotonic()
        if self.state.behind_since is None and self._source.applied > self.state.index:
            self.state.behind_since = now
        if self._busy or self._stopping or now < self._retry_at:
            return
        try:
            self._step(now)
        except Exception as error:  # noqa: BLE001 -- no archiving error may stop the node
            self._failed(error)

    def _step(self, now: float) -> None:
        """Start the next archiving job. Jobs that fall due with time (taking a base backup, flushing buffered entries)
        go before copying new log entries. Otherwise they would never run on a busy node, which has new entries at every
        step.
        """
        view = self._view
        if view is None or self._writer is None:
            self._submit(self._open)
        elif view.incarnation != self._source.incarnation:
            self._settle_incarnation(view)
        elif gap := self._gap_reason(view):
            self._begin_run(gap)
        elif (base := self._due_base(view)) is not None:
            self._submit(lambda: self._add_base(base))
        elif view.buffered_bytes and now - (self.state.behind_since or 0.0) >= self._options.file_s:
            self._submit(self._flush)
        elif entries := self._collect(view):
            self._submit(lambda: self._add(entries))

    def _settle_incarnation(self, view: WriterState) -> None:
        """Record the node's incarnation in an archive that has none, or raise ArchiveError if it has another."""
        own = self._source.incarnation
        if not view.incarnation:
            self._submit(lambda: self._record_incarnation(own))
        elif own or self._source.applied > view.archived.index:  # otherwise the node may still learn the same ID
            raise ArchiveError(
                f"the archive belongs to incarnation {view.incarnation} of this cluster, and this node has "
                f"{own or 'none yet'}. If the cluster was founded again, the archive has its former data; keep it, and "
                "set another archive_dir"
            )

    def _gap_reason(self, view: WriterState) -> str:
        """Return why the next log entries cannot be appended to the archive, which then needs a new base backup. Return
        an empty string if they can.
        """
        at, log = view.added, self._source.log
        if not view.run and self._newest:
            return "the archive has become empty; check that its file system is mounted"
        if not view.run or view.unusable:
            return view.unusable or "nothing is archived yet"
        if at.index > self._source.applied:
            return ""  # the node is behind its own archive and is still catching up
        term = log.term_at(at.index)
        if term == at.term or (not at.index and log.first_index <= 1):
            return ""
        if term is None:
            return f"entries {at.index + 1} to {log.first_index - 1} left the log before they were archived"
        return f"entry {at.index} has term {term}, but was archived with term {at.term}: the histories diverge"

    def _pending(self, view: WriterState) -> list[ArchivedEntry]:
        """Return the next entries, or none if they cannot be appended."""
        is_own = view.incarnation == self._source.incarnation
        return self._collect(view) if is_own and not self._gap_reason(view) else []

    def _collect(self, view: WriterState) -> list[ArchivedEntry]:
        found: list[ArchivedEntry] = []
        size, stamp_ms, low = 0, view.stamp_ms, view.added.index + 1
        count = SLICE_ENTRIES
        while size < SLICE_BYTES and low <= self._source.applied:
            read = self._source.log.entries(low, min(count, self._source.applied + 1 - low))
            for payload, index, term in read:
                if payload[0] == REGULAR:
                    stamp_ms = max(stamp_ms, timestamp_of(payload))
                found.append(ArchivedEntry(index, term, stamp_ms, payload))
                size += len(payload)
            low += len(read)
            if size > SLICE_BYTES // SLICE_ENTRIES * len(found):
                count = 1
        return found

    def _begin_run(self, reason: str) -> None:
        snapshot, log = self._source.open_snapshot(), self._source.log
        fits = log.first_index <= 1 if snapshot is None else log.term_at(snapshot.index) == snapshot.term
        if not fits:
            if snapshot is not None:
                snapshot.file.close()
            self._request_snapshot()
            return
        view = self._view or WriterState()
        if archived := max(self._newest, view.archived.index):
            self.state.gaps += 1
            self._report.error(
                "ARCHIVE GAP: points between its runs cannot be restored",
                directory=self._options.directory,
                run=view.run,
                archived=archived,
                reason=reason,
            )
            self._newest = 0
        self._retain_from = 1 if snapshot is None else snapshot.index + 1
        self._submit(lambda: self._begin(snapshot))

    def _due_base(self, view: WriterState) -> OpenSnapshot | None:
        """Return the snapshot to archive as a base backup, or None if no base backup is due or no suitable snapshot
        exists yet.

        If a base backup is due and the newest snapshot is too old, ask the node for a new one. If there is neither a
        base backup nor any snapshot yet, wait for the node to take one on its own.
        """
        if self._clock.wall_ms() - view.base_taken_ms < self._options.base_s * 1000:
            return None
        if not view.base_index < view.added.index <= self._source.applied:
            return None
        snapshot = self._source.open_snapshot()
        if snapshot is not None:
            if view.base_index < snapshot.index <= view.added.index:
                return snapshot
            snapshot.file.close()
            if snapshot.index > view.added.index:
                return None  # archive the entries up to the snapshot first
        if view.base_taken_ms or snapshot is not None:
            self._request_snapshot()
        return None

    def _request_snapshot(self) -> None:
        if not self._snapshot_requested:
            self._snapshot_requested = True
            self._source.take_snapshot(self._snapshot_taken)

    def _snapshot_taken(self, _index: int, error: RaftKVError | None) -> None:
        self._snapshot_requested = False
        if error is not None:
            self._failed(error)

    # ------------------------------------------------------------ jobs, on the thread
    def _open(self) -> None:
        self._writer = ArchiveWriter.open(self._options.directory, cluster_id=self._cluster_id, files=self._files)

    def _record_incarnation(self, incarnation: str) -> None:
        assert isinstance(self._writer, ArchiveWriter)
        self._writer.record_incarnation(incarnation)

    def _begin(self, snapshot: OpenSnapshot | None) -> None:
        assert self._writer is not None
        if snapshot is None:
            self._writer.begin_run(None, lambda _at, _length: b"", StateSummary())
            return
        try:
            self._writer.begin_run(self._origin(snapshot), _reader(snapshot), StateSummary())
        finally:
            snapshot.file.close()

    def _add(self, entries: Sequence[ArchivedEntry]) -> None:
        assert self._writer is not None
        self._writer.add(entries)
        if self._writer.state.buffered_bytes >= self._options.file_bytes:
            self._flush()

    def _flush(self) -> None:
        assert self._writer is not None
        written = self._writer.flush()
        self.state.written_bytes += written
        self.state.files += bool(written)

    def _add_base(self, snapshot: OpenSnapshot) -> None:
        assert self._writer is not None
        try:
            self._flush()
            self._writer.add_base(self._origin(snapshot), _reader(snapshot), StateSummary())
        finally:
            snapshot.file.close()

    def _origin(self, snapshot: OpenSnapshot) -> BackupHeader:
        return BackupHeader(
            self._cluster_id,
            self._node_id,
            snapshot.index,
            snapshot.term,
            snapshot.size_bytes,
            self._clock.wall_ms(),
            f"raftkv {__version__}",
        )

    # ------------------------------------------------------------ to the thread and back
    def _submit(self, job: Callable[[], None]) -> None:
        self._busy = True
        self._jobs.put(job)

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            error: Exception | None = None
            try:
                job()
            except Exception as raised:  # noqa: BLE001 -- reported on the event loop
                error = raised
                if self._writer is not None:
                    self._writer.close()
                    self._writer = None
            try:
                self._call_soon(partial(self._done, error, None if self._writer is None else self._writer.state))
            except RuntimeError:
                return  # the event loop is closed

    def _done(self, error: Exception | None, view: WriterState | None) -> None:
        self._busy = False
        if self._stopped is not None:
            self._stopped.set()
        if error is not None:
            self._failed(error)
            return
        if view is None:  # the writer was closed
            return
        self._view, self._retain_from = view, 0
        self._newest = max(self._newest, view.archived.index)
        state = self.state
        caught_up = view.archived.index >= self._source.applied
        wrote = view.archived.index > state.index or view.run != state.run or view.base_index != state.base_index
        if wrote:
            state.behind_since = None if caught_up else self._clock.monotonic()
        if wrote or caught_up:
            self._clear_error()
        state.run, state.index, state.base_index = view.run, view.archived.index, view.base_index
        if view.added.index < self._source.applied:
            self.step()

    def _clear_error(self) -> None:
        """Clear the error state after a successful write, or when there is nothing to write."""
        if self.state.error:
            self._report.info("archiving has resumed", directory=self._options.directory)
        self.state.error = ""
        self._retry_s = RETRY_S

    def _failed(self, error: Exception) -> None:
        if isinstance(error, OSError):
            error = to_directory_error(error, self._options.directory, "archive")
        text = str(error) if isinstance(error, PersistenceError) else getattr(error, "message", repr(error))
        state = self.state
        state.failures += 1
        if text != state.error or self._retry_s >= RETRY_S_MAX:
            self._report.warning(
                "archive failed; the node keeps running and will retry",
                directory=self._options.directory,
                reason=text,
                retry_s=self._retry_s,
            )
        state.error = text
        self._retry_at = self._clock.monotonic() + self._retry_s
        self._retry_s = min(2 * self._retry_s, RETRY_S_MAX)
        self._retain_from = 0

    # ------------------------------------------------------------ shutdown
    async def stop(self) -> None:
        """Write the buffered entries to the archive and stop, waiting at most STOP_S seconds. Entries that were not
        archived stay in the Raft log for the node's next start.
        """
        self._stopping = True
        self._stopped = asyncio.Event()
        try:
            async with asyncio.timeout(STOP_S):
                if self._busy:
                    await self._stopped.wait()
                if self._writer is not None and self._view is not None:
                    self._stopped.clear()
                    self._submit(partial(self._close, self._pending(self._view)))
                    await self._stopped.wait()
        except TimeoutError:
            self._report.warning("the archive's storage is not responding; unarchived entries remain in the log")
        self._jobs.put(None)

    def _close(self, entries: Sequence[ArchivedEntry] = ()) -> None:
        assert self._writer is not None
        if entries:
            self._add(entries)
        self._flush()
        self._writer.close()
        self._writer = None


def _reader(snapshot: OpenSnapshot) -> Callable[[int, int], bytes]:
    return lambda offset, length: snapshot.file.pread(length, offset)
