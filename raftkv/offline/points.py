"""Loads a point in a cluster's history from a backup, an archive, a snapshot or a stopped node.

Entries go through the same :meth:`StateMachine.apply` as on a replica, so the result is the state that the replicas
had. The state digests that the leader wrote to the log (:mod:`raftkv.machine.digest_verifier`) are not verified,
because the interval between digests is a setting of the original cluster. Values that do not fit in memory go
to a temporary tier (:mod:`raftkv.offline.tier`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING

from persistence.archive import BaseFile, LogPosition, header_of
from persistence.archive_reader import UNREADABLE, RunReader
from persistence.backup import Backup, format_timestamp, is_backup
from persistence.directory import IDENTITY, DataDirectory
from persistence.entries import ArchivedEntry
from persistence.errors import ArchiveError
from persistence.exhaustion import exhausted
from persistence.files import Files, OsFiles, join
from persistence.overlay import OverlayFiles
from persistence.points import Coverage, RestoreRange, bases_before
from persistence.snapshots import SnapshotStore
from persistence.storage import is_directory
from persistence.wal import Log
from raftkv.consensus.journal import REGULAR
from raftkv.consensus.membership.survivor import examine
from raftkv.consensus.repair.aborts import ABORT, Aborts
from raftkv.errors import ApplyFailedError, InvariantError, RaftKVError
from raftkv.machine.batch import timestamp_of
from raftkv.machine.full_digest import full_digest
from raftkv.machine.machine import StateMachine
from raftkv.offline.arithmetic import describe_unknown_origin, find_change, may_differ
from raftkv.offline.backup import info, open_backup, translate_errors
from raftkv.offline.manifest import MANIFEST
from raftkv.offline.restorable import is_log, restorable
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
SMALL_FILE_BYTES = 4096
"""The lowest ``archive_file_bytes``, which counts RECORD_BYTES for each entry besides its payload."""
RECORD_BYTES = 28
LOOKAHEAD_MS = 60_000
"""How far beyond a point abort records are sought, unless an entry fails to apply."""

Observe = Callable[[StateMachine, int], None]
"""Gets the state and its index at the base of a replay, and after each entry."""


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
    warnings: list[str] = field(default_factory=list)
    """Caveats about this state to show to the user."""
    eventual: Store | None = None
    """The eventual databases of a stopped node or a backup. :mod:`.eventual_restore` adds those of an archive."""
    moved_operations: list[bytes] = field(default_factory=list)
    """The eventual keys of the moves that the restore has finished."""
    older_slots: int = 0
    """How many slots of a shard come from older sources, which supply no eventual keys."""
    eventual_id: str = ""
    """Identifies the backup that the eventual databases came from, or their time in an archive."""
    eventual_ms: int = 0
    """When that backup was taken."""
    eventual_omissions: list[str] = field(default_factory=list)
    """Why that backup's eventual databases may lack writes up to this point."""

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
        found = datetime.fromisoformat(text.upper().replace(" UTC", "Z"))  # as cluster status prints it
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


def load_point(text: str, files: Files | None = None, *, newest_run: bool = False) -> RestoredState:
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
        if is_archive(path, files):
            return from_archive(path, target, files, newest_run=newest_run)
        with closing(files.open_read(path)) as file:
            if is_backup(file):
                return _reject_target(_from_open_backup(Backup(file), path), target)
        loaded = load_snapshot(path, files)
        found = RestoredState(path, "", loaded.meta.index, loaded.meta.term, loaded.machine)
        return _reject_target(found, target)


def _reject_target(found: RestoredState, target: RestoreTarget) -> RestoredState:
    if target != NEWEST:
        raise RaftKVError(f"{found.source} holds a single point; selecting {target} requires an archive")
    return found


# ------------------------------------------------------------------ backups and archives
def from_backup(path: str, files: Files | None = None) -> RestoredState:
    """Load the state in a backup. Raises RaftKVError."""
    with open_backup(path, files) as backup:
        return _from_open_backup(backup, path)


def _from_open_backup(backup: Backup, path: str) -> RestoredState:
    machine, origin = bounded_machine(), backup.origin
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
        point.eventual_id, point.eventual_ms = f"{origin.node_id} {origin.taken_ms}", origin.taken_ms
        point.eventual_omissions = origin.omissions


def is_archive(path: str, files: Files) -> bool:
    """Return whether ``path`` is to be read as an archive. Raises RaftKVError."""
    with translate_errors(path):
        return is_log(path) or (is_directory(path, files) and not {IDENTITY, MANIFEST} & set(files.listdir(path)))


