"""Archives to a prefix that all members share. Only the leader writes, through a child process.

A follower learns from its leader how far the archive has come, and retains the entries after that in its log. So
whichever member leads next can continue without a gap.

While there is nothing to archive, the leader confirms that it has a quorum, and records the time in the storage.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import closing
from functools import partial
from math import inf
from typing import Any

from persistence.archive import RunStart, WriterState
from persistence.backup import BackupHeader, snapshot_content
from persistence.entries import ArchivedEntry
from persistence.files import join
from raftkv.backups.channel import (
    AddBase,
    AddEntries,
    BeginRun,
    Confirm,
    DeletedError,
    Destination,
    Flush,
    ForkError,
    OpenArchive,
    Request,
    Result,
    Worker,
)
from raftkv.machine.summary import StateSummary
from raftkv.offline.backup import Read
from raftkv.offline.repository import LOG, Progress
from raftkv.replicator import OpenSnapshot
from raftkv.server.disk.archiver import Archiver, EventualProgress, SaveBase, reader_of
from raftkv.server.disk.log_search import last_up_to_term


class _RemoteWriter:
    """Implements :class:`raftkv.server.disk.archiver.Writer` with the writer in a child process."""

    def __init__(self, worker: Worker, destination: Destination) -> None:
        self._worker = worker
        self.state = WriterState()
        try:
            self.call(OpenArchive(destination))
        except BaseException:
            self.close()
            raise

    def add(self, entries: Iterable[ArchivedEntry]) -> None:
        self.call(AddEntries(list(entries)))

    def flush(self) -> int:
        return self.call(Flush()).written_bytes if self.state.buffered_bytes else 0

    def close(self) -> None:
        self._worker.close()

    def call(self, request: Request) -> Result:
        result = self._worker.call(request, lambda _question: None)
        assert result.writer is not None
        self.state = result.writer
        return result


class SharedArchiver(Archiver):
    """An archiver that works only while :attr:`destination` names one."""

    def __init__(self, *args: Any, new_worker: Callable[[], Worker] = Worker, **options: Any) -> None:
        super().__init__(*args, **options)
        self.destination: Destination | None = None
        """Where this node is to write, or None unless it is the leader."""
        self.on_fork: Callable[[Destination, ForkError], Exception] = lambda _destination, error: error
        """Called when the destination turns out to hold another history. It returns the error to report."""
        self.on_loss: Callable[[], None] = lambda: None
        """Called when files that this node has seen in the destination turn out to be gone."""
        self._new_worker = new_worker
        self._opened: Destination | None = None
        self._compared: Destination | None = None
        self._hand_over_at: int | None = None
        """The last entry to archive before the writer is closed."""
        self._recorded = Progress()
        """What this node has last recorded in the storage."""

    @property
    def is_continuing(self) -> bool:
        """Whether the archive in :attr:`destination` has been found to hold this node's history."""
        return self.destination is not None and self._compared == self.destination

    @property
    def verified_path(self) -> str:
        return join(self.destination.folder, LOG) if self.destination and self.is_continuing and self.state.run else ""

    def _publish(self, view: WriterState) -> None:
        self._compared = self._opened
        if self._newest and (not view.run or view.unusable):
            self.on_loss()
        super()._publish(view)

    def follow(
        self, run: int, index: int, base_index: int, error: str, eventual: EventualProgress | None = None
    ) -> None:
        """Adopt the state that the leader reports."""
        state = self.state
        if self._writer is None and not self._busy:
            state.error = error
            if state.eventual is not None and eventual is not None:
                state.eventual = EventualProgress(members=eventual.members)
            if run:  # otherwise the leader has yet to open the archive
                state.run, state.base_index = run, base_index
                self._set_archived(index)

    def step(self) -> None:
        if not self._busy and self._opened != self.destination:
            self._retry.at = 0.0
            if self._writer is None:
                self._turn_to(self.destination)
        super().step()

    def _turn_to(self, destination: Destination | None) -> None:
        if destination is None or self._opened is None or destination.folder != self._opened.folder:
            self._newest = self.state.reached_ms = 0
        self._opened, self._hand_over_at, self._is_verified = destination, None, False
        self._recorded = Progress()
        self._start_afresh()

    def _step(self, now: float) -> None:
        view = self._view
        if self._writer is None or view is None:
            self._hand_over_at = None
            if self._opened is not None:
                super()._step(now)
        elif self._opened == self.destination and self._hand_over_at is None:
            super()._step(now)
        else:  # finish what this node has applied, in case no leader follows, as when the whole cluster stops
            if self._hand_over_at is None:
                self._hand_over_at = self._source.applied
            if self._is_verified and not self._gap_reason(view) and (entries := self._collect(view)):
                self._submit(lambda: self._add(entries))
            else:
                self._wind_up(view)

    def _start_run(self, snapshot: OpenSnapshot | None, gap: str, /) -> None:
        start, self._first_base = RunStart(0, 0, 0), snapshot
        if snapshot is not None:
            stamp_ms = StateSummary.stamp_of(snapshot_content(self._origin(snapshot), reader_of(snapshot)))
            start = RunStart(snapshot.index, snapshot.term, stamp_ms)
            self._base_retry.error = gap and f"a new base is being stored, because {gap}"
        self._submit(partial(self._begin_after, start), is_write=snapshot is not None)

    def _last_to_archive(self) -> int:
        last = min(super()._last_to_archive(), self._hand_over_at or self._source.applied)
        epochs = () if self._opened is None else self._opened.lineage.epochs
        return last_up_to_term(self._source.log, epochs[-1].term, last) if epochs else last

    def _has_entries_left(self) -> bool:
        return self._opened != self.destination or super()._has_entries_left()

    def _diverged(self, reason: str) -> None:
        assert self._opened is not None
        raise ForkError(f"{self._opened.folder} holds another history: {reason}", self._opened.lineage.fork_from())

    def _failed(self, error: Exception) -> None:
        if isinstance(error, ForkError):
            if self._opened is None or self._opened != self.destination or self._stop_at is not None:
                self._retry.at, self._retain_from = inf, 0  # the next leader has taken over
                return
            self._is_verified, self._compared = False, None
            error = self.on_fork(self._opened, error)
        elif isinstance(error, DeletedError):
            self.on_loss()
        super()._failed(error)

    def _idle(self, view: WriterState, now: float) -> None:
        assert self._opened is not None
        if not self._opened.lineage.epochs or self._has_no_file:
            super()._idle(view, now)
        elif self.complete.index == view.archived.index and self.complete != self._recorded:
            self._submit(self._record_progress, is_write=True)
        elif now >= self._wrote_at + self._options.file_s:
            self.confirm()

    @property
    def _has_no_file(self) -> bool:
        """Whether the run has only its marker. A record of progress would make its base look lost."""
        return self._view is not None and self._view.needs_base_from == self._view.archived.index > 0

    def _reached_ms(self, view: WriterState) -> int:
        return max(super()._reached_ms(view), self._recorded.complete_ms)

    def _base_saver(self, _view: WriterState, /) -> SaveBase:
        assert self._opened is not None
        return partial(self._upload_base, self._opened)

    # ------------------------------------------------------------ jobs, on the threads
    def _open(self) -> None:
        assert self._opened is not None
        self._writer = _RemoteWriter(self._new_worker(), self._opened)

    def _begin_after(self, start: RunStart) -> None:
        assert isinstance(self._writer, _RemoteWriter)
        self._writer.call(BeginRun(start))

    def _upload_base(self, destination: Destination, origin: BackupHeader, read: Read) -> None:
        with closing(self._new_worker()) as worker:
            worker.call(AddBase(destination, origin), lambda question: read(question.offset, question.length))

    def _record_progress(self) -> None:
        assert isinstance(self._writer, _RemoteWriter)
        complete, index = self.complete, self._writer.state.archived.index
        progress = complete if complete.index == index else Progress(index)
        self._writer.call(Confirm(progress))
        self._recorded = progress

    def _close(self) -> None:
        if self._is_verified and not self._has_no_file:
            self._record_progress()
        super()._close()
