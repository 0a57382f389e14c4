"""Crash matrix scenarios for the data directory: creating it, moving it to another cluster, and moving data aside."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from chaos.matrix.cells import DataLossError, Verdict
from chaos.matrix.faults import CellDisk
from chaos.matrix.logs import state_of
from persistence.directory import DataDirectory, Identity
from persistence.errors import CorruptionError, IdentityError
from persistence.overlay import OverlayFiles
from persistence.snapshots import SnapshotMeta, SnapshotStore
from persistence.wal import Log, LogOptions
from raftkv.consensus.membership.configuration import Configuration, Member, wrap
from raftkv.consensus.snapshots.manager import NO_OP
from raftkv.errors import RaftKVError
from raftkv.offline.recover import StoppedNode

PATH: Final = "data/n1"
NODE, DISK, NEW_DISK = "n1", "disk1", "disk2"
RESTORED_PATH: Final = "data/restored"
RESTORED: Final = Identity(NODE, "", DISK, "c-restored")
OLD, NEW, OTHER = "c-old", "c-new", "c-other"
OPTIONS: Final = LogOptions(segment_bytes=64 << 10, preallocate=False, salt=1 << 60)
THREE: Final = Configuration.of(Member(f"n{item}", f"h{item}:1", f"disk{item}") for item in (1, 2, 3))
SNAPSHOT_INDEX: Final = 5
LAST_INDEX: Final = 8
STATE: Final = b"state up to 5"


def open_as(disk: CellDisk, cluster: str) -> DataDirectory:
    """Open the data directory as a node of ``cluster``. Raises DataLossError if opening finds that the node's log was
    lost.
    """
    directory = DataDirectory.open(PATH, node_id=NODE, cluster_id=cluster, new_disk_id=DISK, files=disk)
    if lost := directory.lost_log:
        raise DataLossError(lost)
    return directory


def begin_log(directory: DataDirectory, disk: CellDisk) -> Log:
    """Open the log and record its salt in the data directory's identity file, as a node does at startup. The salt
    identifies the log, so that a later start can detect that the log was lost.
    """
    log = Log.open(directory.log_path, OPTIONS, disk)
    directory.begin_log(log.salt)
    return log


class DirectoryScenario:
    """A crash test scenario that creates a data directory, reopens it, creates the log, and reassigns the directory to
    another cluster.
    """

    def __init__(self) -> None:
        self.clusters = [""]
        """The acceptable owners: the last confirmed cluster and any change started since. "" means no identity."""
        self.restored = False
        """Whether the second directory, which imitates ``raftkv restore``, was created."""
        self.log_begun = False

    def prepare(self, disk: CellDisk) -> None:
        """Start with an empty disk."""

    def run(self, disk: CellDisk) -> None:
        DataDirectory.create(RESTORED_PATH, RESTORED, disk).close()
        self.restored = True
        self._transition(OLD, lambda: open_as(disk, OLD).close())
        with open_as(disk, OLD) as directory:
            begin_log(directory, disk).close()
            self.log_begun = True
            self._transition("moving", lambda: directory.begin_move(NEW, "disk2"))
            self._transition(NEW, directory.finish_move)
        open_as(disk, NEW).close()

    def _transition(self, cluster: str, step: Callable[[], None]) -> None:
        self.clusters.append(cluster)
        step()
        self.clusters = [cluster]

    def open(self, disk: CellDisk) -> None:
        if disk.exists(f"{PATH}/identity"):
            DataDirectory.open_stopped(PATH, disk).close()
        else:
            self.clusters.append(OLD)
            open_as(disk, OLD).close()

    def verify(self, disk: CellDisk, *, damaged: bool) -> Verdict:
        try:
            found = self._belongs_to(disk)
            if found and not damaged:
                self._check_log(disk)
        except IdentityError as error:
            if not damaged or "is damaged" not in str(error):
                raise DataLossError(str(error)) from error
            return "refused"
        if self.restored and not damaged:
            with DataDirectory.open_stopped(RESTORED_PATH, disk) as directory:
                if directory.identity != RESTORED:
                    raise DataLossError(f"the directory that was created has the identity {directory.identity}")
        if found not in self.clusters:
            raise DataLossError(f"it belongs to {found or 'no cluster'}, not to {' or '.join(self.clusters)}")
        disk.power_cut(0, "nothing")
        if found and self._belongs_to(disk) != found:
            raise DataLossError(f"the recovered identity ({found}) was not durable")
        self._check_usable(disk, found)
        return "survived"

    @staticmethod
    def _belongs_to(disk: CellDisk) -> str:
        if not disk.exists(f"{PATH}/identity"):
            return ""
        with DataDirectory.open_stopped(PATH, disk) as directory:
            return "moving" if directory.identity.next_cluster_id else directory.identity.cluster_id

    def _check_log(self, disk: CellDisk) -> None:
        with DataDirectory.open_stopped(PATH, disk) as directory:
            if self.log_begun and directory.log_salt != OPTIONS.salt:
                raise DataLossError("the identity has lost the log's salt")
            if lost := directory.lost_log:
                raise DataLossError(lost)
            if directory.log_salt:
                Log.open(directory.log_path, OPTIONS, OverlayFiles(disk)).close()

    @staticmethod
    def _check_usable(disk: CellDisk, found: str) -> None:
        if found == "moving":
            for cluster in (OLD, NEW):
                try:
                    open_as(disk, cluster).close()
                except IdentityError:
                    continue
                raise DataLossError(f"it opened for {cluster} in the middle of a move")
            with DataDirectory.open_stopped(PATH, disk) as directory:
                directory.finish_move()
            found = NEW
        open_as(disk, found or OTHER).close()
        disk.power_cut(0, "nothing")
        with open_as(disk, found or OTHER) as directory:
            if directory.created:
                raise DataLossError("the identity written after the recovery is missing")


def fill(disk: CellDisk) -> None:
    """Create a cluster member's data directory, with a snapshot and a log, as a killed process would leave it."""
    with open_as(disk, OLD) as directory:
        writer = SnapshotStore(directory.snapshot_path, disk).begin(
            SnapshotMeta(SNAPSHOT_INDEX, 3, wrap(Configuration.decode(THREE.encode(), 2), b"\x00entry 5"))
        )
        writer.write(STATE)
        writer.commit()
        log = begin_log(directory, disk)
        log.set_hard_state(3, "n2")
        for index in range(1, LAST_INDEX + 1):
            log.append(index, 3, _entry(index))
            log.sync()
    disk.kill()


