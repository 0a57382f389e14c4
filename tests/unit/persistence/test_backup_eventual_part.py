"""Format 2 backups: corruption anywhere is rejected, and the loss of a restored eventual snapshot is detected."""

from __future__ import annotations

from pathlib import Path

import pytest

from persistence.errors import CorruptionError
from persistence.files import OsFiles
from raftkv.errors import RaftKVError
from raftkv.offline.backup import verify
from raftkv.offline.eventual import SNAPSHOTS, store_from_directory
from raftkv.offline.points import from_backup, load_point
from raftkv.offline.restore import restore

GOLDEN = Path(__file__).parents[2] / "golden" / "backup-2"


def restored(point, place):
    return restore(point, str(place), node_id="n1", members={"n1": ""}, cluster_id="new", disk_id="d")


@pytest.mark.parametrize("read", [verify, from_backup])
def test_a_damaged_or_truncated_backup_is_refused(read, tmp_path):
    data, file = GOLDEN.read_bytes(), tmp_path / "b"
    for at in range(0, len(data), 29):
        for bad in (data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]):
            file.write_bytes(bad)
            with pytest.raises(RaftKVError):
                read(str(file))


def test_a_database_that_became_eventual_after_the_snapshot_is_restored_as_eventual(tmp_path):
    assert restored(from_backup(str(GOLDEN)), tmp_path / "new").eventual_keys == 6
    point = load_point(str(tmp_path / "new"))
    assert point.machine.eventual == (1,)
    assert point.databases[1].get(b"n") == b"1.5"


def test_linearizable_keys_in_such_a_database_are_not_dropped(tmp_path):
    point = from_backup(str(GOLDEN))
    point.machine.keyspace[1].set(b"k", b"v")
    with pytest.raises(RaftKVError, match="--no-eventual"):
        restored(point, tmp_path / "new")
    assert not (tmp_path / "new").exists()


def test_a_restored_node_notices_the_loss_of_its_snapshot(tmp_path):
    restored(from_backup(str(GOLDEN)), tmp_path / "new")
    (snapshot,) = (tmp_path / "new" / SNAPSHOTS).iterdir()
    snapshot.unlink()
    with pytest.raises(CorruptionError, match="no snapshot reaches"):
        store_from_directory(tmp_path / "new", OsFiles(), 0)
