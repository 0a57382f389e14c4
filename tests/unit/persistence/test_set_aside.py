"""Damaged data is moved aside, and an empty log never appears under the old disk id."""

from __future__ import annotations

import errno
import json

import pytest
from crc32c import crc32c

from chaos.disk import SURVIVALS, Disk, Killed, PowerCut
from persistence.directory import REPAIRS_MAX, DataDirectory, Identity
from persistence.errors import DirectoryError, IdentityError, UnknownVersionError
from persistence.segment import SegmentHeader, decode_segment_header, encode_segment_header
from persistence.snapshots import SnapshotMeta, SnapshotStore
from persistence.wal import Log, LogOptions
from raftkv.errors import RaftKVError
from raftkv.offline.recover import StoppedNode

OPTIONS = LogOptions(segment_bytes=8192, preallocate=False, salt=1)
REPAIRED_IDENTITY = Identity("n1", "c1", "d2", repairs=("d1",))


def open_it(disk, disk_id="d1"):
    return DataDirectory.open("data", node_id="n1", cluster_id="c1", new_disk_id=disk_id, files=disk)


def filled() -> Disk:
    """Return a disk with a node's directory that holds ten entries and a snapshot, all durable."""
    disk = Disk()
    with open_it(disk) as directory:
        log = Log.open(directory.log_path, OPTIONS, disk)
        directory.begin_log(1)
        for index in range(1, 11):
            log.append(index, 1, b"entry %d" % index)
            log.sync()
        log.close()
        file = SnapshotStore(directory.snapshot_path, disk).begin(SnapshotMeta(5, 1))
        file.write(b"state")
        file.commit()
    return disk


def held(disk, path):
    """Return the last log index and the newest snapshot index under ``path``, each 0 if there is none."""
    newest = SnapshotStore(f"{path}/snapshots", disk).newest() if disk.exists(f"{path}/snapshots") else None
    with Log.open(f"{path}/log", OPTIONS, disk) as log:
        return log.last_index, newest.index if newest else 0


def test_the_old_content_is_kept_under_the_old_identity():
    disk = filled()
    with open_it(disk) as directory:
        path = directory.set_aside("d2", b"why")
        assert path == "data/damaged-1"
        assert directory.identity == REPAIRED_IDENTITY
        assert directory.damage_report() == b"why"
        assert directory.damaged_dirs() == [path]
    with DataDirectory.open_stopped(path, disk) as old:
        assert old.identity == Identity("n1", "c1", "d1", log_id=f"{1:016x}")
    assert held(disk, path) == (10, 5)
    with open_it(disk, "unused") as directory:
        assert directory.identity == REPAIRED_IDENTITY
        assert held(disk, "data") == (0, 0)


def steps_of_set_aside() -> int:
    disk = filled()
    with open_it(disk) as directory:
        disk.arm(10_000)
        directory.set_aside("d2", b"why")
        return disk.steps


@pytest.mark.extended
@pytest.mark.parametrize("survival", SURVIVALS)
def test_a_crash_at_any_operation_leaves_the_old_disk_intact_or_a_new_one(survival):
    steps = steps_of_set_aside()
    assert steps > 10
    outcomes = set()
    for step in range(1, steps + 1):
        for seed in range(4):
            disk = filled()
            directory = open_it(disk)
            disk.arm(step, PowerCut)
            with pytest.raises(PowerCut):
                directory.set_aside("d2", b"why")
            disk.power_cut(seed, survival)
            again = open_it(disk, "unused")
            if again.disk_id == "d1":
                assert not again.repairs
                assert held(disk, "data") == (10, 5)
            else:
                assert again.identity == REPAIRED_IDENTITY
                assert held(disk, "data") == (0, 0)
                assert held(disk, again.damaged_dirs()[-1]) == (10, 5)
                assert again.damage_report() == b"why"
            outcomes.add(again.disk_id)
            again.close()
            with open_it(disk) as later:  # leftovers do not block a later repair
                name = later.set_aside("d3", b"again")
                assert later.disk_id == "d3"
                assert later.damage_report() == b"again"
                assert disk.exists(f"{name}/log")
    assert outcomes == {"d1", "d2"}


