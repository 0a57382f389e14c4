"""An archive returns exactly the entries that were written, in order, or reports what is missing."""

from __future__ import annotations

import errno
import random
import sys

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from chaos.disk import SURVIVALS, Disk, Killed, PowerCut, ProcessCrash
from persistence.archive import ArchiveWriter, LogPosition, base_info, entries_after, runs
from persistence.backup import BackupHeader
from persistence.entries import ArchivedEntry, EntriesWriter, read_entries, read_header
from persistence.errors import (
    ArchiveError,
    CorruptArchiveError,
    CorruptionError,
    DirectoryLockedError,
    PersistenceError,
)
from persistence.points import plan_restore, prune, restore_ranges, verify
from persistence.snapshots import SnapshotMeta, SnapshotStore
from tests.unit.commands.in_memory import InMemory, damaged
from tests.unit.examples import examples

ARCHIVE = "/a"
FUZZ = settings(max_examples=examples(200), deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))


def entry(index, term=1, payload=None):
    """Return the deterministic entry for ``index`` and ``term``. Timestamps are 10 ms apart."""
    text = random.Random(f"{index} {term}").randbytes(40) + b"more of the same " * (index % 50)
    return ArchivedEntry(index, term, 1_000_000 + 10 * index, text if payload is None else payload)


def entry_range(first, last, term=1):
    return [entry(index, term) for index in range(first, last + 1)]


class StubObserver:
    """An observer that gives a base backup the timestamp of its last entry."""

    def __init__(self, index):
        self.index = index

    def feed(self, piece):
        pass

    def finish(self):
        return entry(self.index).stamp_ms, 7


def snapshot_of(index, term=1):
    disk = Disk()
    store = SnapshotStore("/s", disk)
    writer = store.begin(SnapshotMeta(index, term))
    writer.write(b"state after %d" % index)
    return store.read_raw(info := writer.commit(), 0, info.size_bytes)


def base_args(index, term=1, cluster="c1"):
    raw = snapshot_of(index, term)
    origin = BackupHeader(cluster, "n1", index, term, len(raw), 55, "test 1")
    return origin, lambda at, length: raw[at : at + length], StubObserver(index)


def opened(disk, cluster="c1"):
    return ArchiveWriter.open(ARCHIVE, cluster_id=cluster, files=disk)


def writer_with_run(disk, base=None):
    writer = opened(disk)
    writer.begin_run(*(base_args(base) if base else (None, lambda *_: b"", StubObserver(0))))
    return writer


def put(writer, entries):
    writer.add(entries)
    writer.flush()


START = LogPosition(0, 0)


def read_back(disk, start=START, cluster="c1"):
    return list(entries_after(disk, runs(ARCHIVE, disk)[-1], start, cluster))


def problems(disk):
    return list(verify(ARCHIVE, disk))


# ------------------------------------------------------------------ what goes in comes out
def test_entries_can_be_read_from_any_position():
    disk = Disk()
    with writer_with_run(disk) as writer:
        for first, last in ((1, 1), (2, 40), (41, 100)):
            put(writer, entry_range(first, last))
        assert (writer.archived, writer.added) == (LogPosition(100, 1), LogPosition(100, 1))
    for start in (0, 1, 39, 40, 41, 99, 100):
        assert read_back(disk, LogPosition(start, min(start, 1))) == entry_range(start + 1, 100)
    assert problems(disk) == []
    assert [str(restore_range) for restore_range in restore_ranges(ARCHIVE, disk)] == [
        "entries 1 to 100 (1970-01-01T00:16:40.010Z to 1970-01-01T00:16:41.000Z)"
    ]


def test_a_writer_resumes_where_the_last_one_stopped():
    disk = Disk()
    with writer_with_run(disk, base=50) as writer:
        put(writer, entry_range(51, 60))
        writer.add(entry_range(61, 70))
    with opened(disk) as writer:
        assert (writer.run, writer.archived, writer.base_index, writer.base_taken_ms) == (1, LogPosition(60, 1), 50, 55)
        assert writer.timestamp_ms == entry(60).stamp_ms
        put(writer, entry_range(61, 65))
    assert read_back(disk, LogPosition(50, 1)) == entry_range(51, 65)
    assert problems(disk) == []


