"""The offline tools give the same results when their values are in a temporary tier, and leave no files behind."""

import gc
import signal
import socket
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from chaos.cluster import wait_until
from chaos.disk import Disk
from persistence.entries import ArchivedEntry
from persistence.files import OsFiles
from persistence.snapshot_file import read_content
from raftkv.errors import RaftKVError
from raftkv.machine.batch import encode_group, header
from raftkv.migration.aof import AofCommands
from raftkv.migration.aof_loader import AofLoader
from raftkv.migration.mirror import Mirror, MirrorBatch
from raftkv.offline import backup as backups
from raftkv.offline import snapshot as snapshots
from raftkv.offline.diff import DiffCounts, differences
from raftkv.offline.points import RestoreTarget, from_archive, from_backup, load_point
from raftkv.offline.replay import ReplayRequest, framed
from raftkv.offline.restore import restore
from raftkv.util.temporary import LockedDirectory, large_files_directory, remove_abandoned
from raftkv.versions import LATEST, V7
from tests.unit.cold_values import LINES, cold_count
from tests.unit.machine.shard_machines import group_of, words
from tests.unit.offline.test_points import archived, raw_snapshot, replayed

pytest.importorskip("rocksdict")


@pytest.fixture
def temporary(tmp_path, monkeypatch):
    """The directory for temporary files, on a machine so small that every value is spilled."""
    (folder := tmp_path / "temporary").mkdir()
    monkeypatch.setenv("TMPDIR", str(folder))
    monkeypatch.setattr("raftkv.offline.tier.RESIDENT_SHARE", 1 << 60)
    return folder


def history(version=LATEST):
    changes = ["APPEND {a}string more", "HSET {a}hash new 1", "SPOP {a}set", "RENAME {a}list {a}other", "DEL k3"]
    lines = [*LINES, *changes]
    return [
        ArchivedEntry(index, 1, 1000, header(1000, version) + encode_group(group_of(line)))
        for index, line in enumerate(lines, 1)
    ]


def saved(path, entries):
    backups.save(str(path), *raw_snapshot(entries, Disk()))
    return str(path)


def restored(point, path):
    return restore(point, str(path), node_id="n1", members={"n1": ""}, cluster_id="c-new", disk_id="d")


@pytest.mark.parametrize("bases", [set(), {len(LINES)}])
def test_a_point_of_an_archive_is_restored_exactly_and_the_files_go_with_the_state(temporary, bases):
    entries, disk = history(), Disk()
    archived(disk, entries, set(), bases)
    for index in (len(LINES), len(entries)):
        machine = from_archive("/archive", RestoreTarget(index), disk).machine
        assert cold_count(machine.keyspace) > 40
        assert machine.digest()[0] == replayed(entries[:index]).digest()[0]
    assert [*temporary.iterdir()]
    del machine
    gc.collect()
    assert not [*temporary.iterdir()]


def test_a_small_state_creates_no_files(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path / "missing"))
    assert cold_count(from_backup(saved(tmp_path / "b", history())).machine.keyspace) == 0


def test_restore_dump_and_diff_do_not_depend_on_the_tier(temporary, tmp_path, monkeypatch):
    old, new = saved(tmp_path / "old", history()[: len(LINES)]), saved(tmp_path / "new", history())

    def results(name):
        a, b, counts = load_point(old), load_point(new), DiffCounts()
        found = [*differences(a.databases, b.databases, counts)]
        cold = cold_count(a.machine.keyspace)
        result = restored(b, tmp_path / name)
        keyspace = snapshots.state_of(tmp_path / name).keyspace
        types = snapshots.info(tmp_path / name)["types"]
        return cold, (found, counts, result, types, [*snapshots.as_json(keyspace)], [*snapshots.as_resp(keyspace)])

    cold, tiered = results("tiered")
    monkeypatch.setattr("persistence.tier.is_available", lambda: False)
    assert cold > 40
    assert len(tiered[0]) == 6
    assert results("resident") == (0, tiered)
    assert load_point(str(tmp_path / "tiered")).machine.digest()[0] == tiered[2].digest


