"""A restore from a prefix takes any intact path, reads little, says how far it got, and does not guess a history."""

from __future__ import annotations

import json
import shutil
from copy import copy
from functools import partial
from itertools import count
from pathlib import Path

import pytest
from pyrage import x25519
from typer import Typer
from typer.main import get_command
from typer.testing import CliRunner

from chaos.disk import Disk
from persistence.backup import BackupHeader, format_timestamp
from persistence.entries import NO_CHAIN, ArchivedEntry, EntriesWriter
from persistence.storage import Storage
from raftkv.cli.app import app
from raftkv.cli.storage.restore import restore as restore_command
from raftkv.consensus.repair.aborts import AbortRecord
from raftkv.errors import ApplyFailedError, Position, RaftKVError
from raftkv.machine.batch import encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards.directory import Directory, Shard
from raftkv.machine.summary import StateSummary
from raftkv.offline import backup as files
from raftkv.offline import repository
from raftkv.offline.histories import AmbiguousError, choose_cluster
from raftkv.offline.points import load_point
from raftkv.offline.restorable import restorable_times, stored_clusters
from raftkv.store.slots import key_slot
from tests.unit.backups.leader import Leader
from tests.unit.backups.stored import Stored, at, entries, restore
from tests.unit.machine.shard_machines import ShardMachine
from tests.unit.offline.test_cuts import Run
from tests.unit.offline.test_points import raw_snapshot

restore_app = Typer()
restore_app.command()(restore_command)


def run(*words, code=0):
    done = CliRunner().invoke(app, [*map(str, words)], catch_exceptions=False)
    assert done.exit_code == code, done.output
    return json.loads(done.stdout) if "--json" in words and not code else done.output


@pytest.fixture
def restoring(tmp_path):
    numbers = count()
    return lambda *words, code=0: run("restore", tmp_path, "--data", tmp_path / f"d{next(numbers)}", *words, code=code)


@pytest.fixture
def opened(monkeypatch):
    """The backups and entries files that are read."""
    found, original = set(), Storage.open_read

    def open_read(self, path):
        found.update([] if path.endswith(".json") else [Path(path)])
        return original(self, path)

    monkeypatch.setattr(Storage, "open_read", open_read)
    return found


def put(log, batch, previous_term, cluster_id="shop"):
    writer, last = EntriesWriter(cluster_id, previous_term, NO_CHAIN), batch[-1]
    for entry in batch:
        writer.add(entry)
    name = f"{batch[0].index:020d}-{last.index:020d}-{last.term}-{last.stamp_ms}.entries"
    Path(log, name).write_bytes(writer.finish()[1])


def file_of(log, first, suffix="entries"):
    return max(Path(log).glob(f"{first:020d}-*.{suffix}"))


def damage(path):
    content = path.read_bytes()
    path.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))


def five_per_file(prefix, last, bases=(), **options):
    stored = Stored(prefix, **options)
    for index in range(5, last + 1, 5):
        stored.archive(index, base=index in bases)
    return stored


# ------------------------------------------------------------------ paths
def test_only_the_files_around_the_point_are_read(tmp_path, opened):
    log = five_per_file(tmp_path, 60, bases={5, 10, 50}).log
    opened.clear()
    assert restore(tmp_path, 12)[1] == 12
    assert opened == {file_of(log, 10, "backup"), *(file_of(log, first) for first in (11, 16, 21))}


def test_a_scheduled_backup_bridges_a_lost_file(tmp_path):
    stored = five_per_file(tmp_path, 20)
    stored.back_up(12)
    file_of(stored.log, 6).unlink()
    assert [restore(tmp_path, index)[1] for index in (5, 12, 17, None)] == [5, 12, 17, 20]
    with pytest.raises(RaftKVError, match=f"lacks the entries 6 to 10. Pass --to-time {format_timestamp(at(5))}"):
        restore(tmp_path, 11)
    assert "entries 6 to 10 are missing" in run("archive", "verify", tmp_path, code=1)


@pytest.mark.parametrize("first", [1, 6])
def test_overlapping_files_replace_a_damaged_one(tmp_path, first):
    log = five_per_file(tmp_path, 15).log
    put(log, entries(1, 3), 0)
    put(log, entries(4, 12), 1)
    damage(file_of(log, first))
    assert restore(tmp_path)[1] == 15
    assert str(file_of(log, first)) in run("archive", "verify", tmp_path, code=1)


