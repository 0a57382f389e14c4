"""Finds and loads the latest point at or before a time in one history of a repository.

If the cluster never stored that time, the result is earlier and says so. If files that would lead there are lost or
damaged, that is an error, because another copy of them may exist.
"""

from __future__ import annotations

import zlib
from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from persistence.errors import CorruptionError
from persistence.files import join
from persistence.points import RestoreRange
from persistence.storage import relative
from raftkv.errors import RaftKVError
from raftkv.offline.backup import format_timestamp, info
from raftkv.offline.combine import LOOKBACK_MS, Combination, UnfitSourcesError, combine
from raftkv.offline.histories import AmbiguousError, Warn
from raftkv.offline.manifest import MANIFEST, Manifest, decode_manifest, encode_manifest, read_manifest
from raftkv.offline.points import Replay, RestoredState, RestoreTarget, add_eventual, from_archive
from raftkv.offline.repository import Group
from raftkv.offline.restorable import StoredCluster, backup_file
from raftkv.serialization import encode_msgpack

_TOKEN_BYTES_MAX: Final = 16 << 20


class Reached(Struct, frozen=True):
    """How far a shard, or an unsharded cluster, is restored."""

    shard: int | None
    index: int
    stamp_ms: int
    """The time of that entry, or of the sharded backup that ends with it."""
    until_ms: int
    """No write up to this time is missing."""


class Pin(Struct, frozen=True, array_like=True):
    """A point that one node has found. With it, the others restore the same, and read only their own shard."""

    cluster: str
    """The name of the directory of shard 0."""
    shards: Annotated[tuple[Reached, ...], Meta(min_length=1)]
    is_complete: bool
    """Whether every shard's files reach the requested time."""
    eventual_ms: int
    """The time of the backup that has the eventual databases."""
    manifest: Manifest | None = None
    folder: str = ""
    """The directory below the prefix to which the manifest's sources are relative."""

    def encode(self) -> str:
        return urlsafe_b64encode(zlib.compress(encode_msgpack(self), 9)).decode().rstrip("=")

    @classmethod
    def decode(cls, token: str) -> Pin:
        """Raises RaftKVError."""
        invalid = RaftKVError("--point is not valid; copy all of what the first node's restore printed as its point")
        try:
            data = (stream := zlib.decompressobj()).decompress(urlsafe_b64decode(token + "=="), _TOKEN_BYTES_MAX)
            pin = msgspec.msgpack.decode(data, type=cls)
        except (ValueError, zlib.error, msgspec.DecodeError):
            raise invalid from None
        if not stream.eof:  # the checksum comes last
            raise invalid
        if pin.manifest is not None:
            decode_manifest(encode_manifest(pin.manifest), "--point")
        return pin

    def cluster_among(self, clusters: list[StoredCluster]) -> StoredCluster:
        for cluster in clusters:
            if cluster.groups[0].name == self.cluster:
                return cluster
        raise RaftKVError(f"--point is of {self.cluster}, which the source does not hold; pass the first node's source")


def wrong_kind(cluster: StoredCluster, *, sharded: bool) -> RaftKVError:
    flags = "--shard for each shard instead of --peers" if sharded else "--peers instead of --shard"
    return RaftKVError(f"{cluster.path} is {'' if sharded else 'not '}sharded at that point; pass {flags}")


