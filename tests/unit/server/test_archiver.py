"""The archiver archives every applied entry, and failures of the archive's disk never affect the node."""

from __future__ import annotations

import asyncio
import errno
import random
import threading
from itertools import pairwise
from types import SimpleNamespace

import pytest

from chaos.disk import Disk
from persistence.archive import LogPosition, entries_after, runs
from persistence.files import join
from persistence.points import restore_ranges, verify
from persistence.snapshots import SnapshotMeta, SnapshotStore
from persistence.wal import Log
from raftkv.config import Settings
from raftkv.errors import RaftKVError
from raftkv.machine.batch import PLAIN, Group, encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_command
from raftkv.replicator import OpenSnapshot
from raftkv.server.disk import archiver as module
from raftkv.server.disk.archiver import RETRY_S_MAX, Archiver, ArchiverOptions
from raftkv.server.disk.archiver_setup import make_archiver
from raftkv.server.disk.shared_archiver import SharedArchiver

OPTIONS = ArchiverOptions("/archive", file_bytes=2000, file_s=10.0, base_s=3600.0)


class Reports:
    def __init__(self):
        self.lines = []

    def _note(self, event, **fields):
        self.lines.append((event, fields))

    info = warning = error = _note

    def reason(self, word):
        return [fields for event, fields in self.lines if word in event]


class Node:
    """A stub archive source: a fully applied log and its snapshots on a simulated disk."""

    def __init__(self):
        self.disk = Disk()
        self.log = Log.open("/log", files=self.disk)
        self.machine = StateMachine(digest_interval=0)
        self.snapshots = SnapshotStore("/snapshots", self.disk)
        self.applied = 0
        self.term = 1
        self.incarnation = ""
        self.newest = None
        self.snapshot_error = None
        self.barrier_error = RaftKVError("no leader")

    def read_barrier(self, done):
        done(0, self.barrier_error)

    def write(self, count, size=20):
        for _ in range(count):
            index = self.log.last_index + 1 if self.log.last_index else self.applied + 1
            value = random.Random(index).randbytes(size)
            command = encode_command([b"SET", b"k%d" % index, value])
            payload = header(1000 * index) + encode_group(Group(PLAIN, 0, 1, command))
            if index % 7 == 0:
                payload = b"\x01"
            else:
                self.machine.apply(index, payload)
            self.log.append(index, self.term, payload)
            self.applied = index

    def entries(self, low=1, high=10**9):
        return [(payload, index, term) for payload, index, term in self.log.entries(low, high) if index <= high]

    def take_snapshot(self, done):
        if self.snapshot_error is not None:
            done(0, self.snapshot_error)
            return
        writer = self.snapshots.begin(SnapshotMeta(self.applied, self.term, b"x"))
        for chunk in self.machine.dump():
            writer.write(chunk)
        self.newest = writer.commit()
        done(self.applied, None)

    @property
    def is_disputed(self):
        return False

    def open_snapshot(self):
        if self.newest is None:
            return None
        return OpenSnapshot(
            self.newest.index, self.newest.term, self.newest.size_bytes, self.snapshots.open(self.newest)
        )


class Clock:
    now = 100.0
    start_ms = 1_700_000_000_000

    def monotonic(self):
        return self.now

    def wall_ms(self):
        return self.start_ms + int(self.now * 1000)


class Harness:
    """Runs an archiver with the test thread as its event loop. :meth:`settle` runs all work that is due."""

    def __init__(self, node=None, disk=None, options=OPTIONS):
        self.node = node or Node()
        self.disk = disk or Disk()
        self.clock = Clock()
        self.reports = Reports()
        self.calls = []
        self.came = threading.Condition()
        self.archiver = Archiver(
            self.node,
            options,
            cluster_id="c1",
            node_id="n1",
            clock=self.clock,
            report=self.reports,
            call_soon_threadsafe=self.soon,
            files=self.disk,
        )

    @property
    def state(self):
        return self.archiver.state

    def soon(self, call):
        with self.came:
            self.calls.append(call)
            self.came.notify()

    def settle(self, seconds=0.0):
        """Advance the clock, and step until no job is running or due."""
        self.clock.now += seconds
        while True:
            self.archiver.step()
            if not self.archiver._busy and not self.archiver._saving:
                return
            self.finish_job()

    def finish_job(self):
        with self.came:
            assert self.came.wait_for(lambda: self.calls, 20), "the thread does not answer"
            calls, self.calls = self.calls, []
        for call in calls:
            call()

    def archived(self, start=None, number=-1):
        run = runs("/archive", self.disk)[number]
        place = start or LogPosition(0, 0)
        return [(entry.payload, entry.index, entry.term) for entry in entries_after(self.disk, run, place, "c1")]

    def files(self):
        lock = join("/archive", "lock")
        return {name: bytes(inode.content) for name, inode in self.disk.names.items() if name != lock}

    def crash(self, seed=0):
        """Cut the power of the archive's disk, and return a new harness with the same disk and log."""
        self.archiver._jobs.put(None)
        self.disk.power_cut(seed)
        return Harness(self.node, self.disk)