def test_a_damaged_file_stops_exactly_the_points_that_need_it(tmp_path):
    damage(file_of(five_per_file(tmp_path, 20, bases={15}).log, 6))
    assert [restore(tmp_path, index)[1] for index in (5, 5.9, 15, None)] == [5, 5, 15, 20]
    for index in (6, 14):
        with pytest.raises(RaftKVError, match=r"is damaged .* The last point before that is entry 5"):
            restore(tmp_path, index)


@pytest.mark.parametrize("spoil", [damage, Path.unlink])
def test_group_files_are_not_needed(tmp_path, spoil):
    spoil(Path(five_per_file(tmp_path, 10).folder, repository.GROUP))
    (successor := Stored(tmp_path, "next", started=20)).leader().begin_run(*successor.origin(25), StateSummary())
    assert [restore(tmp_path, index) for index in (7, None)] == [("shop", 7), ("next", 25)]
    assert "group.json: it is damaged or missing" in run("archive", "verify", tmp_path, code=1)


@pytest.mark.parametrize("spoil", [damage, Path.unlink])
def test_an_older_backup_does_not_stand_in_for_the_newest(tmp_path, spoil):
    stored = Stored(tmp_path)
    stored.back_up(5)
    spoil(Path(stored.back_up(9).taken))
    with pytest.raises(RaftKVError, match=r"00000002.* is (damaged|missing)"):
        restore(tmp_path)
    assert restore(tmp_path, 5)[1] == 5


@pytest.mark.parametrize(("record_at", "still_fails"), [(5, False), (9, True)])
def test_an_abort_record_beyond_the_point_is_found(tmp_path, monkeypatch, record_at, still_fails):
    log, original = Stored(tmp_path).log, StateMachine.apply

    def apply(self, index, entry, aborted=(), on_step=None):
        if index == 3 and still_fails and not aborted:
            raise ApplyFailedError(index, Position(0, 0), KeyError())
        return original(self, index, entry, aborted, on_step)

    monkeypatch.setattr(StateMachine, "apply", apply)
    record = ArchivedEntry(record_at, 1, at(record_at), AbortRecord(3, Position(0, 0)).encode())
    for entry in (*entries(1, record_at - 1), record):
        put(log, [entry], min(1, entry.index - 1))
    assert restore(tmp_path, 3)[1] == 2


@pytest.mark.parametrize("fails_stepwise", [False, True])
def test_a_failing_entry_is_retried_one_command_at_a_time(tmp_path, monkeypatch, fails_stepwise):
    original = StateMachine.apply

    def apply(self, index, entry, aborted=(), on_step=None):
        if index in {3, 5} and (on_step is None or fails_stepwise):
            raise ApplyFailedError(index, None, KeyError())
        return original(self, index, entry, aborted, on_step)

    put(Stored(tmp_path).log, entries(1, 7), 0)
    monkeypatch.setattr(StateMachine, "apply", apply)
    if fails_stepwise:
        with pytest.raises(RaftKVError, match="The last point that can be reached is entry 2"):
            restore(tmp_path, 7)
    else:
        assert restore(tmp_path, 7)[1] == 7


# ------------------------------------------------------------------ reports
def test_listings_give_the_restorable_times_without_a_key(tmp_path):
    storage = Storage(recipients=[str(x25519.Identity.generate().to_public())])
    stored = five_per_file(tmp_path, 20, bases={10}, storage=storage)
    stored.back_up(12, keep=1)
    assert restorable_times(stored.folder, Storage()) == (at(10), at(20))
    for command in ("archive", "backup"):
        (row,) = run(command, "ls", tmp_path, "--json")
        assert (row["source"], row["first_restorable_ms"], row["last_restorable_ms"]) == (stored.folder, at(10), at(20))
        assert f"restorable from {format_timestamp(at(10))} to {format_timestamp(at(20))}" in run(
            command, "ls", tmp_path
        )


@pytest.mark.parametrize("first", [1, 6, 11, 16])
def test_verify_notices_each_lost_file(tmp_path, first):
    log = five_per_file(tmp_path, 25, bases={15}).log
    assert "no gaps" in run("archive", "verify", tmp_path)
    file_of(log, first).unlink()
    assert "are missing" in run("archive", "verify", tmp_path, code=1)


