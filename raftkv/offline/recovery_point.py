"""Finds the latest point at or before a time in a repository (:mod:`raftkv.offline.repository`).

The choice depends only on the files and the arguments, so members that are restored separately agree.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from itertools import starmap
from math import inf

from persistence.archive import runs, shared_runs
from persistence.files import join
from persistence.points import RestoreRange, restore_ranges
from persistence.storage import Storage, is_directory, parent_of
from raftkv.errors import RaftKVError
from raftkv.offline import repository
from raftkv.offline.backup import format_timestamp, translate_errors
from raftkv.offline.combine import UnfitSourcesError, combine
from raftkv.offline.manifest import MANIFEST, Manifest, is_sharded_backup, read_manifest, shard_file
from raftkv.offline.points import RestoredState, RestoreTarget, add_eventual, from_archive, from_backup
from raftkv.offline.repository import LOG, Group, ScheduledBackup
from raftkv.offline.restore import is_restored_id

Warn = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class StoredCluster:
    """The groups of one cluster in a repository. The first is shard 0, or the unsharded cluster."""

    prefix: str
    groups: tuple[Group, ...]

    def folder(self, group: Group) -> str:
        return join(self.prefix, group.name)

    @property
    def path(self) -> str:
        """The address that selects this cluster."""
        return self.folder(self.groups[0])

    def logs(self, storage: Storage) -> list[str]:
        """Return the groups' archives that have files."""
        with translate_errors(self.path):
            return [path for group in self.groups if storage.names(path := join(self.folder(group), LOG))]

    def backups(self, storage: Storage) -> list[ScheduledBackup]:
        """Return the verified backups, oldest first."""
        with translate_errors(self.path):
            return repository.scheduled_backups(self.path, storage)

    def end_ms(self, storage: Storage) -> int | None:
        """Return the time of the newest backup or archived entry, or None if there is none."""
        found = [run for log in self.logs(storage) for run in shared_runs(log, storage.names(log))]
        stamps = [file.last_stamp_ms for run in found for file in run.entries[-1:]]
        stamps += [base.taken_ms for run in found for base in run.bases]
        return max([*stamps, *(record.stamp_ms for _, record in self.backups(storage))], default=None)


def stored_clusters(source: str, storage: Storage) -> list[StoredCluster]:
    """Return the clusters in a prefix, oldest first, or the one whose directory ``source`` is. Raises RaftKVError.

    The list is empty if ``source`` is neither.
    """
    with translate_errors(source):
        named = repository.read_group(source, storage)
        prefix = source if named is None else parent_of(source)
        if named is not None and named.shard:
            raise RaftKVError(f"{source} holds only shard {named.shard}; name the directory of shard 0, or {prefix}")
        found = [named] if named is not None and named.shard is None else repository.groups(prefix, storage)
    shards = sorted((group for group in found if group.shard), key=lambda group: group.shard or 0)
    return [
        StoredCluster(prefix, (head, *(group for group in shards if group.directory_id == head.directory_id)))
        for head in ([group for group in found if not group.shard] if named is None else [named])
    ]


def choose_cluster(
    clusters: list[StoredCluster], at_ms: int | None, new_name: str, storage: Storage, warn: Warn
) -> StoredCluster:
    """Return the cluster that was the last to write by ``at_ms``, or else the first.

    Without a time, a cluster that was restored as ``new_name`` is passed over: its first members may already be writing
    to the prefix while the last one is restored.
    """
    others = [
        cluster
        for cluster in clusters
        if at_ms is not None or not is_restored_id(cluster.groups[0].cluster_id, new_name)
    ]
    usable = [(cluster, end_ms) for cluster in others if (end_ms := cluster.end_ms(storage)) is not None]
    if not usable:
        but = (
            " yet" if others == clusters else f", except of a cluster restored as {new_name}; choose a new --cluster-id"
        )
        raise RaftKVError(f"{clusters[0].prefix} holds no backup and no archived entry{but}")
    limit = inf if at_ms is None else at_ms
    begun = [item for item in usable if item[0].groups[0].started_ms <= limit] or usable[:1]
    chosen, _ = max(reversed(begun), key=lambda item: min(item[1], limit))
    for other in clusters:
        if other is not chosen:
            since = format_timestamp(other.groups[0].started_ms)
            warn(f"using {chosen.path}; to use the cluster that began at {since} instead, name {other.path}")
    return chosen


def single_backup(source: str, storage: Storage, warn: Warn) -> str:
    """Return ``source`` if it is a backup, or else the newest backup in that repository. Raises RaftKVError."""
    if clusters := stored_clusters(source, storage):
        cluster = choose_cluster(clusters, None, "", storage, warn)
        if not (found := cluster.backups(storage)):
            raise RaftKVError(f"{cluster.path} holds no scheduled backup; raftkv archive verify checks its log")
        return found[-1].path
    with translate_errors(source):
        if is_directory(source, storage) and not is_sharded_backup(source, storage):
            raise RaftKVError(f"{source} has no {MANIFEST}: it is not a backup, or an incomplete one")
    return source


