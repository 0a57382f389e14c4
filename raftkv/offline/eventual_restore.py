"""Restores eventual databases to a time, from :mod:`raftkv.offline.eventual_archive`.

The result has the writes that are stamped up to that time, however late they reached the archive. That is a consistent
cut, because a write is stamped later than all that its node had seen.
"""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

from msgspec import structs

from persistence.archive import BaseFile, LogPosition
from persistence.archive_reader import UNREADABLE, RunReader
from persistence.backup import Backup, format_timestamp
from persistence.errors import ArchiveError
from persistence.files import join
from raftkv.errors import RaftKVError
from raftkv.eventual.disk_format import TimeLimit, load, replay
from raftkv.eventual.store import Store
from raftkv.eventual.timestamps import REPLICA_BYTES, dominates
from raftkv.offline.combine import LOOKBACK_MS
from raftkv.offline.eventual import TERM
from raftkv.offline.eventual_archive import LAG_MS, EventualArchive, LogCopy
from raftkv.offline.points import RestoredState, RestoreTarget
from raftkv.offline.recovery_point import Pin


def add_archived(
    point: RestoredState, archive: EventualArchive, wanted_ms: int | None, pin: Pin | None
) -> tuple[int, str]:
    """Give ``point`` its eventual databases at ``wanted_ms``, or else at the archive's end.

    Return their time, and why they may lack writes. The time is 0 if the archive does not reach there, and a backup may
    be closer. Raises RaftKVError.
    """
    end_ms, backup_ms, raft_ms = archive.last_ms, point.eventual_ms, point.machine.stamp_ms
    if pin is not None:
        end_ms, backup_ms, raft_ms = pin.eventual_end_ms, pin.eventual_ms, pin.shards[0].until_ms
    time_ms = min(wanted_ms or end_ms, end_ms)
    is_short = end_ms < (wanted_ms or raft_ms - LOOKBACK_MS)
    ended = f"{archive.path} ends at {format_timestamp(end_ms)}" if is_short else ""
    try:
        for path, started_ms in archive.damaged.items():
            later = (copy for copy in archive.copies if started_ms < copy.started_ms <= time_ms)
            if started_ms <= (wanted_ms or started_ms) and not any(later):
                raise RaftKVError(f"{path} is damaged or missing")
        if all(time_ms < min(copy.first_ms, copy.started_ms) for copy in archive.copies):
            return 0, f"{archive.path} begins after that point"
        if not end_ms or (end_ms < backup_ms and time_ms != wanted_ms):
            return 0, ended
        point.eventual, shortfall = store_at(archive, point.cluster_id, time_ms, 0 if time_ms == wanted_ms else LAG_MS)
    except RaftKVError as error:
        raise RaftKVError(
            f"eventual databases cannot be restored to {RestoreTarget(stamp_ms=wanted_ms)}: {error.message}. Nothing was "
            "written. Pass another --to-time (see raftkv archive ls), restore a backup, or pass --no-eventual"
        ) from error
    point.eventual_id = str(time_ms)
    return time_ms, "; ".join(filter(None, (ended, shortfall)))


def store_at(archive: EventualArchive, cluster_id: str, time_ms: int, lag_ms: int = 0) -> tuple[Store, str]:
    """Return the eventual databases at a time, and why they may lack writes that are older than ``lag_ms``, if they may.

    Raises RaftKVError if the time is in a gap, or if files that lead there are lost or damaged.
    """
    reaching = [copy for copy in archive.copies if time_ms <= copy.progress.reached_ms]
    # The copy that was being written at that time goes first: a later one may come from disks that have gone back.
    reaching.sort(key=lambda copy: (copy.started_ms > time_ms, abs(copy.started_ms - time_ms)))
    usable = [copy for copy in reaching if copy.first_ms <= time_ms or copy.started_ms <= time_ms]
    if not usable:
        raise RaftKVError("that time is in a gap")
    store, shortfall = _from_copy(archive, usable[0], cluster_id, time_ms, lag_ms)
    for copy in usable[1:]:
        if shortfall and copy.progress.complete_ms >= time_ms:
            try:
                other, lacks = _from_copy(archive, copy, cluster_id, time_ms, lag_ms)
            except RaftKVError:
                continue
            if not lacks and all(map(dominates, other.seen, store.seen)):
                return other, ""
    return store, shortfall


def restored_store(archive: EventualArchive, cluster_id: str, name: str, index: int, time_ms: int) -> Store:
    """Return what the writer of the copy ``name`` had at a time, when its log ended with ``index``. Raises RaftKVError."""
    for copy in archive.copies:
        if copy.files.path == join(archive.path, name):
            shorter = replace(copy, progress=structs.replace(copy.progress, index=index))
            return _from_copy(archive, shorter, cluster_id, time_ms, 0)[0]
    raise RaftKVError(f"{join(archive.path, name)} is damaged or missing")


def _from_copy(
    archive: EventualArchive, copy: LogCopy, cluster_id: str, time_ms: int, lag_ms: int
) -> tuple[Store, str]:
    bases = [base for run in copy.files.runs for base in run.bases if base.index <= copy.progress.index]
    bases = [base for base in bases if (base.stamp_ms or 0) <= time_ms]
    problems = []
    for base in [*reversed(bases), *([] if copy.first_ms else [None])]:
        try:
            store = _replay(archive, copy, base, cluster_id, limit := TimeLimit(time_ms))
        except UNREADABLE as error:
            problems.append(str(error))
            continue
        mixed = f"{copy.progress.node_id} may have received some together with later ones, in a full sync"
        if limit.stopped and copy.started_ms > time_ms:
            raise RaftKVError(f"the writes up to that time cannot be told apart: {mixed}")
        reasons = [
            f"{copy.progress.node_id} had not caught up with {name} since {format_timestamp(ms) if ms else 'it started'}"
            for name, ms in copy.progress.members.items()
            if max(ms, copy.progress.complete_ms) < time_ms - lag_ms
        ]
        return store, "; ".join([*reasons, *([mixed] if limit.stopped else [])])
    raise RaftKVError(problems[0] if problems else f"{copy.files.path} has no base before that time")


def _replay(archive: EventualArchive, copy: LogCopy, base: BaseFile | None, cluster_id: str, limit: TimeLimit) -> Store:
    store, start = Store(bytes(REPLICA_BYTES), lambda: limit.time_ms), LogPosition(0, 0)
    store.keyspace.now_ms = limit.time_ms
    if base is not None:
        start = LogPosition(base.index, TERM)
        with closing(archive.storage.open_read(base.path)) as file:
            if ((backup := Backup(file)).origin.cluster_id, backup.origin.index) != (cluster_id, base.index):
                raise ArchiveError(f"{base.path} is not entry {base.index} of cluster {cluster_id!r}")
            load(store, backup)
    index = start.index
    for run in [run for run in copy.files.runs if run.last >= index][:1]:
        for entry in RunReader(run, archive.storage).entries_after(start, cluster_id):
            if entry.stamp_ms >= limit.time_ms or entry.index > copy.progress.index:
                return store
            replay(store, entry.payload, limit)
            index = entry.index
    if index < copy.progress.index:
        raise ArchiveError(f"entry {index + 1} is missing from {copy.files.path}")
    return store