def test_an_older_cluster_is_restored_in_a_format_that_its_release_reads(temporary, tmp_path):
    restored(from_backup(saved(tmp_path / "b", history(V7))), tmp_path / "data")
    content = b"".join(read_content(OsFiles(), str(snapshots.newest(tmp_path / "data"))))
    machine = replayed(history(V7))
    machine.reset_for_new_cluster()
    assert content == b"".join(machine.dump())


def test_the_importer_spills_an_append_only_file_and_a_mirror(temporary, monkeypatch):
    def imported():
        loader, mirror = AofLoader(1000), Mirror(None, 1000)
        for argv in map(words, [*LINES[1:], "APPEND k1 more"]):
            loader.apply(AofCommands(0, [argv]))
            mirror.run(0, argv, 1000, MirrorBatch(0))
        cold = min(cold_count(loader.keyspace), cold_count(mirror._keyspace))
        return cold, ([*loader.content()], [*mirror.rewrite_commands([*mirror])])

    cold, tiered = imported()
    monkeypatch.setattr("persistence.tier.is_available", lambda: False)
    assert cold > 20
    assert imported() == (0, tiered)


def test_an_unusable_directory_is_named_with_the_remedy(temporary, tmp_path):
    temporary.rmdir()
    with pytest.raises(RaftKVError, match=rf"cannot write temporary files in {temporary}: .*Set TMPDIR"):
        from_backup(saved(tmp_path / "b", history()))


def test_without_rocksdict_a_state_that_cannot_fit_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr("persistence.tier.is_available", lambda: False)
    monkeypatch.setattr("raftkv.offline.tier.memory_available", lambda: 8 << 20)
    with pytest.raises(RaftKVError, match=r"does not fit in the 8 MiB.*rocksdict"):
        from_backup(saved(tmp_path / "b", history()))


HOLDS_A_TIER = """
import sys
from raftkv.offline.tier import TemporaryTier
from raftkv.store.cold import pack
store = TemporaryTier().placement({}).store
(stub,) = store.write([pack(b"k", b"v")])
print(flush=True)
sys.stdin.readline()
store.engine.read = lambda ids: [b"damaged"]
store.load([stub])
"""


@pytest.mark.extended
@pytest.mark.parametrize(("number", "status"), [(signal.SIGTERM, 143), (None, 74)], ids=["SIGTERM", "damage"])
def test_a_tool_that_is_stopped_removes_its_files(temporary, number, status):
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, "-c", HOLDS_A_TIER], **pipes) as tool:
        tool.stdout.readline()
        remove_abandoned(str(temporary))
        assert len([*temporary.iterdir()]) == 1
        if number:
            tool.send_signal(number)
            tool.wait(30)
        _, errors = tool.communicate(b"\n", 30)
    assert (tool.returncode, b"cannot read temporary files" in errors) == (status, not number)
    assert not [*temporary.iterdir()]


def test_the_next_tool_removes_only_what_a_killed_one_left(temporary):
    running = LockedDirectory(large_files_directory())
    (temporary / "raftkv-tier-killed" / "values").mkdir(parents=True)
    (temporary / "other").mkdir()
    (temporary / "raftkv-tier-link").symlink_to(temporary / "other")
    LockedDirectory(large_files_directory()).remove()
    assert {path.name for path in temporary.iterdir()} == {Path(running.path).name, "other", "raftkv-tier-link"}
    running.remove()


@pytest.mark.extended
def test_a_spawned_replay_removes_its_files_when_its_node_dies(temporary, tmp_path):
    restored(from_backup(saved(tmp_path / "b", history())), tmp_path / "data")
    gc.collect()
    last = len(history())
    base = (last, bytes(snapshots.newest(tmp_path / "data")), b"")
    request = ReplayRequest(base, last + 1, last + 2, [], {}, False, bytes(temporary))
    node, channel = socket.socketpair()
    with node, channel, subprocess.Popen([sys.executable, "-m", "raftkv.offline.replay"], stdin=channel) as replay:
        node.sendall(framed(0, msgspec.msgpack.encode(request)))
        wait_until(lambda: [*temporary.glob("*/values/rocksdb/CURRENT")], "the replay's tier")
        node.close()
        replay.wait(30)
    assert not [*temporary.iterdir()]