@pytest.mark.parametrize(("marked", "last"), [(10, 99), (5, 10)])
def test_idleness_counts_only_at_the_last_entry(tmp_path, monkeypatch, marked, last):
    """The original may have been idle at entry 5 while a copy went on from there."""
    folder = five_per_file(tmp_path, 10).folder
    monkeypatch.setattr(repository, "progress", lambda *_: repository.Progress(marked, at(99)))
    assert restorable_times(folder, Storage()) == (at(5), at(last))
    Stored(tmp_path).back_up(12)
    assert restorable_times(folder, Storage()) == (at(5), at(12))


def test_a_restore_says_that_it_fell_short(tmp_path, restoring):
    five_per_file(tmp_path, 10)
    assert "leave out --strict" in restoring("--strict", "--to-time", format_timestamp(at(30)), code=2)
    assert not (tmp_path / "d0").exists()
    inside, beyond = (restoring("--to-time", format_timestamp(at(index)), "--json") for index in (7.5, 30))
    assert (inside["complete"], inside["time"], inside["warnings"]) == (True, format_timestamp(at(7.5)), [])
    assert (beyond["complete"], beyond["time"]) == (False, format_timestamp(at(10)))
    assert "later writes may be missing" in beyond["warnings"][0]
    assert "INCOMPLETE" in restoring("--to-time", format_timestamp(at(30)))
    words = ["restore", str(tmp_path), "--data", str(tmp_path / "new"), "--to-time", format_timestamp(at(30)), "--json"]
    assert "INCOMPLETE" in CliRunner().invoke(app, words).stderr.splitlines()[-1]


@pytest.mark.parametrize(
    "flag",
    [item.opts[0] for item in get_command(restore_app).params if item.opts[0][0] == "-" and not item.is_flag],
)
def test_no_option_that_selects_data_takes_an_empty_value(tmp_path, restoring, monkeypatch, flag):
    five_per_file(tmp_path, 5)
    (tmp_path / "empty").mkdir()
    monkeypatch.chdir(tmp_path / "empty")
    restoring(flag, "", code=0 if flag in {"--peers", "--cluster-id"} else 2)


def test_a_damaged_record_does_not_make_an_older_backup_the_newest(tmp_path):
    stored = Stored(tmp_path)
    stored.back_up(5)
    damage(Path(stored.back_up(9).taken).with_suffix(".json"))
    with pytest.raises(RaftKVError, match=r"00000002.*json is damaged"):
        restore(tmp_path)
    assert restore(tmp_path, 5)[1] == 5


def test_a_renamed_copy_does_not_select_its_original(tmp_path):
    saved = shutil.copytree(five_per_file(tmp_path, 10).folder, tmp_path / "saved")
    for words in (("restore", "--data", tmp_path / "new"), ("archive", "prune", "--keep-from", 5)):
        assert "is a copy of shop_aa" in run(*words, saved, code=2)