def test_everything_applied_is_archived_in_order():
    harness = Harness()
    harness.clock.start_ms = -99_000  # the first write is stamped with the present time
    harness.node.write(5)
    harness.settle()
    assert harness.archived() == [], "a file is closed when it is full, or old"
    assert harness.state.behind_since == 100.0
    harness.settle(10)
    assert harness.archived() == harness.node.entries()
    assert (harness.state.index, harness.state.run, harness.state.behind_since) == (5, 1, None)
    harness.node.write(300)
    harness.settle()
    assert harness.state.files > 1
    harness.settle(10)
    assert harness.archived() == harness.node.entries()
    assert list(verify("/archive", harness.disk)) == []
    (found,) = restore_ranges("/archive", harness.disk)
    assert (found.first, found.last, found.first_stamp_ms, found.last_stamp_ms) == (1, 305, 1000, 305_000)


def test_nothing_that_is_not_applied_is_archived():
    harness = Harness()
    harness.node.write(10)
    harness.node.applied = 7
    harness.settle(0)
    harness.settle(10)
    assert harness.archived() == harness.node.entries(1, 7)


def test_large_entries_are_archived_in_slices(monkeypatch):
    monkeypatch.setattr(module, "SLICE_BYTES", 10_000)
    harness = Harness()
    harness.node.write(40, size=3000)
    harness.settle()
    harness.settle(10)
    assert harness.archived() == harness.node.entries()


def test_archiving_resumes_after_a_restart():
    harness = Harness()
    harness.node.write(100)
    harness.settle()
    harness.node.write(10)
    harness.settle()
    assert harness.state.index == 100
    harness = harness.crash()
    harness.node.write(50)
    harness.settle()
    harness.settle(10)
    assert harness.archived() == harness.node.entries()
    assert len(runs("/archive", harness.disk)) == 1
    assert not harness.reports.reason("GAP")


@pytest.mark.parametrize("seed", range(12))
def test_power_cuts_at_any_time_make_no_gap(seed):
    rng = random.Random(seed)
    harness = Harness()
    for turn in range(6):
        harness.node.write(rng.randrange(1, 60))
        harness.disk.arm(rng.randrange(1, 12), errno.EIO)
        harness.settle()
        harness.settle(10)
        harness.disk.disarm()
        harness = harness.crash(seed * 10 + turn)
        harness.disk.rng = rng
    harness.settle()
    harness.settle(10)
    assert harness.archived() == harness.node.entries()
    assert list(verify("/archive", harness.disk)) == []


def test_the_log_keeps_what_is_not_archived():
    harness = Harness()
    assert harness.archiver.first_needed() == 1, "not known yet"
    harness.node.write(100)
    harness.settle()
    harness.node.write(10)
    harness.settle()
    assert harness.archiver.first_needed() == 100
    harness.settle(10)
    assert harness.archiver.first_needed() == 110


def test_a_gap_is_logged_and_a_new_run_starts_with_a_fresh_base():
    harness = Harness()
    harness.node.write(30)
    harness.settle()
    harness.settle(10)
    harness.node.write(30)
    harness.node.take_snapshot(lambda *_: None)
    harness.node.write(5)
    harness.node.log.compact_to(59)
    harness.settle()
    harness.settle(10)
    (gap,) = harness.reports.reason("GAP")
    assert gap["reason"] == "entries 31 to 58 left the log before they were archived"
    assert harness.state.gaps == 1
    assert [
        (restore_range.first, restore_range.last) for restore_range in restore_ranges("/archive", harness.disk)
    ] == [(1, 30), (60, 65)]
    assert harness.archived(LogPosition(60, 1)) == harness.node.entries(61)
    assert list(verify("/archive", harness.disk)) == []
    assert harness.crash().state.gaps == 0


