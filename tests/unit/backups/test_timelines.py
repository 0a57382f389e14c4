"""A directory holds one history, whichever copies of a cluster write to the prefix, and in whatever order."""

from __future__ import annotations

import asyncio
import errno
import itertools
import shutil
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from pyrage import x25519

from persistence.archive import LogPosition, entries_after, runs
from persistence.files import OsFiles
from persistence.storage import Storage
from raftkv.backups.channel import RestoreTest, Survey
from raftkv.backups.checks import restore_and_compare, survey
from raftkv.errors import RaftKVError
from raftkv.machine.full_digest import full_digest
from raftkv.offline import repository
from raftkv.offline.archive import Inventory
from tests.unit.backups.leader import Leader
from tests.unit.backups.stored import restore


def archived(folder):
    """Return the entries in a directory whose log begins with entry 1."""
    (run,) = runs(f"{folder}/log", OsFiles())
    return [(item.payload, item.index, item.term) for item in entries_after(OsFiles(), run, LogPosition(0, 0), "shop")]


def contents(folder):
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def backups(folder):
    return [max(record.indexes.values()) for _, record in repository.scheduled_backups(folder, Storage())]


class Watched(OsFiles):
    """Calls ``before`` with the path of each listing and of each file that is about to appear."""

    def __init__(self, before):
        super().__init__()
        self.before = before

    def listdir(self, path):
        self.before(path)
        return super().listdir(path)

    def rename(self, old, new):
        content = Path(old).read_bytes()
        self.before(new)
        Path(old).write_bytes(content)  # as on S3, where an upload in progress cannot be deleted
        super().rename(old, new)


def watched(before):
    return partial(Storage, local=Watched(before))


def test_failovers_and_a_late_upload_stay_on_one_timeline(tmp_path):
    first = Leader(tmp_path).set(1).archive().set(2, 3)
    second = Leader(tmp_path, Leader(tmp_path, first)).set(3).archive().back_up(keep=5)
    first.is_deposed = True
    first.archive()
    third = Leader(tmp_path, second.set(4).archive()).archive().back_up(keep=5)
    assert [path.name for path in tmp_path.iterdir()] == ["shop_aa"]
    assert archived(third.folder) == third.entries()
    assert (second.state.failures, third.state.failures) == (0, 0)
    assert len(repository.claims(third.folder, Storage())) == 2


def test_a_deposed_leader_hands_over_no_entry_of_its_successor(tmp_path):
    leader = Leader(tmp_path).archive().set(1)
    leader.term, leader.archiver.destination = 2, None
    leader.set(2).archive()
    assert archived(leader.folder) == leader.entries(1, 2)


@pytest.mark.parametrize("has_epoch", [True, False], ids=["claimed", "written below version 11"])
@pytest.mark.parametrize("restarts", [True, False], ids=["same terms", "other terms"])
@pytest.mark.parametrize("writes", [1, 5, 20], ids=["archive ahead", "level", "log ahead"])
def test_disks_that_return_to_a_snapshot_begin_a_timeline(tmp_path, writes, restarts, has_epoch):
    original = Leader(tmp_path, has_epoch=has_epoch).set(1).archive()
    returned = Leader(tmp_path, original)
    if restarts:
        original = Leader(tmp_path, original, has_epoch=has_epoch)
    before = contents(original.set(2, 5).archive().folder)
    returned.set(3, writes).archive().archive()
    assert contents(original.folder) == before
    assert archived(returned.folder) == returned.entries()
    assert (returned.state.error, returned.state.index) == ("", returned.applied)
    assert repository.read_group(returned.folder, Storage()).fork_index == (2 if has_epoch else 0)


@pytest.mark.parametrize("is_copy", [True, False])
def test_a_compacted_log_still_tells_a_fork_from_a_gap(tmp_path, is_copy):
    original = Leader(tmp_path).archive()
    later = Leader(tmp_path, original).set(1, 20)
    later.log.compact_to(15)
    original.set(2, int(is_copy)).archive()
    later.archive().archive()
    assert (bool(later.lineage.timeline), later.state.gaps, later.state.index) == (is_copy, not is_copy, 22)