@pytest.mark.parametrize("wrong", [entry(12), entry(10), entry(11, term=0), ArchivedEntry(11, 1, 5, b"")])
def test_an_entry_that_does_not_follow_is_refused_and_changes_nothing(wrong):
    writer = writer_with_run(Disk())
    put(writer, entry_range(1, 10))
    with pytest.raises(ArchiveError, match="does not follow"):
        writer.add([wrong])
    assert writer.added == LogPosition(10, 1)


def test_one_writer_at_a_time_and_one_cluster():
    disk = Disk()
    writer = writer_with_run(disk)
    with pytest.raises(DirectoryLockedError, match=r"^archive .* is in use"):
        opened(disk)
    put(writer, entry_range(1, 2))
    writer.close()
    with pytest.raises(ArchiveError, match="belongs to cluster 'c1', not 'c2'"):
        opened(disk, "c2")
    opened(disk)  # the rejected writer released the lock


def test_a_base_alone_identifies_the_cluster():
    disk = Disk()
    writer_with_run(disk, base=9).close()
    with pytest.raises(ArchiveError, match="belongs to cluster 'c1'"):
        opened(disk, "c2")


# ------------------------------------------------------------------ gaps, other histories, other clusters
def three_files(disk):
    with writer_with_run(disk) as writer:
        for first in (1, 11, 21):
            put(writer, entry_range(first, first + 9))
    return [file.path for file in runs(ARCHIVE, disk)[0].entries]


def test_a_missing_file_is_a_gap():
    disk = Disk()
    disk.unlink(three_files(disk)[1])
    with pytest.raises(ArchiveError, match="entries 11 to 20 are missing"):
        read_back(disk)
    assert len(problems(disk)) == 1


def test_a_file_of_another_history_is_refused():
    disk, other = Disk(), Disk()
    paths = three_files(disk)
    with writer_with_run(other) as writer:
        put(writer, entry_range(1, 10, term=2))
        put(writer, entry_range(11, 20, term=2))
    disk.names[paths[1]] = other.names[paths[1]]
    with pytest.raises(ArchiveError, match="expects entry 10 to have term 2, but it has term 1: the histories diverge"):
        read_back(disk)
    with pytest.raises(ArchiveError, match="has term 1, not 2: the histories diverge"):
        read_back(disk, LogPosition(5, 2))
    assert problems(disk)


def test_a_replaced_file_is_detected_even_if_the_terms_match():
    disk, other = Disk(), Disk()
    paths = three_files(disk)
    with writer_with_run(other) as writer:
        put(writer, [*entry_range(1, 9), entry(10, payload=b"other")])
        put(writer, entry_range(11, 20))
    disk.names[paths[0]] = other.names[paths[0]]
    with pytest.raises(ArchiveError, match="a file was replaced"):
        read_back(disk)
    assert problems(disk)


def test_a_file_of_another_cluster_is_refused():
    disk = Disk()
    three_files(disk)
    with pytest.raises(ArchiveError, match="belongs to cluster 'c1', not 'c9'"):
        read_back(disk, cluster="c9")


def test_a_base_of_another_history_is_found():
    disk = Disk()
    with writer_with_run(disk) as writer:
        put(writer, entry_range(1, 20))
        writer.add_base(*base_args(10, term=1))
        assert problems(disk) == []
        writer.add_base(*base_args(15, term=3))
    assert any("base of entry 15 has a different term" in reason for _, reason in problems(disk))


def two_clusters(base=None):
    """Build an archive whose run 1 belongs to one cluster and whose run 2 was copied in from another."""
    disk = Disk()
    with writer_with_run(disk) as writer:
        put(writer, entry_range(1, 20))
    with ArchiveWriter.open("/b", cluster_id="c2", files=disk) as writer:
        writer.begin_run(*(base_args(base, cluster="c2") if base else (None, lambda *_: b"", StubObserver(0))))
        put(writer, entry_range((base or 0) + 1, 30))
    disk.rename("/b/00000001", f"{ARCHIVE}/00000002")
    return disk