def test_a_crash_while_finishing_the_move_is_recovered_later():
    for step in range(1, 20):
        disk = filled()
        directory = open_it(disk)
        disk.arm(1, Killed, lambda call: call.operation == "rename" and call.path == "data/log")
        with pytest.raises(Killed):
            directory.set_aside("d2", b"why")
        disk.kill()
        disk.arm(step, PowerCut)
        try:
            open_it(disk, "unused").close()
        except PowerCut:
            disk.power_cut(step)
        disk.disarm()
        with open_it(disk, "unused") as again:
            assert again.identity == REPAIRED_IDENTITY
            assert held(disk, "data") == (0, 0)
            assert held(disk, "data/damaged-1") == (10, 5)


@pytest.mark.parametrize("step", range(1, 24))
def test_a_disk_error_leaves_a_directory_that_can_be_opened(step):
    disk = filled()
    with open_it(disk) as directory:
        disk.arm(step, errno.EIO)
        try:
            directory.set_aside("d2", b"why")
        except OSError:
            assert disk.steps == step
    disk.disarm()
    with open_it(disk, "unused") as again:
        assert held(disk, "data") == ((10, 5) if again.disk_id == "d1" else (0, 0))


def test_a_recovery_is_refused_until_the_move_aside_is_finished():
    """Otherwise the next start would move the recovered data aside."""
    disk = filled()
    directory = open_it(disk)
    disk.arm(1, Killed, lambda call: call.operation == "rename" and call.path == "data/log")
    with pytest.raises(Killed):
        directory.set_aside("d2", b"why")
    disk.kill()
    with DataDirectory.open_stopped("data", disk) as stopped, pytest.raises(IdentityError, match="finish that first"):
        stopped.begin_move("c2", "d3")
    with pytest.raises(RaftKVError, match="run raftkv repair on it"):
        StoppedNode("data", 0.0, disk)
    open_it(disk).close()
    with StoppedNode("data/damaged-1", 0.0, disk) as survivor:
        assert survivor.report.last_index == 10


def test_former_disks_are_remembered_and_bounded():
    disk = filled()
    with open_it(disk) as directory:
        for number in range(2, 40):
            directory.set_aside(f"d{number}", b"")
        assert directory.repairs == tuple(f"d{number}" for number in range(39 - REPAIRS_MAX, 39))
        assert len(directory.damaged_dirs()) == 2  # nothing was there to be moved since the first
    with open_it(disk) as directory:
        Log.open(directory.log_path, OPTIONS, disk).close()
        assert directory.set_aside("d40", b"") == "data/damaged-2"


def test_an_unfinished_recovery_blocks_moving_data_aside():
    disk = filled()
    with open_it(disk) as directory:
        directory.begin_move("c2", "d2")
        with pytest.raises(IdentityError, match="finish that recovery first"):
            directory.set_aside("d3", b"")
        directory.finish_move()
        directory.set_aside("d3", b"")
        directory.begin_move("c3", "d4")
        directory.finish_move()
        assert directory.identity == Identity("n1", "c3", "d4")  # a new cluster knows no former disk


def test_a_repaired_identity_has_a_format_that_older_releases_reject():
    disk = filled()
    assert json.loads(bytes(disk.names["data/identity"].content))["format"] == 1
    with open_it(disk) as directory:
        directory.set_aside("d2", b"")
    assert json.loads(bytes(disk.names["data/identity"].content))["format"] == 2
    with open_it(disk) as directory, pytest.raises(DirectoryError, match="in use"):
        open_it(disk)
    assert directory.repairs == ("d1",)


def test_an_unknown_format_version_is_not_damage():
    block = encode_segment_header(SegmentHeader(1, 1, 0, 0, 0, 0, Log.open("log", OPTIONS, Disk()).hard_state))
    with pytest.raises(UnknownVersionError, match="format version 77 is unknown"):
        decode_segment_header(of_version(block, 77), "file", 1)


def of_version(block: bytes, version: int) -> bytes:
    length = int.from_bytes(block[16:20], "little")
    changed = block[:12] + version.to_bytes(4, "little") + block[16:]
    return changed[:8] + crc32c(changed[12 : 20 + length]).to_bytes(4, "little") + changed[12:]
