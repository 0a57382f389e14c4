"""``raftkv archive verify`` reports each file that is lost or damaged, and none that pruning has deleted."""

from __future__ import annotations

import errno
import shutil
from itertools import count
from pathlib import Path

import pytest

from persistence.files import OsFiles
from persistence.points import prune
from persistence.storage import Storage
from raftkv.machine.summary import StateSummary
from raftkv.offline import repository
from raftkv.offline.archive import Inventory
from raftkv.offline.checked_json import encode_checked
from tests.unit.backups.leader import Leader
from tests.unit.backups.test_restore import Bank, damage, file_of, five_per_file


def problems(prefix):
    return Inventory(str(prefix), Storage()).verify()


@pytest.mark.parametrize(
    ("pattern", "spoil"),
    [
        ("claims/*", Path.unlink),
        ("claims/*-log.json", Path.unlink),
        ("claims/*-backups.json", Path.unlink),
        ("backups/00000001-*Z.json", Path.unlink),
        ("backups/00000002-*Z.json", Path.unlink),
        ("log/*.backup", Path.unlink),
        ("log/end-*", damage),
        (repository.PASSED_TEST, damage),
    ],
)
def test_a_file_that_no_point_depends_on_is_checked_too(tmp_path, pattern, spoil):
    leader = Leader(tmp_path, Leader(tmp_path).set(1).archive()).back_up(keep=5)
    assert not problems(tmp_path), "the new leader has yet to claim the log"
    leader.set(2).archive().archive().back_up(keep=5)
    Path(leader.folder, repository.PASSED_TEST).write_bytes(encode_checked(repository.PassedTest(2, 3, 1)))
    assert not problems(tmp_path)
    for path in Path(leader.folder).glob(pattern):
        spoil(path)
    assert len(problems(tmp_path)) == 1


class Interrupted(OsFiles):
    def __init__(self, deletions):
        self.left = deletions

    def unlink(self, path):
        if not self.left:
            raise InterruptedError
        self.left -= 1
        super().unlink(path)


@pytest.mark.parametrize("has_gap", [False, True])
def test_an_interrupted_pruning_is_no_loss_and_hides_none(tmp_path, has_gap):
    stored = five_per_file(tmp_path / "start", 15, bases={5, 10})
    if has_gap:
        stored.leader().begin_run(*stored.origin(17), StateSummary())
    for index in (20, 25, 30):
        stored.archive(index, base=index == 20)
    for deletions in count(3 if has_gap else 0):  # the gap counts while the points before it remain
        log = shutil.copytree(stored.prefix, tmp_path / str(deletions)) / "shop_aa" / "log"
        try:
            prune(str(log), Interrupted(deletions), from_index=20)
            break
        except InterruptedError:
            assert not problems(log.parent)
        file_of(log, 21).rename(tmp_path / "aside")
        assert problems(log.parent)
        prune(str(log), OsFiles(), from_index=20)
        assert len([*log.glob("*.json")]) == 1, "the receipt of the last base"
    assert deletions > 6


def test_a_full_disk_can_be_pruned(tmp_path):
    class Full(OsFiles):
        def rename(self, _old, _new):
            raise OSError(errno.ENOSPC, "No space left on device")

    log = five_per_file(tmp_path, 15, bases={10}).log
    assert len(prune(log, Full(), from_index=10)) == 2
    assert not [*Path(log).glob("pruning*")]


@pytest.mark.parametrize("has_base", [False, True])
def test_a_shard_that_is_gone_is_reported(tmp_path, has_base):
    bank = Bank(tmp_path)
    if has_base:
        bank.shards[0].add_base()
    assert not problems(tmp_path)
    shutil.rmtree(bank.shards[1].log.parent)
    assert "the archive of shard 1" in problems(tmp_path)[0]["reason"]