@pytest.mark.parametrize("base", [None, 10])
def test_runs_of_two_clusters_are_not_one_archive(base):
    disk = two_clusters(base)
    assert any("to cluster 'c2', not 'c1'" in reason for _, reason in problems(disk))
    for wanted in ({}, {"to_index": 5}, {"to_index": 25}):
        with pytest.raises(ArchiveError, match="run 1 belongs to cluster 'c1', run 2 to 'c2': keep them apart"):
            plan_restore(ARCHIVE, disk, **wanted)
    with pytest.raises(ArchiveError, match="keep them apart"):
        prune(ARCHIVE, disk, from_index=25)


def test_a_base_of_another_cluster_is_found():
    disk = Disk()
    with writer_with_run(disk) as writer:
        put(writer, entry_range(1, 20))
        writer.add_base(*base_args(10))
        writer.add_base(*base_args(15, cluster="c2"))
    assert any("to cluster 'c2', not 'c1'" in reason for _, reason in problems(disk))


def test_restoring_the_newest_point_fails_if_the_newest_run_has_no_base():
    disk = several_runs()
    disk.unlink(runs(ARCHIVE, disk)[-1].bases[0].path)
    with pytest.raises(ArchiveError, match=r"run 3 .*entries 41 to 45 .*no base.* entries 50 to 60"):
        plan_restore(ARCHIVE, disk)
    assert plan_restore(ARCHIVE, disk, to_index=60).run.number == 2


# ------------------------------------------------------------------ points
def several_runs():
    """Run 1: entries 1 to 30, bases 10 and 20. Run 2: base 50, entries 51 to 60. Run 3, another history: base 40."""
    disk = Disk()
    with writer_with_run(disk) as writer:
        for first in (1, 11, 21):
            put(writer, entry_range(first, first + 9))
        writer.add_base(*base_args(10))
        writer.add_base(*base_args(20))
        writer.begin_run(*base_args(50))
        put(writer, entry_range(51, 60))
        writer.begin_run(*base_args(40, term=2))
        put(writer, entry_range(41, 45, term=2))
    return disk


@pytest.mark.parametrize(
    ("index", "run", "base"),
    [
        (1, 1, None),
        (9, 1, None),
        (10, 1, 10),
        (19, 1, 10),
        (30, 1, 20),
        (50, 2, 50),
        (60, 2, 50),
        (40, 3, 40),
        (45, 3, 40),
    ],
)
def test_a_point_is_reached_from_the_newest_base_before_it(index, run, base):
    disk = several_runs()
    for wanted in ({"to_index": index}, {"to_ms": entry(index).stamp_ms}, {"to_ms": entry(index).stamp_ms + 9}):
        if "to_ms" in wanted and wanted["to_ms"] > entry(index).stamp_ms and index in (30, 45, 60):
            continue  # past the end of its run
        found = plan_restore(ARCHIVE, disk, **wanted)
        assert (found.run.number, found.base.index if found.base else None) == (run, base)


@pytest.mark.parametrize("wanted", [{"to_index": 31}, {"to_index": 61}, {"to_ms": entry(31).stamp_ms}, {"to_ms": 5}])
def test_a_missing_point_is_refused_with_the_available_ranges(wanted):
    with pytest.raises(
        ArchiveError, match=r"is not in /a, which holds entries 1 to 30 .*; entries 50 to 60 .*; entries 40"
    ):
        plan_restore(ARCHIVE, several_runs(), **wanted)


def test_the_default_target_is_the_newest_run():
    found = plan_restore(ARCHIVE, several_runs())
    assert (found.run.number, found.base.index) == (3, 40)


def test_an_empty_archive_holds_no_point():
    disk = Disk()
    writer_with_run(disk).close()
    with pytest.raises(ArchiveError, match="has no restore point"):
        plan_restore(ARCHIVE, disk)
    with pytest.raises(ArchiveError, match="there is no archive /b"):
        plan_restore("/b", disk)


