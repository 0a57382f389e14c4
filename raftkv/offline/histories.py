"""Decides which of the clusters and timelines in a prefix a restore means, or refuses to guess.

A history is meant if every other one had not begun at that time, or was clearly replaced. Silence alone does not show
that: production is also silent after the disaster that the restore is for. The choice depends only on the files and the
arguments, so members that are restored separately agree.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from persistence.storage import Storage, is_directory
from raftkv.errors import RaftKVError
from raftkv.machine.lineage import Epoch, recoveries_before
from raftkv.offline.backup import format_timestamp, translate_errors
from raftkv.offline.manifest import MANIFEST, is_sharded_backup
from raftkv.offline.repository import group_name
from raftkv.offline.restorable import StoredCluster, stored_clusters
from raftkv.offline.restore import is_restored_id

Warn = Callable[[str], None]

BACKUP_INTERVAL_MS: Final = 86_400_000
"""The interval that is assumed for a cluster with a single backup."""
CLAIM_SILENCE_MS: Final = 600_000
"""Twice the interval at which a leader without an archive renews its claim."""
DRILL_SILENCE_MS_MIN: Final = 10_000
"""The default of ``archive_file_s``: a running cluster may be silent for that long."""


class AmbiguousError(RaftKVError):
    """Several histories fit. The message lists their addresses."""


class _Life(NamedTuple):
    """The period in which a cluster is known to have run."""

    cluster: StoredCluster
    start_ms: int
    end_ms: int
    ancestors: tuple[_Life, ...]
    """The timelines that it descends from."""
    apart_ms: int
    """From when on a restore could mean it instead of its parent."""

    def is_succeeded_by(self, other: _Life) -> bool:
        """Return whether ``other`` replaced this one after its end. Without an archive, signs of life are far apart."""
        if _is_recovery_of(other.cluster, self.cluster):  # the shards leave the old timeline one by one
            return self.end_ms < min(other.end_ms, other.start_ms + CLAIM_SILENCE_MS)
        if not _may_replace(other.cluster, self.cluster):
            return False
        rivals = (life for life in other.ancestors if life.cluster is not self.cluster)
        if any(life.start_ms <= self.end_ms and self.start_ms <= life.end_ms for life in rivals):
            return False  # a copy does not become the successor by forking again
        due_ms = self.end_ms
        if not self.cluster.archives:
            starts = [record.started_ms for _, record in self.cluster.backups if not record.omissions]
            interval_ms = starts[-1] - starts[-2] if len(starts) > 1 else BACKUP_INTERVAL_MS
            due_ms += min(interval_ms, CLAIM_SILENCE_MS) if self.cluster.last_seen_ms else interval_ms
        return self.end_ms < other.start_ms and due_ms < other.end_ms

    def was_drill_beside(self, other: _Life, at_ms: int) -> bool:
        """Return whether this one was over by ``at_ms``, and an older cluster has outlived it by more than it ran.

        That says nothing about timelines, because the first may belong to the copy.
        """
        silence_ms = other.end_ms - self.end_ms
        return (
            other.start_ms < self.start_ms <= self.end_ms < at_ms
            and bool(self.cluster.archives)
            and not self.cluster.groups[0].timeline
            and self.cluster.groups[0].name not in {life.cluster.groups[0].name for life in other.ancestors}
            and silence_ms > max(self.end_ms - self.start_ms, DRILL_SILENCE_MS_MIN)
        )


def _have_same_id(one: StoredCluster, other: StoredCluster) -> bool:
    """Return whether two histories have one cluster ID. A timeline that lacks ``group.json`` has only its name."""
    heads = (one.groups[0], other.groups[0])
    ours, theirs = ({head.cluster_id, group_name(head.cluster_id, head.incarnation)} for head in heads)
    return bool(ours & theirs)


def _is_recovery_of(new: StoredCluster, old: StoredCluster) -> bool:
    """Return whether ``new`` is a history of the same sharded cluster, after the recovery of a further shard."""
    after, before = new.groups[0], old.groups[0]
    is_later = recoveries_before(after.timeline) > recoveries_before(before.timeline)
    return is_later and after.directory_id == before.directory_id


def _claimed_epochs(cluster: StoredCluster, shard: int = 0) -> list[tuple[Epoch, ...]]:
    """Return the latest leaders that each claim of a shard lists, oldest first."""
    found = (claims for group, claims in cluster.claims.items() if (group.shard or 0) == shard)
    return [claim.epochs for claims in found for claim in claims.values() if claim]


def _may_replace(new: StoredCluster, old: StoredCluster) -> bool:
    """Return whether ``new`` is a restored cluster, or a timeline that the last leader of ``old`` has led since.

    A timeline on other nodes may be a copy for staging, and a cluster that was founded empty may have lost its volumes.
    """
    head = new.groups[0]
    if not _have_same_id(new, old):
        was_empty = head.founded_empty or any(run.first == 1 for run in new.coverages[head].runs)
        return is_restored_id(head.cluster_id) or not was_empty
    before = _claimed_epochs(old)
    if head.incarnation != old.groups[0].incarnation or not before:
        return False
    shared = {epoch for epochs in before for epoch in epochs}
    since = {_node(epoch) for epochs in _claimed_epochs(new) for epoch in ({*epochs} - shared or epochs[-1:])}
    return all(_node(epochs[-1]) in since for epochs in before)


def _node(epoch: Epoch) -> str:
    """Identify a leader's host and peer address, which two running nodes cannot share."""
    return epoch.place.partition("-")[0]


