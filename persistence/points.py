"""Derives which points an archive can restore. Also verifies and prunes archives.

A point can be restored if a base at or before it, or the empty state before entry 1, is joined to it by entries. Restores,
listings, verification and the server's status all take that from :func:`coverage`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import NamedTuple

from crc32c import crc32c

from persistence.archive import BaseFile, EntriesFile, Run, base_info, header_of, runs
from persistence.archive_reader import shortest_path
from persistence.backup import Backup, BackupInfo, format_timestamp
from persistence.entries import read_entries, read_header
from persistence.errors import ArchiveError, CorruptArchiveError, CorruptionError
from persistence.exhaustion import exhausted
from persistence.files import Files, join
from persistence.markers import begin_pruning, obsolete_markers


@dataclass(frozen=True, slots=True)
class RestoreRange:
    """Consecutive points that can be restored, and their files. Timestamps are Unix milliseconds."""

    run: Run
    cluster_id: str
    """Empty if only the content of the files would tell."""
    first: int
    first_stamp_ms: int
    last: int
    last_stamp_ms: int
    """The range lacks no entry up to this time, which is later than its last entry if the cluster was idle."""
    may_begin_earlier: bool
    """Whether ``first_stamp_ms`` is the end of the first file, because only its content says when it begins."""

    def __str__(self) -> str:
        return f"entries {self.first} to {self.last} ({format_timestamp(self.first_stamp_ms)} to {format_timestamp(self.last_stamp_ms)})"

    def begins_by(self, time_ms: int) -> bool:
        return self.may_begin_earlier or self.first_stamp_ms <= time_ms

    def holds(self, index: int | None, time_ms: int | None) -> bool:
        if index is not None:
            return self.first <= index <= self.last
        return time_ms is None or (self.begins_by(time_ms) and time_ms <= self.last_stamp_ms)


class Gap(NamedTuple):
    """Entries that an archive lacks, although it has gone on beyond them."""

    first: int
    last: int
    is_loss: bool
    """Whether files are gone. A writer that skips entries continues with a base, and here none follows."""

    def __str__(self) -> str:
        return f"entries {self.first} to {self.last} are missing"


@dataclass(frozen=True, slots=True)
class Coverage:
    """What an archive can restore if the files that it lists are intact."""

    path: str
    runs: tuple[Run, ...]
    """All files, split at every gap. A run may lack a base."""
    ranges: tuple[RestoreRange, ...]
    """Oldest first."""
    gaps: tuple[Gap, ...]

    def __str__(self) -> str:
        return "; ".join(map(str, (*(self.ranges or ["nothing"]), *self.gaps)))

    @property
    def first_ms(self) -> int:
        """The first restorable time, or 0."""
        return self.ranges[0].first_stamp_ms if self.ranges else 0

    @property
    def last_ms(self) -> int:
        """The last restorable time, or 0."""
        return self.ranges[-1].last_stamp_ms if self.ranges else 0

    def gap_after(self, held: RestoreRange) -> Gap | None:
        return next((gap for gap in self.gaps if gap.first <= held.last + 1 <= gap.last), None)

    def find(self, index: int | None = None, time_ms: int | None = None) -> list[RestoreRange]:
        """Return the ranges that hold an entry, a time or else the newest point. Raises ArchiveError if none does.

        Only the runs of a node's own archive can overlap.
        """
        if not self.ranges:
            raise ArchiveError(f"{self.path} has no restore point: neither a base nor entry 1")
        _require_one_cluster(self.path, self.ranges)
        if index is not None or time_ms is not None:
            if found := [held for held in self.ranges if held.holds(index, time_ms)]:
                return found
            wanted = f"entry {index}" if index is not None else format_timestamp(time_ms or 0)
            raise ArchiveError(f"{wanted} is not in {self.path}, which holds {self}")
        if not (newest := self.runs[-1]).first:
            raise ArchiveError(
                f"run {newest.number} of {self.path} has entries {newest.entries[0].first} to {newest.last} and no base: "
                f"specify a restore point. The archive holds {self}"
            )
        if (gap := self.gap_after(self.ranges[-1])) and gap.is_loss:
            raise ArchiveError(f"{self.path} has lost its newest entries: specify a restore point. It holds {self}")
        return [self.ranges[-1]]


def coverage(
    path: str, found: Sequence[Run], files: Files, backups: Sequence[BaseFile] = (), mark: tuple[int, int] = (0, 0)
) -> Coverage:
    """Return what the runs ``found`` in ``path`` can restore. It opens no file of a shared archive.

    ``backups`` are further bases of the same history, whose term is 0 if it is not known. ``mark`` is an index that was
    archived, and a time up to which no entry followed it.
    """
    own = [run for run in found if run.path != path]
    pieces = [piece for run in own for piece in _split([run], backups, run.path, run.number)]
    pieces = pieces if own else _split(found, backups, path, 0)
    # An idle original may renew its mark after a copy of its disks has stored a later state.
    later_ms = [base.stamp_ms - 1 for piece in pieces for base in piece.bases if base.index > mark[0] and base.stamp_ms]
    mark = mark[0], min([mark[1], *later_ms])
    ranges = [_range(piece, files, mark) for piece in pieces if piece.first]
    return Coverage(path, tuple(pieces), tuple(ranges), tuple(_gaps(pieces, backups, mark[0])))


def _bounds(file: BaseFile | EntriesFile) -> tuple[int, int]:
    """Return the index of the state that a file continues or holds, and that of the state at its end."""
    return (file.index, file.index) if isinstance(file, BaseFile) else (file.first - 1, file.last)


def _files_of(run: Run) -> list[BaseFile | EntriesFile]:
    return [*run.bases, *run.entries, *run.redundant]


def _split(found: Iterable[Run], backups: Sequence[BaseFile], path: str, number: int) -> list[Run]:
    """Regroup the files of one history into gapless runs, which are numbered from 1 unless ``number`` is given."""
    groups: list[list[BaseFile | EntriesFile]] = []
    reached = -1
    for file in sorted([*backups, *(file for run in found for file in _files_of(run))], key=_bounds):
        start, end = _bounds(file)
        if start > reached:
            groups.append([])
        groups[-1].append(file)
        reached = max(reached, end)
    pieces = []
    for count, group in enumerate(groups, 1):
        bases = tuple(file for file in group if isinstance(file, BaseFile))
        entries = [file for file in group if isinstance(file, EntriesFile)]
        needed = shortest_path(entries, _bounds(group[0])[0])
        pieces.append(Run(number or count, path, bases, tuple(needed), tuple(sorted({*entries} - {*needed}))))
    return pieces


def _gaps(pieces: Sequence[Run], backups: Sequence[BaseFile], marked: int) -> Iterator[Gap]:
    """Yield the gaps between archived files. Backups from before or after the archive make none."""
    reached = None
    for piece in pieces:
        if piece.entries or any(base not in backups for base in piece.bases):
            start = min(map(_bounds, _files_of(piece)))[0]
            is_loss = start > 0 and all(base.index != start for base in piece.bases)
            if start > (reached or 0) and (reached is not None or not piece.first):
                yield Gap((reached or 0) + 1, start, is_loss)
            reached = piece.last
    if marked > (reached or 0):
        yield Gap((reached or 0) + 1, marked, is_loss=True)


class _Facts(NamedTuple):
    cluster_id: str
    first_stamp_ms: int
    last_stamp_ms: int


def _facts(candidates: Iterable[BaseFile | EntriesFile], files: Files) -> Iterator[_Facts]:
    """Describe each file by its name if that has a time, or else by its header. Damaged ones are left out."""
    for file in candidates:
        try:
            if isinstance(file, BaseFile) and file.stamp_ms is not None:
                yield _Facts("", file.stamp_ms, file.stamp_ms)
            elif isinstance(file, BaseFile):
                info = base_info(files, file.path)
                yield _Facts(info.origin.cluster_id, info.facts.stamp_ms, info.facts.stamp_ms)
            elif not file.last_term:
                header = header_of(files, file.path)
                yield _Facts(header.cluster_id, header.first_stamp_ms, header.last_stamp_ms)
            else:
                yield _Facts("", 0, file.last_stamp_ms)
        except (CorruptionError, FileNotFoundError):
            continue


def _range(run: Run, files: Files, mark: tuple[int, int]) -> RestoreRange:
    unknown = _Facts("", 0, 0)
    starts = _facts((*run.entries, *run.bases) if run.first == 1 else run.bases, files)
    begin = next((facts for facts in starts if facts.last_stamp_ms or run.first > 1), unknown)
    end = next(_facts(reversed(run.entries), files), unknown)
    ends = [facts.last_stamp_ms for facts in _facts((base for base in run.bases if base.index == run.last), files)]
    last_ms = max(end.last_stamp_ms, *ends, mark[1] if mark[0] == run.last else 0)
    first_ms = min(
        [begin.first_stamp_ms or begin.last_stamp_ms, *(base.stamp_ms for base in run.bases if base.stamp_ms)]
    )
    return RestoreRange(
        run,
        end.cluster_id or begin.cluster_id,
        run.first,
        first_ms,
        run.last,
        max(first_ms, last_ms),
        not begin.first_stamp_ms,
    )


def restore_ranges(path: str, files: Files) -> list[RestoreRange]:
    """Return the ranges that an archive can restore by itself, oldest first. Raises ArchiveError, OSError."""
    return list(coverage(path, runs(path, files), files).ranges)


def _require_one_cluster(path: str, found: Sequence[RestoreRange]) -> None:
    known = [held for held in found if held.cluster_id]
    for held in known:
        if held.cluster_id != known[0].cluster_id:
            raise ArchiveError(
                f"{path} holds two archives: run {known[0].run.number} belongs to cluster {known[0].cluster_id!r}, run {held.run.number} "
                f"to {held.cluster_id!r}: keep them apart"
            )


# ------------------------------------------------------------------ bases
def bases_before(run: Run, files: Files, index: int | None, time_ms: int | None) -> Iterator[BaseFile]:
    """Yield the bases at or before a point, newest first."""
    for base in reversed(run.bases):
        if index is not None and base.index > index:
            continue
        if time_ms is None or any(facts.last_stamp_ms <= time_ms for facts in _facts([base], files)):
            yield base


@dataclass(frozen=True, slots=True)
class RestorePlan:
    """The run that holds a point, and its newest base before that, or None for the empty state."""

    run: Run
    cluster_id: str
    base: BaseFile | None


def plan_restore(path: str, files: Files, *, to_index: int | None = None, to_ms: int | None = None) -> RestorePlan:
    """Find a point of a node's current history in its own archive, so of two runs the newer. Raises ArchiveError."""
    held = coverage(path, runs(path, files), files).find(to_index, to_ms)[-1]
    return RestorePlan(held.run, held.cluster_id, next(bases_before(held.run, files, to_index, to_ms), None))