# ------------------------------------------------------------------ pruning
@pytest.mark.parametrize(
    ("wanted", "left"),
    [
        (0, {1: range(1, 31), 2: range(50, 61), 3: range(40, 46)}),
        (9, {1: range(1, 31), 2: range(50, 61), 3: range(40, 46)}),
        (10, {1: range(10, 31), 2: range(50, 61), 3: range(40, 46)}),
        (29, {1: range(20, 31), 2: range(50, 61), 3: range(40, 46)}),
        (31, {2: range(50, 61), 3: range(40, 46)}),
        (55, {2: range(50, 61), 3: range(40, 46)}),
        (61, {3: range(40, 46)}),
    ],
)
def test_pruning_keeps_every_point_from_the_wanted_one_on(wanted, left):
    for by_time in (False, True):
        disk = several_runs()
        names = set(disk.names)
        limit = {"from_ms": entry(wanted).stamp_ms} if by_time else {"from_index": wanted}
        deleted = prune(ARCHIVE, disk, **limit)
        assert names - set(disk.names) == set(deleted)
        assert problems(disk) == []
        assert {
            restore_range.run.number: range(restore_range.first, restore_range.last + 1)
            for restore_range in restore_ranges(ARCHIVE, disk)
        } == left
        assert prune(ARCHIVE, disk, **limit) == []


def test_pruning_keeps_the_entries_file_that_spans_the_base():
    disk = Disk()
    with writer_with_run(disk) as writer:
        put(writer, entry_range(1, 10))
        put(writer, entry_range(11, 20))
        writer.add_base(*base_args(15))
    prune(ARCHIVE, disk, from_index=17)
    assert read_back(disk, LogPosition(15, 1)) == entry_range(16, 20)


def test_pruning_to_a_base_that_is_damaged_deletes_nothing():
    disk = several_runs()
    path = runs(ARCHIVE, disk)[0].bases[1].path
    disk.flip(path, len(disk.names[path].content) - 2)
    names = set(disk.names)
    with pytest.raises(CorruptionError):
        prune(ARCHIVE, disk, from_index=20)
    assert set(disk.names) == names


# ------------------------------------------------------------------ crashes
def run_workload(disk, done):
    """Run a writer's full workload, adding each entry and base reported as durable to ``done``."""
    writer = opened(disk)
    if not writer.run or writer.unusable:
        writer.begin_run(*base_args(3))
        done.add(("base", 3))
    for upper in (10, 20):
        at = writer.archived.index
        if at < upper:
            writer.add(entry_range(at + 1, upper))
            writer.flush()
            done.update(range(at + 1, upper + 1))
        if upper == 10 and writer.base_index < 8:
            writer.add_base(*base_args(8))
            done.add(("base", 8))
    writer.close()


def check(disk, done):
    """Check that everything reported as durable is present, and that everything present is correct."""
    assert problems(disk) == []
    found = {
        entry.index: entry for run in runs(ARCHIVE, disk) for entry in entries_after(disk, run, LogPosition(3, 1), "c1")
    }
    assert all(found[index] == entry(index) for index in done if isinstance(index, int))
    assert all(archived_entry == entry(index) for index, archived_entry in found.items())
    bases = {base.index for run in runs(ARCHIVE, disk) for base in run.bases if base_info(disk, base.path)}
    assert {index for kind, index in (item for item in done if isinstance(item, tuple))} <= bases


def count_disk_calls():
    disk = Disk()
    disk.arm(0)
    run_workload(disk, set())
    return disk.steps


@pytest.mark.parametrize("end", [Killed, *SURVIVALS], ids=str)
def test_a_crash_at_every_call(end):
    total = count_disk_calls()
    assert total > 20
    for at in range(1, total + 1):
        disk, done = Disk(random.Random(at)), set()
        disk.arm(at, Killed if end is Killed else PowerCut)
        with pytest.raises(ProcessCrash):
            run_workload(disk, done)
        if end is Killed:
            disk.kill()
        else:
            disk.power_cut(at, end)
        if disk.exists(ARCHIVE):
            check(disk, done)
        run_workload(disk, done)
        check(disk, done)
        assert len(runs(ARCHIVE, disk)) == 1, "a crash makes no gap"
        assert not [name for name in disk.names if name.endswith(".part")]


