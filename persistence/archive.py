"""The log archive: committed entries copied into files that are each written atomically.

::

    DIR/lock                             flock'ed by the writer
    DIR/incarnation                      the incarnation ID of the cluster that may write here, once it has one
    DIR/<run>/<index>-<term>.backup      a base backup: the state after that entry (persistence.backup)
    DIR/<run>/<first>-<last>.entries     log entries (persistence.entries)
    DIR/<run>/*.part                     incomplete; deleted when the archive is next opened for writing

A **run** is a gapless sequence of entries plus the base backups within it. Runs are numbered from 00000001. A run
starts with a base backup or with entry 1. A new run starts when the sequence cannot continue: entries were compacted
before they were archived, or the log's history changed. Any point from a run's first base backup (or from entry 1)
onwards can be restored. Points between two runs cannot.

By Raft's log matching property, (index, term) identifies an entry and all of its predecessors within one cluster. A
file therefore follows another if its previous term equals the term of the preceding entry. A chain of digests also
detects replaced files, and the cluster id detects files from another cluster. A cluster that was founded again has the
same id and may repeat the same terms, so a writer must also compare its incarnation ID. Disks that have returned to
a snapshot repeat both, so it compares the hash and the timestamp of the last entry too.

The members of a Raft group can also write a **shared archive** in turn (:mod:`persistence.shared_archive`)::

    DIR/<index>-<term>-<timestamp>-<time taken>.backup
    DIR/<first>-<last>-<last term>-<last timestamp>.entries
    DIR/end-<term>-<index>.json          that term ends with that entry; a file that goes further is ignored
    DIR/start-<index>-<term>-<timestamp>.json    a run was begun after that entry, whose base has not been stored

Its writers ensure that every other file is a part of the same committed history, whoever wrote it and however late.
Files may therefore overlap, their chain of digests is not checked, and the runs follow from the names.

Every file is written under a temporary name, synced and renamed. A crash loses at most the entries that were not
flushed, and the node's log still has those. After any failure the writer must be reopened.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final, NamedTuple, Self

from persistence.backup import PART_SUFFIX, Backup, BackupHeader, BackupInfo, ContentObserver, save_backup
from persistence.backup import SUFFIX as BASE_SUFFIX
from persistence.directory import directory_errors, write_file
from persistence.entries import NO_CHAIN, ArchivedEntry, EntriesHeader, EntriesWriter, read_entries, read_header
from persistence.entries import SUFFIX as ENTRIES_SUFFIX
from persistence.errors import ArchiveError, CorruptionError
from persistence.files import FileLock, Files, OsFiles, join, read_file

LOCK: Final = "lock"
INCARNATION: Final = "incarnation"
_RUN = re.compile(r"\d{8}", re.ASCII)
_BASE = re.compile(r"(\d{20})-(\d{20})" + re.escape(BASE_SUFFIX), re.ASCII)
_ENTRIES = re.compile(r"(\d{20})-(\d{20})" + re.escape(ENTRIES_SUFFIX), re.ASCII)
_TERM_END = re.compile(r"end-(\d{1,20})-(\d{1,20})\.json", re.ASCII)
_RUN_START = re.compile(r"start-(\d{1,20})-(\d{1,20})-(\d{1,20})\.json", re.ASCII)
_SHARED = re.compile(rf"(\d{{20}})-(\d{{1,20}})-(\d{{1,20}})-(\d{{1,20}})(\{BASE_SUFFIX}|\{ENTRIES_SUFFIX})", re.ASCII)


@dataclass(frozen=True, slots=True)
class LogPosition:
    """A log position as (index, term). (0, 0) is the position before the first entry."""

    index: int
    term: int


# ------------------------------------------------------------------ reading
@dataclass(frozen=True, slots=True)
class BaseFile:
    """A base backup, as described by its file name."""

    path: str
    index: int
    term: int
    stamp_ms: int | None = None
    """Only a shared archive has this and the next field in its names."""
    taken_ms: int = 0


class EntriesFile(NamedTuple):
    """An entries file, as described by its file name."""

    path: str
    first: int
    last: int
    last_term: int = 0
    """Only a shared archive has this and the next field in its names."""
    last_stamp_ms: int = 0


@dataclass(frozen=True, slots=True)
class Run:
    """The files of one run (a gapless sequence of archived entries and its base backups), in index order.

    The fields come from the file names alone.
    """

    number: int
    path: str
    bases: tuple[BaseFile, ...]
    entries: tuple[EntriesFile, ...]
    redundant: tuple[EntriesFile, ...] = ()
    """The files of a shared archive whose entries are all in other files."""

    @property
    def first(self) -> int:
        """The earliest index that can be restored; 0 when there is none."""
        if self.entries and self.entries[0].first == 1:
            return 1
        return self.bases[0].index if self.bases else 0

    @property
    def last(self) -> int:
        """The latest archived index. Gaps between files are not detected here."""
        return max([file.last for file in self.entries[-1:]] + [file.index for file in self.bases[-1:]], default=0)


def runs(path: str, files: Files) -> list[Run]:
    """Return an archive's runs (gapless sequences of log entries with their base backups), oldest first.

    Raises ArchiveError if the directory does not exist.
    """
    if not files.exists(path):
        raise ArchiveError(f"there is no archive {path}")
    names = files.listdir(path)
    return [_run(path, name, files) for name in names if _RUN.fullmatch(name)] or shared_runs(path, names)


def term_end_name(last: LogPosition) -> str:
    """Return the name of the file in a shared archive which says that ``last`` is the last entry of its term."""
    return f"end-{last.term}-{last.index}.json"


class RunStart(NamedTuple):
    """The entry after which a run of a shared archive was begun, before its base was stored."""

    after: int
    term: int
    stamp_ms: int

    @property
    def name(self) -> str:
        return f"start-{self.after}-{self.term}-{self.stamp_ms}.json"


def run_starts(names: Iterable[str]) -> list[RunStart]:
    """Return the starts that are marked among the files ``names``, oldest first."""
    return sorted(RunStart(*map(int, match.groups())) for match in filter(None, map(_RUN_START.fullmatch, names)))


def shared_runs(path: str, names: Iterable[str]) -> list[Run]:
    """Return the runs of the shared archive whose files are ``names``, oldest first."""
    found: list[tuple[int, int, BaseFile | EntriesFile]] = []
    names = list(names)
    ends = {int(match[1]): int(match[2]) for match in filter(None, map(_TERM_END.fullmatch, names))}
    for match in filter(None, map(_SHARED.fullmatch, names)):
        first, second, third, fourth = map(int, match.groups()[:4])
        last, term = (first, second) if match[5] == BASE_SUFFIX else (second, third)
        if last > ends.get(term, last):
            continue
        if match[5] == BASE_SUFFIX:
            found.append((first, first, BaseFile(join(path, match[0]), first, second, third, fourth)))
        else:  # it continues from the state before its first entry
            found.append((first - 1, second, EntriesFile(join(path, match[0]), first, second, third, fourth)))
    groups: list[tuple[list[BaseFile], list[EntriesFile], list[EntriesFile]]] = []
    reached = -1
    for start, end, file in sorted(found, key=lambda item: (item[0], -item[1], item[2].path)):
        if start > reached:
            groups.append(([], [], []))
        bases, entries, redundant = groups[-1]
        if isinstance(file, BaseFile):
            bases.append(file)
        else:
            (entries if end > reached else redundant).append(file)
        reached = max(reached, end)
    return [
        Run(number, path, tuple(bases), tuple(entries), tuple(redundant))
        for number, (bases, entries, redundant) in enumerate(groups, 1)
    ]


def _run(path: str, name: str, files: Files) -> Run:
    directory = join(path, name)
    bases, entries = [], []
    for file in files.listdir(directory):
        if match := _BASE.fullmatch(file):
            bases.append(BaseFile(join(directory, file), int(match[1]), int(match[2])))
        elif match := _ENTRIES.fullmatch(file):
            entries.append(EntriesFile(join(directory, file), int(match[1]), int(match[2])))
    return Run(int(name), directory, tuple(bases), tuple(entries))


def header_of(files: Files, path: str) -> EntriesHeader:
    """Read the header of an entries file. Raises CorruptArchiveError, OSError."""
    with closing(files.open_read(path)) as file:
        return read_header(file)


def base_info(files: Files, path: str) -> BackupInfo:
    """Read the header and trailer of a base backup. Raises CorruptBackupError, CorruptSnapshotError, OSError."""
    with closing(files.open_read(path)) as file:
        return Backup(file).info


def entries_after(files: Files, run: Run, start: LogPosition, cluster_id: str) -> Iterator[ArchivedEntry]:
    """Yield the entries of ``run`` after ``start``, verifying that they are contiguous.

    Raises ArchiveError for a gap or for files from another cluster or history, and CorruptArchiveError for corruption.
    """
    at, before = start, None
    for entries_file in run.entries:
        if entries_file.last <= start.index:
            continue
        header = header_of(files, entries_file.path)
        if header.cluster_id != cluster_id:
            raise ArchiveError(f"{entries_file.path} belongs to cluster {header.cluster_id!r}, not {cluster_id!r}")
        if header.first > at.index + 1:
            raise ArchiveError(
                f"entries {at.index + 1} to {header.first - 1} are missing: {entries_file.path} comes next"
            )
        if header.first == at.index + 1 and header.previous_term != at.term:
            raise ArchiveError(
                f"{entries_file.path} expects entry {at.index} to have term {header.previous_term}, but it has term {at.term}: "
                "the histories diverge"
            )
        if before is not None and header.chain != before.digest and not entries_file.last_term:
            raise ArchiveError(
                f"{entries_file.path} does not continue the file with entries {before.first} to {before.last}: a file "
                "was replaced"
            )
        before = header
        with closing(files.open_read(entries_file.path)) as file:
            for entry in read_entries(file):
                if entry.index > at.index:
                    at = LogPosition(entry.index, entry.term)
                    yield entry
                elif entry.index == start.index and entry.term != start.term:
                    raise ArchiveError(
                        f"entry {entry.index} in {entries_file.path} has term {entry.term}, not {start.term}: the histories diverge"
                    )


# ------------------------------------------------------------------ writing
START_POSITION: Final = LogPosition(0, 0)


@dataclass(frozen=True, slots=True)
class WriterState:
    """A copy of an :class:`ArchiveWriter`'s attributes, for another thread or process."""

    run: int = 0
    archived: LogPosition = START_POSITION
    added: LogPosition = START_POSITION
    stamp_ms: int = 0
    buffered_bytes: int = 0
    base_index: int = 0
    base_taken_ms: int = 0
    unusable: str = ""
    incarnation: str = ""
    digest: bytes = b""
    archived_stamp_ms: int = 0
    needs_base_from: int = 0
    """Unless it is 0, the run cannot be restored until it has a base of this entry or a later one."""