def test_another_history_begins_a_new_run():
    """With fsync=no, a power cut can lose entries that were applied and archived, and the cluster continues without
    them.
    """
    harness = Harness()
    harness.node.write(30)
    harness.settle()
    harness.settle(10)
    harness = harness.crash()
    node = Node()
    node.write(20)
    node.take_snapshot(lambda *_: None)
    harness.archiver._jobs.put(None)
    harness = Harness(node, harness.disk)
    harness.settle()
    assert not harness.reports.reason("GAP"), "behind its own archive a node may just be catching up"
    node.term = 2
    node.write(15)
    harness.settle()
    harness.settle(10)
    assert harness.reports.reason("GAP")[0]["reason"].startswith("entry 30 has term 2, but was archived with term 1")
    assert harness.archived(LogPosition(20, 1)) == node.entries(21)


@pytest.mark.parametrize("which", ["entries", "bases"])
def test_a_damaged_run_causes_a_gap(which):
    node = Node()
    if which == "bases":
        node.write(50)
        node.log.compact_to(40)
    harness = Harness(node)
    node.write(30)
    harness.settle()
    harness.settle(10)
    last = node.applied
    damaged = getattr(runs("/archive", harness.disk)[-1], which)[-1].path
    harness.disk.flip(damaged, 30)
    harness = harness.crash()
    node.write(5)
    harness.settle()
    harness.settle(10)
    (gap,) = harness.reports.reason("GAP")
    assert damaged in gap["reason"]
    assert (gap["archived"], harness.state.gaps) == (last, 1)
    assert len(runs("/archive", harness.disk)) == 2


def test_an_archive_that_suddenly_becomes_empty_is_a_gap():
    """This happens when the archive's file system is unmounted and writes go to the bare mount point."""
    harness = Harness()
    harness.node.write(30)
    harness.settle()
    harness.settle(10)
    for name in [name for name in harness.disk.names if name.startswith("/archive/0")]:
        harness.disk.unlink(name)
    harness.disk.dirs.discard("/archive/00000001")
    harness.disk.arm(1, errno.EIO)
    harness.node.write(10)
    harness.settle()
    harness.settle(10)
    harness.disk.disarm()
    for _ in range(3):
        harness.settle(20)
    (gap,) = harness.reports.reason("GAP")
    assert "check that its file system is mounted" in gap["reason"]
    assert (gap["archived"], harness.state.gaps) == (30, 1)
    assert harness.state.index == 40


def test_a_compacted_log_starts_its_archive_with_a_fresh_snapshot():
    node = Node()
    node.write(50)
    node.log.compact_to(40)
    harness = Harness(node)
    harness.settle()
    harness.settle(10)
    assert [
        (restore_range.first, restore_range.last) for restore_range in restore_ranges("/archive", harness.disk)
    ] == [(50, 50)]
    node.write(3)
    harness.settle()
    harness.settle(10)
    assert harness.archived(LogPosition(50, 1)) == node.entries(51)
    assert not harness.reports.reason("GAP")


def test_bases_are_taken_every_so_often_and_only_when_something_changed():
    harness = Harness()
    harness.node.write(20)
    harness.settle()
    harness.settle(10)
    assert harness.state.base_index == 0, "it begins with entry 1: there is no hurry"
    harness.node.take_snapshot(lambda *_: None)
    harness.settle()
    assert harness.state.base_index == 20
    harness.settle(OPTIONS.base_s + 1)
    assert harness.state.base_index == 20
    harness.node.write(5)
    harness.settle()  # asks for a snapshot
    harness.settle()
    assert harness.state.base_index == 25
    harness.node.write(5)
    harness.settle()
    harness.settle(10)
    assert harness.state.base_index == 25
    harness = harness.crash()
    harness.settle(20)
    assert harness.state.base_index == 25
    assert list(verify("/archive", harness.disk)) == []
    assert [file.index for file in runs("/archive", harness.disk)[0].bases] == [20, 25]


@pytest.mark.parametrize("fault", ["full", "read_only"])
def test_a_broken_disk_is_logged_once_and_retried_with_backoff(fault):
    harness = Harness()
    harness.clock.start_ms = -99_000  # the first write is stamped with the present time
    harness.node.write(5)
    harness.settle()
    setattr(harness.disk, fault, True)
    tries = []
    for _ in range(300):
        before = harness.state.failures
        harness.settle(1)
        if harness.state.failures > before:
            tries.append(harness.clock.now)
    pauses = [later - earlier for earlier, later in pairwise(tries)]
    assert 5 <= len(tries) <= 12
    assert max(pauses) <= RETRY_S_MAX + 1
    assert pauses == sorted(pauses)
    assert len(harness.reports.reason("archive failed")) <= 6
    assert harness.state.error.startswith("cannot use archive /archive: the ")
    assert harness.state.behind_since is not None
    assert harness.archiver.first_needed() == 1
    setattr(harness.disk, fault, False)
    harness.settle(RETRY_S_MAX + 1)
    harness.settle(10)
    assert harness.archived() == harness.node.entries()
    assert harness.state.error == ""
    assert harness.reports.reason("has resumed")