@pytest.mark.parametrize("fault", [errno.ENOSPC, errno.EIO], ids=["full", "broken"])
def test_a_failure_at_every_call(fault):
    for at in range(1, count_disk_calls() + 1):
        disk, done = Disk(random.Random(at)), set()
        disk.arm(at, fault)
        with pytest.raises((OSError, PersistenceError)):
            run_workload(disk, done)
        disk.disarm()
        disk.locks.clear()
        run_workload(disk, done)
        check(disk, done)
        disk.power_cut(at, "nothing")
        check(disk, done)


def test_unfinished_files_are_deleted_on_reopening():
    disk = Disk()
    writer_with_run(disk, base=4).close()
    disk.open("/a/00000001/7.entries.part", create=True)
    opened(disk)
    assert not [name for name in disk.names if name.endswith(".part")]


def test_a_damaged_newest_file_begins_a_new_run():
    disk = Disk()
    path = three_files(disk)[-1]
    disk.flip(path, 30)
    with opened(disk) as writer:
        assert "checksum of the header" in writer.unusable
        with pytest.raises(ArchiveError, match="a run must be started"):
            writer.add(entry_range(31, 31))
        writer.begin_run(*base_args(35))
        put(writer, entry_range(36, 40))
    assert [run.number for run in runs(ARCHIVE, disk)] == [1, 2]
    assert read_back(disk, LogPosition(35, 1)) == entry_range(36, 40)


# ------------------------------------------------------------------ damage
def entries_file(entries):
    writer = EntriesWriter("c1", 1, bytes(16))
    for entry in entries:
        writer.add(entry)
    return writer.finish()[1]


@FUZZ
@given(data=st.data())
def test_no_damage_passes(data):
    good = entries_file(entry_range(1, 30))
    bad = damaged(data, good, st.integers(0, len(good) - 1))
    if bad != good:
        with pytest.raises(CorruptArchiveError):
            list(read_entries(InMemory(bad)))


@FUZZ
@given(payloads=st.lists(st.binary(max_size=5000), min_size=1, max_size=20), raw_more=st.integers(-50, 50))
def test_what_the_header_declares_is_checked_against_the_entries(payloads, raw_more):
    """The checksums match but the counts do not, as from a buggy or malicious writer."""
    from dataclasses import replace

    entries = [ArchivedEntry(5 + at, 1, 9, payload) for at, payload in enumerate(payloads)]
    data = entries_file(entries)
    assert list(read_entries(InMemory(data))) == entries
    header = read_header(InMemory(data))
    body = data[-header.body_bytes :]
    for wrong in (
        replace(header, raw_bytes=max(0, header.raw_bytes + (raw_more or 1))),
        replace(header, last=header.last + 1),
        replace(header, last=header.last - 1, raw_bytes=header.raw_bytes - 28 - len(payloads[-1])),
        replace(header, first=header.first + 1, last=header.last + 1),
    ):
        with pytest.raises(CorruptArchiveError):
            list(read_entries(InMemory(wrong.encode() + body)))


def test_a_bomb_is_not_unpacked():
    """A body that expands far beyond the size in its header is read only up to that size."""
    from dataclasses import replace

    import zstandard
    from crc32c import crc32c

    bomb = zstandard.ZstdCompressor().compress(bytes(64 << 20))
    header = read_header(InMemory(entries_file(entry_range(1, 3))))
    header = replace(header, body_bytes=len(bomb), body_crc=crc32c(bomb))
    with pytest.raises(CorruptArchiveError):
        list(read_entries(InMemory(header.encode() + bomb)))


def test_a_version_that_is_not_known_is_refused_by_number():
    from crc32c import crc32c

    data = bytearray(entries_file(entry_range(1, 3)))
    data[12:16] = (2).to_bytes(4, "little")
    length = int.from_bytes(data[16:20], "little")
    data[8:12] = crc32c(bytes(data[12 : 20 + length])).to_bytes(4, "little")
    with pytest.raises(CorruptArchiveError, match="format version 2 is unknown; this release reads version 1"):
        read_header(InMemory(data))


def test_reading_a_file_of_entries_leaves_nothing_in_memory():
    file = InMemory(entries_file(entry_range(1, 3)))
    references = sys.getrefcount(file)
    assert len(list(read_entries(file))) == 3
    assert sys.getrefcount(file) == references, "a decompressor still holds the file"
