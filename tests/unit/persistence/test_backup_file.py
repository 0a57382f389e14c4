"""A backup that verifies has its original content. Any other is rejected, in constant memory, with the offset."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from persistence.backup import Backup, BackupHeader, save_backup, stream_backup
from persistence.errors import CorruptBackupError, CorruptionError, CorruptSnapshotError, SnapshotError
from persistence.files import OsFiles
from persistence.snapshots import SnapshotMeta, SnapshotStore
from tests.unit.commands.in_memory import InMemory, damaged
from tests.unit.examples import examples

FUZZ = settings(max_examples=examples(200), deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))
CONTENT = random.Random(3).randbytes(700_000) + b"again and again " * 40_000


class Counting:
    """An observer that derives its results from the number of bytes fed to it."""

    def __init__(self):
        self.size = 0

    def feed(self, piece):
        self.size += len(piece)

    def finish(self):
        return self.size, self.size + 1


@pytest.fixture(scope="module")
def raw(tmp_path_factory):
    """The bytes of a snapshot file of entry 9, term 4."""
    store = SnapshotStore(str(tmp_path_factory.mktemp("s")))
    writer = store.begin(SnapshotMeta(9, 4, b"extra"))
    writer.write(CONTENT)
    return store.read_raw(info := writer.commit(), 0, info.size_bytes)


def origin_of(raw, **other):
    return replace(BackupHeader("c1", "n2", 9, 4, len(raw), 1_700_000_000_000, "test 1"), **other)


def reader_of(data):
    return lambda offset, length: data[offset : offset + length]


def build_backup(raw):
    out = bytearray()
    info = stream_backup(out.extend, origin_of(raw), reader_of(raw), Counting())
    return info, bytes(out)


def test_a_backup_describes_itself_and_holds_the_original_snapshot(raw):
    info, data = build_backup(raw)
    backup = Backup(InMemory(data))
    assert backup.info == info
    assert (info.size_bytes, info.facts.stamp_ms, info.facts.keys) == (len(data), len(CONTENT), len(CONTENT) + 1)
    assert info.facts.content_bytes == len(CONTENT)
    assert backup.meta == SnapshotMeta(9, 4, b"extra")
    assert b"".join(backup) == CONTENT
    assert b"".join(backup) == CONTENT, "it can be read again"


def test_an_impossible_size_is_reported_as_damage(raw, tmp_path):
    """All checksums match, but the declared offset is too large even to pass to a system call."""
    head = bytearray()
    with pytest.raises(CorruptSnapshotError):
        stream_backup(head.extend, origin_of(raw, snapshot_bytes=10**40), reader_of(raw), Counting())
    (tmp_path / "b").write_bytes(head)
    file = OsFiles().open_read(str(tmp_path / "b"))
    with pytest.raises(CorruptBackupError, match="the file ends after"):
        Backup(file)
    file.close()


def test_pieces_may_be_of_any_size(raw):
    rng = random.Random(1)
    out = bytearray()
    stream_backup(out.extend, origin_of(raw), lambda at, n: raw[at : at + rng.randint(1, n)], Counting())
    assert bytes(out) == build_backup(raw)[1]


def test_a_source_that_ends_early_is_refused(raw):
    with pytest.raises(SnapshotError, match="ended after 5000 of"):
        stream_backup(lambda _: None, origin_of(raw), lambda at, n: raw[at : min(at + n, 5000)], Counting())


@pytest.mark.parametrize("other", [{"index": 10}, {"term": 3}])
def test_a_snapshot_that_does_not_match_the_header_is_refused(raw, other):
    with pytest.raises(CorruptSnapshotError, match="it covers entry 9, term 4"):
        stream_backup(lambda _: None, origin_of(raw, **other), reader_of(raw), Counting())


def test_a_damaged_source_is_noticed_while_it_is_taken_and_leaves_no_file(raw, tmp_path):
    bad = bytearray(raw)
    bad[len(bad) // 2] ^= 1
    path = tmp_path / "b.backup"
    with pytest.raises(CorruptSnapshotError):
        save_backup(OsFiles(), str(tmp_path), str(path), origin_of(raw), reader_of(bytes(bad)), Counting())
    assert list(tmp_path.iterdir()) == []
    save_backup(OsFiles(), str(tmp_path), str(path), origin_of(raw), reader_of(raw), Counting())
    assert path.read_bytes() == build_backup(raw)[1]


def read_all(data):
    backup = Backup(InMemory(data))
    return backup.info, b"".join(backup)


def test_two_concurrent_writers_of_one_backup_leave_no_file(raw, tmp_path):
    """The second writer truncates the ``.part`` file while the first is still writing it."""
    path = str(tmp_path / "a.backup")

    def read(offset, length):
        if offset > 300_000 and not read.met:
            read.met = True
            other = OsFiles().open(path + ".part", create=True)
            other.append(b"of the other")
            other.close()
        return raw[offset : offset + length]

    read.met = False
    with pytest.raises(SnapshotError, match=r"a\.backup\.part: another process is also writing it"):
        save_backup(OsFiles(), str(tmp_path), path, origin_of(raw), read, Counting())
    assert not (tmp_path / "a.backup").exists()


def test_two_backups_cannot_be_spliced_together(raw):
    """With one backup's header on the rest of another, each part verifies but the whole-file checksum must fail."""
    out = bytearray()
    stream_backup(out.extend, origin_of(raw, cluster_id="c2"), reader_of(raw), Counting())
    one, other = build_backup(raw)[1], bytes(out)
    start = one.index(b"RAFTSNAP")
    assert one[start:][: len(raw)] == other[start:][: len(raw)]
    with pytest.raises(CorruptBackupError, match="over the whole file"):
        read_all(other[:start] + one[start:])


@FUZZ
@given(data=st.data())
def test_no_damage_passes(raw, data):
    good = build_backup(raw)[1]
    end = len(good) - 1
    bad = damaged(data, good, st.integers(0, 400) | st.integers(0, end) | st.integers(end - 199, end))
    if bad == good:
        return
    with pytest.raises(CorruptionError):
        read_all(bad)


def test_a_version_that_is_not_known_is_refused_by_number(raw):
    from crc32c import crc32c

    data = bytearray(build_backup(raw)[1])
    data[12:16] = (3).to_bytes(4, "little")
    length = int.from_bytes(data[16:20], "little")
    data[8:12] = crc32c(bytes(data[12 : 20 + length])).to_bytes(4, "little")
    with pytest.raises(CorruptBackupError, match="format version 3 is unknown; this release reads versions 1 to 2"):
        Backup(InMemory(data))
