"""Creates the data directory of a new cluster from a point in an old cluster's history.

The identity is marked as moving to the new cluster until the snapshot and log are durable, so no node can start on an
incomplete directory. The directory contains:

* One snapshot of the restored state, with the new members as its configuration. It has no disk ids (the leader
  registers them on first contact), so it holds the same state on every node restored from the same point.
* A log that continues from the snapshot: a hard state with the point's term and no vote, and two no-op entries that end
  at the point's index and term, as in :mod:`raftkv.consensus.membership.survivor`.
* The eventual databases with their timestamps, if the source has them. A node picks a new replica id at each start, so
  it never reissues one of those timestamps.

The new cluster has its own id, which members verify when they connect, so it never talks to nodes of the old cluster.
With several members the id includes a hash of the state, so nodes restored from different points or backups cannot
connect to each other either.

Log timestamps continue from the restored state and never decrease. Client sessions and watches refer to the old history
and are dropped, so a client that reuses a session gets SESSIONEXPIRED. Alarms refer to the old disks and are dropped
too.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

from persistence.directory import DataDirectory, Identity, require_empty
from persistence.errors import PersistenceError
from persistence.files import Files, OsFiles
from persistence.snapshots import SnapshotMeta, SnapshotStore
from persistence.wal import Log
from raftkv.consensus.membership.configuration import Configuration, Member, wrap
from raftkv.consensus.snapshots.manager import NO_OP
from raftkv.errors import CommandError, RaftKVError
from raftkv.machine.modes import make_eventual
from raftkv.offline.backup import translate_errors
from raftkv.offline.points import RestoredState

INDEX_MIN = 2
"""The lowest restorable log index, because the new log needs one entry before the entry at the restore point."""
STATE_HASH_DIGITS = 12
SNAPSHOT_LEVEL = 3


@dataclass(frozen=True, slots=True)
class RestoreResult:
    """The result of a restore."""

    cluster_id: str
    digest: str
    """The digest of the whole state, as RAFT.STATUS shows it."""
    keys: int
    """The number of keys in linearizable databases."""
    eventual_keys: int = 0


def new_cluster_id(wanted: str, random: str, point: RestoredState, members: dict[str, str]) -> str:
    """Return the id for a cluster that is being restored from ``point``: ``wanted``, or ``c-`` plus ``random`` if
    ``wanted`` is empty.

    With several members, ``wanted`` is required. It must be the same on all members and new for each restore. A hash of
    the state, log position and members is then appended to it. Raises RaftKVError if a required ``wanted`` is missing,
    or if the id equals the old cluster's id.
    """
    if len(members) > 1 and not wanted:
        raise RaftKVError(
            "with several members --cluster-id is needed: a new name, the same for each of them, or they would not "
            "form one cluster. Simpler: restore one node, start it, and add the others"
        )
    chosen = wanted or f"c-{random}"
    if len(members) > 1:
        fingerprint = (
            f"{point.cluster_id} {point.index} {point.term} {point.machine.digest()[0]} {sorted(members.items())}"
        )
        chosen += "." + sha256((fingerprint + point.eventual_id).encode()).hexdigest()[:STATE_HASH_DIGITS]
    if point.cluster_id in (wanted, chosen):
        raise RaftKVError(
            f"--cluster-id is {point.cluster_id}, the ID of the source cluster: old nodes could mix with the new; choose another"
        )
    return chosen


def is_restored_id(cluster_id: str, name: str | None = None) -> bool:
    """Return whether ``cluster_id`` ends in the hash that a restore onto several nodes appends, to ``name`` if given."""
    start = ".*" if name is None else re.escape(name) + r"(-s\d+)?"
    return re.fullmatch(rf"{start}\.[0-9a-f]{{{STATE_HASH_DIGITS}}}", cluster_id) is not None


def check_destination(path: str) -> None:
    """Raise RaftKVError if no data directory can be created at ``path``. Call this before the slow state load."""
    files = OsFiles()
    with translate_errors(path):
        if files.exists(path):
            require_empty(path, files)
        elif not files.exists(parent := str(Path(path).absolute().parent)):
            raise RaftKVError(f"cannot create {path}: there is no directory {parent}; create it")


def restore(
    point: RestoredState,
    path: str,
    *,
    node_id: str,
    members: dict[str, str],
    cluster_id: str,
    disk_id: str,
    files: Files | None = None,
) -> RestoreResult:
    """Create the data directory of ``node_id`` at ``path``. ``members`` maps ids to addresses (empty if unknown).

    Raises RaftKVError. Any directory left behind cannot be started, and must be emptied before a retry.
    """
    files = files or OsFiles()
    if point.index < INDEX_MIN:
        raise RaftKVError(f"entry {point.index} cannot be restored; the lowest valid index is {INDEX_MIN}")
    if node_id not in members:
        raise RaftKVError(f"{node_id} is not among the members: {', '.join(members)}")
    machine = point.machine
    number = machine.shards.number
    shard = None if number is None else machine.shards.directory.shard(number)
    if number is not None and (shard is None or shard.cluster_id != cluster_id):
        raise RaftKVError(
            f"{point.source} holds only shard {number} of a sharded cluster, and shards must be restored together: "
            "pass one source for each to raftkv backup combine, and restore the result"
        )
    machine.reset_for_new_cluster()
    views = {} if point.eventual is None else point.eventual.views
    machine.keyspace.grow(max(views, default=0) + 1)
    try:  # a stale snapshot may be from before a database existed or became eventual
        machine.eventual = make_eventual(machine.keyspace, machine.eventual, views)
    except CommandError as error:
        raise RaftKVError(
            f"a database that is eventual in the backup holds linearizable keys at entry {point.index}; restore a later "
            "point, or use --no-eventual"
        ) from error
    digest, _ = machine.digest()
    configuration = Configuration.of(Member(item, address) for item, address in members.items())
    extra = wrap(Configuration(configuration.members, point.index), NO_OP)
    with translate_errors(path):
        identity = Identity(node_id, point.cluster_id, disk_id, next_cluster_id=cluster_id)
        with DataDirectory.create(path, identity, files) as directory:
            try:
                _write_state(directory, point, SnapshotMeta(point.index, point.term, extra), files)
            except (PersistenceError, OSError) as error:
                raise RaftKVError(
                    f"interrupted: {error}. No node starts on {path} until it is complete; fix the cause, empty it, and restore again"
                ) from error
    keys = sum(database.size for database in machine.keyspace.databases)
    return RestoreResult(cluster_id, digest, keys, sum(view.size for view in views.values()))


def _write_state(directory: DataDirectory, point: RestoredState, meta: SnapshotMeta, files: Files) -> None:
    writer = SnapshotStore(directory.snapshot_path, files).begin(meta, SNAPSHOT_LEVEL)
    for chunk in point.machine.dump():
        writer.write(chunk)
    writer.commit()
    with Log.open(directory.log_path, files=files) as log:
        log.append(meta.index - 1, meta.term, NO_OP)
        log.append(meta.index, meta.term, NO_OP)
        log.set_hard_state(meta.term, None)
    if log.failed is not None:
        raise log.failed
    if point.eventual is not None:
        from raftkv.offline.eventual import install

        install(point.eventual, Path(directory.path), files)
    directory.finish_move()