class MoveScenario:
    """Runs ``raftkv recover``, which makes a survivor the only member of a new cluster."""

    def __init__(self) -> None:
        self.done = False

    def prepare(self, disk: CellDisk) -> None:
        fill(disk)

    def run(self, disk: CellDisk) -> None:
        self._recover(disk)
        self.done = True
        open_as(disk, NEW).close()

    @staticmethod
    def _recover(disk: CellDisk) -> None:
        with StoppedNode(PATH, 0, disk) as node:
            node.check_recoverable(even_if_not_a_member=False)
            node.recover(NEW, "another-disk")

    def open(self, disk: CellDisk) -> None:
        try:
            self._recover(disk)
        except RaftKVError:
            if self._cluster(disk) != NEW:  # rerunning a completed recovery is rejected
                raise

    def verify(self, disk: CellDisk, *, damaged: bool) -> Verdict:
        try:
            found = self._cluster(disk)
            if self.done and found != NEW and not damaged:
                raise DataLossError(f"it was moved to {NEW}, and belongs to {found}")
            if found == OLD:
                self._check_untouched(disk)
            if found != NEW:
                self._recover(disk)
            self._check(disk, damaged=damaged)
            disk.power_cut(0, "nothing")
            self._check(disk, damaged=damaged)
        except (IdentityError, CorruptionError, RaftKVError) as error:
            if not damaged:
                raise DataLossError(f"{type(error).__name__}: {error}") from error
            return "refused"
        return "survived"

    @staticmethod
    def _cluster(disk: CellDisk) -> str:
        with DataDirectory.open_stopped(PATH, disk) as directory:
            return "moving" if directory.identity.next_cluster_id else directory.identity.cluster_id

    @staticmethod
    def _check_untouched(disk: CellDisk) -> None:
        """Check that the log has no new configuration while the directory still belongs to the old cluster."""
        overlay = OverlayFiles(disk)
        entries, _ = state_of(Log.open(f"{PATH}/log", OPTIONS, overlay))
        overlay.close()
        if entries and entries[-1][1] > LAST_INDEX:
            raise DataLossError("the old cluster's node would start as the only member of a new one")

    @staticmethod
    def _check(disk: CellDisk, *, damaged: bool) -> None:
        """Check the data directory after ``raftkv recover``. It must hold the snapshot and all log entries, and the log
        must end with the configuration of the new single-member cluster.

        ``damaged`` means that the test flipped a bit on disk. The entries of the last group commit may then be missing,
        because the log was not closed cleanly.
        """
        with open_as(disk, NEW) as directory:
            entries, _ = state_of(Log.open(directory.log_path, OPTIONS, disk))
            store = SnapshotStore(directory.snapshot_path, disk)
            newest = store.newest()
            if newest is None or b"".join(store.read(newest)) != STATE:
                raise DataLossError("the snapshot is missing")
        payloads = {index: payload for payload, index, _ in entries}
        missing = [index for index in range(SNAPSHOT_INDEX + 1, LAST_INDEX + 1) if payloads.get(index) != _entry(index)]
        if missing and not (damaged and missing == [LAST_INDEX]):
            raise DataLossError(f"entries {missing} are missing or changed")
        last, index, _ = entries[-1]
        alone = Configuration.decode(last, index)
        if alone.ids != (NODE,):
            raise DataLossError(f"the last entry lists the members {', '.join(alone.ids)}")