# ------------------------------------------------------------------ verifying
def verify(path: str, files: Files) -> Iterator[tuple[str, str]]:
    """Yield (path, description) for each file of an archive that is damaged, lost or out of place."""
    found = coverage(path, runs(path, files), files)
    yield from ((path, str(gap)) for gap in found.gaps if gap.is_loss)
    yield from verify_files(found, files)


def verify_files(found: Coverage, files: Files) -> Iterator[tuple[str, str]]:
    """Read every file, and yield (path, description) for each that is damaged or does not fit the others."""
    cluster_id = ""
    for run in found.runs:
        check = _RunCheck(run, files)
        for file in _files_of(run):
            try:
                owner = check.base(file) if isinstance(file, BaseFile) else check.entries(file)
            except (ArchiveError, CorruptionError, OSError) as error:
                if exhausted(error):
                    raise
                yield file.path, str(error)
                continue
            cluster_id = cluster_id or owner
            if owner != cluster_id:
                yield file.path, f"it belongs to cluster {owner!r}, not {cluster_id!r}"


class _RunCheck:
    """Checks that the files of a run agree wherever one of them ends. Its methods return a file's cluster id."""

    def __init__(self, run: Run, files: Files) -> None:
        self._files = files
        self._ends = {index for file in _files_of(run) for index in _bounds(file)}
        self._bases: dict[int, BackupInfo] = {}
        self._terms: dict[int, int] = {}
        self._checksums: dict[int, int] = {}
        self._chains: dict[int, bytes] = {}

    def base(self, file: BaseFile) -> str:
        self._bases[file.index] = info = verify_base(file, self._files)
        return info.origin.cluster_id

    def entries(self, file: EntriesFile) -> str:
        with closing(self._files.open_read(file.path)) as opened:
            header, before = read_header(opened), file.first - 1
            if (header.first, header.last) != (file.first, file.last):
                raise CorruptArchiveError(file.path, 0, f"it holds the entries {header.first} to {header.last}")
            if not file.last_term and self._chains.get(before, header.chain) != header.chain:
                raise ArchiveError(f"it does not continue the file that ends with entry {before}: a file was replaced")
            self._chains[file.last] = header.digest
            self._compare(before, header.previous_term, header.first_stamp_ms)
            for entry in (entry for entry in read_entries(opened) if entry.index in self._ends):
                self._compare(entry.index, entry.term, entry.stamp_ms)
                if self._checksums.setdefault(entry.index, checksum := crc32c(entry.payload)) != checksum:
                    raise ArchiveError(f"another file has a different entry {entry.index}: the histories diverge")
        return header.cluster_id

    def _compare(self, index: int, term: int, latest_ms: int) -> None:
        base = self._bases.get(index)
        if base is not None and (base.origin.term != term or base.facts.stamp_ms > latest_ms):
            raise ArchiveError(f"the base of entry {index} has a different term or time: the histories diverge")
        if self._terms.setdefault(index, term) != term:
            raise ArchiveError(f"entry {index} has a different term in another file: the histories diverge")