def test_an_archive_that_never_worked_lags_from_the_start():
    harness = Harness()
    harness.disk.read_only = True
    harness.node.write(5)
    harness.settle()
    harness.settle(30)
    assert harness.state.error.startswith("cannot use archive /archive: the file system is read-only")
    assert harness.state.lag_s(harness.clock.now) == 30


def test_another_clusters_archive_is_left_alone():
    harness = Harness()
    harness.node.write(5)
    harness.settle()
    harness.settle(10)
    harness.crash()
    before = harness.files()
    other = Archiver(
        harness.node,
        OPTIONS,
        cluster_id="c2",
        node_id="n1",
        clock=harness.clock,
        report=harness.reports,
        call_soon_threadsafe=harness.soon,
        files=harness.disk,
    )
    harness.archiver = other
    harness.settle()
    assert "belongs to cluster 'c1', not 'c2'" in other.state.error
    assert harness.files() == before


@pytest.mark.parametrize("term", [1, 2], ids=["same terms", "other terms"])
@pytest.mark.parametrize("incarnation", ["second", ""])
def test_another_incarnations_archive_is_left_alone(term, incarnation):
    first = Harness()
    first.node.write(3)
    first.settle()
    first.node.incarnation = "first"  # as after an upgrade
    first.node.write(2)
    first.settle()
    first.settle(10)
    before, survivor = first.files(), first.node

    first.node = Node()
    second = first.crash()
    second.node.term = term
    second.node.write(5)
    second.settle()
    assert not second.state.error, "the node may be catching up"
    second.node.incarnation = incarnation
    second.node.write(20)
    second.settle()
    second.settle(RETRY_S_MAX)
    assert "belongs to incarnation first" in second.state.error
    assert second.files() == before

    second.node = survivor
    resumed = second.crash()
    survivor.write(5)
    resumed.settle()
    resumed.settle(10)
    assert resumed.archived() == survivor.entries()


def test_a_snapshot_that_cannot_be_taken_is_a_failure_like_others():
    node = Node()
    node.write(50)
    node.log.compact_to(40)
    node.snapshot_error = RaftKVError("no space for a snapshot")
    harness = Harness(node)
    harness.settle()
    harness.settle(0.5)
    assert harness.state.failures == 1
    assert "no space" in harness.state.error
    node.snapshot_error = None
    harness.settle(2)
    harness.settle(10)
    assert harness.state.error == ""
    assert harness.state.index == 50


def test_an_error_reading_the_log_does_not_escape_the_archiver():
    harness = Harness()
    harness.node.write(5)
    harness.settle()
    harness.node.log = SimpleNamespace(first_index=1)
    harness.settle(10)
    assert "AttributeError" in harness.state.error


def stop(harness):
    async def scene():
        loop = asyncio.get_running_loop()
        harness.archiver._call_soon = loop.call_soon_threadsafe
        await harness.archiver.stop()

    asyncio.run(scene())


def test_stopping_flushes_the_buffered_entries():
    harness = Harness()
    harness.node.write(5)
    harness.settle()
    stop(harness)
    assert harness.archived() == harness.node.entries()
    harness.archiver._thread.join(10)
    assert not harness.archiver._thread.is_alive()
    assert harness.disk.locks == {}


def test_stopping_archives_a_whole_backlog_during_a_back_off(monkeypatch):
    monkeypatch.setattr(module, "SLICE_BYTES", 1000)
    harness = Harness()
    harness.disk.read_only = True
    harness.node.write(300)
    harness.settle()
    assert harness.state.error
    harness.disk.read_only = False
    stop(harness)
    assert harness.archived() == harness.node.entries()


def test_the_lag_is_the_age_of_the_oldest_write_that_is_not_archived(monkeypatch):
    monkeypatch.setattr(module, "SLICE_BYTES", 1000)
    harness = Harness()
    harness.node.write(300)
    harness.clock.start_ms, harness.clock.now = 0, 300
    harness.archiver.step()
    while not harness.state.index:
        harness.finish_job()
    assert (harness.state.index, harness.state.lag_s(300)) == (64, 300 - 65)
    harness.settle(10)


