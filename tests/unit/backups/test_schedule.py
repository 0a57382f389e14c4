"""A backup is taken when it is due, counts once it is verified, and retention keeps what a restore needs."""

from __future__ import annotations

import itertools
import shutil
from pathlib import Path

import pytest

from persistence.errors import CorruptionError
from persistence.files import OsFiles
from persistence.storage import Storage
from raftkv.backups.take import remove_sharded
from raftkv.errors import RaftKVError
from raftkv.offline.archive import Inventory
from raftkv.offline.restorable import restorable_times
from tests.unit.backups.stored import Stored, at, restore


class Killed(BaseException):
    """Ends a run without the clean-up that an error would get."""


def kill():
    raise Killed


def names(folder):
    return sorted(path.name for path in Path(folder).iterdir())


def test_a_new_leader_neither_repeats_nor_skips_a_backup(tmp_path):
    assert Stored(tmp_path).back_up(10, interval_s=20).due_in_s == 20
    early = Stored(tmp_path).back_up(25, interval_s=20)
    assert (early.taken, early.due_in_s) == ("", 5)
    assert not Stored(tmp_path).back_up(8, interval_s=20).taken, "its clock is a little behind"
    assert Stored(tmp_path).back_up(30, interval_s=20).taken
    assert Stored(tmp_path).backups() == [10, 30]


def test_a_backup_from_the_far_future_neither_stops_the_schedule_nor_outlives_later_ones(tmp_path):
    stored = Stored(tmp_path)
    for index in (40, 10, 12):
        stored.back_up(index)
    assert stored.backups() == [10, 12]


def test_retention_keeps_every_point_since_the_oldest_backup_and_all_foreign_files(tmp_path):
    stored, predecessor = Stored(tmp_path, started=3), Stored(tmp_path, incarnation="bb")
    predecessor.archive(2, base=True)
    predecessor.back_up(2)
    older = sorted(Path(predecessor.folder).rglob("*"))
    stored.back_up(4)
    foreign = [Path(stored.folder, "backups", name) for name in ("notes.json", "mine.backup", "00000001-copy.backup")]
    foreign += [Path(stored.log, "00000000000000000001.txt"), tmp_path / "other"]
    for path in foreign:
        path.write_text("not ours")
    for index in range(5, 35, 5):
        stored.archive(index, base=index % 10 == 0)
        stored.back_up(index + 1)
    assert stored.backups() == [26, 31]
    assert [restore(stored.folder, index)[1] for index in range(20, 32)] == [*range(20, 32)]
    assert len(names(stored.log)) == 7, "two bases with receipts, two files of entries, and the foreign file"
    assert all(path.exists() for path in foreign)
    assert sorted(Path(predecessor.folder).rglob("*")) == older


def test_the_archive_is_whole_until_there_are_enough_backups(tmp_path):
    stored = Stored(tmp_path)
    stored.archive(5, base=True)
    stored.back_up(6)
    assert restore(tmp_path, 2)[1] == 2


def test_only_the_files_of_a_sharded_backup_are_deleted(tmp_path):
    for name in ("manifest.json", "shard-0.backup", "shard-12.backup.part", "notes"):
        (tmp_path / name).touch()
    remove_sharded(str(tmp_path), Storage())
    assert names(tmp_path) == ["notes"]


@pytest.mark.extended
def test_a_kill_at_any_change_of_a_file_leaves_a_backup_and_its_archive(tmp_path, monkeypatch):
    stored = Stored(tmp_path / "start")
    for index in (5, 10, 15):
        stored.archive(index, base=True)
    stored.back_up(6, keep=1)
    stored.archive(20)

    def killing(function, steps, limit):
        return lambda *args, **options: kill() if next(steps) >= limit else function(*args, **options)

    for limit in itertools.count():
        stored, steps = Stored(shutil.copytree(tmp_path / "start", tmp_path / str(limit))), itertools.count()
        with monkeypatch.context() as patch:
            for name in ("open", "rename", "unlink", "fsync_dir"):
                patch.setattr(OsFiles, name, killing(getattr(OsFiles, name), steps, limit))
            try:
                stored.back_up(16, keep=1)
                break
            except Killed:
                pass
        oldest = stored.backups()[0]
        assert [restore(stored.prefix, index)[1] for index in (oldest, 17, None)] == [oldest, 17, 20]
        Stored(stored.prefix).back_up(18, keep=1)
        assert (stored.backups(), len(names(Path(stored.folder, "backups")))) == ([18], 2)
    assert limit > 12


