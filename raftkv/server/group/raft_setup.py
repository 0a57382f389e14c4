"""Builds this node's Raft replica from its settings and its recovered disk state."""

from __future__ import annotations

import secrets
from contextlib import suppress
from pathlib import Path

from persistence.apply_progress import ApplyProgress
from persistence.directory import IDENTITY, DataDirectory
from persistence.snapshots import SnapshotMeta, SnapshotWriter
from raftkv.commands.scripts.arithmetic import fingerprint
from raftkv.config import Settings
from raftkv.consensus.appends import DIVERGED
from raftkv.consensus.core import Timing
from raftkv.consensus.membership.configuration import Configuration, Member
from raftkv.consensus.node import RaftNode
from raftkv.consensus.snapshots.compaction import CompactionPolicy
from raftkv.consensus.snapshots.fork import ForkedWriter
from raftkv.consensus.transport.connectors import Connector
from raftkv.consensus.transport.links import NodeIdentity
from raftkv.offline.repair import former_ancestry, known_members
from raftkv.offline.restore import is_restored_id
from raftkv.platform.processes import system_boot_id
from raftkv.replicator import Report
from raftkv.server.disk import EXIT_DISK, RecoveredDisk, exit_at_once
from raftkv.server.telemetry import logs
from raftkv.util.clock import Clock
from raftkv.util.secret_files import RotatingSecret
from raftkv.util.setting_types import GIB, split_address
from raftkv.util.system_memory import memory_available
from raftkv.versions import INCARNATIONS, SNAPSHOT_CODECS


def make_replica(
    settings: Settings,
    directory: DataDirectory,
    clock: Clock,
    disk: RecoveredDisk,
    boot_id: str,
    connector: Connector,
    peer_secret: RotatingSecret,
) -> RaftNode:
    """Create the replica without starting it. ``boot_id`` is unique to each start of the process."""
    store, report = disk.store, logs.get_logger("raftkv.consensus")
    threaded = memory_available() >= GIB  # the buffers of zstd's thread would take about 12 MiB from a small node

    def begin_snapshot(index: int, term: int, extra: bytes) -> SnapshotWriter:
        # Any member may be sent this file, and releases before cluster version 8 read only zstd.
        codec = settings.snapshot_compression if disk.machine.cluster_version in SNAPSHOT_CODECS else "zstd"
        return store.begin(SnapshotMeta(index, term, extra), settings.snapshot_level, codec, threaded=threaded)

    writer = ForkedWriter(
        begin_snapshot,
        lambda index, term, extra: store.adopt(SnapshotMeta(index, term, extra)),
        lambda index, term, extra: store.discard(SnapshotMeta(index, term, extra)),
    )
    waits = settings.join or bool(directory.repairs)
    first = Configuration.of(Member(peer, address) for peer, address in settings.peers.items() if not waits)
    known = {peer: address for peer, address in settings.peers.items() if peer != settings.node_id}
    if directory.repairs:
        known |= known_members(directory)
    me = NodeIdentity(
        settings.cluster_id,
        settings.node_id,
        boot_id,
        settings.advertise,
        settings.http_listen,
        settings.peer_advertise,
        directory.disk_id,
        directory.repairs,
        version_limit=settings.max_cluster_version,
        arithmetic=str(fingerprint()),
    )
    minimum_s = settings.election_timeout_ms / 1000
    raft = RaftNode(
        me,
        first,
        known=known,
        waits_to_join=waits,
        listen=split_address(settings.peer_listen),
        secret=peer_secret,
        log=disk.log,
        store=store,
        writer=writer,
        machine=disk.machine,
        loaded=disk.snapshot,
        clock=clock,
        timing=Timing(
            settings.heartbeat_ms / 1000,
            minimum_s,
            2 * minimum_s,
            settings.request_timeout_ms / 1000,
            settings.disk_stall_ms / 1000,
            settings.read_lease,
            min(settings.spare_follower_delay_ms, settings.heartbeat_ms) / 1000,
            restart_wait_s=3 * minimum_s,
        ),
        compaction=CompactionPolicy(
            settings.snapshot_log_bytes,
            settings.snapshot_entries,
            settings.log_retain_bytes,
            hold_bytes=settings.snapshot_log_bytes,
            state_multiple=2
            if settings.in_memory or settings.snapshot_log_bytes == Settings().snapshot_log_bytes
            else 0,
        ),
        snapshot_file=str(Path(directory.path) / IDENTITY),
        report=report,
        progress=_open_progress(directory, report),
    )
    raft.links.address_book.routes, raft.links.address_book.connector = settings.peer_routes, connector
    raft.replica.election.on_waiting = report.warning
    raft.replica.appends.on_diverged = lambda: _exit_diverged(directory)
    raft.replica.verifier.dispute.persist(directory.dispute, directory.record_dispute)
    raft.replica.snapshots.origin.persist(directory.copied_at, directory.record_copy)
    membership = raft.replica.membership
    # A restored member knows no disk ids at first, so it would follow a cluster that empty members founded without it.
    membership.needs_all_founders = settings.bootstrap == "all" or is_restored_id(raft.me.cluster_id)
    if directory.repairs:
        membership.former_ancestry = former_ancestry(directory)
    membership.record_former_disk = directory.record_former_disk
    membership.persist_refusal(directory)
    membership.new_incarnation = lambda: secrets.token_hex(16) if disk.machine.cluster_version in INCARNATIONS else ""
    return raft


def _exit_diverged(directory: DataDirectory) -> None:
    with suppress(OSError):  # the next process then follows the leader, or finds the conflict again
        directory.record_divergence()
    exit_at_once(f"{DIVERGED}: this process will exit, and its next start treats its data as damaged", EXIT_DISK)


def _open_progress(directory: DataDirectory, report: Report) -> ApplyProgress:
    """Open the ``apply-progress`` file, which remembers across restarts which log entries failed to apply.

    If the file cannot be written, track those failures in memory only, because a full disk must not keep a node from
    starting.
    """
    try:
        return ApplyProgress.open(directory.path, system_boot_id())
    except OSError as error:
        report.warning("apply-progress cannot be written; a failed apply will need RAFT.ABORT", reason=error.strerror)
        return ApplyProgress()