def _entry(index: int) -> bytes:
    if index == 1:
        return NO_OP
    return THREE.encode() if index == 2 else b"\x00entry %d" % index


class SetAsideScenario:
    """Runs ``raftkv repair``, which moves the log and snapshots aside and gives the node a new disk id."""

    def __init__(self) -> None:
        self.done = False

    def prepare(self, disk: CellDisk) -> None:
        fill(disk)
        disk.open(f"{PATH}/identity.part", create=True).append(b"of a process that ended while it wrote")

    def run(self, disk: CellDisk) -> None:
        with open_as(disk, OLD) as directory:
            directory.set_aside(NEW_DISK, b"why")
            self.done = True
            begin_log(directory, disk).close()

    def open(self, disk: CellDisk) -> None:
        open_as(disk, OLD).close()

    def verify(self, disk: CellDisk, *, damaged: bool) -> Verdict:
        try:
            with open_as(disk, OLD) as directory:
                if self.done and directory.disk_id != NEW_DISK:
                    raise DataLossError("the data was set aside, but the node still has its old disk id")
                self._check(disk, directory)
            disk.power_cut(0, "nothing")
            with open_as(disk, OLD) as directory:
                self._check(disk, directory)
                if directory.disk_id == DISK:
                    directory.set_aside(NEW_DISK, b"why")
            disk.power_cut(0, "nothing")
            with open_as(disk, OLD) as directory:
                self._check(disk, directory)
                if directory.disk_id != NEW_DISK:
                    raise DataLossError("data that was set aside after the recovery has reappeared")
        except IdentityError as error:
            if not damaged:
                raise DataLossError(str(error)) from error
            return "refused"
        return "survived"

    @staticmethod
    def _check(disk: CellDisk, directory: DataDirectory) -> None:
        """Check that a crash during ``raftkv repair`` left one of two valid states.

        Either the directory has its old disk id, and the log and snapshots are in place. Or it has the new disk id, and
        both have been moved aside intact.
        """
        held = directory.log_path, directory.snapshot_path
        if directory.disk_id == NEW_DISK:
            if DISK not in directory.repairs:
                raise DataLossError("the node has lost its former disk id")
            entries, _ = state_of(Log.open(directory.log_path, OPTIONS, disk))
            if entries:
                raise DataLossError("the old log is present under the new disk id")
            aside = directory.damaged_dirs()[-1]
            held = f"{aside}/log", f"{aside}/snapshots"
        entries, hard_state = state_of(Log.open(held[0], OPTIONS, OverlayFiles(disk)))
        newest = SnapshotStore(held[1], disk).newest()
        if len(entries) != LAST_INDEX or hard_state != (3, "n2") or newest is None or newest.index != SNAPSHOT_INDEX:
            raise DataLossError(
                f"{held[0]} holds {len(entries)} entries, term and vote {hard_state}, snapshot {newest}"
            )
