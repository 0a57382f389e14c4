"""Damage to a data directory is found and reported, and data is moved aside only if peers can restore it."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from shutil import rmtree

import pytest
from crc32c import crc32c

from persistence.directory import DataDirectory
from persistence.errors import UnknownVersionError
from persistence.segment import marker_of, segment_number, walk
from persistence.snapshots import SnapshotMeta, SnapshotStore, snapshot_name
from persistence.wal import Log, LogOptions
from raftkv.consensus.membership.configuration import Configuration, Member, wrap
from raftkv.consensus.snapshots.manager import NO_OP
from raftkv.errors import RaftKVError
from raftkv.offline.recover import StoppedNode as Survivor
from raftkv.offline.repair import DAMAGED_DIRS_KEPT, StoppedNode, examine, known_members, require_other_voter
from tests.forks import FORKS

THREE = Configuration.of(Member(f"n{item}", f"h{item}:1", f"disk{item}") for item in (1, 2, 3))
OPTIONS = LogOptions(segment_bytes=64 << 10, preallocate=False, salt=1)


def build(path: Path, *, snapshots=(), first=1, last=20, configuration=THREE) -> Path:
    """Create the directory of n1, with the configuration in entry 2 and snapshots at the given indexes."""
    with DataDirectory.open(str(path), node_id="n1", cluster_id="c", new_disk_id="disk1") as directory:
        for index in snapshots:
            file = SnapshotStore(directory.snapshot_path).begin(SnapshotMeta(index, 1, wrap(configuration, NO_OP)))
            file.write(b"state")
            file.commit()
        log = Log.open(directory.log_path, OPTIONS)
        log.set_hard_state(1, "n1")
        for index in range(first, last + 1):
            log.append(index, 1, configuration.encode() if index == 2 else b"\x00entry %d" % index)
            log.sync()
        log.close()
    return path


def damage_entry(path: Path, index: int) -> tuple[str, int]:
    """Corrupt entry ``index``, and return its file and the offset of its record."""
    segment = min(path.glob("log/*.wal"))
    content = bytearray(segment.read_bytes())
    records = list(walk(memoryview(bytes(content)), marker_of(segment_number(segment.name), 1)))
    record = next(record for record in records if record.entry_index == index)
    content[record.offset + 42] ^= 1
    segment.write_bytes(content)
    return str(segment), record.offset


def damage_snapshot(path: Path, index: int) -> None:
    file = path / "snapshots" / snapshot_name(index, 1)
    content = bytearray(file.read_bytes())
    content[-30] ^= 1
    file.write_bytes(content)


def diagnose(path: Path):
    with DataDirectory.open_stopped(str(path)) as directory:
        return examine(directory)


def test_a_sound_directory_is_left_alone(tmp_path):
    diagnosis = diagnose(build(tmp_path / "d", snapshots=(4,)))
    assert (diagnosis.unsound, diagnosis.damage) == ("", ())
    assert (diagnosis.entries, diagnosis.first_index, diagnosis.last_index, diagnosis.snapshot_index) == (20, 1, 20, 4)


def test_every_damaged_location_is_reported_and_the_members_are_read(tmp_path):
    path = build(tmp_path / "d")
    second, first = damage_entry(path, 12), damage_entry(path, 7)
    diagnosis = diagnose(path)
    assert f"{first[0]} is damaged at offset {first[1]}" in diagnosis.unsound
    assert [(item.file, item.offset) for item in diagnosis.damage] == [first, second]
    assert diagnosis.entries == 18
    assert diagnosis.other_voters == ("n2", "n3")
    assert diagnosis.addresses == {"n2": "h2:1", "n3": "h3:1"}
    require_other_voter(diagnosis, {})


def test_members_are_read_from_after_the_damage_and_from_snapshots(tmp_path):
    path = build(tmp_path / "d")
    damage_entry(path, 1)
    assert diagnose(path).other_voters == ("n2", "n3")
    path = build(tmp_path / "e", snapshots=(4,), first=4)
    damage_entry(path, 6)
    assert diagnose(path).other_voters == ("n2", "n3")
    path = build(tmp_path / "f")
    damage_entry(path, 2)
    diagnosis = diagnose(path)
    assert diagnosis.members == ()
    require_other_voter(diagnosis, {"n1": "h1:1", "n2": "h2:1"})
    with pytest.raises(RaftKVError, match="Restore a backup"):
        require_other_voter(diagnosis, {"n1": "h1:1"})


def test_the_only_voter_is_not_set_aside(tmp_path):
    alone = Configuration((Member("n1", "h1:1", "disk1"), Member("n2", "h2:1", "disk2", voter=False)))
    path = build(tmp_path / "d", configuration=alone)
    damage_entry(path, 7)
    with pytest.raises(RaftKVError, match="n1 is the only voter according to the readable part"):
        require_other_voter(diagnose(path), {"n1": "", "n2": "", "n3": ""})


@pytest.mark.parametrize(
    ("snapshots", "first", "damaged", "unsound"),
    [
        ((10,), 10, 10, "the log begins at entry 10, and the newest valid snapshot ends at 0"),
        ((10, 15), 12, 15, "the log begins at entry 12, and the newest valid snapshot ends at 10"),
        ((10, 15), 9, 15, ""),
        ((10, 30), 9, 30, "entries up to 30 exist only in a damaged snapshot"),
    ],
)
def test_a_damaged_snapshot_matters_when_nothing_else_has_what_it_held(tmp_path, snapshots, first, damaged, unsound):
    path = build(tmp_path / "d", snapshots=snapshots, first=first)
    damage_snapshot(path, damaged)
    diagnosis = diagnose(path)
    assert unsound in diagnosis.unsound
    assert bool(unsound) == bool(diagnosis.unsound)
    assert str(path / "snapshots" / snapshot_name(damaged, 1)) in [item.file for item in diagnosis.damage]


def test_a_missing_log_next_to_a_snapshot_is_damage_at_every_start(tmp_path):
    """For example, the log's file system is not mounted. The node's vote and its entries after the snapshot are
    unknown.
    """
    path = build(tmp_path / "d", snapshots=(10,))
    rmtree(path / "log")
    diagnosis = diagnose(path)
    assert diagnosis.unsound == (
        f"{path}/log: there is a snapshot up to entry 10, but this log never held a term: it was removed or not mounted"
    )
    assert (diagnosis.last_index, diagnosis.snapshot_index, diagnosis.other_voters) == (0, 10, ("n2", "n3"))
    Log.open(str(path / "log"), OPTIONS).close()  # what a start does before it refuses
    assert diagnose(path).unsound == diagnosis.unsound
    damage_snapshot(path, 10)
    assert diagnose(path).unsound == diagnosis.unsound


def test_a_log_that_is_gone_is_damage_without_a_snapshot_too(tmp_path):
    path = build(tmp_path / "d")
    assert not diagnose(path).unsound
    with DataDirectory.open_stopped(str(path)) as directory:
        directory.begin_log(1)
    before = (path / "identity").read_bytes()
    rmtree(path / "snapshots", ignore_errors=True)
    for gone in (lambda: [path.unlink() for path in (path / "log").glob("*.wal")], lambda: rmtree(path / "log")):
        gone()
        diagnosis = diagnose(path)
        assert diagnosis.unsound == (
            f"{path}/log: this node's log is missing: it was removed or its file system is not mounted"
        )
        assert [item.file for item in diagnosis.damage] == [f"{path}/log"]
        assert (diagnosis.members, diagnosis.addresses) == ((), {})
    with StoppedNode(str(path)) as node:
        node.set_aside("new")
        assert node.aside_path == f"{path}/damaged-1"
    assert (path / "damaged-1" / "identity").read_bytes() == before
    assert not diagnose(path).unsound  # restarted empty under a new disk id


def test_a_link_to_a_log_that_is_not_mounted_is_damage(tmp_path):
    path = build(tmp_path / "d")
    with DataDirectory.open_stopped(str(path)) as directory:
        directory.begin_log(1)
    mounted = tmp_path / "mounted"
    (path / "log").rename(mounted)
    (path / "log").symlink_to(mounted)
    assert not diagnose(path).unsound
    mounted.rename(tmp_path / "elsewhere")
    assert "this node's log is missing" in diagnose(path).unsound
    with pytest.raises(RaftKVError, match=f"{path}/log is a dangling link; mount its target, or fix the link"):
        Survivor(str(path), 0.0)
    with StoppedNode(str(path)) as node:
        node.set_aside("new")
    assert (path / "damaged-1" / "log").is_symlink()
    assert not diagnose(path).unsound


def test_a_log_that_is_a_mount_point_is_refused_before_anything_is_moved(tmp_path, monkeypatch):
    path = build(tmp_path / "d")
    damage_entry(path, 7)
    before = {path: path.read_bytes() for path in path.rglob("*") if path.is_file() and path.name != "lock"}
    monkeypatch.setattr(Path, "is_mount", lambda self: self == path / "log")
    with (
        StoppedNode(str(path)) as node,
        pytest.raises(RaftKVError, match=f"{path}/log is a mount point, and cannot be set aside: unmount it"),
    ):
        node.set_aside("new")
    assert {path: path.read_bytes() for path in path.rglob("*") if path.is_file() and path.name != "lock"} == before


def test_an_unknown_format_version_is_not_damage(tmp_path):
    path = build(tmp_path / "d", snapshots=(10,), first=9)
    file = path / "snapshots" / snapshot_name(10, 1)
    content = bytearray(file.read_bytes())
    content[12:16] = (77).to_bytes(4, "little")
    length = int.from_bytes(content[16:20], "little")
    content[8:12] = crc32c(bytes(content[12 : 20 + length])).to_bytes(4, "little")
    file.write_bytes(content)
    with pytest.raises(UnknownVersionError, match="format version 77"):
        diagnose(path)
    path = build(tmp_path / "e")
    segment = min(path.glob("log/*.wal"))
    content = bytearray(segment.read_bytes())
    content[12:16] = (77).to_bytes(4, "little")
    length = int.from_bytes(content[16:20], "little")
    content[8:12] = crc32c(bytes(content[12 : 20 + length])).to_bytes(4, "little")
    segment.write_bytes(content)
    with pytest.raises(UnknownVersionError, match="format version 77"):
        diagnose(path)
    assert not list(tmp_path.glob("*/damaged-*"))


def test_only_the_newest_damaged_directories_are_kept(tmp_path):
    path = build(tmp_path / "d")
    damage_entry(path, 7)
    for number in range(DAMAGED_DIRS_KEPT + 2):
        with StoppedNode(str(path)) as node:
            node.set_aside(f"new{number}")
        (path / "log").mkdir()
    assert sorted(path.name for path in path.glob("damaged-*")) == ["damaged-3", "damaged-4"]


def test_the_next_start_knows_the_peer_addresses(tmp_path):
    path = build(tmp_path / "d")
    damage_entry(path, 7)
    with StoppedNode(str(path)) as node:
        node.set_aside("new")
        aside = Path(node.aside_path)
    with DataDirectory.open(str(path), node_id="n1", cluster_id="c", new_disk_id="unused") as directory:
        assert directory.repairs == ("disk1",)
        assert known_members(directory) == {"n2": "h2:1", "n3": "h3:1"}
        for text in ("", "[]", '{"addresses": 1}', '{"addresses": {"n2": "nonsense"}}', "\xff"):
            (aside / "report.json").write_text(text)
            assert known_members(directory) == {}
    with Survivor(str(aside), 0.0) as survivor:  # `raftkv recover` can inspect it like any other directory
        assert survivor.report.disk_id == "disk1"
        assert "is damaged at offset" in survivor.report.unusable


# ------------------------------------------------------------------ raftkv repair
def repair(path: Path, *args: str) -> subprocess.CompletedProcess[str]:
    return FORKS.run("repair", str(path), *args)


def test_the_command_reports_damage_and_repairs_only_with_confirmation(tmp_path):
    path = build(tmp_path / "d")
    before = {path: path.read_bytes() for path in path.rglob("*") if path.is_file() and path.name != "lock"}
    sound = repair(path, "--yes")
    assert (sound.returncode, "nothing that n1 needs is damaged" in sound.stderr) == (2, True)
    assert {item: item.read_bytes() for item in before} == before
    file, offset = damage_entry(path, 7)
    dry_run = repair(path, "--json")
    assert dry_run.returncode == 1
    report = json.loads(dry_run.stdout)
    assert (report["done"], report["damage"][0]["file"], report["damage"][0]["offset"]) == (False, file, offset)
    assert "pass --yes to confirm. Nothing was changed" in dry_run.stderr
    assert not list(path.glob("damaged-*"))
    done = repair(path, "--yes")
    assert done.returncode == 0, done.stderr
    assert f"{offset:,}" in done.stdout
    assert "n3 at h3:1" in done.stdout
    assert str(path / "damaged-1") in done.stdout
    assert (path / "damaged-1" / "log").is_dir()
    assert not (path / "log").exists()


def test_the_command_refuses_a_directory_that_is_in_use_or_not_a_data_directory(tmp_path):
    path = build(tmp_path / "d")
    with DataDirectory.open_stopped(str(path)):
        used = repair(path, "--yes")
    assert (used.returncode, "in use by process" in used.stderr) == (2, True)
    none = repair(tmp_path, "--yes")
    assert (none.returncode, "no identity file" in none.stderr) == (2, True)