def verify_base(base: BaseFile, files: Files) -> BackupInfo:
    with closing(files.open_read(base.path)) as file:
        backup = Backup(file)
        for _ in backup:
            pass
    if backup.origin.index != base.index or base.term not in (0, backup.origin.term):
        raise CorruptArchiveError(base.path, 0, f"it holds the state after entry {backup.origin.index}")
    return backup.info


# ------------------------------------------------------------------ pruning
def prune(path: str, files: Files, *, from_index: int | None = None, from_ms: int | None = None) -> list[str]:
    """Delete the files not needed to restore points from ``from_index`` or ``from_ms`` on, and return their paths.

    Files are deleted oldest first, so a crash leaves a valid, shorter archive. The newest base backup and everything
    after it are always kept. Raises CorruptionError, deleting nothing, if the oldest base backup to keep is corrupt.
    """
    found = restore_ranges(path, files)
    _require_one_cluster(path, found)
    needed = [
        restore_range
        for restore_range in found
        if restore_range.last >= (from_index or 0) and restore_range.last_stamp_ms >= (from_ms or 0)
    ]
    needed = needed or found[-1:]
    if not needed:
        return []
    oldest = needed[0].run
    base = next(bases_before(oldest, files, from_index, from_ms), None)
    if base is not None:
        verify_base(base, files)
    return delete_before(runs(path, files), oldest, base, files)


def delete_before(found: list[Run], oldest: Run, base: BaseFile | None, files: Files) -> list[str]:
    """Delete the runs before ``oldest``, and what that run holds before ``base``. Return the deleted paths."""
    obsolete: list[str] = []
    for run in found:
        entries = sorted((*run.entries, *run.redundant), key=lambda file: file.last)
        if run.number < oldest.number:
            obsolete += [*(file.path for file in run.bases), *(file.path for file in entries)]
        elif run.number == oldest.number and base is not None:
            obsolete += [file.path for file in run.bases if file.index < base.index]
            obsolete += [file.path for file in entries if file.last <= base.index]
    index = oldest.first if base is None else base.index
    if obsolete:
        begin_pruning(oldest.path, index, files)
    markers = [join(oldest.path, name) for name in obsolete_markers(files.listdir(oldest.path), index)]
    for item in (*obsolete, *markers):
        files.unlink(item)
        files.fsync_dir(item.rpartition("/")[0])  # sync each deletion, so that a power cut leaves no gap
    return obsolete