@pytest.mark.parametrize(("writes", "reason"), [(5, "the log ends with 25"), (15, "archived with other content")])
def test_a_disk_that_returns_to_a_snapshot_begins_a_new_run(writes, reason):
    harness = Harness()
    harness.node.write(30)
    harness.settle()
    harness.settle(10)
    before, harness.node = harness.archived(), Node()
    harness = harness.crash()
    harness.node.barrier_error = None
    harness.node.write(20)
    harness.node.write(writes, size=21)
    harness.settle()
    harness.settle(10)
    assert reason in harness.reports.reason("GAP")[0]["reason"]
    assert (harness.archived(number=0), harness.archived()) == (before, harness.node.entries())


def test_a_hung_disk_blocks_neither_the_node_nor_its_shutdown(monkeypatch):
    monkeypatch.setattr(module, "STOP_S", 0.05)
    harness = Harness()
    gate = threading.Event()
    harness.node.write(5)
    harness.settle()
    harness.disk.on_call = lambda _call: gate.wait(20)
    harness.clock.now += 10
    harness.archiver.step()
    harness.node.write(5)
    harness.archiver.step()
    assert harness.state.behind_since is not None
    stop(harness)
    assert harness.reports.reason("is not responding")
    gate.set()


def test_the_nodes_log_keeps_what_the_archive_lacks(tmp_path):
    held = {}
    retention = SimpleNamespace(hold=lambda name, needed, limit: held.update({name: (needed, limit)}))
    node = Node()
    node.write(5)
    core = SimpleNamespace(log=node.log, applied=5)
    raft = SimpleNamespace(
        replica=SimpleNamespace(core=core, retention=retention),
        open_snapshot=node.open_snapshot,
        take_snapshot=node.take_snapshot,
    )
    wanted = Settings(archive_dir=tmp_path / "a", archive_retain_bytes=123_456, archive_file_s=7)
    assert make_archiver(Settings(), raft, Clock(), Reports(), lambda _: None) is None
    assert held == {}
    archiver = make_archiver(wanted, raft, Clock(), Reports(), lambda _: None)
    assert held["archive"] == (archiver.first_needed, 123_456)
    assert (archiver._source.applied, archiver._source.log) == (5, node.log)
    assert archiver._options == ArchiverOptions(
        str(tmp_path / "a"), wanted.archive_file_bytes, 7, wanted.archive_base_s
    )
    archiver._jobs.put(None)


def keep_writing(harness, seconds):
    """Simulate a node that is never idle by applying an entry before each archiver step."""
    for _ in range(seconds):
        harness.node.write(1)
        harness.clock.now += 1
        harness.archiver.step()
        while harness.archiver._busy or harness.archiver._saving:
            harness.finish_job()


def test_steady_writes_do_not_keep_a_file_open_beyond_its_time():
    harness = Harness(options=ArchiverOptions("/archive", file_bytes=10**9, file_s=10.0, base_s=3600.0))
    keep_writing(harness, 35)
    assert harness.state.index >= 35 - 12
    assert harness.archived() == harness.node.entries(1, harness.state.index)


def test_steady_writes_do_not_delay_base_backups():
    harness = Harness(options=ArchiverOptions("/archive", file_bytes=10**9, file_s=10.0, base_s=60.0))
    keep_writing(harness, 5)
    harness.node.take_snapshot(lambda _index, _error: None)
    keep_writing(harness, 5)
    assert harness.state.base_index == 5
    keep_writing(harness, 65)
    assert harness.state.base_index > 60
    assert list(verify("/archive", harness.disk)) == []


def test_a_follower_retains_its_log_from_where_its_leader_has_archived():
    node, clock = Node(), Clock()
    names = {"cluster_id": "c1", "node_id": "n1", "call_soon_threadsafe": None}
    archiver = SharedArchiver(node, OPTIONS, clock=clock, report=Reports(), **names)
    node.write(50)
    archiver.step()
    assert (archiver.first_needed(), archiver.state.lag_s(clock.now + 3)) == (1, 3)
    archiver.follow(1, 40, 0, "")
    archiver.follow(0, 0, 0, "a new leader cannot open the archive")
    assert (archiver.first_needed(), archiver.state.error) == (40, "a new leader cannot open the archive")
    asyncio.run(archiver.stop())
