"""Startup recovery: opens the log and the snapshot store, and loads the newest snapshot into a state machine.

Recovery takes seconds for a million keys, so it runs on a thread and reports progress while the event loop stays
responsive. Damaged data is either moved aside so that peers can readmit the node (:mod:`raftkv.offline.repair`), or
causes an error before the node is created, so that the node neither serves nor votes.
"""

from __future__ import annotations

import errno
import secrets
from dataclasses import dataclass
from functools import partial

from persistence.directory import DataDirectory
from persistence.files import OsFiles
from persistence.reserve import Reserve
from persistence.snapshots import SnapshotInfo, SnapshotStore
from persistence.tier import is_available
from persistence.wal import Log, LogOptions
from raftkv.config import TIER_POLICY, Settings
from raftkv.consensus.repair.integrity import UnsoundError, check_intact, open_intact_log
from raftkv.errors import RaftKVError
from raftkv.machine.machine import StateMachine
from raftkv.machine.memory import MEMORY, settings_in
from raftkv.machine.snapshot import StagedSnapshot
from raftkv.offline.repair import examine, require_other_voter, set_aside
from raftkv.server.disk.arithmetic import check_directory
from raftkv.server.disk.logged_version import version_at
from raftkv.server.disk.tier_storage import MISSING_PACKAGE, TierStorage
from raftkv.server.index_cache import IndexCache
from raftkv.server.memory import effective_settings, tier_limit
from raftkv.server.telemetry import Metrics, Progress, TimedFiles, human_bytes, logs
from raftkv.util.clock import Clock
from raftkv.util.setting_types import MemoryLimit


@dataclass(frozen=True, slots=True)
class RecoveredDisk:
    """The recovered on-disk state from which a node starts."""

    log: Log
    store: SnapshotStore
    machine: StateMachine
    """The state loaded from ``snapshot``, or an empty state if there is none."""
    snapshot: SnapshotInfo | None
    """The newest valid snapshot."""
    reserve: Reserve
    """The disk space reserve, which may not be allocated yet."""
    tier: TierStorage
    """The disk tier, which is open if the settings or the snapshot ask for tiering."""
    index_cache: IndexCache


def open_disk(
    settings: Settings, directory: DataDirectory, clock: Clock, metrics: Metrics, progress: Progress
) -> RecoveredDisk:
    """Recover the log and load the newest snapshot. With ``repair = auto``, move damaged data aside and start empty.

    Raises UnsoundError (durable data is corrupt), UnknownVersionError, InvariantError (unsupported snapshot version),
    RaftKVError (damage that cannot be repaired automatically), OSError, AbandonedError.
    """
    tier = TierStorage(settings)
    cache = IndexCache(directory.path, clock.monotonic, logs.get_logger("raftkv.server"))
    try:
        _open_tier(settings, tier)
        try:
            return _open(settings, directory, clock, metrics, progress, tier, cache)
        except UnsoundError as damage:
            _repair(settings, directory, damage)
        return _open(settings, directory, clock, metrics, progress, tier, cache)
    except BaseException:
        tier.close()
        tier.wait_closed()
        raise


def _open_tier(settings: Settings, tier: TierStorage) -> None:
    """Refuse to start if the node's own settings ask for a tier that it cannot have. A full disk is no such reason."""
    if settings.maxmemory_policy == TIER_POLICY and not is_available():
        raise RaftKVError(MISSING_PACKAGE)
    try:
        if limit := tier_limit(settings, tier.available):
            tier.open(limit)
    except OSError as error:
        if error.errno not in {errno.ENOSPC, errno.EDQUOT}:
            raise RaftKVError(f"tier_dir {settings.tier_path} cannot be used: {error.strerror}") from error