def test_below_version_11_a_fork_is_an_error_and_an_upgrade_is_none(tmp_path):
    old = Leader(tmp_path, has_epoch=False).archive()
    returned = Leader(tmp_path, old, has_epoch=False)
    old.set(1, 5).archive().back_up(keep=5)
    assert "holds another history" in returned.archive().state.error
    with pytest.raises(RaftKVError, match="has not reached"):
        returned.back_up()
    upgraded = Leader(tmp_path, old).archive().back_up(keep=5)
    assert (archived(old.folder), backups(old.folder)) == (upgraded.entries(), [6, 7])


@pytest.mark.parametrize("pair", ["copy interrupts original", "original interrupts copy", "two copies"])
def test_histories_that_race_never_share_a_directory(tmp_path, pair):
    def race(prefix, at):
        steps, interrupt = itertools.count(), []

        def before(_path):
            if interrupt and next(steps) == at:
                interrupt.pop().archive()

        new = partial(Leader, prefix, new_storage=watched(before))
        original = new().archive()
        shared, one, other = original.folder, new(original) if pair == "two copies" else original, new(original)
        if pair == "original interrupts copy":
            one, other = other, one
        interrupt.append(other.set("other", 2))
        one.set("one", 6).archive()
        if interrupt:
            return False
        for leader in (other, one, other):
            leader.set("later", 9).archive().archive()
            assert archived(leader.folder) == leader.entries()
        assert one.folder != other.folder
        assert archived(shared) in [leader.entries(1, len(archived(shared))) for leader in (one, other)]
        return True

    assert next(at for at in itertools.count() if not race(tmp_path / str(at), at)) >= 2


def test_a_copy_without_an_archive_leaves_the_backups_alone(tmp_path):
    original = Leader(tmp_path).back_up(keep=2)
    copy = Leader(tmp_path, original).set(1, 20)
    before = contents(original.set(2).back_up(keep=2).folder)
    copy.back_up().set(3).back_up()
    assert (contents(original.folder), backups(copy.folder)) == (before, [23])
    assert backups(original.set(4).back_up(keep=2).folder) == [2, 3]


def test_a_copy_that_writes_first_deletes_nothing_and_leaves_once_the_original_is_back(tmp_path):
    original = Leader(tmp_path, window_s=1000).set(1).archive().back_up(keep=7)
    shared, copy = original.folder, Leader(tmp_path, original, place="staging")
    before = {path for path in contents(shared) if path.parent.name != "claims"}
    for _ in range(3):
        copy.set(2).archive().back_up()
    assert (copy.folder, backups(shared)) == (shared, [2, 6])
    original.archive().archive()
    copy.clock.now += 2000
    copy.back_up()
    assert len({shared, original.folder, copy.folder}) == 3
    assert before <= contents(shared).keys()


def test_a_copy_keeps_a_backup_that_the_idle_original_took_after_the_copy_had_started(tmp_path):
    original = Leader(tmp_path, window_s=1000)
    copy = Leader(tmp_path, original, place="staging")
    original.back_up()
    assert backups(copy.back_up().folder) == [1, 2]


def test_a_displaced_leader_adds_nothing_to_a_directory_that_was_deleted_and_written_again(tmp_path):
    original = Leader(tmp_path).archive()
    copy = Leader(tmp_path, original, place="staging").archive()
    shutil.rmtree(copy.folder)
    before = contents(log := f"{copy.archive().archive().archive().folder}/log")
    original.set(1, 5).archive()
    assert contents(log) == before != {}


@pytest.mark.parametrize("later_writes", [0, 1])
def test_a_prefix_that_returns_to_an_old_copy_is_completed_from_the_log(tmp_path, later_writes):
    leader = Leader(tmp_path).set(1).archive()
    shutil.copytree(leader.folder, tmp_path / "old")
    leader.set(2).archive().set(3).archive()
    shutil.rmtree(leader.folder)
    shutil.copytree(tmp_path / "old", leader.folder)
    leader.set(4, later_writes).archive().archive().archive()
    assert [index for _, index, _ in archived(leader.folder)] == [*range(1, leader.applied + 1)]


