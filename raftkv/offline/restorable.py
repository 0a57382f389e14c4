"""What a repository (:mod:`raftkv.offline.repository`) can restore. It reads names and JSON files, so it needs no key."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from functools import cached_property
from pathlib import Path
from typing import Final

from persistence.archive import BaseFile, header_of, runs
from persistence.files import Files, join
from persistence.markers import lost_files
from persistence.points import Coverage, coverage
from persistence.storage import Storage, is_directory, parent_of, relative
from raftkv.errors import RaftKVError
from raftkv.machine.lineage import Lineage
from raftkv.offline import repository
from raftkv.offline.backup import format_timestamp, translate_errors
from raftkv.offline.eventual_archive import EventualArchive, Span, intersect
from raftkv.offline.repository import (
    BACKUP_NAME,
    BACKUPS,
    CLAIMS,
    GROUP,
    LOG,
    RECORD_SUFFIX,
    Claim,
    Group,
    Record,
    ScheduledBackup,
    is_damaged,
)

_FOLDER: Final = re.compile(r"([\w.-]+)_([0-9a-f]+)", re.ASCII)
_UNKNOWN_FORMAT: Final = 0
"""Marks a group that is known only by the name of its directory."""


@dataclass(frozen=True)
class StoredCluster:
    """One timeline of one cluster. The first group is shard 0, or the unsharded cluster. Methods raise RaftKVError."""

    prefix: str
    groups: tuple[Group, ...]
    storage: Storage
    forks: tuple[StoredCluster, ...] = ()
    """The timelines that have left this one."""
    only_complete: bool = False
    """Whether incomplete backups are ignored."""

    def __str__(self) -> str:
        head, times = self.groups[0], self.restorable_times()
        began = f"began at {format_timestamp(head.started_ms)}"
        if head.timeline:
            parent = f"timeline {head.parent}" if head.parent else "the first timeline"
            began = f"timeline {head.timeline}, left {parent} at {format_timestamp(head.fork_ms)}"
        return f"{self.path}  {began}; {describe_times(times)}"

    @property
    def path(self) -> str:
        """The address that selects this cluster and timeline."""
        return join(self.prefix, self.groups[0].name)

    def log(self, group: Group) -> str:
        return join(join(self.prefix, group.name), LOG)

    @cached_property
    def backups(self) -> list[ScheduledBackup]:
        """The backups that have a record, oldest first."""
        with translate_errors(self.path):
            found = repository.scheduled_backups(self.path, self.storage)
        return [item for item in found if not (self.only_complete and item.record.omissions)]

    @cached_property
    def lost_records(self) -> dict[str, int]:
        """When each backup began whose record is damaged or gone, by the record's path."""
        folder, known, found = join(self.path, BACKUPS), {record.name for _, record in self.backups}, {}
        with translate_errors(self.path):
            names = self.storage.names(folder)
            gone = [*lost_files(folder, names, self.storage)]
            for file in (*names, *gone):
                name, path = file.removesuffix(RECORD_SUFFIX), join(folder, file)
                is_unread = name != file and BACKUP_NAME.fullmatch(name) and name not in known
                if is_unread and (file in gone or is_damaged(path, Record, self.storage)):
                    with suppress(ValueError):
                        found[path] = 1000 * int(datetime.fromisoformat(name.partition("-")[2]).timestamp())
        return found

    @cached_property
    def claims(self) -> dict[Group, dict[str, Claim | None]]:
        """Each group's claims by file name, with None for a damaged one. There are none below cluster version 11."""
        with translate_errors(self.path):
            return {group: repository.claims(join(self.prefix, group.name), self.storage) for group in self.groups}

    @property
    def last_seen_ms(self) -> int:
        """When a leader last renewed its claim, or 0."""
        return max((claim.seen_ms for claim in self.claims[self.groups[0]].values() if claim), default=0)

    def last_claim(self, group: Group) -> Claim | None:
        """Return the claim of the last leader that wrote to a group's directory."""
        found = filter(None, self.claims[group].values())
        return max(found, key=lambda claim: (claim.epochs[-1].term, claim.index), default=None)

    @cached_property
    def mixed_from_ms(self) -> int | None:
        """From when on the shards hold different histories, if they do.

        Shards claim their directories one by one. So a copy and its original can each win some, before both fork.
        """
        forks = self.forks if len(self.groups) > 1 else ()
        return min((time_ms for fork in forks for time_ms in self._shared_with_rival(fork)), default=None)

    def _shared_with_rival(self, fork: StoredCluster) -> list[int]:
        """If a leader of ``fork`` held one shard here, return when each shard that its rival holds parted from it."""
        has_held, times = False, []
        for old, new in ((old, new) for old in self.groups for new in fork.groups if old.shard == new.shard):
            before, after = self.last_claim(old), fork.last_claim(new)
            if before is None or after is None or not (common := {*before.epochs} & {*after.epochs}):
                continue
            holder, last = before.epochs[-1], max([before.index, *(run.last for run in self.coverages[old].runs)])
            if holder in common and holder.index == new.claimed_after:
                has_held = True
            elif not Lineage(epochs=after.epochs).holds(holder.id, last):
                term = max(epoch.term for epoch in common)
                times += [epoch.started_ms for epoch in before.epochs + after.epochs if epoch.term > term]
        return times if has_held else []

    @cached_property
    def coverages(self) -> dict[Group, Coverage]:
        return {group: self.coverage_of(group) for group in self.groups}

    @cached_property
    def _eventual(self) -> dict[Group, EventualArchive]:
        with translate_errors(self.path):
            return {group: EventualArchive(self.log(group), self.storage) for group in self.groups}

    @property
    def archives(self) -> list[Coverage]:
        """The coverages of the groups that have archived anything."""
        with translate_errors(self.path):
            return [found for found in self.coverages.values() if found.gaps or self.storage.names(found.path)]

    def coverage_of(self, group: Group, more: Sequence[BaseFile] = ()) -> Coverage:
        """Return what a group can restore from its archive, the scheduled backups and the bases ``more``."""
        log, storage = self.log(group), self.storage
        with translate_errors(log):
            # Read before the log is listed, or a file that is written in between would look lost.
            progress = repository.progress(parent_of(log), storage)
            bases = [*(base for base, is_there in self._bases(group) if is_there), *more]
            archived = runs(log, storage) if storage.names(log) else []
            found = coverage(log, archived, storage, bases, (progress.index, progress.complete_ms))
        if group.format == _UNKNOWN_FORMAT:
            return found
        return replace(found, ranges=tuple(replace(held, cluster_id=group.cluster_id) for held in found.ranges))

    def _bases(self, group: Group) -> Iterator[tuple[BaseFile, bool]]:
        """Yield the group's file of each scheduled backup, and whether it exists."""
        names = set(self.storage.names(join(self.path, BACKUPS)))
        for path, record in self.backups:
            for index in (index for name, index in record.indexes.items() if group.is_named(name)):
                file = backup_file(ScheduledBackup(path, record), group.shard or 0)
                is_there = _name_of(file) in (self.storage.names(path) if record.sharded else names)
                yield BaseFile(file, index, 0, record.stamp_ms, record.started_ms), is_there

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (path, description) for each file outside the archives that is known to be damaged or missing."""
        with translate_errors(self.path):
            for group in self.groups:
                own = join(self.prefix, group.name)
                if group.format == _UNKNOWN_FORMAT:
                    yield join(own, GROUP), "it is damaged or missing"
                for name, claim in self.claims[group].items():
                    if claim is None:
                        yield join(join(own, CLAIMS), name), "it is damaged, so a loss of the newest files may not show"
                if self._lacks_claim(group):
                    yield join(own, CLAIMS), "a claim is missing, so a fork or a loss of the newest files may not show"
                for base, is_there in self._bases(group):
                    if not is_there:
                        yield base.path, f"the backup of {format_timestamp(base.taken_ms)} is missing"
        for path in self.lost_records:
            yield path, "the record is damaged or missing, so its backup is used only if you name it"

    def _lacks_claim(self, group: Group) -> bool:
        """Return whether the last leader has stored something in a role that has no claim."""
        entries = [file.last for run in self.coverages[group].runs for file in run.entries[-1:]]
        backups = [] if group.shard else [record.indexes.get(group.name, 0) for _, record in self.backups]
        folder = join(self.prefix, group.name)
        claims = repository.claims(folder, self.storage)  # after the files, because a claim is written before them
        epochs = [claim.epochs[-1] for claim in claims.values() if claim]
        since = max((epoch.index for epoch in epochs), default=group.claimed_after)
        return all(claims.values()) and any(
            0 < since < max(indexes, default=0)
            and not any(self.storage.exists(join(folder, f"{CLAIMS}/{epoch.id}-{role}.json")) for epoch in epochs)
            for role, indexes in (("log", entries), ("backups", backups))
        )

    def restorable_times(self, shards: Collection[int] | None = None) -> Span | None:
        """Return the first and the last time at which all shards can restore all databases. Gaps may lie between them.

        ``shards`` has the numbers of the current shards. Without it, a removed one counts until the next backup.
        """
        if shards is not None and not {*shards} <= {group.shard or 0 for group in self.groups}:
            return None
        if any(record.omissions for _, record in self.backups):
            return replace(self, only_complete=True).restorable_times(shards)
        head = self.coverages[self.groups[0]]
        spans = _complete_spans(head, self._eventual[self.groups[0]])
        for group in self.groups[1:]:
            spans = intersect(spans, [*self._spans(group, head.last_ms, shards)])
        if (mixed_ms := self.mixed_from_ms) is not None:
            spans = [(first, min(last, mixed_ms - 1)) for first, last in spans if first < mixed_ms]
        return _ends(spans)

    def _spans(self, group: Group, end_ms: int, shards: Collection[int] | None) -> Iterator[Span]:
        """Yield the periods that a further shard can restore, or in which it was no part of the cluster."""
        found = self.coverages[group]
        without = [record.stamp_ms for _, record in self.backups if not any(map(group.is_named, record.indexes))]
        yield from ((stamp_ms, stamp_ms) for stamp_ms in without)
        yield from _complete_spans(found, self._eventual[group], log_start_ms=0)
        last_seen_ms = max(found.last_ms, group.started_ms)
        if max(without, default=0) > last_seen_ms if shards is None else group.shard not in shards:
            yield last_seen_ms, end_ms


def _complete_spans(found: Coverage, eventual: EventualArchive, log_start_ms: int | None = None) -> list[Span]:
    """Return the periods in which an archive has all databases. ``log_start_ms`` replaces the time of entry 1."""
    return eventual.restrict(
        (log_start_ms if held.first == 1 and log_start_ms is not None else held.first_stamp_ms, held.last_stamp_ms)
        for held in found.ranges
        if held.last_stamp_ms
    )


def _ends(spans: Sequence[Span]) -> Span | None:
    return (min(spans)[0], max(last for _, last in spans)) if spans else None


def describe_times(times: Span | None) -> str:
    return "restorable from {} to {}".format(*map(format_timestamp, times)) if times else "nothing is restorable"


def archive_times(found: Coverage, storage: Storage) -> Span | None:
    """Return the first and the last time at which one archive can restore all databases. Raises RaftKVError."""
    with translate_errors(found.path):
        # A log begins with entries that have no timestamp.
        ends = (header_of(storage, file.path).last_stamp_ms for held in found.ranges for file in held.run.entries)
        first_ms = found.first_ms or next(filter(None, ends), 0)
        return _ends(_complete_spans(found, EventualArchive(found.path, storage), first_ms))


def backup_file(backup: ScheduledBackup, shard: int) -> str:
    """Return the file of a scheduled backup that holds a shard, or the whole of an unsharded cluster."""
    if not backup.record.sharded:
        return backup.path
    from raftkv.offline.manifest import shard_file  # it doubles the size of the archiver's process

    return join(backup.path, shard_file(shard))


def _name_of(path: str) -> str:
    return Path(path).name or Path(path).absolute().name


def is_log(path: str) -> bool:
    """Return whether ``path`` is named like the archive of a group in a repository."""
    return _name_of(path) == LOG and _FOLDER.fullmatch(_name_of(parent_of(path))) is not None


def _read_group(folder: str, storage: Storage) -> Group | None:
    """Return the group in ``folder``. Without an intact ``group.json``, it is taken for an unsharded cluster."""
    named = _FOLDER.fullmatch(_name_of(folder))
    try:
        if (group := repository.read_group(folder, storage)) is not None:
            return group
    except repository.DamagedError:
        if named is None:
            raise
    if named is None or not is_directory(folder, storage) or not {LOG, BACKUPS} & {*storage.names(folder)}:
        return None
    return Group(_UNKNOWN_FORMAT, named[1], named[2], 0)


def _clusters(prefix: str, storage: Storage) -> list[StoredCluster]:
    names = storage.listdir(prefix) if is_directory(prefix, storage) else []
    read = {name: _read_group(join(prefix, name), storage) for name in names if _FOLDER.fullmatch(name)}
    groups = [group for name, group in read.items() if group is not None and group.name == name]
    shards = sorted((group for group in groups if group.shard), key=lambda group: (group.shard, group.started_ms))
    found = []
    for head in sorted(
        (group for group in groups if not group.shard), key=lambda group: (group.started_ms, group.name)
    ):
        own = (item for item in shards if (item.directory_id, item.timeline) == (head.directory_id, head.timeline))
        found.append(StoredCluster(prefix, (head, *own), storage))
    return [replace(parent, forks=tuple(item for item in found if _is_fork(item, parent))) for parent in found]


def _is_fork(cluster: StoredCluster, parent: StoredCluster) -> bool:
    head = cluster.groups[0]
    name = repository.group_name(head.cluster_id, head.incarnation, head.parent)
    return bool(head.timeline) and name == parent.groups[0].name


def _cluster_of(group: Group, prefix: str, storage: Storage) -> StoredCluster:
    others = [] if group.shard is None else _clusters(prefix, storage)
    return next((item for item in others if group in item.groups), StoredCluster(prefix, (group,), storage))


def stored_clusters(source: str, storage: Storage) -> list[StoredCluster]:
    """Return the clusters in a prefix, oldest first, or the one whose directory ``source`` is. Raises RaftKVError.

    The list is empty if ``source`` is neither.
    """
    if is_log(source):
        return []
    with translate_errors(source):
        named, prefix = _read_group(source, storage), parent_of(source)
        if named is None or named.format == _UNKNOWN_FORMAT:
            found = _clusters(source, storage)
            return found if found or named is None else [StoredCluster(prefix, (named,), storage)]
        if relative(source, prefix) != relative(join(prefix, named.name), prefix):  # or a sibling would be read
            raise RaftKVError(f"{source} is a copy of {named.name}; give it that name, in a directory of its own")
        if named.shard:
            raise RaftKVError(f"{source} holds only shard {named.shard}; name the directory of shard 0, or {prefix}")
        return [_cluster_of(named, prefix, storage)]


def restorable(path: str, files: Files, more: Sequence[BaseFile] = ()) -> Coverage:
    """Return what a log of a repository, a node's own archive or one of its runs can restore, with the bases ``more``.

    Raises RaftKVError.
    """
    with translate_errors(path):
        storage, folder = files if isinstance(files, Storage) else Storage(local=files), parent_of(path)
        if is_log(path) and (group := _read_group(folder, storage)) is not None and group.name == _name_of(folder):
            return _cluster_of(group, parent_of(folder), storage).coverage_of(group, more)
        if (found := runs(path, files)) or not _name_of(path).isdecimal():
            marks = [copy.progress.raft for copy in EventualArchive(path, storage).copies[-1:] if found]
            idle = next(((mark.index, mark.complete_ms) for mark in marks if mark.index == found[-1].last), (0, 0))
            return coverage(path, found, files, more, idle)
        return coverage(
            folder, [run for run in runs(folder, files) if _name_of(run.path) == _name_of(path)], files, more
        )


def restorable_times(folder: str, storage: Storage, shards: Collection[int] | None = None) -> Span | None:
    """Return :meth:`StoredCluster.restorable_times` for the directory of shard 0 or of an unsharded cluster."""
    return next((cluster.restorable_times(shards) for cluster in stored_clusters(folder, storage)), None)