def _takeovers(parent: StoredCluster, timeline: StoredCluster) -> Iterator[int]:
    """Yield when nodes that a timeline does not know began to write to its parent. They may have been the copy."""
    if _is_recovery_of(timeline, parent):  # a recovered shard forgets its leaders
        return
    for shard in {group.shard or 0 for group in timeline.groups}:
        if known := {epoch for epochs in _claimed_epochs(timeline, shard) for epoch in epochs}:
            nodes = {*map(_node, known)}
            for epochs in _claimed_epochs(parent, shard):
                for epoch in reversed(epochs):
                    if epoch in known:
                        break
                    if _node(epoch) not in nodes:
                        yield epoch.started_ms


def _signs_of_life(cluster: StoredCluster) -> Iterator[int]:
    yield from (record.stamp_ms for _, record in cluster.backups)
    for found in cluster.coverages.values():
        yield found.last_ms
        for run in found.runs:
            yield from (file.last_stamp_ms for file in run.entries)
            yield from (base.taken_ms for base in run.bases)


def _lives(clusters: Sequence[StoredCluster]) -> list[_Life]:
    lives: list[_Life] = []
    for cluster in clusters:
        if times := [*filter(None, _signs_of_life(cluster))]:
            head = cluster.groups[0]
            start_ms = head.fork_ms or head.started_ms or min(times)
            parent = group_name(head.cluster_id, head.incarnation, head.parent)
            ancestors = next(((life, *life.ancestors) for life in lives if life.cluster.groups[0].name == parent), ())
            apart_ms = min([start_ms, *(ms for life in ancestors[:1] for ms in _takeovers(life.cluster, cluster))])
            lives.append(_Life(cluster, start_ms, max(start_ms, cluster.last_seen_ms, *times), ancestors, apart_ms))
    return sorted(lives, key=lambda life: life.start_ms)


def choose_cluster(clusters: Sequence[StoredCluster], at_ms: int | None, new_name: str, warn: Warn) -> StoredCluster:
    """Return the only history that can be meant at ``at_ms``, or now. Raises RaftKVError.

    Without a time, a cluster that was restored as ``new_name`` is passed over: its first members may already be writing
    to the prefix while the last one is restored.
    """
    others = [item for item in clusters if at_ms is not None or not is_restored_id(item.groups[0].cluster_id, new_name)]
    if not (lives := _lives(others)):
        but = f", except of a cluster restored as {new_name}; choose a new --cluster-id"
        raise RaftKVError(
            f"{clusters[0].prefix} holds no backup and no archived entry{' yet' if len(others) == len(clusters) else but}"
        )
    limit_ms = max(life.end_ms for life in lives) if at_ms is None else at_ms
    begun = [life for life in lives if life.start_ms <= limit_ms]
    candidates = [life for life in lives if life.apart_ms <= limit_ms] or lives[:1]
    chosen, *rivals = (
        life.cluster
        for life in candidates
        if not any(life.is_succeeded_by(other) or life.was_drill_beside(other, limit_ms) for other in begun)
    )
    if rivals:
        when = "the newest" if at_ms is None else f"meant at {format_timestamp(at_ms)}"
        choices = "".join(f"\n  {cluster}" for cluster in (chosen, *rivals))
        raise AmbiguousError(
            f"several histories in {chosen.prefix} could be {when}; pass one of these instead:{choices}"
        )
    for other in clusters:
        if other is not chosen:
            since = format_timestamp(other.groups[0].fork_ms or other.groups[0].started_ms)
            warn(f"using {chosen.path}; to use the history that began at {since} instead, name {other.path}")
    return chosen


def single_backup(source: str, storage: Storage, warn: Warn) -> str:
    """Return ``source`` if it is a backup, or else the newest backup in that repository. Raises RaftKVError."""
    if clusters := stored_clusters(source, storage):
        cluster = choose_cluster(clusters, None, "", warn)
        if not cluster.backups:
            raise RaftKVError(f"{cluster.path} holds no scheduled backup; raftkv archive verify checks its log")
        return cluster.backups[-1].path
    with translate_errors(source):
        if is_directory(source, storage) and not is_sharded_backup(source, storage):
            raise RaftKVError(f"{source} has no {MANIFEST}: it is not a backup, or an incomplete one")
    return source