class RecoveryPoint:
    """The latest point of a cluster at or before ``at_ms``, from its archives or else its newest backup."""

    def __init__(self, cluster: StoredCluster, at_ms: int | None, storage: Storage, warn: Warn) -> None:
        """Raises RaftKVError if there is no such point."""
        self._cluster, self._at_ms, self._storage, self._warn = cluster, at_ms, storage, warn
        with translate_errors(cluster.path):
            self._ranges = {group: found for group in cluster.groups if (found := self._range(group))}
        earlier = [item for item in cluster.backups(storage) if at_ms is None or item.record.stamp_ms <= at_ms]
        self._backup: ScheduledBackup | None = earlier[-1] if earlier else None
        self._head = self._ranges.get(cluster.groups[0])
        if self._backup is not None and not all(starmap(self._is_archived, self._backup.record.indexes.items())):
            self._head = None
        if self._head is None and self._backup is None:
            when = "yet" if at_ms is None else f"at or before {format_timestamp(at_ms)}"
            raise RaftKVError(f"{cluster.path} holds no point {when}; see raftkv backup ls and raftkv archive ls")

    def _is_archived(self, name: str, index: int) -> bool:
        return any(group.name.startswith(name) and held.last >= index for group, held in self._ranges.items())

    def _range(self, group: Group) -> RestoreRange | None:
        path = join(self._cluster.folder(group), LOG)
        found = restore_ranges(path, self._storage) if self._storage.names(path) else []
        earlier = [item for item in found if self._at_ms is None or item.first_stamp_ms <= self._at_ms]
        if not earlier:
            return None
        beyond = runs(path, self._storage)[earlier[-1].run.number :]
        if beyond and not beyond[0].first and (self._at_ms is None or self._at_ms > earlier[-1].last_stamp_ms):
            raise RaftKVError(
                f"{path} lacks the entries {earlier[-1].last + 1} to {beyond[0].entries[0].first - 1}, so later ones "
                f"cannot be restored. Pass --to-time {format_timestamp(earlier[-1].last_stamp_ms)}, or name a backup"
            )
        return earlier[-1]

    def _stamp_ms(self, held: RestoreRange) -> int:
        if self._at_ms is None or self._at_ms <= held.last_stamp_ms:
            return held.last_stamp_ms if self._at_ms is None else self._at_ms
        self._warn(f"{held.run.path} has no entry from {format_timestamp(held.last_stamp_ms)} to the requested time")
        return held.last_stamp_ms

    def _chosen_backup(self, *, sharded: bool) -> str:
        assert self._backup is not None
        if self._backup.record.sharded != sharded:
            raise self._wrong_kind(sharded=not sharded)
        if self._at_ms is not None or self._ranges:
            taken = format_timestamp(self._backup.record.started_ms)
            self._warn(f"using the backup of {taken}, because no archive continues it")
        return self._backup.path

    def _wrong_kind(self, *, sharded: bool) -> RaftKVError:
        flags = "--shard for each shard instead of --peers" if sharded else "--peers instead of --shard"
        return RaftKVError(f"{self._cluster.path} is {'' if sharded else 'not '}sharded at that point; pass {flags}")

    def load(self) -> RestoredState:
        """Load the state of an unsharded cluster. Raises RaftKVError."""
        if self._head is None:
            return from_backup(self._chosen_backup(sharded=False), self._storage)
        point = from_archive(self._head.run.path, RestoreTarget(stamp_ms=self._stamp_ms(self._head)), self._storage)
        if point.machine.shards.number is not None:
            raise self._wrong_kind(sharded=True)
        return point

    def manifest(self) -> tuple[str, Manifest]:
        """Return a manifest of a sharded cluster, and the directory to which its sources are relative."""
        if self._head is None:
            folder = self._chosen_backup(sharded=True)
            return folder, read_manifest(join(folder, MANIFEST), self._storage)
        if self._cluster.groups[0].shard is None:
            raise self._wrong_kind(sharded=False)
        sources = [f"{held.run.path}@{format_timestamp(self._stamp_ms(held))}" for held in self._ranges.values()]
        numbers = [group.shard or 0 for group in self._ranges]
        try:
            return self._cluster.prefix, combine(
                self._cluster.prefix, sources, self._storage, self._warn, numbers=numbers
            )
        except UnfitSourcesError as error:
            raise RaftKVError(
                f"{error.problem}. Pass another --to-time, name a backup (raftkv backup ls), or choose the points with "
                "raftkv backup combine"
            ) from None

    def add_eventual(self, point: RestoredState) -> None:
        """Give a state from an archive the eventual databases of the latest backup before it."""
        if self._backup is not None and point.missing_databases:
            path, record = self._backup
            add_eventual(point, join(path, shard_file(0)) if record.sharded else path, self._storage)
            if point.eventual is not None:
                self._warn(f"eventual databases are as of the backup of {format_timestamp(record.started_ms)}")