def from_archive(
    path: str,
    target: RestoreTarget = NEWEST,
    files: Files | None = None,
    *,
    observe: Observe | None = None,
    lookback_ms: int = 0,
    newest_run: bool = False,
) -> RestoredState:
    """Load the state at ``target`` from an archive, through any intact files that lead there. Raises RaftKVError.

    The replay starts ``lookback_ms`` before a time or the newest point, if it can. Runs that overlap at the point must
    agree, unless ``newest_run`` is set.
    """
    files = files or OsFiles()
    with translate_errors(path):
        *older, held = restorable(path, files).find(target.index, target.stamp_ms)
    replay = Replay(path, held, target, files, observe)
    if newest_run or not older:
        return replay.load(lookback_ms)
    choices = "; pass one of these instead:" + "".join(f"\n  {item.run.path}  {item}" for item in (*older, held))
    try:
        states = {_identify(Replay(path, other, target, files).load()) for other in older}
        point = replay.load(lookback_ms)
    except RaftKVError as error:
        raise RaftKVError(f"{error.message}. Several runs hold that point{choices}") from error
    if states != {_identify(point)}:
        raise RaftKVError(f"{path} holds several histories at {target}{choices}")
    return point


def _identify(point: RestoredState) -> tuple[int, int, str]:
    return point.index, point.term, point.machine.digest()[0]


def restored_digest(path: str, index: int, files: Files) -> int:
    """Return the digest of the state that a restore of an archive has after entry ``index``. Raises RaftKVError."""
    return full_digest(from_archive(path, RestoreTarget(index), files).machine)[0]


def from_backup_and_archive(
    backup: str, archive: str, target: RestoreTarget = NEWEST, files: Files | None = None
) -> RestoredState:
    """Load a backup and apply the archived entries that follow it. Raises RaftKVError."""
    files = files or OsFiles()
    taken = info(backup, files)
    cluster_id, index, stamp_ms = taken.origin.cluster_id, taken.origin.index, taken.facts.stamp_ms
    base = BaseFile(backup, index, taken.origin.term, stamp_ms)
    with translate_errors(archive):
        found = restorable(archive, files, [base])
    if other := next((item.cluster_id for item in found.ranges if item.cluster_id not in {"", cluster_id}), ""):
        raise RaftKVError(
            f"{backup} belongs to cluster {cluster_id!r}, {archive} to {other!r}: they cannot be combined"
        )
    if not target.includes(ArchivedEntry(index, base.term, stamp_ms, b"")):
        raise RaftKVError(
            f"{target} is before {backup}, which was taken at entry {index} ({format_timestamp(stamp_ms)}); take an older "
            "backup, or the archive alone"
        )
    if target.index == index:
        return from_backup(backup, files)
    point = Replay(archive, _range_after(base, found, target), target, files).load_from([base])
    add_eventual(point, backup, files)
    return point


def _range_after(base: BaseFile, found: Coverage, target: RestoreTarget) -> RestoreRange:
    """Return the newest range that leads from a backup to ``target``. Raises RaftKVError if there is none."""
    for held in reversed(found.ranges):
        if base in held.run.bases and held.last > base.index and held.holds(target.index, target.stamp_ms):
            if target == NEWEST and (found.gap_after(held) or found.runs[-1].last > held.last):
                raise RaftKVError(
                    f"{found.path} has a gap after entry {held.last}, which {base.path} does not bridge; it holds {found}. "
                    f"--to-index {held.last} stops before the gap; {found.path} without {base.path} may reach the newest point"
                )
            return held
    newer = f"; {base.path} is at least as recent as the whole archive: restore it without --archive"
    hint = newer if all(run.last <= base.index for run in found.runs) else ""
    raise RaftKVError(
        f"{found.path} does not cover the range from entry {base.index} to {target}; it holds {found}{hint}"
    )


class _BlockedError(RaftKVError):
    """No intact file holds the entry after ``index``, so only a later base can help."""

    def __init__(self, message: str, index: int) -> None:
        super().__init__(message)
        self.index = index