def test_an_abandoned_timeline_is_listed_and_can_be_deleted(tmp_path):
    original = Leader(tmp_path).archive().back_up()
    returned = Leader(tmp_path, original)
    original.set(1).archive()
    returned.archive().archive().back_up()
    assert [item.path for item in Inventory(str(tmp_path), Storage()).clusters] == [original.folder, returned.folder]
    shutil.rmtree(original.folder)
    Leader(tmp_path, returned).set(2).archive().back_up()
    assert [str(path) for path in tmp_path.iterdir()] == [returned.folder]
    assert (Inventory(str(tmp_path), Storage()).verify(), restore(tmp_path)[1]) == ([], 2)


def test_a_successor_deletes_backups_once_their_time_is_up(tmp_path):
    successor = Leader(tmp_path, Leader(tmp_path, window_s=100).back_up(), place="there")
    assert backups(successor.back_up().folder) == [1, 2]
    successor.clock.now += 100
    assert backups(successor.set(1).back_up().folder) == [3]


def test_only_a_leader_with_a_quorum_records_that_it_is_idle(tmp_path):
    leader = Leader(tmp_path).set(1).archive().archive().archive()
    recorded = repository.Progress(2, leader.clock.wall_ms() - 1)
    assert repository.progress(leader.folder, Storage()) == recorded
    leader.is_deposed = True
    assert repository.progress(leader.archive().folder, Storage()) == recorded
    assert repository.progress(Leader(tmp_path, leader).back_up().folder, Storage()) == recorded


def test_entries_are_archived_while_a_base_is_slow_or_fails(tmp_path):
    refused = [".backup"]

    def before(path):
        if path.endswith(tuple(refused)):
            raise OSError(errno.EIO, "too large", path)

    leader = Leader(tmp_path, new_storage=watched(before)).set(1).archive()
    leader.take_snapshot(lambda *_: None)
    assert (leader.set(2).archive(bases=False).state.index, len(leader.uploads)) == (3, 1)
    assert leader.archive().set(3).archive().state.index == 4
    assert "too large" in leader.state.error
    refused.clear()
    leader.clock.now += 60
    assert (leader.archive().state.base_index, leader.state.error) == (2, "")


def without_first_base(prefix):
    """Return a leader that has archived the entries 3 and 4, while the base of entry 2 is still being uploaded."""
    leader = Leader(prefix).set(1)
    leader.take_snapshot(lambda *_: None)
    leader.archive(bases=False).set(2).archive(bases=False).set(3).archive(bases=False)
    assert [(run.first, run.last) for run in runs(f"{leader.folder}/log", OsFiles())] == [(0, 4)]
    assert (leader.state.index, leader.archiver.first_needed()) == (0, 4)
    return leader


@pytest.mark.parametrize("fails_over", [False, True])
def test_entries_do_not_wait_for_the_first_base_but_count_only_with_it(tmp_path, fails_over):
    leader = without_first_base(tmp_path)
    leader = (Leader(tmp_path, leader) if fails_over else leader).archive()
    assert (leader.state.index, leader.state.gaps, leader.state.error) == (leader.applied, 0, "")
    assert [run.first for run in runs(f"{leader.folder}/log", OsFiles())] == [5 if fails_over else 2]
    assert Inventory(str(tmp_path), Storage()).verify() == []


def test_a_stopping_node_waits_for_the_first_base(tmp_path):
    leader = without_first_base(tmp_path)

    async def stop():
        loop = asyncio.get_running_loop()
        leader.archiver._jobs = SimpleNamespace(put=lambda job: job and loop.call_soon(job))
        loop.call_later(0.1, leader.uploads.pop())
        await leader.archiver.stop()

    asyncio.run(stop())
    assert leader.state.index == 4