def test_attempts_that_are_killed_again_and_again_do_not_fill_the_storage(tmp_path):
    stored = Stored(tmp_path)
    stored.back_up(2, keep=1)
    for index in range(4, 10):
        with pytest.raises(Killed):
            stored.back_up(index, keep=1, during=kill)
    assert stored.backups() == [2]
    assert len(names(Path(stored.folder, "backups"))) == 4


def test_a_former_leader_that_is_overtaken_gives_up_its_backup(tmp_path):
    stored = Stored(tmp_path)
    with pytest.raises(RaftKVError, match="another leader"):
        stored.back_up(5, keep=1, during=lambda: Stored(tmp_path).back_up(7, keep=1))
    assert stored.backups() == [7]


def test_a_file_that_the_storage_has_changed_is_not_confirmed(tmp_path):
    stored = Stored(tmp_path)

    def damage_and_confirm():
        (path,) = Path(stored.folder, "backups").glob("00000002-*")
        path.write_bytes(path.read_bytes()[:-1])
        stored.storage.confirm(str(path))

    stored.back_up(2, keep=1)
    with pytest.raises(CorruptionError, match="read back differently"):
        stored.back_up(4, keep=1, during=damage_and_confirm)
    assert stored.backups() == [2]


def test_a_backup_with_a_damaged_record_does_not_count(tmp_path):
    stored = Stored(tmp_path)
    stored.back_up(2)
    stored.back_up(4)
    record = max(Path(stored.folder, "backups").glob("*.json"))
    record.write_text(record.read_text().replace('_aa": 4', '_aa": 9'))
    assert stored.backups() == [2]
    stored.back_up(6)
    assert stored.backups() == [2, 6]


def test_a_deleted_backup_is_repeated_and_displaces_no_other(tmp_path):
    stored = Stored(tmp_path)
    oldest = stored.back_up(2).taken
    Path(stored.back_up(4).taken).unlink()
    assert stored.back_up(6, interval_s=3).taken
    assert Path(oldest).exists()


def test_an_incomplete_backup_is_no_success_and_is_repeated_early(tmp_path):
    stored = Stored(tmp_path)
    stored.back_up(2, interval_s=20)
    results = [stored.back_up(index, interval_s=20, missing="n3") for index in (22, 23, 24, 28)]
    assert [(bool(item.taken), item.due_in_s) for item in results] == [(True, 2), (False, 1), (True, 4), (True, 8)]
    assert all("writes of n3" in item.warning for item in results)
    assert stored.successes[-1] == max(stored.successes) == at(2)
    assert restorable_times(stored.folder, Storage()) == (at(2), at(2))
    result = stored.back_up(36, interval_s=20)
    assert (result.warning, result.due_in_s, stored.successes[-1], stored.backups()) == ("", 20, at(36), [2, 36])


def test_an_incomplete_backup_is_repeated_early_only_once_its_cause_has_gone(tmp_path):
    stored = Stored(tmp_path)
    results = [stored.back_up(index, interval_s=20, missing="n3", can_complete=False) for index in (2, 12, 22, 32)]
    assert [(bool(item.taken), item.due_in_s) for item in results] == [(True, 20), (False, 10)] * 2
    assert stored.back_up(33, interval_s=20).taken


def test_incomplete_backups_displace_neither_a_complete_one_nor_the_archive_after_it(tmp_path):
    stored = Stored(tmp_path)
    for index in range(5, 40, 5):
        stored.archive(index, base=True)
        stored.back_up(index, interval_s=5, missing="n3" if index > 10 else "")
    assert stored.backups() == [5, 10, 30, 35]
    assert [restore(tmp_path, index)[1] for index in range(5, 36)] == [*range(5, 36)]
    assert not Inventory(str(tmp_path), Storage()).verify()
    for index, kept in ((40, [10, 35, 40]), (45, [40, 45])):
        stored.back_up(index, interval_s=5)
        assert stored.backups() == kept
    assert len([*Path(stored.log).glob("*.backup")]) == 1