class RecoveryPoint:
    """The search for the latest point of a cluster at or before ``at_ms``. Methods raise RaftKVError."""

    def __init__(self, cluster: StoredCluster, at_ms: int | None, warn: Warn) -> None:
        self._cluster, self._at_ms, self._warn = cluster, at_ms, warn
        self._head = cluster.groups[0]
        self._backups = [item for item in cluster.backups if at_ms is None or item.record.stamp_ms <= at_ms]
        self._ranges: dict[Group, RestoreRange] = {
            group: held
            for group, found in cluster.coverages.items()
            for held in found.ranges
            if at_ms is None or held.begins_by(at_ms)
        }
        """The last range of each group that begins by that time."""
        for path, problem in cluster.problems():
            warn(f"{path}: {problem}")
        if self._head not in self._ranges:
            when = "yet" if at_ms is None else f"at or before {format_timestamp(at_ms)}"
            raise RaftKVError(f"{cluster.path} holds no point {when}. It holds {cluster.coverages[self._head]}")
        for group in self._ranges:
            self._require_one_history(group)

    def load(self) -> tuple[RestoredState, Pin]:
        """Load the state of an unsharded cluster."""
        held, until_ms = self._ranges[self._head], self._until_ms(self._head)
        is_complete = self._reaches(self._head)
        is_end = self._at_ms is None or self._at_ms >= held.last_stamp_ms
        target = RestoreTarget(held.last) if is_end else RestoreTarget(stamp_ms=until_ms)
        point = Replay(held.run.path, held, target, self._cluster.storage).load()
        if point.machine.shards.number is not None:
            raise wrong_kind(self._cluster, sharded=True)
        reached = Reached(None, point.index, point.machine.stamp_ms, until_ms)
        return point, Pin(self._head.name, (reached,), is_complete, self._backup_ms)

    def find_cut(self) -> Pin:
        """Find points of all shards that fit together."""
        if (pin := self._whole_backup()) is not None:
            return pin
        if self._head.shard is None:
            raise wrong_kind(self._cluster, sharded=False)
        times = {group: self._until_ms(group) for group in self._ranges}
        found, limit_ms = self._combine(times)
        groups = {relative(self._cluster.log(group), self._cluster.prefix): group for group in times}
        shards, is_complete = [], limit_ms == max(times.values())
        for part in found.manifest.shards:
            group, stamp_ms = groups[part.source.rpartition("@")[0]], found.stamps[part.number]
            is_complete &= self._reaches(group)
            until_ms = stamp_ms if part.number in found.lowered else min(times[group], limit_ms)
            shards.append(Reached(part.number, part.index, stamp_ms, until_ms))
        return Pin(self._head.name, tuple(shards), is_complete, self._backup_ms, found.manifest)

    @property
    def _backup_ms(self) -> int:
        return self._backups[-1].record.stamp_ms if self._backups else 0

    def _until_ms(self, group: Group) -> int:
        last_ms = self._ranges[group].last_stamp_ms
        return last_ms if self._at_ms is None else min(self._at_ms, last_ms)

    def _require_one_history(self, group: Group) -> None:
        """Below cluster version 11, a cluster whose disks went back put its backups beside the former history's log."""
        run = self._ranges[group].run
        for backup in self._backups[-1:]:
            for base in (base for base in run.bases if base.path == backup_file(backup, group.shard or 0)):
                later_ms = next((file.last_stamp_ms for file in run.entries if file.last >= base.index), base.taken_ms)
                try:
                    is_apart = (
                        later_ms < base.taken_ms and later_ms < info(base.path, self._cluster.storage).facts.stamp_ms
                    )
                except RaftKVError:  # the replay passes over it
                    continue
                if is_apart:
                    raise AmbiguousError(
                        f"{self._cluster.path} holds two histories; pass one of these instead:\n  {backup.path}\n  {run.path}"
                    )

    def _reaches(self, group: Group) -> bool:
        """Return whether a group's files reach the requested time. If not, warn, or refuse if some were lost."""
        found, held = self._cluster.coverages[group], self._ranges[group]
        if self._at_ms is not None and self._at_ms <= held.last_stamp_ms:
            return True
        end, gap = format_timestamp(held.last_stamp_ms), found.gap_after(held)
        remedy = f"Pass --to-time {end} for the last point before that; raftkv archive ls lists the others"
        if gap is not None and gap.is_loss:
            raise RaftKVError(f"{found.path} lacks the entries {held.last + 1} to {gap.last}. {remedy}")
        for path, record in self._backups[-1:]:
            if any(group.is_named(name) and index > held.last for name, index in record.indexes.items()):
                raise RaftKVError(f"{path} is missing, or a file of it. {remedy}")
        if self._at_ms is None and max(map(self._until_ms, self._ranges)) - held.last_stamp_ms <= LOOKBACK_MS:
            return True
        wanted = "the end of the other shards" if self._at_ms is None else "the requested time"
        if not held.run.entries:
            self._warn(f"using the backup of {end}, because {found.path} does not continue it to {wanted}")
        else:
            cause = gap or "nothing shows that the cluster was idle, so later writes may be missing"
            self._warn(f"{found.path} has no entry from {end} to {wanted}: {cause}")
        return False

    def _whole_backup(self) -> Pin | None:
        """Return the newest backup as it is, if the archives add nothing to it or a shard has no directory."""
        if not self._backups or not self._backups[-1].record.sharded:
            return None
        path, record = self._backups[-1]
        groups = {
            group: index for name, index in record.indexes.items() for group in self._ranges if group.is_named(name)
        }
        has_all = len(groups) == len(record.indexes)
        if has_all and any(
            self._ranges[group].run.entries or self._ranges[group].last != groups[group] for group in groups
        ):
            return None
        try:
            manifest = read_manifest(join(path, MANIFEST), self._cluster.storage)
        except RaftKVError as error:
            self._warn(f"a file was passed over: {error.message}")
            return None
        reach = [self._reaches(group) for group in groups]
        if not has_all:
            self._warn(f"using the backup of {format_timestamp(record.stamp_ms)}, because a shard has no archive")
        shards = tuple(Reached(part.number, part.index, record.stamp_ms, record.stamp_ms) for part in manifest.shards)
        folder = relative(path, self._cluster.prefix)
        return Pin(self._head.name, shards, has_all and all(reach), record.stamp_ms, manifest, folder)

    def _combine(self, times: dict[Group, int]) -> tuple[Combination, int]:
        """Combine the shards at their times, or else where an archive ends long before. Return that limit too."""
        cluster, latest_ms, problem = self._cluster, max(times.values()), ""
        early = sorted({time_ms for time_ms in times.values() if time_ms < latest_ms}, reverse=True)
        for limit_ms in (latest_ms, *early):
            capped = {group: min(time_ms, limit_ms) for group, time_ms in times.items()}
            held = [
                group
                for group in capped
                if any(item.holds(None, capped[group]) for item in cluster.coverages[group].ranges)
            ]
            if self._head not in held:
                continue
            sources = [f"{cluster.log(group)}@{format_timestamp(capped[group])}" for group in held]
            try:
                found = combine(cluster.prefix, sources, cluster.storage, numbers=[group.shard or 0 for group in held])
            except UnfitSourcesError as error:
                problem = problem or error.problem
                continue
            if problem:
                self._warn(f"all shards go back to {format_timestamp(limit_ms)}, because after that {problem}")
            for warning in found.warnings:
                self._warn(warning)
            return found, limit_ms
        raise RaftKVError(
            f"{problem}. Pass another --to-time, name a backup (raftkv backup ls), or choose the points with raftkv "
            "backup combine"
        )


