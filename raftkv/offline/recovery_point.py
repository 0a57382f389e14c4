"""Finds and loads the latest point at or before a time in one history of a repository.

If the cluster never stored that time, that is an error unless the caller accepts an earlier point. If files that would
lead there are lost or damaged, it always is, because another copy of them may exist.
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
from raftkv.offline.manifest import MANIFEST, Manifest, decode_manifest, encode_manifest, read_manifest, shard_file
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
    """Whether every shard has all its writes up to the requested time."""
    eventual_ms: int
    """The time of the backup that has the eventual databases."""
    manifest: Manifest | None = None
    folder: str = ""
    """The directory below the prefix to which the manifest's sources are relative."""
    requested_ms: int | None = None
    eventual_end_ms: int = 0
    """Where the archive of eventual databases ended."""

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

    def __init__(self, cluster: StoredCluster, at_ms: int | None, warn: Warn, *, accept_earlier: bool = False) -> None:
        self._cluster, self._at_ms, self._warn = cluster, at_ms, warn
        self._accepts_earlier = accept_earlier
        self._shortfalls: list[str] = []
        """Why the requested time cannot be restored."""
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
        if (mixed_ms := cluster.mixed_from_ms) is not None and (at_ms is None or at_ms >= mixed_ms):
            raise AmbiguousError(
                f"from {format_timestamp(mixed_ms)} on, some shards of {cluster.path} were written by a copy of the "
                "cluster; pass an earlier --to-time, or one of these instead:"
                + "".join(f"\n  {fork}" for fork in cluster.forks)
            )
        for group in self._ranges:
            self._require_one_history(group)

    def load(self) -> tuple[RestoredState, Pin]:
        """Load the state of an unsharded cluster."""
        held, until_ms = self._ranges[self._head], self._until_ms(self._head)
        is_complete = self._reaches(self._head)
        self._require_acceptance(until_ms)
        is_end = self._at_ms is None or self._at_ms >= held.last_stamp_ms
        target = RestoreTarget(held.last) if is_end else RestoreTarget(stamp_ms=until_ms)
        point = Replay(held.run.path, held, target, self._cluster.storage).load()
        if point.machine.shards.number is not None:
            raise wrong_kind(self._cluster, sharded=True)
        reached = Reached(None, point.index, point.machine.stamp_ms, until_ms)
        return point, Pin(self._head.name, (reached,), is_complete, self._backup_ms, requested_ms=self._at_ms)

    def find_cut(self) -> Pin:
        """Find points of all shards that fit together.

        Going back to a consistent cut needs no acceptance. It drops only what followed an entry that another shard has
        stamped later than the requested time, or has not stored.
        """
        if (pin := self._whole_backup()) is not None:
            return pin
        if self._head.shard is None:
            raise wrong_kind(self._cluster, sharded=False)
        times = {group: self._until_ms(group) for group in self._ranges}
        found, limit_ms = self._combine(times)
        groups = {relative(self._cluster.log(group), self._cluster.prefix): group for group in times}
        shards, is_complete, stored_ms = [], limit_ms == max(times.values()) and not found.lowered, limit_ms
        for part in found.manifest.shards:
            group = groups[part.source.rpartition("@")[0]]
            is_complete &= self._reaches(group)
            stored_ms = min(stored_ms, times[group])
            until_ms = found.lowered.get(part.number, min(times[group], limit_ms))
            shards.append(Reached(part.number, part.index, found.stamps[part.number], until_ms))
        self._require_acceptance(stored_ms)
        return Pin(self._head.name, tuple(shards), is_complete, self._backup_ms, found.manifest, "", self._at_ms)

    def _require_acceptance(self, stored_ms: int) -> None:
        """Refuse a point that falls short, unless the caller accepts it. All shards have stored ``stored_ms``."""
        if self._shortfalls and not self._accepts_earlier:
            raise RaftKVError(
                f"{RestoreTarget(stamp_ms=self._at_ms)} cannot be restored: {'; '.join(self._shortfalls)}. Nothing was "
                f"written. Pass --to-time {format_timestamp(stored_ms)}, the last restorable time before it, or "
                "leave out --strict"
            )
        for reason in self._shortfalls:
            self._warn(reason)

    def _falls_short(self, time_ms: int) -> bool:
        """Return whether a time is before the requested one or, without that, well before the end of some shard."""
        if self._at_ms is None:
            return time_ms < max(map(self._until_ms, self._ranges)) - LOOKBACK_MS
        return time_ms < self._at_ms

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
        """Return whether a group's files reach the requested time. If not, note why, or refuse if some were lost."""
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
        for path, started_ms in self._cluster.lost_records.items():
            if held.last_stamp_ms < started_ms and (self._at_ms is None or started_ms <= self._at_ms):
                raise RaftKVError(f"{path} is damaged or missing, so its backup is used only if you name it. {remedy}")
        if not self._falls_short(held.last_stamp_ms):
            if held.run.entries and (seen_ms := self._cluster.last_seen_ms) > held.last_stamp_ms + LOOKBACK_MS:
                self._warn(f"{found.path} ends at {end}, but the cluster still ran at {format_timestamp(seen_ms)}")
            return True
        wanted = "the end of the other shards" if self._at_ms is None else "the requested time"
        reason = f"{found.path} does not continue the backup of {end} to {wanted}"
        if held.run.entries:
            cause = gap or "nothing shows that the cluster was idle, so later writes may be missing"
            reason = f"{found.path} has no entry from {end} to {wanted}, and {cause}"
        if self._at_ms is None and not self._cluster.claims[group]:
            self._warn(reason)  # below cluster version 11, every idle shard looks like this
        else:
            self._shortfalls.append(reason)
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
        for group in groups:
            self._reaches(group)
        if not has_all and self._falls_short(record.stamp_ms):
            self._shortfalls.append(
                f"a shard has no archive to continue the backup of {format_timestamp(record.stamp_ms)}"
            )
        self._require_acceptance(record.stamp_ms)
        # The shards are copied one after another, so only the writes before the start are certain to be there.
        shards = tuple(Reached(part.number, part.index, record.stamp_ms, record.started_ms) for part in manifest.shards)
        is_complete, folder = not self._falls_short(record.started_ms), relative(path, self._cluster.prefix)
        return Pin(self._head.name, shards, is_complete, record.stamp_ms, manifest, folder, self._at_ms)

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
                report = self._shortfalls.append if self._falls_short(limit_ms) else self._warn
                report(f"all shards go back to {format_timestamp(limit_ms)}, because after that {problem}")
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
    shard = point.machine.shards.number or 0
    backups = [item for item in cluster.backups if item.record.stamp_ms <= pin.eventual_ms]
    backups = [item for item in backups if not shard or cluster.storage.exists(join(item.path, shard_file(shard)))]
    while backups and point.missing_databases:
        backup = backups.pop()
        try:
            add_eventual(point, backup_file(backup, shard), cluster.storage)
        except RaftKVError as error:
            if not backups or not isinstance(error.__cause__, (CorruptionError, FileNotFoundError)):
                raise RaftKVError(f"{error.message}; --no-eventual leaves the eventual databases empty") from error
            warn(f"a file was passed over: {error.message}")
            continue
        if point.eventual is not None and backup.record.stamp_ms < pin.shards[0].until_ms:
            taken = format_timestamp(backup.record.started_ms)
            point.eventual_omissions.append(f"eventual databases are as of the backup of {taken}")
        return
