"""Finds the restore points of an archive and the base backup for each. Also verifies and prunes archives."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from persistence.archive import BaseFile, LogPosition, Run, base_info, entries_after, header_of, runs
from persistence.backup import Backup, BackupInfo, format_timestamp
from persistence.errors import (
    ArchiveError,
    CorruptArchiveError,
    CorruptBackupError,
    CorruptionError,
    CorruptSnapshotError,
)
from persistence.exhaustion import exhausted
from persistence.files import Files

DAMAGED_BASE_ADVICE = "move it out of the archive; the previous base, or entry 1, is then used if there is one"
"""The advice appended to the error about a corrupt base backup."""


@dataclass(frozen=True, slots=True)
class RestoreRange:
    """The range of points that can be restored from one gapless sequence of archived entries. Timestamps are Unix
    milliseconds.
    """

    run: Run
    cluster_id: str
    first: int
    first_stamp_ms: int
    last: int
    last_stamp_ms: int

    def __str__(self) -> str:
        return f"entries {self.first} to {self.last} ({format_timestamp(self.first_stamp_ms)} to {format_timestamp(self.last_stamp_ms)})"


@dataclass(frozen=True, slots=True)
class RestorePlan:
    """A plan for a point-in-time restore: load the base backup ``base``, then apply the archived log entries in ``run``
    that follow it.

    If ``base`` is None, the restore starts from an empty state.
    """

    run: Run
    cluster_id: str
    base: BaseFile | None


def restore_ranges(path: str, files: Files) -> list[RestoreRange]:
    """Return the restorable range of each gapless sequence of entries in the archive, oldest first.

    Raises ArchiveError, CorruptionError, OSError.
    """
    return [found for run in runs(path, files) if (found := _range(run, files)) is not None]


def _range(run: Run, files: Files) -> RestoreRange | None:
    if not run.first:
        return None
    bases = [(file.index, _stamp_ms(files, file)) for file in (*run.bases[:1], *run.bases[-1:])]
    headers = [header_of(files, file.path) for file in (run.entries[0], run.entries[-1])] if run.entries else []
    ends = bases + [(header.last, header.last_stamp_ms) for header in headers]
    begin = (1, headers[0].first_stamp_ms) if headers and run.first == 1 else bases[0]
    cluster_id = headers[0].cluster_id if headers else _info(files, run.bases[0].path).origin.cluster_id
    last, last_stamp_ms = max(ends)
    return RestoreRange(run, cluster_id, *begin, last, last_stamp_ms)


def _stamp_ms(files: Files, base: BaseFile) -> int:
    return _info(files, base.path).facts.stamp_ms if base.stamp_ms is None else base.stamp_ms


def _info(files: Files, path: str) -> BackupInfo:
    try:
        return base_info(files, path)
    except (CorruptBackupError, CorruptSnapshotError) as error:
        raise CorruptBackupError(error.path, error.offset, f"{error.reason}; {DAMAGED_BASE_ADVICE}") from error


def plan_restore(path: str, files: Files, *, to_index: int | None = None, to_ms: int | None = None) -> RestorePlan:
    """Plan a restore to entry ``to_index``, to the last entry at or before ``to_ms``, or to the newest point.

    If two runs (gapless sequences of archived entries) contain the point, use the newer run, because the cluster
    continued with that run's entries. If no run contains it, raise an ArchiveError that lists the available ranges.
    """
    found = restore_ranges(path, files)
    if not found:
        raise ArchiveError(f"{path} has no restore point: neither a base nor entry 1")
    _require_one_cluster(path, found)
    if to_index is None and to_ms is None:
        _reject_run_without_base(path, found, runs(path, files)[-1])
    for restore_range in reversed(found):
        at_index = to_index is None or restore_range.first <= to_index <= restore_range.last
        at_time = to_ms is None or restore_range.first_stamp_ms <= to_ms <= restore_range.last_stamp_ms
        if at_index and at_time:
            return RestorePlan(
                restore_range.run, restore_range.cluster_id, _base(restore_range.run, files, to_index, to_ms)
            )
    wanted = f"entry {to_index}" if to_index is not None else format_timestamp(to_ms or 0)
    raise ArchiveError(f"{wanted} is not in {path}, which holds {'; '.join(map(str, found))}")


def _require_one_cluster(path: str, found: list[RestoreRange]) -> None:
    for restore_range in found:
        if restore_range.cluster_id != found[0].cluster_id:
            raise ArchiveError(
                f"{path} holds two archives: run {found[0].run.number} belongs to cluster {found[0].cluster_id!r}, run {restore_range.run.number} "
                f"to {restore_range.cluster_id!r}: keep them apart"
            )


def _reject_run_without_base(path: str, found: list[RestoreRange], newest: Run) -> None:
    """Raise ArchiveError if the archive's newest sequence of entries has no base backup to restore from.

    A restore to the newest point would otherwise fall back to an older sequence and return stale data.
    """
    if newest.number > found[-1].run.number and newest.entries:
        raise ArchiveError(
            f"run {newest.number} of {path} has entries {newest.entries[0].first} to {newest.last} and no base: specify "
            f"a restore point. The archive holds {'; '.join(map(str, found))}"
        )


def _base(run: Run, files: Files, to_index: int | None, to_ms: int | None) -> BaseFile | None:
    """Return the newest base backup at or before the requested point."""
    for file in reversed(run.bases):
        if to_index is not None and file.index > to_index:
            continue
        if to_ms is not None and _stamp_ms(files, file) > to_ms:
            continue
        return file
    return None


def verify(path: str, files: Files) -> Iterator[tuple[str, str]]:
    """Verify the whole archive, and yield (path, description) for each problem."""
    cluster_id = ""
    for run in runs(path, files):
        start = LogPosition(0, 0)
        for base in run.bases:
            try:
                found = _verify_base(base, files)
            except (CorruptionError, OSError) as error:
                if exhausted(error):
                    raise
                yield base.path, str(error)
            else:
                cluster_id = cluster_id or found
                if found != cluster_id:
                    yield base.path, f"it belongs to cluster {found!r}, not {cluster_id!r}"
        if run.bases and not (run.entries and run.entries[0].first == 1):
            start = LogPosition(run.bases[0].index, run.bases[0].term)
        if run.entries:
            cluster_id = cluster_id or _cluster_of(run, files)
            yield from _verify_entries(run, start, cluster_id, files)


def _cluster_of(run: Run, files: Files) -> str:
    """Return the cluster id of ``run``, a gapless sequence of archived log entries.

    The id is read from the first file of entries. Return an empty string if that file is corrupt or unreadable.
    """
    try:
        return header_of(files, run.entries[0].path).cluster_id
    except (CorruptionError, OSError):
        return ""


def _verify_base(base: BaseFile, files: Files) -> str:
    file = files.open_read(base.path)
    try:
        backup = Backup(file)
        for _ in backup:
            pass
    finally:
        file.close()
    if (backup.origin.index, backup.origin.term) != (base.index, base.term):
        raise CorruptArchiveError(base.path, 0, f"it holds the state after entry {backup.origin.index}")
    return backup.origin.cluster_id


def _verify_entries(run: Run, start: LogPosition, cluster_id: str, files: Files) -> Iterator[tuple[str, str]]:
    try:
        terms = {base.index: base.term for base in run.bases}
        for entry in entries_after(files, run, start, cluster_id):
            if terms.get(entry.index, entry.term) != entry.term:
                yield (
                    run.path,
                    f"the base of entry {entry.index} has a different term than the entry: the histories diverge",
                )
    except (ArchiveError, CorruptionError, OSError) as error:
        if exhausted(error):
            raise
        yield run.path, str(error)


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
    base = _base(oldest, files, from_index, from_ms)
    if base is not None:
        _verify_base(base, files)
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
    for item in obsolete:
        files.unlink(item)
        files.fsync_dir(item.rpartition("/")[0])  # sync each deletion, so that a power cut leaves no gap
    return obsolete