@pytest.mark.parametrize("write", [Leader.archive, Leader.back_up])
@pytest.mark.parametrize("case", ["successor", "fork", "release 0.2.0"])
def test_a_leader_without_recipients_adds_nothing_to_encrypted_files(tmp_path, case, write):
    key = str(x25519.Identity.generate().to_public())
    first = write(Leader(tmp_path, recipients=[key], has_epoch=case != "release 0.2.0"))
    plain = Leader(tmp_path, first)
    if case == "fork":
        write(first.set(1, 5))
    elif case == "release 0.2.0":
        Path(first.folder, repository.GROUP).unlink()
        repository.register(first.prefix, first.group, Storage())
    before = contents(tmp_path)
    assert "no backup_recipients" in plain.archive().state.error
    with pytest.raises(RaftKVError, match="no backup_recipients"):
        plain.back_up()
    assert contents(tmp_path) == before


def surveyed(leader, keep_s=0):
    return survey(Survey(leader.destination, None, keep_s=keep_s), Storage(), leader.clock.wall_ms())


@pytest.mark.parametrize("has_backups", [True, False])
def test_retention_by_age_keeps_that_period_restorable(tmp_path, has_backups):
    leader = Leader(tmp_path)
    leader.take_snapshot(lambda *_: None)
    for _ in range(6):
        leader.clock.now += 4000
        leader.set(1).archive()
        if has_backups:
            leader.back_up(keep_s=10_000)
    found = surveyed(leader, 0 if has_backups else 10_000)
    assert 10_000_000 <= leader.clock.wall_ms() - found.first_ms < 14_000_000
    assert backups(leader.folder) == ([4, 5, 6, 7] if has_backups else [])


def test_an_archive_that_has_lost_a_file_becomes_restorable_again(tmp_path):
    leader = Leader(tmp_path).archive().set(1).archive().set(2).archive()
    sorted(Path(leader.folder, "log").glob("*.entries"))[1].unlink()
    broken = surveyed(leader)
    assert broken.last_ms < leader.machine.stamp_ms
    leader.archiver.begin_again(broken.warning)
    healed = surveyed(leader.archive().archive())
    assert (healed.warning, leader.state.gaps) == ("", 1)
    assert healed.last_ms >= leader.machine.stamp_ms


def test_a_restore_test_passes_only_with_the_leaders_digest(tmp_path):
    leader = Leader(tmp_path).set(1)
    digest, _ = full_digest(leader.machine)
    leader.set(2).archive()
    with pytest.raises(RaftKVError, match="but the leader had"):
        restore_and_compare(RestoreTest(leader.destination, 3, digest, b""), lambda: 5)
    assert surveyed(leader).tested_ms == 0
    restore_and_compare(RestoreTest(leader.destination, 2, digest, b""), lambda: 7)
    assert surveyed(leader).tested_ms == 7


def test_a_restore_test_with_another_key_names_the_setting(tmp_path):
    leader = Leader(tmp_path / "prefix", recipients=[str(x25519.Identity.generate().to_public())]).archive()
    (key := tmp_path / "key").write_text(str(x25519.Identity.generate()))
    with pytest.raises(RaftKVError, match="another key than restore_test_identity_file holds"):
        restore_and_compare(RestoreTest(leader.destination, 1, 0, bytes(key)), lambda: 5)


def test_verify_reports_a_lost_first_file_although_the_next_spans_a_backup(tmp_path):
    Leader(tmp_path).archive().set(1).back_up(keep=2).set(2).archive(bases=False)
    min(tmp_path.glob("*/log/*.entries")).unlink()
    (problem,) = Inventory(str(tmp_path), Storage()).verify()
    assert problem["reason"] == "the files before entry 2 are missing"


def test_verify_reports_a_damaged_claim(tmp_path):
    Leader(tmp_path).archive()
    (claim,) = tmp_path.glob("*/claims/*")
    claim.write_bytes(claim.read_bytes()[:-9])
    assert [problem["path"] for problem in Inventory(str(tmp_path), Storage()).verify()] == [str(claim)]


def test_the_lag_of_an_empty_archive_is_the_age_of_the_first_write(tmp_path):
    leader = Leader(tmp_path).set("v", times=5)
    leader.archiver.step()
    leader.jobs.pop()()
    assert (leader.state.index, leader.state.lag_s(leader.clock.now)) == (0, 5)
