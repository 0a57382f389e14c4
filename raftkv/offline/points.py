"""Loads a point in a cluster's history from a backup, an archive, a snapshot or a stopped node.

Entries go through the same :meth:`StateMachine.apply` as on a replica, so the result is the state that the replicas
had. The state digests that the leader wrote to the log (:mod:`raftkv.machine.digest_verifier`) are not verified,
because the interval between digests is a setting of the original cluster. Values that do not fit in memory go
to a temporary tier (:mod:`raftkv.offline.tier`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING

from persistence.archive import BaseFile, LogPosition, Run, entries_after, header_of, runs
from persistence.backup import Backup, format_timestamp, is_backup
from persistence.directory import IDENTITY, DataDirectory
from persistence.entries import ArchivedEntry
from persistence.errors import PersistenceError, StorageError
from persistence.files import Files, OsFiles, join
from persistence.overlay import OverlayFiles
from persistence.points import DAMAGED_BASE_ADVICE, RestoreRange, plan_restore, restore_ranges
from persistence.snapshots import SnapshotStore
from persistence.storage import is_directory
from persistence.wal import Log
from raftkv.consensus.journal import REGULAR
from raftkv.consensus.membership.survivor import examine
from raftkv.consensus.repair.aborts import ABORT, Aborts
from raftkv.errors import ApplyFailedError, InvariantError, RaftKVError
from raftkv.machine.batch import timestamp_of
from raftkv.machine.machine import StateMachine
from raftkv.offline.backup import open_backup, translate_errors
from raftkv.offline.manifest import MANIFEST
from raftkv.offline.state import load_snapshot
from raftkv.offline.tier import bounded_machine, within_memory
from raftkv.store.keyspace import Database

if TYPE_CHECKING:
    from raftkv.eventual.store import Store

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
SECONDS_DIGITS_MAX = 12
INDEX_DIGITS_MAX = 20
"""The digits of a 64-bit index, as in file names."""
READ_ENTRIES = 256
"""The number of entries read from a log at a time."""


@dataclass(frozen=True, slots=True)
class RestoreTarget:
    """The requested restore point, by index or by time. With neither, the newest point."""

    index: int | None = None
    stamp_ms: int | None = None
    """Selects the last entry whose timestamp is at or before this time."""

    def __post_init__(self) -> None:
        if self.index is not None and self.stamp_ms is not None:
            raise RaftKVError("specify either an index or a time, not both")

    def __str__(self) -> str:
        if self.index is not None:
            return f"entry {self.index}"
        return "the newest point" if self.stamp_ms is None else format_timestamp(self.stamp_ms)

    def includes(self, entry: ArchivedEntry) -> bool:
        """Return whether ``entry`` is at or before the target."""
        if self.index is not None:
            return entry.index <= self.index
        return self.stamp_ms is None or entry.stamp_ms <= self.stamp_ms


NEWEST = RestoreTarget()


@dataclass(slots=True)
class RestoredState:
    """The state after entry ``index``."""

    source: str
    cluster_id: str
    """Empty if the source is a bare snapshot file, which has no cluster id."""
    index: int
    term: int
    machine: StateMachine
    note: str = ""
    """A caveat about this state to show to the user."""
    eventual: Store | None = None
    """The eventual databases of a stopped node or a backup; archives and snapshot files do not hold them."""
    eventual_id: str = ""
    """Identifies the backup that the eventual databases came from."""

    @property
    def missing_databases(self) -> tuple[int, ...]:
        """The numbers of the eventually consistent databases that could not be restored, because the restored backup,
        snapshot or archive does not contain their keys.
        """
        return self.machine.eventual if self.eventual is None else ()

    @property
    def databases(self) -> Sequence[Database]:
        """All databases, including the eventual ones."""
        return self.machine.keyspace.with_views({} if self.eventual is None else self.eventual.views)


def parse_time(text: str) -> int:
    """Parse ``2026-11-21T14:03:07.25Z`` (with any UTC offset), or Unix seconds, into Unix milliseconds.

    Fractions of a millisecond are rounded down. Raises RaftKVError for an invalid time, including one without a time
    zone.
    """
    whole, _, fraction = text.partition(".")
    if whole.isdecimal() and len(whole) <= SECONDS_DIGITS_MAX and (not fraction or fraction.isdecimal()):
        return int(whole) * 1000 + int(fraction[:3].ljust(3, "0"))
    try:
        found = datetime.fromisoformat(text)
    except ValueError:
        raise RaftKVError(f"{text!r} is not a time; write 2026-11-21T14:03:07Z, or seconds since the epoch") from None
    if found.tzinfo is None:
        raise RaftKVError(f"{text!r} has no time zone; write {found.isoformat()}Z for UTC, or an offset such as +01:00")
    return (found - EPOCH) // timedelta(milliseconds=1)


def parse_index(text: str) -> int | None:
    """Parse an index, or return None if ``text`` is not all digits. Raises RaftKVError if it is too long."""
    if not (text.isascii() and text.isdigit()):
        return None
    if len(text) > INDEX_DIGITS_MAX:
        raise RaftKVError(f"an index of {len(text)} digits: there is no such entry")
    return int(text)


def parse_point(text: str) -> tuple[str, RestoreTarget]:
    """Split ``PATH``, ``PATH@index`` or ``PATH@time`` into (path, target). Digits alone mean an index.

    Raises RaftKVError.
    """
    path, at, point = text.rpartition("@")
    if not at:
        return text, NEWEST
    index = parse_index(point)
    if index is not None:
        return path, RestoreTarget(index=index)
    return path, RestoreTarget(stamp_ms=parse_time(point))


def split_source(text: str, files: Files) -> tuple[str, RestoreTarget]:
    """Like :func:`parse_point`, but an existing path is taken whole."""
    with translate_errors(text):
        return (text, NEWEST) if "@" not in text or files.exists(text) else parse_point(text)


def load_point(text: str, files: Files | None = None) -> RestoredState:
    """Load the state from a backup, a snapshot file, a stopped node's directory, or an archive (``PATH[@point]``).

    Raises RaftKVError if the state cannot be loaded.
    """
    files = files or OsFiles()
    path, target = split_source(text, files)
    with translate_errors(path):
        if files.exists(join(path, IDENTITY)):
            return _reject_target(_from_node(path, files), target)
        if files.exists(join(path, MANIFEST)):
            raise RaftKVError(f"{path} is the backup of a sharded cluster; name one of the sources in its {MANIFEST}")
        if is_directory(path, files):
            return from_archive(path, target, files)
        file = files.open_read(path)
        try:
            if is_backup(file):
                return _reject_target(_from_open_backup(Backup(file), path), target)
        finally:
            file.close()
        loaded = load_snapshot(path, files)
        found = RestoredState(path, "", loaded.meta.index, loaded.meta.term, loaded.machine)
        return _reject_target(found, target)


def _reject_target(found: RestoredState, target: RestoreTarget) -> RestoredState:
    if target != NEWEST:
        raise RaftKVError(f"{found.source} holds a single point; selecting {target} requires an archive")
    return found


# ------------------------------------------------------------------ backups and archives
def from_backup(path: str, files: Files | None = None, *, into: StateMachine | None = None) -> RestoredState:
    """Load the state in a backup. Raises RaftKVError."""
    files = files or OsFiles()
    with translate_errors(path):
        file = files.open_read(path)
        try:
            return _from_open_backup(Backup(file), path, into)
        finally:
            file.close()


def _from_open_backup(backup: Backup, path: str, into: StateMachine | None = None) -> RestoredState:
    machine, origin = into or bounded_machine(), backup.origin
    point = RestoredState(path, origin.cluster_id, origin.index, origin.term, machine)
    try:
        machine.load(within_memory(backup))
    except InvariantError as error:
        raise RaftKVError(f"{path}: {error.message}") from error
    _load_eventual(point, backup, path)
    return point


def add_eventual(point: RestoredState, path: str, files: Files) -> None:
    """Give ``point`` the eventual databases of the backup ``path``, if it has any. Raises RaftKVError."""
    with open_backup(path, files) as backup:
        _load_eventual(point, backup, path)


def _load_eventual(point: RestoredState, backup: Backup, path: str) -> None:
    origin = backup.origin
    if origin.eventual is not None:
        from raftkv.offline.eventual import store_from_snapshot

        try:
            point.eventual = store_from_snapshot(backup.eventual_content(), origin.taken_ms)
        except InvariantError as error:
            raise RaftKVError(f"{path}: {error.message}") from error
        point.eventual_id = f"{origin.node_id} {origin.taken_ms}"


def from_archive(
    path: str,
    target: RestoreTarget = NEWEST,
    files: Files | None = None,
    aborts: Aborts | None = None,
    *,
    into: StateMachine | None = None,
) -> RestoredState:
    """Load the state at ``target`` from an archive, starting at the nearest base backup. Raises RaftKVError.

    An abort record makes replicas skip a command of an earlier log entry. ``aborts`` supplies such records that may not
    be archived yet. The abort records found in the archive are added to ``aborts``.
    """
    files = files or OsFiles()
    with translate_errors(path):
        plan = plan_restore(path, files, to_index=target.index, to_ms=target.stamp_ms)
        start = _load_base(plan.base, plan.cluster_id, path, files, into or bounded_machine())
        return _replay_run(start, path, plan.run, target, files, aborts)


def from_archive_observed(
    path: str, target: RestoreTarget, lookback_ms: int, observe: Callable[[StateMachine, int, int], None], files: Files
) -> RestoredState:
    """Like :func:`from_archive`, but start from a base that is ``lookback_ms`` before a time or the newest point, if the
    archive has one. ``observe`` gets the state at the base and after each entry, its index, and that earlier time.
    """
    with translate_errors(path):
        plan = plan_restore(path, files, to_ms=target.stamp_ms)
        held = next(item for item in restore_ranges(path, files) if item.run.number == plan.run.number)
        since_ms = max(held.first_stamp_ms, (target.stamp_ms or held.last_stamp_ms) - lookback_ms)
        early = plan_restore(path, files, to_ms=since_ms)
        base = early.base if early.run.number == plan.run.number else plan.base
        start = _load_base(base, plan.cluster_id, path, files, bounded_machine())
    observe(start.machine, start.index, since_ms)
    return _replay_run(start, path, plan.run, target, files, None, lambda at: observe(start.machine, at, since_ms))


def _load_base(base: BaseFile | None, cluster_id: str, path: str, files: Files, into: StateMachine) -> RestoredState:
    if base is None:
        return RestoredState(path, cluster_id, 0, 0, into)
    try:
        found = from_backup(base.path, files, into=into)
    except RaftKVError as error:
        if isinstance(error.__cause__, StorageError):
            raise
        raise RaftKVError(f"{error.message}; {DAMAGED_BASE_ADVICE}") from error
    if found.cluster_id != cluster_id:
        raise RaftKVError(
            f"{base.path} belongs to cluster {found.cluster_id!r}, but the archived entries belong to {cluster_id!r}"
        )
    return found


def from_backup_and_archive(
    backup: str, archive: str, target: RestoreTarget = NEWEST, files: Files | None = None
) -> RestoredState:
    """Load a backup and apply the archived entries that follow it. Raises RaftKVError."""
    files = files or OsFiles()
    with translate_errors(archive):
        found = restore_ranges(archive, files)
    start = from_backup(backup, files)
    for restore_range in found:
        if restore_range.cluster_id != start.cluster_id:
            raise RaftKVError(
                f"{backup} belongs to cluster {start.cluster_id!r}, {archive} to {restore_range.cluster_id!r}: they cannot be combined"
            )
    early = target.index is not None and target.index < start.index
    early = early or (target.stamp_ms is not None and target.stamp_ms < start.machine.stamp_ms)
    if early:
        raise RaftKVError(
            f"{target} is before {backup}, which was taken at entry {start.index} ({format_timestamp(start.machine.stamp_ms)}); take an older "
            "backup, or the archive alone"
        )
    if target.index == start.index:
        return start
    return _replay_run(start, archive, _run_after(start, archive, found, target, files), target, files)


def _run_after(
    start: RestoredState, archive: str, found: list[RestoreRange], target: RestoreTarget, files: Files
) -> Run:
    """Find the archived entries that lead from the state ``start`` to ``target``.

    Return the newest run (gapless sequence of entries) that covers this range. Raises RaftKVError if there is none.
    """
    known = {restore_range.run.number: restore_range for restore_range in found}
    held = "; ".join(map(str, found)) or "nothing"
    everything = runs(archive, files)
    for run in reversed(everything):
        if not run.entries or not run.entries[0].first <= start.index + 1 <= run.last:
            continue
        if target.index is not None and target.index > run.last:
            continue
        if target.stamp_ms is not None:
            one = known.get(run.number) or header_of(files, run.entries[-1].path)  # a run without a base has no range
            if target.stamp_ms > one.last_stamp_ms:
                continue
        if target == NEWEST and any(later.last > run.last for later in everything if later.number > run.number):
            raise RaftKVError(
                f"{archive} has a gap after entry {run.last}, which {start.source} does not bridge; it holds {held}. "
                f"--to-index {run.last} stops before the gap; {archive} without {start.source} reaches the newest point"
            )
        return run
    newer = f"; {start.source} is at least as recent as the whole archive: restore it without --archive"
    hint = newer if all(run.last <= start.index for run in everything) else ""
    raise RaftKVError(f"{archive} does not cover the range from entry {start.index} to {target}; it holds {held}{hint}")


def _replay_run(
    start: RestoredState,
    path: str,
    run: Run,
    target: RestoreTarget,
    files: Files,
    aborts: Aborts | None = None,
    on_entry: Callable[[int], None] | None = None,
) -> RestoredState:
    aborts, position = aborts or Aborts(), LogPosition(start.index, start.term)
    with translate_errors(path):
        # Collect abort records first, including those beyond the target entry. Ignore corruption here: it matters only
        # before the target, where the second pass reports it.
        with suppress(PersistenceError):
            for entry in entries_after(files, run, position, start.cluster_id):
                aborts.add(entry.index, entry.payload)
        return _apply(start, path, entries_after(files, run, position, start.cluster_id), target, aborts, on_entry)


def _apply(
    start: RestoredState,
    source: str,
    entries: Iterator[ArchivedEntry],
    target: RestoreTarget,
    aborts: Aborts,
    on_entry: Callable[[int], None] | None = None,
) -> RestoredState:
    machine, index, term = start.machine, start.index, start.term
    for entry in entries:
        if not target.includes(entry):
            if not machine.stamp_ms and target.stamp_ms is not None:
                raise RaftKVError(
                    f"{target} is before {source}, whose first timestamp is {format_timestamp(entry.stamp_ms)}"
                )
            break
        index, term = entry.index, entry.term
        try:
            aborts.replay(machine, index, entry.payload)
        except InvariantError as error:
            raise RaftKVError(f"{source}, entry {index}: {error.message}") from error
        except ApplyFailedError as error:
            raise RaftKVError(
                f"{source}: {error.message}, and no abort record follows it. The last point that can be reached is "
                f"entry {index - 1}; a node started on this log recovers by itself"
            ) from error
        if on_entry is not None:
            on_entry(index)
    if not index or (target.index is not None and index != target.index):
        raise RaftKVError(f"{source} ends with entry {index}, before the requested {target}")
    return replace(start, source=source, index=index, term=term)


# ------------------------------------------------------------------ a stopped node
def _from_node(path: str, files: Files) -> RestoredState:
    with DataDirectory.open_stopped(path, files) as directory:
        if lost := directory.lost_log:
            raise RaftKVError(
                f"{directory.log_path}: {lost}; only the snapshots in {directory.snapshot_path} remain; each can be loaded directly"
            )
        return from_directory(directory, files)


def from_directory(directory: DataDirectory, files: Files) -> RestoredState:
    """Load the state of a stopped node whose directory the caller has locked."""
    path = directory.path
    overlay = OverlayFiles(files)
    try:
        newest = (store := SnapshotStore(directory.snapshot_path, overlay)).newest()
        with Log.open(directory.log_path, files=overlay) as log:
            holding = examine(log, newest.meta if newest else None)
            machine = bounded_machine()
            start = RestoredState(path, directory.identity.cluster_id, 0, 0, machine)
            if newest is not None:
                machine.load(within_memory(store.read(newest)))
                start.index, start.term = newest.index, newest.term
            if holding.last_index > start.index:
                start.note = (
                    f"entries {start.index + 1} to {holding.last_index} of {path} are replayed from its log: the "
                    "last ones may never have been committed"
                )
                aborts = Aborts()
                aborts.add_all(log.beginning_with(ABORT, start.index + 1))
                start = _apply(start, path, _log_entries(log, start.index + 1), NEWEST, aborts)
            if not start.index:
                raise RaftKVError(f"{path} holds no entry and no snapshot")
            if machine.eventual:
                from raftkv.offline.eventual import store_from_directory

                start.eventual = store_from_directory(Path(path), overlay, machine.stamp_ms)
            return start
    finally:
        overlay.close()


def _log_entries(log: Log, first: int) -> Iterator[ArchivedEntry]:
    slices = (log.entries(low, READ_ENTRIES) for low in range(first, log.last_index + 1, READ_ENTRIES))
    for payload, index, term in chain.from_iterable(slices):
        yield ArchivedEntry(index, term, timestamp_of(payload) if payload[:1] == bytes([REGULAR]) else 0, payload)
