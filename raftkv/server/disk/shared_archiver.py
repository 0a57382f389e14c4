"""Archives to a prefix that all members share. Only the leader writes, through a child process.

A follower learns from its leader how far the archive has come, and retains the entries after that in its log. So
whichever member leads next can continue without a gap.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from persistence.archive import WriterState
from persistence.backup import BackupHeader, ContentObserver
from persistence.entries import ArchivedEntry
from raftkv.backups.channel import (
    AddBase,
    AddEntries,
    BeginRun,
    Destination,
    Flush,
    OpenArchive,
    Read,
    Request,
    Result,
    Worker,
)
from raftkv.server.disk.archiver import Archiver


class _RemoteWriter:
    """Implements :class:`raftkv.server.disk.archiver.Writer` with the writer in a child process."""

    def __init__(self, destination: Destination) -> None:
        self._worker = Worker()
        self.state = WriterState()
        try:
            self._call(OpenArchive(destination))
        except BaseException:
            self.close()
            raise

    def begin_run(self, origin: BackupHeader | None, read: Callable[[int, int], bytes], _: ContentObserver, /) -> None:
        self._call(BeginRun(origin), read)

    def add_base(self, origin: BackupHeader, read: Callable[[int, int], bytes], _: ContentObserver, /) -> None:
        self._call(AddBase(origin), read)

    def add(self, entries: Iterable[ArchivedEntry]) -> None:
        self._call(AddEntries(list(entries)))

    def flush(self) -> int:
        return self._call(Flush()).written_bytes if self.state.buffered_bytes else 0

    def close(self) -> None:
        self._worker.close()

    def _call(self, request: Request, read: Callable[[int, int], bytes] = lambda _offset, _length: b"") -> Result:
        def answer(question: Read) -> None:
            self._worker.channel.send(read(question.offset, question.length))

        result = self._worker.call(request, answer)
        assert result.writer is not None
        self.state = result.writer
        return result


class SharedArchiver(Archiver):
    """An archiver that works only while :attr:`destination` names one."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.destination: Destination | None = None
        """Where this node is to write, or None unless it is the leader."""
        self._opened: Destination | None = None
        self._hand_over_at: int | None = None
        """The last entry to archive before the writer is closed."""

    def first_needed(self) -> int:
        return self._retain_from or max(1, self.state.index)

    def follow(self, run: int, index: int, base_index: int, error: str) -> None:
        """Adopt the state that the leader reports."""
        state = self.state
        if self._writer is None and not self._busy:
            state.error = error
            if run:  # otherwise the leader has yet to open the archive
                if index > state.index:
                    state.behind_since = None
                state.run, state.index, state.base_index = run, index, base_index

    def _step(self, now: float) -> None:
        view = self._view
        if self._writer is None or view is None:
            self._opened, self._hand_over_at = self.destination, None
            if self._opened is not None:
                self._submit(self._open)
        elif self._opened == self.destination and self._hand_over_at is None:
            super()._step(now)
        else:  # finish what this node has applied, in case no leader follows, as when the whole cluster stops
            if self._hand_over_at is None:
                self._hand_over_at = self._source.applied
            if view.added.index < self._hand_over_at and (entries := self._pending(view)):
                self._submit(lambda: self._add(entries))
            else:
                self._submit(self._flush if view.buffered_bytes else self._close)

    def _open(self) -> None:
        assert self._opened is not None
        self._writer = _RemoteWriter(self._opened)
