"""Writes a shared archive (:mod:`persistence.archive`), which one leader after another continues.

It needs no lock, because a former leader can only add files with the same committed entries. It resumes from the names
of the files, because it cannot read those that it has encrypted.

A base can take long to upload, or fail again and again. So a run begins with a small marker, and receives entries while
its first base is stored beside them. The marker tells such a run from one that has lost its base.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NoReturn, Protocol, TypeAlias

from persistence.archive import ArchiveWriter, LogPosition, Run, RunStart, WriterState, run_starts, shared_runs
from persistence.backup import PART_SUFFIX, BackupHeader, BackupInfo, ContentObserver, save_backup, snapshot_content
from persistence.backup import SUFFIX as BASE_SUFFIX
from persistence.directory import write_file
from persistence.entries import NO_CHAIN, EntriesHeader
from persistence.entries import SUFFIX as ENTRIES_SUFFIX
from persistence.errors import StorageError
from persistence.files import join
from persistence.markers import CONTENT, write_receipt
from persistence.storage import Storage

StampOf: TypeAlias = Callable[[Iterable[bytes]], int]
"""Returns the timestamp in a snapshot's content."""


class Guard(Protocol):
    """Keeps other histories out of the archive, by raising an error."""

    def reserve(self, last: LogPosition) -> None: ...
    def before_write(self, last: LogPosition) -> None: ...
    def after_write(self) -> None: ...
    def found_deleted(self, path: str) -> NoReturn: ...


def save_shared_base(
    storage: Storage,
    directory: str,
    origin: BackupHeader,
    read: Callable[[int, int], bytes],
    observer: ContentObserver,
    stamp_of: StampOf,
) -> BackupInfo:
    """Add a base backup. That of an entry which is archived or reserved needs no :class:`Guard`."""
    stamp_ms = stamp_of(snapshot_content(origin, read))
    path = join(directory, f"{origin.index:020d}-{origin.term}-{stamp_ms}-{origin.taken_ms}{BASE_SUFFIX}")
    info = save_backup(storage, directory, path, origin, read, observer)
    storage.confirm(path)  # retention deletes what precedes a base
    write_receipt(path, storage.unencrypted())
    return info


def entries_name(header: EntriesHeader) -> str:
    return f"{header.first:020d}-{header.last:020d}-{header.last_term}-{header.last_stamp_ms}{ENTRIES_SUFFIX}"


def remove_start(storage: Storage, directory: str, base: BackupInfo) -> None:
    """Remove the marker that a new base replaces, if there is one."""
    path = join(directory, RunStart(base.origin.index, base.origin.term, base.facts.stamp_ms).name)
    with suppress(StorageError, OSError):  # the keys of an archive need not allow deletion
        if storage.exists(path):
            storage.remove(path)


def _start_in(run: Run, starts: Sequence[RunStart]) -> RunStart | None:
    """Return the marker of a run that has no base."""
    return next((start for start in starts if run.entries[0].first - 1 <= start.after <= run.last), None)


class SharedArchiveWriter(ArchiveWriter):
    """A shared archive open for writing. Besides the errors of its base class, methods raise StorageError."""

    def __init__(
        self, path: str, cluster_id: str, storage: Storage, stamp_of: StampOf, names: Sequence[str], guard: Guard
    ) -> None:
        """Create or open the directory ``path``, whose files are ``names``."""
        super().__init__(path, cluster_id, storage, None)
        self._storage = storage
        self._stamp_of = stamp_of
        self._guard = guard
        self._needs_base_from = 0
        self._anchor = ""
        """The file from which a restore of the newest entry starts, as of the last listing."""
        storage.make_dir(path)
        for name in names:
            if name.endswith((BASE_SUFFIX + PART_SUFFIX, ENTRIES_SUFFIX + PART_SUFFIX)):
                storage.remove(join(path, name))
        starts = run_starts(names)
        for run in shared_runs(path, names)[-1:]:
            self.run = run.number
            for base in run.bases[-1:]:
                self.base_index, self.base_taken_ms = base.index, base.taken_ms
                self._set_position(LogPosition(base.index, base.term), base.stamp_ms or 0)
            for file in run.entries[-1:]:
                self._newest_file = file.path
                self._set_position(LogPosition(file.last, file.last_term), file.last_stamp_ms)
            if not run.first and (start := _start_in(run, starts)):
                self._needs_base_from = start.after
            elif not run.first:
                self.unusable = f"entries before {run.entries[0].first} are missing, and no base follows them"
        if starts and starts[-1].after > self.archived.index:
            self._enter_run(starts[-1])
        self._anchor = self._find_anchor(names)

    @property
    def state(self) -> WriterState:
        return replace(super().state, needs_base_from=self._needs_base_from)

    def begin_after(self, start: RunStart) -> None:
        """Start a new run. Unless it begins with entry 1, the caller adds its base with :func:`save_shared_base`."""
        self._check_empty()
        if start.after:
            self._guard.reserve(LogPosition(start.after, start.term))
            write_file(self.path, start.name, CONTENT, self._storage.unencrypted())
        self._enter_run(start)

    def _enter_run(self, start: RunStart) -> None:
        self.run += 1
        self.unusable, self._anchor, self._chain = "", "", NO_CHAIN
        self.base_index = self.base_taken_ms = 0
        self._needs_base_from = start.after
        self._set_position(LogPosition(start.after, start.term), start.stamp_ms)

    def require_run(self) -> None:
        """Tell the guard if the run was deleted, or has returned to an old copy. Further writes would restore nothing."""
        ends = filter(None, (self._anchor, self._newest_file))
        if self.archived.index and not (self._anchor and all(map(self._storage.exists, ends))):
            self._anchor = self._find_anchor(self._storage.names(self.path))  # pruning deletes those files too
            self._newest_file = ""
            if not self._anchor:
                self._guard.found_deleted(self.path)

    def _find_anchor(self, names: Sequence[str]) -> str:
        index, starts = self.archived.index, run_starts(names)
        start = next((start for start in starts if start.after == index), None)
        for run in shared_runs(self.path, names):
            if run.first and run.last >= index:
                return run.bases[-1].path if run.bases else run.entries[0].path
            if run.last >= index:
                start = start or _start_in(run, starts)
        return "" if start is None else join(self.path, start.name)

    def flush(self) -> int:
        if not self.buffered_bytes:
            return 0
        self._guard.before_write(self.added)
        self.require_run()
        written = super().flush()
        self._guard.after_write()
        return written

    def _save_base(
        self, origin: BackupHeader, read: Callable[[int, int], bytes], observer: ContentObserver
    ) -> BackupInfo:
        self._guard.before_write(LogPosition(origin.index, origin.term))
        info = save_shared_base(self._storage, self.path, origin, read, observer, self._stamp_of)
        self._guard.after_write()
        return info

    def _entries_name(self, header: EntriesHeader) -> str:
        return entries_name(header)

    @property
    def _directory(self) -> str:
        return self.path

    def _is_empty(self, _number: int) -> bool:
        return False