class Replay:
    """Reaches one point of a range. A file that cannot be read changes the path, and never the point."""

    def __init__(
        self,
        source: str,
        held: RestoreRange,
        target: RestoreTarget,
        files: Files,
        observe: Observe | None = None,
        *,
        into: tuple[StateMachine, Aborts] | None = None,
    ) -> None:
        """``into`` is for a caller that replays on from the point: an empty machine, and the abort records that it
        knows. All those of the range are added to them.
        """
        self._source, self._held, self._target, self._files, self._observe = source, held, target, files, observe
        self._machine = into[0] if into else None
        self._aborts = into[1] if into else Aborts()
        self._scans_to_end = into is not None
        self._reader = RunReader(held.run, files)

    def load(self, lookback_ms: int = 0) -> RestoredState:
        """Start from the newest usable base that is ``lookback_ms`` before the point, or else from a later one."""
        run, target = self._held.run, self._target
        empty = [None] if run.entries and run.entries[0].first == 1 else []
        bases = chain(bases_before(run, self._files, target.index, target.stamp_ms), empty)
        with translate_errors(self._source):
            if not lookback_ms:
                return self.load_from(bases)
            since_ms = (target.stamp_ms or self._held.last_stamp_ms) - lookback_ms
            early = [*bases_before(run, self._files, target.index, since_ms), *empty]
            return self.load_from([*early, *reversed([base for base in bases if base not in early])])

    def load_from(self, bases: Iterable[BaseFile | None]) -> RestoredState:
        """Start from the first of ``bases`` that leads to the point. None is the empty state. Raises RaftKVError."""
        problems: list[str] = []
        blocked = -1
        for base in bases:
            if (base.index if base else 0) <= blocked:
                continue
            try:
                point = self._replay(base)
            except _BlockedError as error:
                blocked = error.index
                problems.append(error.message)
            except (*UNREADABLE, InvariantError) as error:
                if exhausted(error):
                    raise
                problems.append(
                    f"{base and base.path}: {error.message}" if isinstance(error, InvariantError) else str(error)
                )
            else:
                problems += map(str, self._reader.unreadable.values())
                point.warnings += [f"a file was passed over: {problem}" for problem in dict.fromkeys(problems)]
                return point
        reasons = "; ".join(dict.fromkeys([*problems[:1], *problems[-1:]])) or "its bases are damaged"
        raise RaftKVError(f"no intact files lead to {self._target}: {reasons}")

    def _replay(self, base: BaseFile | None) -> RestoredState:
        start = self._load_base(base)
        position = LogPosition(start.index, start.term)
        last = self._scan(start, max(start.machine.stamp_ms, (base and base.stamp_ms) or 0))
        entries = islice(self._reader.entries_after(position, start.cluster_id), last - start.index)
        if self._observe is not None:
            self._observe(start.machine, start.index)
        try:
            with translate_errors(self._source):
                return _apply(start, _warn_of_arithmetic(start, entries), self._aborts, self._observe)
        except RaftKVError as error:
            if not _retry_stepwise(error, self._aborts):
                raise
        self._scans_to_end = True
        del start
        return self._replay(base)

    def _load_base(self, base: BaseFile | None) -> RestoredState:
        machine, expected = self._machine or bounded_machine(), self._held.cluster_id
        if base is None:
            if machine.index:
                raise ArchiveError("the bases do not fit the entries")
            cluster_id = expected or header_of(self._files, self._held.run.entries[0].path).cluster_id
            return RestoredState(self._source, cluster_id, 0, 0, machine)
        with closing(self._files.open_read(base.path)) as file:
            origin = (backup := Backup(file)).origin
            if expected not in {"", origin.cluster_id}:
                raise ArchiveError(
                    f"{base.path} belongs to cluster {origin.cluster_id!r}, but the archived entries belong to {expected!r}"
                )
            if origin.index != base.index:
                raise ArchiveError(f"{base.path} holds the state after entry {origin.index}, not {base.index}")
            machine.load(within_memory(backup))
        return RestoredState(self._source, origin.cluster_id, origin.index, origin.term, machine)

    def _scan(self, start: RestoredState, reached_ms: int) -> int:
        """Return the index of the point, and collect the abort records for the entries up to it."""
        target, index = self._target, start.index
        if target.index == index and not self._scans_to_end:
            return index
        entries = self._reader.entries_after(LogPosition(index, start.term), start.cluster_id)
        try:
            for entry in entries:
                if entry.stamp_ms < start.machine.stamp_ms:
                    raise ArchiveError(f"entry {entry.index} is older than the base before it: the histories diverge")
                self._aborts.add(entry.index, entry.payload)
                if target.includes(entry):
                    index, reached_ms = entry.index, entry.stamp_ms
                    continue
                if not reached_ms and target.stamp_ms is not None:
                    first = format_timestamp(entry.stamp_ms)
                    raise RaftKVError(
                        f"{target} is before {self._source}, whose first timestamp is {first}; choose a later time"
                    )
                if index > start.index or self._scans_to_end:
                    self._look_ahead(entry, entries)
                break
        except UNREADABLE as error:
            if exhausted(error) or (isinstance(error, ArchiveError) and index == start.index):
                self._reader.unreadable.clear()  # the base is to blame
                raise
            if not self._ends_at(index, reached_ms):
                before = f". The last point before that is entry {index}, of {format_timestamp(reached_ms)}"
                raise _BlockedError(f"{error}{before if reached_ms else ''}", index) from error
        return index

    def _ends_at(self, index: int, reached_ms: int) -> bool:
        """Return whether entry ``index`` is the point, although the next one cannot be read."""
        wanted_ms = self._target.stamp_ms
        if wanted_ms is None or not reached_ms:
            return index == self._target.index
        return wanted_ms <= (self._reader.stamp_after(index) or reached_ms + 1) - 1

    def _look_ahead(self, since: ArchivedEntry, entries: Iterator[ArchivedEntry]) -> None:
        """Collect the abort records that may follow the point.

        An entry is archived once it is applied, which is after its abort record is committed. So the search ends with
        a later file that was closed by time, because that holds all that was applied. Larger files need a time limit.
        """
        size = 0 if self._reader.at_end_of_file else SMALL_FILE_BYTES
        try:
            for entry in entries:
                self._aborts.add(entry.index, entry.payload)
                size += len(entry.payload) + RECORD_BYTES
                if entry.term != since.term or entry.payload[:1] == bytes([ABORT]):
                    since, size = entry, SMALL_FILE_BYTES
                if self._reader.at_end_of_file and not self._scans_to_end:
                    if size < SMALL_FILE_BYTES or entry.stamp_ms > since.stamp_ms + LOOKAHEAD_MS:
                        return
                    size = 0
        except UNREADABLE as error:
            if exhausted(error):
                raise