def test_members_agree_on_a_pinned_point_while_the_prefix_changes(tmp_path, restoring):
    stored = five_per_file(tmp_path, 10)
    member = partial(restoring, "--peers", "a=h:1,b=h:2", "--cluster-id", "new", "--json", "--id")
    first = member("a")
    stored.archive(20)
    Stored(tmp_path, "drill", started=12).archive(19)
    assert member("b", "--point", first["point"]) == first | {"node": "b"}
    assert "another --to-time" in member("b", "--point", first["point"], "--to-time", at(7) // 1000, code=2)
    for token in (first["point"][:-2], first["point"][1:], "ü", "x"):
        assert "--point is not valid" in member("b", "--point", token, code=2)


# ------------------------------------------------------------------ histories
@pytest.mark.parametrize("drill_end", [19, 40])
def test_clusters_that_ran_side_by_side_are_listed(tmp_path, drill_end):
    production, drill = five_per_file(tmp_path, 20), Stored(tmp_path, "drill", started=10)
    drill.archive(drill_end)
    assert restore(tmp_path, 9) == ("shop", 9)
    for index in (15, 30, None):
        with pytest.raises(AmbiguousError, match=rf"\n  {production.folder} .*\n  {drill.folder} "):
            restore(tmp_path, index)
    assert restore(production.folder) == ("shop", 20)


def chosen(prefix, at_ms=None):
    return choose_cluster(stored_clusters(str(prefix), Storage()), at_ms, "", lambda _text: None).path


@pytest.mark.parametrize("place", ["host-disk", "host-snapshot", "staging-disk"])
def test_a_timeline_replaces_its_silent_parent_only_on_the_same_node(tmp_path, place):
    production = Leader(tmp_path, place="host-disk").archive()
    snapshot = copy(production)
    snapshot.entries = production.entries().copy
    before_ms = production.set("order").archive().clock.wall_ms()
    production.clock.now += 3600
    later = Leader(tmp_path, snapshot, place=place).set("test").archive().archive()
    assert chosen(tmp_path, before_ms) == production.folder
    if place.startswith("host"):
        assert chosen(tmp_path) == later.folder
        Path(later.folder, repository.GROUP).unlink()
    for at_ms in (None, later.clock.wall_ms()):
        with pytest.raises(AmbiguousError, match=later.folder):
            chosen(tmp_path, at_ms)


def test_a_copy_that_wrote_while_production_was_down_is_not_taken_for_it(tmp_path):
    production = Leader(tmp_path).archive()
    before_ms = production.clock.wall_ms()
    during_ms = Leader(tmp_path, production, place="staging").set("test").archive().clock.wall_ms()
    Leader(tmp_path, production).archive().archive()
    assert chosen(tmp_path, before_ms) == production.folder
    with pytest.raises(AmbiguousError):
        chosen(tmp_path, during_ms)


@pytest.mark.parametrize(("name", "write"), [("shop", Stored.back_up), ("other", Stored.archive)])
def test_a_cluster_that_was_founded_empty_is_no_successor(tmp_path, name, write):
    five_per_file(tmp_path, 10)
    write(Stored(tmp_path, name, "bb", started=20), 25)
    with pytest.raises(AmbiguousError):
        restore(tmp_path)
    assert restore(tmp_path, 10) == ("shop", 10)


def test_a_cluster_that_was_founded_empty_is_recognized_without_its_first_entry(tmp_path):
    five_per_file(tmp_path, 10)
    Stored(tmp_path, "other", "bb", started=20, founded_empty=True).back_up(25)
    with pytest.raises(AmbiguousError):
        restore(tmp_path)


def test_a_cluster_without_an_archive_has_ended_once_it_misses_a_backup(tmp_path):
    production, other = Stored(tmp_path), Stored(tmp_path, "other", started=22)
    for stored, index in ((production, 10), (production, 20), (other, 25)):
        stored.back_up(index)
    with pytest.raises(AmbiguousError):
        restore(tmp_path)
    other.back_up(35)
    assert restore(tmp_path) == ("other", 35)


def test_a_backup_is_not_joined_to_the_log_of_another_history(tmp_path):
    """Release 0.2.0 wrote this after its disks had returned to a snapshot."""
    stored = Stored(tmp_path)
    stored.archive(9)
    origin, read = raw_snapshot([*entries(1, 3), ArchivedEntry(4, 1, at(50), entries(50, 50)[0].payload)], Disk())
    stored.origin = lambda _index: (BackupHeader("shop", "n1", 4, 1, origin.snapshot_bytes, at(50), ""), read)
    backup = stored.back_up(50).taken
    with pytest.raises(AmbiguousError, match=rf"\n  {backup}\n  {stored.log}"):
        restore(tmp_path)
    assert restore(tmp_path, 7)[1] == 7
    assert load_point(stored.log).machine.stamp_ms == at(9)
    assert "the histories diverge" in run("archive", "verify", tmp_path, code=1)


# ------------------------------------------------------------------ shards
class ArchivedShard(ShardMachine):
    """A shard that archives each entry in a file of its own."""

    def __init__(self, prefix, number):
        self.group = repository.Group(1, "ab"[number], "aa", 1, number, "d")
        self.log, self.entries = Path(repository.register(str(prefix), self.group, Storage()), "log"), []
        self.log.mkdir()
        self.is_archiving = True
        super().__init__(number, Directory(1, (Shard(0, "a"), Shard(1, "b"))))

    def apply(self, group):
        index = self.machine.index + 1
        self.entries.append(
            ArchivedEntry(index, 1, self.now_ms, header(self.now_ms, self.version) + encode_group(group))
        )
        if self.is_archiving:
            put(self.log, self.entries[-1:], min(1, index - 1), self.group.cluster_id)
        return super().apply(group)

    def add_base(self):
        origin, read = raw_snapshot(self.entries, Disk())
        named = BackupHeader(self.group.cluster_id, "n1", origin.index, 1, origin.snapshot_bytes, self.now_ms, "")
        files.save(str(self.log / f"{origin.index:020d}-1-{self.now_ms}-{self.now_ms}.backup"), named, read)


class Bank(Run):
    def __init__(self, prefix):
        self.shards, self.sequence = [ArchivedShard(prefix, number) for number in range(2)], 0
        self.shards[0].run("SET a 100", "SET b 100")
        self.shards[0].move(self.shards[1], key_slot(b"b"))

    def tick(self, now_ms):
        for shard, key in zip(self.shards, "ab", strict=True):
            shard.now_ms = now_ms
            shard.run(f"INCR {{{key}}}ticks")


LAYOUT = ("--shard", "0:a=h:1", "--shard", "1:b=h:2", "--cluster-id", "new")


def balances(prefix):
    return [
        int(dict(load_point(str(prefix / f"d{at}")).databases[0].items())[key]) for at, key in enumerate((b"a", b"b"))
    ]


def test_shards_start_from_their_newest_bases_and_a_pinned_one_reads_no_other(tmp_path, restoring, opened):
    bank = Bank(tmp_path)
    bank.transfer()
    old = {*tmp_path.glob("*/log/*")}
    for shard in bank.shards:
        shard.add_base()
    bank.tick(1100)
    first = restoring(*LAYOUT, "--id", "a", "--json")
    assert not opened & old
    assert [(row["shard"], row["until_ms"]) for row in first["shards"]] == [(0, 1100), (1, 1100)]
    bank.transfer()
    opened.clear()
    second = restoring(*LAYOUT, "--id", "b", "--json", "--point", first["point"])
    assert {path.parent for path in opened} == {bank.shards[1].log}
    assert second["cluster_id"] == first["cluster_id"].replace("-s0", "-s1")
    assert balances(tmp_path) == [90, 110]


@pytest.mark.extended
@pytest.mark.parametrize("end_ms", [2000, 500_000])
def test_shards_go_back_to_one_whose_archive_has_died(tmp_path, restoring, end_ms):
    bank = Bank(tmp_path)
    bank.transfer()
    bank.tick(1100)
    bank.shards[1].is_archiving = False
    bank.tick(1200)
    bank.transfer()
    bank.shards[0].add_base()
    bank.tick(end_ms)
    assert restorable_times(str(tmp_path / "a_aa"), Storage()) == (1000, 1100)
    assert restorable_times(str(tmp_path / "a_aa"), Storage(), [0]) == (1000, end_ms), "shard 1 was removed"
    asked = (*LAYOUT, "--to-time", format_timestamp(end_ms))
    report = restoring(*asked, "--id", "a", "--json")
    assert (report["complete"], report["time"]) == (False, format_timestamp(1100))
    assert f"shard 1      entry {report['shards'][1]['index']}, with every write up to" in restoring(
        *asked, "--id", "b"
    )
    assert balances(tmp_path) == [90, 110]
    assert f"Pass --to-time {format_timestamp(1100)}" in restoring(*asked, "--strict", "--id", "a", code=2)
    assert restoring(*LAYOUT, "--id", "a", "--to-time", format_timestamp(1100), "--json")["complete"]
    assert not restoring(*LAYOUT, "--id", "b", "--point", report["point"], "--json")["complete"]
    restoring(*LAYOUT, "--id", "a", "--strict", code=0 if end_ms == 2000 else 2)


def test_a_shard_that_goes_back_for_a_transaction_is_not_complete(tmp_path, restoring):
    bank = Bank(tmp_path)
    bank.tick(1100)
    bank.shards[0].now_ms, bank.shards[1].now_ms = 1200, 1400
    bank.transfer()
    bank.tick(1500)
    reports = [restoring(*LAYOUT, "--id", node, "--to-time", "1.3", "--json") for node in "ab"]
    assert balances(tmp_path) == [100, 100]
    assert not reports[0]["complete"]
    dropped = bank.shards[0].entries[reports[0]["shards"][0]["index"]]
    assert reports[0]["time"] == format_timestamp(dropped.stamp_ms - 1)


def test_an_idle_shard_without_signs_of_life_does_not_stop_a_restore_of_the_newest_point(tmp_path, restoring):
    bank = Bank(tmp_path)
    bank.shards[0].now_ms = 500_000
    bank.shards[0].run("SET a 1")
    assert not restoring(*LAYOUT, "--id", "a", "--json")["complete"]