def _check_fits(tier: TierStorage, staging: StagedSnapshot) -> None:
    """Refuse to load a tiered state into too little memory, where the node would evict most keys or be killed."""
    if staging.state is None or not staging.loaded_back_bytes:
        return
    overrides = settings_in(staging.state.parts.get(MEMORY, b""))
    settings = effective_settings(tier.settings, overrides)
    # CONFIG SET has checked the policy that it set, and no flag could override it. A tiering node's disk may be full.
    if overrides.get(b"maxmemory_policy") or tier_limit(settings, tier.available):
        return
    limit = MemoryLimit.in_bytes(settings.maxmemory, tier.available)
    name, room = ("maxmemory", limit) if 0 < limit <= tier.available else ("the available memory", tier.available)
    if staging.loaded_back_bytes > room:
        raise RaftKVError(
            f"the snapshot was written with tiering, and its data does not fit in {name} ({human_bytes(room)}) under "
            f"maxmemory_policy {settings.maxmemory_policy}. Start with a maxmemory and maxmemory_policy tier. To turn "
            "tiering off, allow enough memory, or first delete keys and run SAVE"
        )


def _repair(settings: Settings, directory: DataDirectory, damage: UnsoundError) -> None:
    if settings.repair == "manual":
        raise RaftKVError(
            f"{damage}. This node may have forgotten what it acknowledged, so it will not serve clients or vote. To have "
            f"it repaired by its peers: raftkv repair {directory.path}, and start it again (repair is manual)"
        ) from damage
    report = logs.get_logger("raftkv.server")
    diagnosis = examine(directory)
    require_other_voter(diagnosis, settings.peers)
    for item in diagnosis.damage:
        report.error("damaged", file=item.file, offset=item.offset, reason=item.reason)
    path = set_aside(directory, diagnosis, secrets.token_hex(8))
    report.error(
        "this node has lost some of its data: it waits for its peers to readmit it, and then resynchronizes from them",
        former_disk=diagnosis.disk_id,
        disk=directory.disk_id,
        damaged_content=path,
        others=",".join(diagnosis.addresses),
    )


def _begin_log(directory: DataDirectory, salt: int, reserve: Reserve) -> None:
    """Record the log's ``salt``, a random number that identifies the log, in the data directory's identity file. A
    later start can then detect that the log is missing or was replaced.

    If the disk is full, free the space set aside for that case (``reserve``) and try again.
    """
    try:
        directory.begin_log(salt)
    except OSError as error:
        if not reserve.release_if_full(error, "the identity"):
            raise
        directory.begin_log(salt)


def _open(
    settings: Settings,
    directory: DataDirectory,
    clock: Clock,
    metrics: Metrics,
    progress: Progress,
    tier: TierStorage,
    cache: IndexCache,
) -> RecoveredDisk:
    reserve = Reserve(directory.path, settings.disk_reserve_bytes, OsFiles())
    metrics.slow_syncs.bound_s = settings.disk_slow_ms / 1000
    progress.begin("log")
    salt = secrets.randbelow((1 << 64) - 1) + 1  # for a log that has none
    log = open_intact_log(
        directory,
        lambda: Log.open(
            directory.log_path,
            LogOptions(segment_bytes=settings.segment_bytes, fsync=settings.fsync, salt=salt, tracks_loss=True),
            TimedFiles(OsFiles(), clock.monotonic, metrics.observe_fsync),
            reserve=reserve,
            progress=progress.update,
        ),
    )
    try:
        _begin_log(directory, log.salt, reserve)
        progress.begin("snapshot")
        machine = StateMachine(digest_interval=settings.digest_interval, collect_replies=False)
        machine.tier = tier
        store = SnapshotStore(directory.snapshot_path, reserve=reserve)
        snapshot = store.load_newest(partial(machine.load, check=partial(_check_fits, tier)), progress.update)
        check_intact(log, snapshot.index if snapshot else 0, store)
        if snapshot is not None:
            machine.cluster_version = version_at(snapshot.meta, machine.cluster_version, log)
        check_directory(directory, log, machine, snapshot.index if snapshot else 0, logs.get_logger("raftkv.server"))
    except BaseException:
        log.close()
        raise
    report = logs.get_logger("raftkv.consensus")
    for name, reason in store.damaged.items():
        report.error("damaged snapshot skipped", file=name, reason=reason)
    progress.begin("replay")
    return RecoveredDisk(log, store, machine, snapshot, reserve, tier, cache)
