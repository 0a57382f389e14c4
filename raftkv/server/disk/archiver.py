"""Continuous archiving: copies committed log entries into an archive (:mod:`persistence.archive`).

The event loop reads slices of applied entries from the log, and a separate thread compresses, writes and syncs them.
Archive problems never stop the node: a failure is logged and retried, and a hung disk blocks only that thread. A
periodic base backup, and any base of a shared archive, has its own thread and retries, so it holds up no entries.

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
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, Protocol, TypeAlias

from msgspec import Struct

from persistence.archive import ArchiveWriter, WriterState, run_directory, save_base
from persistence.backup import BackupHeader
from persistence.directory import to_directory_error
from persistence.entries import ArchivedEntry
from persistence.errors import ArchiveError, PersistenceError
from persistence.files import Files, OsFiles
from raftkv import __version__
from raftkv.errors import RaftKVError
from raftkv.machine.batch import timestamp_of
from raftkv.machine.summary import StateSummary
from raftkv.offline.backup import Read
from raftkv.offline.repository import Progress
from raftkv.replicator import OpenSnapshot, ReadReady, Report
from raftkv.server.disk.log_search import REGULAR, Log, divergence, stamp_after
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
"""How long a stopping node waits for one step of archiving its last entries."""
STOP_TOTAL_S: Final = 15.0

SaveBase: TypeAlias = Callable[[BackupHeader, Read], object]


class ArchiveSource(Protocol):
    """The replica whose log and snapshots are archived."""

    @property
    def log(self) -> Log: ...
    @property
    def applied(self) -> int: ...
    @property
    def incarnation(self) -> str: ...
    @property
    def is_disputed(self) -> bool: ...
    def read_barrier(self, done: ReadReady) -> None: ...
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
    def add(self, entries: Iterable[ArchivedEntry]) -> None: ...
    def flush(self) -> int: ...
    def close(self) -> None: ...


class EventualProgress(Struct, frozen=True):
    """How far the eventual databases are archived (:class:`raftkv.offline.repository.CopyProgress`)."""

    copy: str = ""
    """The name of the copy that this node writes, once that reaches a time."""
    index: int = 0
    complete_ms: int = 0
    members: dict[str, int] = {}


@dataclass(slots=True)
class ArchiveState:
    """The archiver's status for INFO and metrics. Totals count from node start."""

    run: int = 0
    index: int = 0
    """The last index covered by a base backup, or by complete entries files that follow one or begin with entry 1."""
    base_index: int = 0
    behind_since: float | None = None
    """The monotonic time at which the oldest unarchived entry was written, or None if there is none."""
    error: str = ""
    """Why the last attempt failed, or empty if it succeeded."""
    failures: int = 0
    gaps: int = 0
    written_bytes: int = 0
    files: int = 0
    reached_ms: int = 0
    """On the node that writes, the time up to which the archive has the Raft log."""
    eventual: EventualProgress | None = None
    """None unless there are eventual databases to archive."""
    eventual_behind_since: float | None = None
    """Like :attr:`behind_since`, for the writes to them that this node has."""

    @property
    def complete_ms(self) -> int:
        """Like :attr:`reached_ms`, for all databases."""
        return self.reached_ms if self.eventual is None else min(self.reached_ms, self.eventual.complete_ms)

    def lag_s(self, now: float) -> float:
        """Return the age of the oldest unarchived write, or 0.0 if there is none."""
        return now - min(since for since in (now, self.behind_since, self.eventual_behind_since) if since is not None)


