"""Writes a shared archive (:mod:`persistence.archive`), which one leader after another continues.

It needs no lock, because a former leader can only add files with the same committed entries. It resumes from the names
of the files, because it cannot read those that it has encrypted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Protocol, TypeAlias

from persistence.archive import ArchiveWriter, LogPosition, shared_runs
from persistence.backup import PART_SUFFIX, BackupHeader, BackupInfo, ContentObserver, save_backup, snapshot_content
from persistence.backup import SUFFIX as BASE_SUFFIX
from persistence.entries import SUFFIX as ENTRIES_SUFFIX
from persistence.entries import EntriesHeader
from persistence.files import join
from persistence.markers import write_receipt
from persistence.storage import Storage

StampOf: TypeAlias = Callable[[Iterable[bytes]], int]
"""Returns the timestamp in a snapshot's content."""


class Guard(Protocol):
    """Keeps other histories out of the archive, by raising an error."""

    def before_write(self, last: LogPosition) -> None: ...
    def after_write(self) -> None: ...


def save_shared_base(
    storage: Storage,
    directory: str,
    origin: BackupHeader,
    read: Callable[[int, int], bytes],
    observer: ContentObserver,
    stamp_of: StampOf,
) -> BackupInfo:
    """Add a base backup. That of an entry which is already archived needs no :class:`Guard`."""
    stamp_ms = stamp_of(snapshot_content(origin, read))
    path = join(directory, f"{origin.index:020d}-{origin.term}-{stamp_ms}-{origin.taken_ms}{BASE_SUFFIX}")
    info = save_backup(storage, directory, path, origin, read, observer)
    storage.confirm(path)  # retention deletes what precedes a base
    write_receipt(path, storage.unencrypted())
    return info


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
        storage.make_dir(path)
        for name in names:
            if name.endswith((BASE_SUFFIX + PART_SUFFIX, ENTRIES_SUFFIX + PART_SUFFIX)):
                storage.remove(join(path, name))
        for run in shared_runs(path, names)[-1:]:
            self.run = run.number
            for base in run.bases[-1:]:
                self.base_index, self.base_taken_ms = base.index, base.taken_ms
                self._set_position(LogPosition(base.index, base.term), base.stamp_ms or 0)
            for file in run.entries[-1:]:
                self._set_position(LogPosition(file.last, file.last_term), file.last_stamp_ms)
            if not run.first:
                self.unusable = f"entries before {run.entries[0].first} are missing, and no base follows them"

    def flush(self) -> int:
        if not self.buffered_bytes:
            return 0
        self._guard.before_write(self.added)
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
        return f"{header.first:020d}-{header.last:020d}-{header.last_term}-{header.last_stamp_ms}{ENTRIES_SUFFIX}"

    @property
    def _directory(self) -> str:
        return self.path

    def _is_empty(self, _number: int) -> bool:
        return False