def load_pinned(cluster: StoredCluster, pin: Pin) -> RestoredState:
    """Load the point of an unsharded cluster. Raises RaftKVError."""
    if pin.manifest is not None:
        raise wrong_kind(cluster, sharded=True)
    return from_archive(cluster.log(cluster.groups[0]), RestoreTarget(pin.shards[0].index), cluster.storage)


def add_latest_eventual(point: RestoredState, cluster: StoredCluster, pin: Pin, warn: Warn) -> None:
    """Give a state the eventual databases of the latest intact backup before it. Raises RaftKVError."""
    backups = [item for item in cluster.backups if item.record.stamp_ms <= pin.eventual_ms]
    while backups and point.missing_databases:
        backup = backups.pop()
        try:
            add_eventual(point, backup_file(backup, 0), cluster.storage)
        except RaftKVError as error:
            if not backups or not isinstance(error.__cause__, (CorruptionError, FileNotFoundError)):
                raise RaftKVError(f"{error.message}; --no-eventual leaves the eventual databases empty") from error
            warn(f"a file was passed over: {error.message}")
            continue
        if point.eventual is not None and backup.record.stamp_ms < pin.shards[0].until_ms:
            warn(f"eventual databases are as of the backup of {format_timestamp(backup.record.started_ms)}")
        return