def payload_digest(payload: bytes) -> bytes:
    return blake2b(payload, digest_size=16).digest()


def run_directory(path: str, number: int) -> str:
    return join(path, f"{number:08d}")


def save_base(
    files: Files, directory: str, origin: BackupHeader, read: Callable[[int, int], bytes], observer: ContentObserver
) -> BackupInfo:
    """Add a base backup to the directory of a run, even while its writer adds entries. See :func:`save_backup`."""
    path = join(directory, f"{origin.index:020d}-{origin.term:020d}{BASE_SUFFIX}")
    return save_backup(files, directory, path, origin, read, observer)


class ArchiveWriter:
    """An archive open for writing. Not thread-safe. After any failure it must be reopened."""

    def __init__(self, path: str, cluster_id: str, files: Files, lock: FileLock | None) -> None:
        """Use :meth:`open`."""
        self.path = path
        self.cluster_id = cluster_id
        self.run = 0
        """The number of the run (gapless sequence of archived entries) being written, or 0 if there is none."""
        self.archived = LogPosition(0, 0)
        """The position of the last entry flushed to the archive, or of the starting base backup if no entry follows it
        yet.
        """
        self.added = LogPosition(0, 0)
        """The last entry added, flushed or not."""
        self.timestamp_ms = 0
        """The timestamp of ``added``."""
        self.base_index = 0
        """The index of the newest base backup, or 0 if there is none."""
        self.base_taken_ms = 0
        """The time at which the newest base backup was started."""
        self.unusable = ""
        """The reason why entries cannot be appended to the archive's newest run of entries, or empty if they can."""
        self.incarnation = ""
        """The ID that :meth:`record_incarnation` has stored, or empty if there is none."""
        self.digest = b""
        """The :func:`payload_digest` of the entry ``archived``, if it was read when the archive was opened."""
        self.archived_stamp_ms = 0
        self._newest_file = ""
        self._chain = NO_CHAIN
        self._files = files
        self._lock = lock
        self._writer: EntriesWriter | None = None

    @classmethod
    def open(cls, path: str, *, cluster_id: str, files: Files | None = None) -> ArchiveWriter:
        """Create or open the archive and lock it. The writer's ``archived`` attribute then holds the log position after
        which archiving continues.

        Raises ArchiveError if the archive belongs to another cluster, DirectoryLockedError, or DirectoryError for OS
        errors.
        """
        files = files or OsFiles()
        with directory_errors(path, "archive"):
            files.make_dir(path)
            lock = files.lock(join(path, LOCK), str(os.getpid()).encode())
        writer = cls(path, cluster_id, files, lock)
        with directory_errors(path, "archive", undo=writer.close):
            writer._resume()
        return writer

    def _resume(self) -> None:
        if self._files.exists(path := join(self.path, INCARNATION)):
            self.incarnation = read_file(path, self._files).decode(errors="replace").strip()
        found = runs(self.path, self._files)
        for run in found:
            for name in self._files.listdir(run.path):
                if name.endswith(PART_SUFFIX):
                    self._files.unlink(join(run.path, name))
        if not found:
            return
        newest = found[-1]
        self._files.fsync_dir(newest.path)  # a rename may have been seen before it was durable
        self.run = newest.number
        try:
            self._resume_bases(newest)
            self._resume_entries(newest)
        except CorruptionError as error:
            self.unusable = str(error)
            # The run cannot be continued. Take its last position from the file names.
            self._set_position(LogPosition(newest.last, 0), 0)
        if not newest.bases and not newest.entries:
            self.unusable = f"run {newest.number} has no file"

    def _resume_bases(self, run: Run) -> None:
        if not run.bases:
            return
        base = base_info(self._files, run.bases[-1].path)
        self._check_cluster(base.origin.cluster_id, run.bases[-1].path)
        self.base_index, self.base_taken_ms = base.origin.index, base.origin.taken_ms
        first = base if len(run.bases) == 1 else base_info(self._files, run.bases[0].path)
        self._set_position(LogPosition(first.origin.index, first.origin.term), first.facts.stamp_ms)

    def _resume_entries(self, run: Run) -> None:
        if not run.entries:
            return
        header = header_of(self._files, run.entries[-1].path)
        self._check_cluster(header.cluster_id, run.entries[-1].path)
        self._chain = header.digest
        self._set_position(LogPosition(header.last, header.last_term), header.last_stamp_ms)
        with closing(self._files.open_read(run.entries[-1].path)) as file:
            for entry in read_entries(file):
                if entry.index == header.last:
                    self.digest = payload_digest(entry.payload)

    def _check_cluster(self, cluster_id: str, path: str) -> None:
        if cluster_id != self.cluster_id:
            raise ArchiveError(
                f"{path} belongs to cluster {cluster_id!r}, not {self.cluster_id!r}; use a separate archive"
            )

    def _set_position(self, position: LogPosition, stamp_ms: int) -> None:
        self.archived = self.added = position
        self.timestamp_ms = self.archived_stamp_ms = stamp_ms
        self.digest = b""

    def record_incarnation(self, incarnation: str) -> None:
        """Durably record which incarnation of the cluster the archive belongs to. Raises OSError."""
        write_file(self.path, INCARNATION, incarnation.encode(), self._files)
        self.incarnation = incarnation

    def begin_run(
        self, origin: BackupHeader | None, read: Callable[[int, int], bytes], observer: ContentObserver
    ) -> None:
        """Start a new run: a gapless sequence of archived entries in its own directory.

        The run begins with a base backup of ``origin`` (see :func:`stream_backup`), or at entry 1 if ``origin`` is
        None.
        """
        self._check_empty()
        empty = self.run and self._is_empty(self.run)
        self.run += 0 if empty else 1
        self._files.make_dir(self._directory)
        self.unusable, self._chain = "", NO_CHAIN
        self.base_index = self.base_taken_ms = 0
        self._set_position(LogPosition(0, 0), 0)
        if origin is not None:
            base = self.add_base(origin, read, observer)
            self._set_position(LogPosition(origin.index, origin.term), base.facts.stamp_ms)

    def add_base(
        self, origin: BackupHeader, read: Callable[[int, int], bytes], observer: ContentObserver
    ) -> BackupInfo:
        """Add a base backup (a snapshot that a restore can start from) to the current run of archived entries.

        Raises the same errors as :func:`save_backup`.
        """
        info = self._save_base(origin, read, observer)
        self.base_index, self.base_taken_ms = origin.index, origin.taken_ms
        return info

    def _save_base(
        self, origin: BackupHeader, read: Callable[[int, int], bytes], observer: ContentObserver
    ) -> BackupInfo:
        return save_base(self._files, self._directory, origin, read, observer)

    def _entries_name(self, header: EntriesHeader) -> str:
        return f"{header.first:020d}-{header.last:020d}{ENTRIES_SUFFIX}"

    def add(self, entries: Iterable[ArchivedEntry]) -> None:
        """Buffer log entries for the next :meth:`flush`, without writing to disk.

        The entries must continue from ``self.added``, the position of the last entry added. Raises ArchiveError at the
        first entry that skips an index or has a lower term or timestamp than its predecessor.
        """
        if not self.run or self.unusable:
            raise ArchiveError("a run must be started first")
        for entry in entries:
            at = self.added
            if entry.index != at.index + 1 or entry.term < at.term or entry.stamp_ms < self.timestamp_ms:
                raise ArchiveError(f"entry {entry.index} of term {entry.term} does not follow {at.index} of {at.term}")
            if self._writer is None:
                self._writer = EntriesWriter(self.cluster_id, at.term, self._chain)
            self._writer.add(entry)
            self.added, self.timestamp_ms = LogPosition(entry.index, entry.term), entry.stamp_ms

    @property
    def state(self) -> WriterState:
        return WriterState(
            self.run,
            self.archived,
            self.added,
            self.timestamp_ms,
            self.buffered_bytes,
            self.base_index,
            self.base_taken_ms,
            self.unusable,
            self.incarnation,
            self.digest,
            self.archived_stamp_ms,
        )

    @property
    def buffered_bytes(self) -> int:
        """The uncompressed size of the buffered entries."""
        return self._writer.raw_bytes if self._writer else 0

    def flush(self) -> int:
        """Write the buffered entries to a durable file and return its size. Raises OSError."""
        if self._writer is None:
            return 0
        header, content = self._writer.finish()
        write_file(self._directory, name := self._entries_name(header), content, self._files)
        self._writer, self._newest_file = None, join(self._directory, name)
        self._chain = header.digest
        self._set_position(self.added, self.timestamp_ms)
        return len(content)

    def close(self) -> None:
        """Discard buffered entries and release the lock. Idempotent."""
        self._writer = None
        if self._lock is not None:
            self._lock.release()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def _directory(self) -> str:
        return run_directory(self.path, self.run)

    def _is_empty(self, number: int) -> bool:
        found = _run(self.path, f"{number:08d}", self._files)
        return not found.bases and not found.entries

    def _check_empty(self) -> None:
        if self._writer is not None:
            raise ArchiveError("buffered entries are not written yet")
