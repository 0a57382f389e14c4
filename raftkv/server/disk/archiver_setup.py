"""Creates the archiver that the settings ask for, and connects it to the replica."""

from __future__ import annotations

from collections.abc import Callable

from raftkv.config import Settings
from raftkv.consensus.node import RaftNode
from raftkv.errors import RaftKVError
from raftkv.replicator import OpenSnapshot, ReadReady, Report
from raftkv.server.disk.archiver import Archiver, ArchiverOptions
from raftkv.server.disk.log_search import Log
from raftkv.server.disk.shared_archiver import SharedArchiver
from raftkv.util.clock import Clock


def make_archiver(
    settings: Settings,
    raft: RaftNode,
    clock: Clock,
    report: Report,
    call_soon_threadsafe: Callable[[Callable[[], None]], object],
) -> Archiver | None:
    """Create the node's archiver, and make the Raft log retain entries until they are archived, up to
    ``archive_retain_bytes``. Return None if archiving is disabled.
    """
    if settings.archive_dir is None:
        return None
    options = ArchiverOptions(
        str(settings.archive_dir), settings.archive_file_bytes, settings.archive_file_s, settings.archive_base_s
    )
    archiver = (Archiver if settings.shared_archive is None else SharedArchiver)(
        _ReplicaSource(raft),
        options,
        cluster_id=settings.cluster_id,
        node_id=settings.node_id,
        clock=clock,
        report=report,
        call_soon_threadsafe=call_soon_threadsafe,
    )
    raft.replica.retention.hold("archive", archiver.first_needed, settings.archive_retain_bytes)
    return archiver


class _ReplicaSource:
    """Adapts a RaftNode to :class:`ArchiveSource`."""

    def __init__(self, raft: RaftNode) -> None:
        self._raft = raft

    @property
    def log(self) -> Log:
        return self._raft.replica.core.log

    @property
    def applied(self) -> int:
        return self._raft.replica.core.applied

    @property
    def incarnation(self) -> str:
        return self._raft.replica.membership.incarnation

    @property
    def is_disputed(self) -> bool:
        return bool(self._raft.replica.core.dispute)

    def read_barrier(self, done: ReadReady) -> None:
        self._raft.read_barrier(done)

    def open_snapshot(self) -> OpenSnapshot | None:
        return self._raft.open_snapshot()

    def take_snapshot(self, done: Callable[[int, RaftKVError | None], None]) -> None:
        self._raft.take_snapshot(done)