@dataclass(slots=True)
class _Retry:
    """The back-off of one kind of work."""

    error: str = ""
    at: float = 0.0
    delay_s: float = RETRY_S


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
        self._files = files or OsFiles()
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._writer: Writer | None = None  # owned by the thread while a job runs
        self._view: WriterState | None = None
        self._busy = self._snapshot_requested = self._is_confirming = False
        self._loss = ""
        self._is_verified = False
        """Whether the end of the open archive has been compared with the log."""
        self._is_current = False
        """Whether this node has caught up with a confirmed leader since the archive was opened."""
        self.complete = Progress()
        """The last entry of the cluster at some time."""
        self._wrote_at = 0.0
        self._retry, self._base_retry, self._eventual_retry = _Retry(), _Retry(), _Retry()
        self._saving: BackupHeader | None = None
        self._saved: BackupHeader | None = None
        """The base backup that is being written beside the entries, and the last one since the archive was opened."""
        self._first_base: OpenSnapshot | None = None
        """The snapshot that a run without a base waits for. A later one would leave its first entries useless."""
        self._stop_at: int | None = None
        """The last entry to archive, once the node is stopping."""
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

    # ------------------------------------------------------------ for the archiver of eventual databases
    @property
    def verified_path(self) -> str:
        """The archive that this node writes, once it is known to hold this cluster's history, or else empty."""
        return self._options.directory if self._is_verified and self.state.run else ""

    def report_eventual(self, error: Exception | None) -> None:
        if error is not None:
            self._back_off(self._eventual_retry, error)
        elif self._eventual_retry.error:
            self._succeeded(self._eventual_retry)

    # ------------------------------------------------------------ log retention
    def first_needed(self) -> int:
        """Return the first log index that the archiver still needs, so that compaction keeps it. Return 1, which keeps
        the whole log, until the archive's position is known.
        """
        return self._retain_from or max(1, self._written_index)

    @property
    def _lacks_base(self) -> bool:
        return self._is_verified and self._view is not None and self._view.needs_base_from > 0

    @property
    def _written_index(self) -> int:
        return self._view.archived.index if self._view is not None and self._lacks_base else self.state.index

    # ------------------------------------------------------------ steps, on the loop
    def step(self) -> None:
        """Start the next archiving job, if any. Never raises, because archiving must not stop the node."""
        now = self._clock.monotonic()
        if self.state.behind_since is None and self._source.applied > self.state.index:
            self.state.behind_since = now
        if self._busy or now < self._retry.at:
            return
        try:
            self._step(now)
        except Exception as error:  # noqa: BLE001 -- no archiving error may stop the node
            self._failed(error)

    def begin_again(self, loss: str) -> None:
        """Begin a new run, because the archive has lost files that its newest entries need."""
        if not self._lacks_base:
            self._loss = loss

    def _step(self, now: float) -> None:
        view = self._view
        if view is None or self._writer is None:
            self._is_verified = self._is_current = False
            self._saved = None  # it may have been deleted
            self._submit(self._open)
        elif view.incarnation != self._source.incarnation:
            self._settle_incarnation(view)
        elif self._is_verified or self._verify(view):
            if gap := self._gap_reason(view):
                self._begin_run(gap)
            else:
                self._continue_run(view, now)

    def _continue_run(self, view: WriterState, now: float) -> None:
        """Jobs that fall due with time go before copying entries, or they would never run on a busy node."""
        is_stopping = self._stop_at is not None
        buffered_since = self.state.behind_since or 0.0
        if self._source.is_disputed:  # its entries are right, but its snapshots may not be
            base_waits = False
        elif view.needs_base_from:
            base_waits, buffered_since = self._step_first_base(view, now), self._wrote_at
        else:
            base_waits = not is_stopping and self._step_base(view, now)
        is_old = now - buffered_since >= self._options.file_s
        if view.buffered_bytes and (is_old or base_waits):
            self._submit(self._flush)
        elif entries := self._collect(view):
            self._submit(lambda: self._add(entries))
        elif is_stopping:
            self._wind_up(view)
        elif not view.buffered_bytes:
            self._idle(view, now)

    def _wind_up(self, view: WriterState) -> None:
        if view.buffered_bytes:
            self._submit(self._flush)
        elif self._stop_at is None or not (self._saving and self._lacks_base):
            self._submit(self._close)

    def _idle(self, _view: WriterState, _now: float, /) -> None:
        self._succeeded(self._retry)

    def _verify(self, view: WriterState) -> bool:
        """Return whether the archive ends in this node's history. If it does not, start what is needed."""
        if view.archived.index <= self._source.applied:
            reason = divergence(self._source.log, view)
        elif self._is_current:
            reason = f"the archive has entry {view.archived.index}, but the log ends with {self._source.applied}"
        else:
            self.confirm()  # the node may only be catching up
            return False
        if reason:
            self._diverged(reason)
        else:
            self._is_verified = True
            self._publish(view)
        return not reason

    def _diverged(self, reason: str) -> None:
        self._begin_run(f"{reason}: the histories diverge")

    def confirm(self) -> None:
        """Find out from a leader with a quorum whether this node has every entry."""
        if not self._is_confirming:
            self._is_confirming = True
            self._source.read_barrier(self.confirmed)

    def confirmed(self, leader_ms: int, error: RaftKVError | None) -> None:
        """Take the result of a read barrier."""
        self._is_confirming = False
        if error is None:
            self._is_current = True
            if self._source.log.last_index == self._source.applied:  # a later entry may have an earlier timestamp
                self.complete = Progress(self._source.applied, leader_ms - 1)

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
            return "the archive has become empty; unless it was deleted, check that its file system is mounted"
        if self._loss:
            return self._loss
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

    def _last_to_archive(self) -> int:
        return min(self._source.applied, self._stop_at or self._source.applied)

    def _collect(self, view: WriterState) -> list[ArchivedEntry]:
        found: list[ArchivedEntry] = []
        size, stamp_ms, low = 0, view.stamp_ms, view.added.index + 1
        count, last = SLICE_ENTRIES, self._last_to_archive()
        while size < SLICE_BYTES and low <= last:
            read = self._source.log.entries(low, min(count, last + 1 - low))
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
        if self._view is not None and self._view.buffered_bytes:
            self._submit(self._flush)
            return
        if self._source.is_disputed:
            raise ArchiveError("a new run needs a base snapshot, and this replica's state is disputed")
        snapshot, log = self._source.open_snapshot(), self._source.log
        fits = log.first_index <= 1 if snapshot is None else log.term_at(snapshot.index) == snapshot.term
        if not fits:
            if snapshot is not None:
                snapshot.file.close()
            self._request_snapshot(self._retry)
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
        self._is_verified = True
        self._forget_bases()
        self._start_run(snapshot, reason if archived else "")

    def _start_run(self, snapshot: OpenSnapshot | None, _gap: str, /) -> None:
        self._submit(lambda: self._begin(snapshot), is_write=snapshot is not None)

    def _request_snapshot(self, retry: _Retry) -> None:
        if not self._snapshot_requested:
            self._snapshot_requested = True
            self._source.take_snapshot(partial(self._snapshot_taken, retry))

    def _snapshot_taken(self, retry: _Retry, _index: int, error: RaftKVError | None) -> None:
        self._snapshot_requested = False
        if error is not None:
            self._back_off(retry, error)

    def _start_afresh(self) -> None:
        self._retry, self._loss = _Retry(self.state.error), ""
        self._forget_bases()

    # ------------------------------------------------------------ base backups beside the entries
    def _step_first_base(self, view: WriterState, now: float) -> bool:
        """Start the base that a run lacks. Return whether it waits for the buffered entries."""
        if self._saving or now < self._base_retry.at:
            return False
        snapshot, self._first_base = self._first_base or self._source.open_snapshot(), None
        return self._start_base(view, snapshot, view.needs_base_from)

    def _step_base(self, view: WriterState, now: float) -> bool:
        """Start a base backup if one is due. Return whether it waits for the buffered entries.

        If the newest snapshot is too old, ask the node for a new one. If there is neither a base backup nor any
        snapshot yet, wait for the node to take one on its own.
        """
        if self._clock.wall_ms() - view.base_taken_ms < self._options.base_s * 1000:
            self._succeeded(self._base_retry)  # an upload that was reported as failed may have arrived
            return False
        if self._saving or now < self._base_retry.at or not view.base_index < view.added.index <= self._source.applied:
            return False
        snapshot = self._source.open_snapshot()
        if snapshot is None and not view.base_taken_ms:
            return False
        return self._start_base(view, snapshot, view.base_index + 1)

    def _start_base(self, view: WriterState, snapshot: OpenSnapshot | None, lowest: int) -> bool:
        if snapshot is not None:
            if lowest <= snapshot.index <= view.archived.index:
                self._saving = self._origin(snapshot)
                self._in_background(partial(self._save_base, self._base_saver(view), self._saving, snapshot))
                return False
            snapshot.file.close()
            if snapshot.index > view.archived.index:
                return snapshot.index <= view.added.index
        self._request_snapshot(self._base_retry)
        return False

    def _base_saver(self, view: WriterState, /) -> SaveBase:
        directory = run_directory(self._options.directory, view.run)
        return lambda origin, read: save_base(self._files, directory, origin, read, StateSummary())

    def _in_background(self, work: Callable[[], None]) -> None:
        threading.Thread(target=work, name="archiver-base", daemon=True).start()

    def _save_base(self, save: SaveBase, origin: BackupHeader, snapshot: OpenSnapshot) -> None:
        error: Exception | None = None
        try:
            save(origin, reader_of(snapshot))
            snapshot.file.close()
        except Exception as raised:  # noqa: BLE001 -- reported on the event loop
            error = raised
        with suppress(RuntimeError):  # the event loop is closed
            self._call_soon(partial(self._base_done, origin, snapshot, error))

    def _base_done(self, origin: BackupHeader, snapshot: OpenSnapshot, error: Exception | None) -> None:
        view = self._view if origin is self._saving else None
        if error is not None and view is not None and view.needs_base_from:
            self._first_base = snapshot
        elif error is not None:
            snapshot.file.close()
        if view is None:
            return
        self._saving = None
        if self._stopped is not None:
            self._stopped.set()
        if error is None:
            self._saved = origin
            self._set_view(view)
            self._succeeded(self._base_retry)
        else:
            self._back_off(self._base_retry, error)

    def _set_view(self, view: WriterState) -> None:
        """Take the writer's state, and add the base backup that was written beside it."""
        saved = self._saved
        if saved is not None and max(view.base_index, view.needs_base_from) <= saved.index <= view.archived.index:
            view = replace(view, base_index=saved.index, base_taken_ms=saved.taken_ms, needs_base_from=0)
        self._view = view
        if not view.needs_base_from:
            self._release_first_base()
        if self._is_verified:
            self._publish(view)

    def _release_first_base(self) -> None:
        if self._first_base is not None:
            self._first_base.file.close()
            self._first_base = None

    def _forget_bases(self) -> None:
        self._saving = self._saved = None
        self._base_retry = _Retry()
        self._release_first_base()

    # ------------------------------------------------------------ jobs, on the thread
    def _open(self) -> None:
        self._writer = ArchiveWriter.open(self._options.directory, cluster_id=self._cluster_id, files=self._files)

    def _record_incarnation(self, incarnation: str) -> None:
        assert isinstance(self._writer, ArchiveWriter)
        self._writer.record_incarnation(incarnation)

    def _begin(self, snapshot: OpenSnapshot | None) -> None:
        assert isinstance(self._writer, ArchiveWriter)
        if snapshot is None:
            self._writer.begin_run(None, lambda _at, _length: b"", StateSummary())
            return
        try:
            self._writer.begin_run(self._origin(snapshot), reader_of(snapshot), StateSummary())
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
    def _submit(self, job: Callable[[], None], *, is_write: bool = False) -> None:
        """``is_write`` says that the job proves the storage writable, although it adds no entries."""
        self._busy = True
        self._jobs.put(partial(self._run, job, is_write=is_write))

    def _work(self) -> None:
        with suppress(RuntimeError):  # the event loop is closed
            while (job := self._jobs.get()) is not None:
                job()

    def _run(self, job: Callable[[], None], *, is_write: bool) -> None:
        error, files = None, self.state.files
        try:
            job()
        except Exception as raised:  # noqa: BLE001 -- reported on the event loop
            error = raised
            if self._writer is not None:
                self._writer.close()
                self._writer = None
        view = None if self._writer is None else self._writer.state
        self._call_soon(partial(self._done, error, view, wrote=is_write or self.state.files > files))

    def _done(self, error: Exception | None, view: WriterState | None, *, wrote: bool) -> None:
        self._busy = False
        if self._stopped is not None:
            self._stopped.set()
        if error is not None:
            self._failed(error)
        if view is None:  # the writer was closed
            return
        if self._retain_from:  # a new run has begun
            self._loss = ""
        self._newest, self._retain_from = max(self._newest, view.archived.index), 0
        self._set_view(view)
        if wrote:
            self._wrote_at = self._clock.monotonic()
            self._succeeded(self._retry)
        if view.added.index < self._source.applied and self._stop_at is None:
            self.step()

    # ------------------------------------------------------------ status
    def _publish(self, view: WriterState) -> None:
        state = self.state
        state.run, state.base_index = view.run, view.base_index
        if view.needs_base_from:  # its entries do not count yet
            state.reached_ms = 0
            self._set_archived(min(state.index, view.needs_base_from - 1))
        else:
            state.reached_ms = self._reached_ms(view)
            self._set_archived(view.archived.index)

    def _reached_ms(self, view: WriterState) -> int:
        return view.archived_stamp_ms

    def _set_archived(self, index: int) -> None:
        state, applied = self.state, self._source.applied
        if index >= applied:
            state.behind_since = None
        elif index != state.index or not index:  # 0 is also the index before the archive has been read
            with suppress(PersistenceError, RaftKVError, OSError):  # the next step reports a log that cannot be read
                stamp_ms = stamp_after(self._source.log, index, applied)
                age_ms = 0 if stamp_ms is None else max(0, self._clock.wall_ms() - stamp_ms)
                since = self._clock.monotonic() - age_ms / 1000
                state.behind_since = since if index else min(since, state.behind_since or since)
        state.index = index

    def _succeeded(self, retry: _Retry) -> None:
        if retry.error:
            self._report.info("archiving has resumed", directory=self._options.directory)
        retry.error, retry.delay_s = "", RETRY_S
        self.state.error = self._retry.error or self._base_retry.error or self._eventual_retry.error

    def _failed(self, error: Exception) -> None:
        self._back_off(self._retry, error)
        self._retain_from = 0

    def _back_off(self, retry: _Retry, error: Exception) -> None:
        if isinstance(error, OSError):
            error = to_directory_error(error, self._options.directory, "archive")
        text = str(error) if isinstance(error, PersistenceError) else getattr(error, "message", repr(error))
        if text != retry.error or retry.delay_s >= RETRY_S_MAX:
            self._report.warning(
                "archive failed; the node keeps running and will retry",
                directory=self._options.directory,
                reason=text,
                retry_s=retry.delay_s,
            )
        retry.error, retry.at = text, self._clock.monotonic() + retry.delay_s
        retry.delay_s = min(2 * retry.delay_s, RETRY_S_MAX)
        self.state.failures += 1
        self.state.error = self._retry.error or self._base_retry.error or self._eventual_retry.error

    # ------------------------------------------------------------ shutdown
    async def stop(self) -> None:
        """Archive the remaining entries, even during a back-off, until an attempt fails or the time is up. Entries that
        were not archived stay in the Raft log for the node's next start.
        """
        self._stop_at, self._stopped = self._source.applied, asyncio.Event()
        try:
            async with asyncio.timeout(STOP_TOTAL_S):
                await self._finish_job(self._stopped)
                self._retry.at = self._base_retry.at = 0.0
                while self._writer is not None or self._has_entries_left():
                    self.step()
                    if self._busy:
                        await self._finish_job(self._stopped)
                    elif self._saving and self._lacks_base:
                        self._stopped.clear()
                        await self._stopped.wait()
                    else:
                        break
        except TimeoutError:
            self._report.warning("the archive's storage is not responding; unarchived entries remain in the log")
        self._busy = True  # no step may start another job
        self._jobs.put(None)
        self._forget_bases()

    def _has_entries_left(self) -> bool:
        return self._written_index < self._last_to_archive()

    async def _finish_job(self, finished: asyncio.Event) -> None:
        while self._busy:
            finished.clear()
            await asyncio.wait_for(finished.wait(), STOP_S)

    def _close(self) -> None:
        assert self._writer is not None
        self._writer.close()
        self._writer = None


def reader_of(snapshot: OpenSnapshot) -> Callable[[int, int], bytes]:
    return lambda offset, length: snapshot.file.pread(length, offset)