def _warn_of_arithmetic(state: RestoredState, entries: Iterator[ArchivedEntry]) -> Iterator[ArchivedEntry]:
    """Pass on the entries that are being applied to ``state``, and warn of the first that may depend on the machine."""
    for entry in entries:
        if may_differ(state.machine, entry.payload):
            state.warnings.append(describe_unknown_origin(state.source, entry.index))
            yield from chain([entry], entries)
        else:
            yield entry


def _apply(
    start: RestoredState, entries: Iterable[ArchivedEntry], aborts: Aborts, observe: Observe | None = None
) -> RestoredState:
    source, machine, index, term = start.source, start.machine, start.index, start.term
    for entry in entries:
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
        if observe is not None:
            observe(machine, index)
    return replace(start, index=index, term=term)


def _retry_stepwise(error: RaftKVError, aborts: Aborts) -> bool:
    """Return whether to replay again, with the failed entry applied one command at a time, as the nodes retry it."""
    if not isinstance(cause := error.__cause__, ApplyFailedError) or cause.index in aborts.stepwise:
        return False
    aborts.stepwise.add(cause.index)
    return True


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
    aborts = Aborts()
    while True:
        try:
            return _replay_directory(directory, files, aborts)
        except RaftKVError as error:
            if not _retry_stepwise(error, aborts):
                raise


def _replay_directory(directory: DataDirectory, files: Files, aborts: Aborts) -> RestoredState:
    path = directory.path
    with closing(OverlayFiles(files)) as overlay:
        newest = (store := SnapshotStore(directory.snapshot_path, overlay)).newest()
        with Log.open(directory.log_path, files=overlay) as log:
            holding = examine(log, newest.meta if newest else None)
            machine = bounded_machine()
            start = RestoredState(path, directory.identity.cluster_id, 0, 0, machine)
            if newest is not None:
                machine.load(within_memory(store.read(newest)))
                start.index, start.term = newest.index, newest.term
            if holding.last_index > start.index:
                start.warnings.append(
                    f"entries {start.index + 1} to {holding.last_index} of {path} are replayed from its log: the "
                    "last ones may never have been committed"
                )
                if (change := find_change(directory, files, log, machine, start.index)) is not None:
                    start.warnings.append(change.description)
                aborts.add_all(log.beginning_with(ABORT, start.index + 1))
                start = _apply(start, _log_entries(log, start.index + 1), aborts)
            if not start.index:
                raise RaftKVError(f"{path} holds no entry and no snapshot")
            if machine.eventual:
                from raftkv.offline.eventual import store_from_directory

                start.eventual = store_from_directory(Path(path), overlay, machine.stamp_ms)
            return start


def _log_entries(log: Log, first: int) -> Iterator[ArchivedEntry]:
    slices = (log.entries(low, READ_ENTRIES) for low in range(first, log.last_index + 1, READ_ENTRIES))
    for payload, index, term in chain.from_iterable(slices):
        yield ArchivedEntry(index, term, timestamp_of(payload) if payload[:1] == bytes([REGULAR]) else 0, payload)
