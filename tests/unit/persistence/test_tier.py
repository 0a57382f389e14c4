"""The disk tier's engine: reading back, reclaiming space, damage, a full disk, and the ownership of its directory."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

from persistence import tier
from persistence.tier import COMPRESSIONS, MIB, RocksEngine
from persistence.tier_records import RecordTable

SIZE = 4096


@pytest.fixture(autouse=True)
def quick_maintenance(monkeypatch):
    monkeypatch.setattr(tier, "MAINTENANCE_INTERVAL_S", 0.01)


@pytest.fixture
def engine(tmp_path):
    with closing(RocksEngine(tmp_path / "tier", "lz4", 2 * MIB)) as engine:
        yield engine


def record(number, size=SIZE):
    return Random(number).randbytes(size)


def wait_until(condition, within_s=30):
    deadline = time.monotonic() + within_s
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.002)


def error_of(call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        return error.errno
    return 0


def write(engine, records):
    def attempt():
        try:
            engine.write(records)
        except BlockingIOError:
            return False
        return True

    wait_until(attempt)


def fill(engine, ids):
    for start in range(0, len(ids), 64):
        write(engine, [(number, record(number)) for number in ids[start : start + 64]])


def assert_intact(engine, ids):
    assert engine.read(ids) == [record(number) for number in ids]


def tables(engine):
    return sorted(Path(engine.path).rglob("*.sst"))


@pytest.mark.parametrize("compression", COMPRESSIONS)
def test_records_are_read_back_in_the_order_asked(tmp_path, compression):
    records = {number: record(number, 100) * 40 for number in range(1, 1000)}
    with closing(RocksEngine(tmp_path, compression, 2 * MIB)) as engine:
        write(engine, list(records.items()))
        write(engine, [(1000, b"")])
        wait_until(lambda: engine.disk_bytes)
        assert (engine.disk_bytes < MIB) == (compression != "none")
        assert engine.read([7, 1000, 3, 7]) == [records[7], b"", records[3], records[7]]
        assert engine.read([]) == []
        assert error_of(engine.read, [1, 1001]) == errno.EIO
    assert error_of(engine.read, [1]) == error_of(engine.write, []) == errno.EBADF


@pytest.mark.extended
def test_space_stays_bounded_under_churn_and_returns_after_a_mass_delete(engine):
    rng, live = Random(1), list(range(3000))
    fill(engine, live)
    for start in range(3000, 12000, 500):
        rng.shuffle(live)
        engine.delete(live[:500])
        live[:500] = range(start, start + 500)
        fill(engine, live[:500])
    wait_until(lambda: engine.disk_bytes < 1.6 * len(live) * SIZE)
    assert_intact(engine, live)
    engine.delete(live[10:])
    wait_until(lambda: engine.disk_bytes < 1.1 * MIB)
    assert_intact(engine, live[:10])
    assert [path.stat().st_size for path in Path(engine.path).rglob("LOG*")] == [0]


def test_deleting_a_few_large_records_among_many_small_ones_returns_their_space(engine):
    for start in range(0, 5000, 500):
        write(engine, [(number, record(number, 300 if number % 500 else MIB)) for number in range(start, start + 500)])
    wait_until(lambda: engine.disk_bytes > 8 * MIB)
    engine.delete(range(0, 5000, 500))
    wait_until(lambda: engine.disk_bytes < 3 * MIB)


def test_writes_stall_rather_than_outrun_compaction(engine, monkeypatch):
    monkeypatch.setattr(tier, "BACKLOG_BYTES", MIB)
    with monkeypatch.context() as paused:
        paused.setattr(engine, "_reclaim", lambda: None)
        fill(engine, range(1000))
        engine.delete(range(900))
        with pytest.raises(BlockingIOError, match="compaction"):
            engine.write([(1000, b"x")])
    fill(engine, range(1000, 2000))


def test_a_hold_delays_only_the_deletions_made_during_it(engine):
    fill(engine, range(3000))
    first = engine.hold()
    engine.delete(range(1000))
    second, third = engine.hold(), engine.hold()
    engine.delete(range(1000, 3000))
    engine.release(third)
    assert engine._records.dead_bytes == 0
    engine.release(first)
    wait_until(lambda: error_of(engine.read, range(1000)) == errno.EIO)
    assert_intact(engine, range(1000, 3000))
    engine.release(second)
    wait_until(lambda: engine.disk_bytes < 1.1 * MIB)


def flip_bit(path):
    with path.open("r+b") as file:
        middle = path.stat().st_size // 2
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, middle)[0] ^ 4]), middle)


def truncate(path):
    os.truncate(path, path.stat().st_size // 2)


def settled_table(engine):
    wait_until(lambda: engine.disk_bytes and not engine._property("num-immutable-mem-table"))
    return Path(engine.path, "rocksdb", min(file["name"] for file in engine._db.live_files()).lstrip("/"))


@pytest.mark.parametrize("damage", [flip_bit, truncate])
def test_damage_gives_an_error_and_never_wrong_bytes(engine, damage):
    fill(engine, range(1000))
    damage(settled_table(engine))
    errors = [error_of(assert_intact, engine, [number]) for number in range(1000)]
    assert set(errors) == {0, errno.EIO}


def test_a_deleted_file_gives_an_error_once_it_has_to_be_reopened(tmp_path, monkeypatch):
    monkeypatch.setattr(tier, "OPEN_FILES_MAX", 20)
    with closing(RocksEngine(tmp_path, "none", 2 * MIB)) as engine:
        fill(engine, range(8000))
        settled_table(engine)
        for path in tables(engine):
            path.unlink(missing_ok=True)
        assert errno.EIO in {error_of(assert_intact, engine, [number]) for number in range(0, 8000, 50)}


def test_damage_found_by_compaction_fails_every_later_call(engine):
    fill(engine, range(1000))
    flip_bit(settled_table(engine))
    engine.delete(range(0, 1000, 2))
    wait_until(lambda: error_of(engine.delete, []) == errno.EIO)
    assert error_of(engine.read, [999]) == error_of(engine.write, [(1000, b"x")]) == errno.EIO


# ------------------------------------------------------------------ a full disk
def fill_until_full(engine, start):
    with pytest.raises(OSError, match="is full") as raised:
        for end in range(start, start + 100_000, 64):
            fill(engine, range(end, end + 64))
    assert raised.value.errno == errno.ENOSPC
    return end


def deleting_records_makes_room(path):
    with closing(RocksEngine(path / "tier")) as engine:
        end = fill_until_full(engine, 0)
        wait_until(lambda: engine.is_full)
        assert_intact(engine, range(end))
        engine.delete(range(0, end, 2))
        wait_until(lambda: not engine.is_full)
        fill(engine, range(end, end + 1000))
        assert_intact(engine, range(1, end + 1000, 2))


def another_program_fills_the_disk(path):
    with closing(RocksEngine(path / "tier")) as engine:
        fill(engine, range(3000))
        tier.HEADROOM_BYTES = -(2**40)  # as if the disk filled up between two measurements
        with (path / "other").open("wb", buffering=0) as other:
            wait_until(lambda: error_of(other.write, bytes(MIB)) == errno.ENOSPC)
        end = fill_until_full(engine, 3000)
        engine.delete(range(0, 3000, 2))
        wait_until(lambda: engine.is_full)
        assert_intact(engine, range(3000, end))
        (path / "other").unlink()
        wait_until(lambda: not engine.is_full)
        fill(engine, range(end, end + 3000))
        assert_intact(engine, [*range(1, 3000, 2), *range(3000, end + 3000)])


@pytest.mark.extended
@pytest.mark.parametrize(
    "scenario",
    [deleting_records_makes_room, pytest.param(another_program_fills_the_disk, marks=pytest.mark.soak)],
)
def test_a_full_disk_loses_nothing_and_writes_resume(tmp_path, scenario):
    mount = ["unshare", "-rm", "sh", "-c", 'mount -t tmpfs -o size=80m tier "$0" && exec "$@"', str(tmp_path)]
    if subprocess.run(["env", *mount, "true"], check=False, capture_output=True).returncode:
        pytest.skip("needs a mount namespace")
    code = f"import {__name__} as t; t.{scenario.__name__}(t.Path({str(tmp_path)!r}))"
    subprocess.run([*mount, sys.executable, "-c", code], check=True, timeout=90, cwd=Path(__file__).parents[3])


# ------------------------------------------------------------------ the directory
def test_a_directory_with_other_files_is_refused_and_left_alone(tmp_path):
    (tmp_path / "rocksdb").mkdir()
    (tmp_path / "rocksdb" / "000001.sst").write_text("theirs")
    with pytest.raises(OSError, match="set tier_dir to a new or empty directory"):
        RocksEngine(tmp_path)
    assert [path.name for path in tmp_path.rglob("*")] == ["rocksdb", "000001.sst"]


def test_a_file_is_refused_as_the_directory(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(OSError, match="is not a directory; set tier_dir"):
        RocksEngine(tmp_path / "file")


def test_an_exhausted_quota_counts_as_a_full_disk(engine, monkeypatch):
    def refuse(_batch):
        raise RuntimeError(f"IO error: While appending to file: 000009.sst: {os.strerror(errno.EDQUOT)}")

    monkeypatch.setattr(engine, "_db", Mock(wraps=engine._db, write=refuse))
    assert error_of(engine.write, [(1, record(1))]) == errno.ENOSPC
    wait_until(lambda: engine.is_full)


def test_a_directory_in_use_is_refused(engine):
    fill(engine, range(500))
    with pytest.raises(OSError, match="in use by another node"):
        RocksEngine(engine.path)
    assert_intact(engine, range(500))


def test_opening_and_closing_wipe_only_the_tiers_own_files(tmp_path):
    for name in ("rocksdb", "raftkv-tier-replay", "lost+found", "theirs"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "CURRENT").write_text("left by a killed process")
    (tmp_path / "raftkv-tier").touch()
    RocksEngine(tmp_path).close()
    assert {path.name for path in tmp_path.iterdir()} == {"raftkv-tier", "lost+found", "theirs"}
    assert (tmp_path / "theirs" / "CURRENT").exists()


def test_closing_removes_a_directory_that_the_engine_created(engine):
    engine.close()
    assert not Path(engine.path).exists()


def test_the_record_table_agrees_with_a_dict():
    rng, table, sizes = Random(2), RecordTable(), {}
    unused = rng.sample(range(200_000), 6000)
    for _ in range(60):
        new = {unused.pop(): rng.randrange(1, 50) for _ in range(100)}
        table.add([(number, bytes(size)) for number, size in new.items()])
        sizes |= new
        deleted = rng.sample(sorted(sizes), 40)
        table.mark_dead([*deleted, *unused[:3]])
        sizes |= {number: -abs(sizes[number]) for number in deleted}
        start, end = sorted(rng.sample(range(220_000), 2))
        inside = {number: size for number, size in sorted(sizes.items()) if start <= number < end}
        dead = [number for number, size in inside.items() if size < 0]
        part = table.copy(start, end)
        assert [number for ids in part.dead() for number in ids] == dead
        assert part.usage() == (sum(max(0, size) for size in inside.values()), -sum(map(inside.get, dead)))
        for ids in part.dead():
            table.forget(ids)
        for number in dead:
            del sizes[number]
        assert table.copy(0, 2**63).usage() == (table.live_bytes, table.dead_bytes)
        assert table.live_bytes - table.dead_bytes == sum(sizes.values())


def test_the_reserved_memory_does_not_follow_the_flushes(engine):
    fill(engine, range(1, 200))
    for first in range(200, 600, 20):
        fill(engine, range(first, first + 20))
        assert engine.reserved_bytes == pytest.approx(tier.WRITE_BUFFER_BYTES_MIN, rel=0.2)
