"""A sharded backup whose shards were copied at different steps of a move."""

from itertools import product

import pytest
from msgspec.structs import replace

from raftkv.errors import RaftKVError
from raftkv.eventual.store import Store
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards import orders
from raftkv.machine.shards.transfer import pack_slots
from raftkv.offline import restore_shard
from raftkv.offline.manifest import Manifest, OwnershipError, assemble, candidate, encode_manifest, read_manifest
from raftkv.offline.points import RestoredState
from raftkv.offline.restore_shard import load_part, new_directory, settle, settle_eventual
from tests.unit.machine.shard_machines import SLOT, ShardMachine

LAYOUT = {0: {"n1": "h:1"}, 1: {"n2": "h:2"}}


@pytest.fixture(scope="module")
def history():
    """The snapshots of a source (idle, frozen, given, done) and of a target (idle, staged, taken and changed)."""
    source, target = shards = ShardMachine(0), ShardMachine(1)
    snapshots = [], []

    def record(number):
        snapshots[number].append([*shards[number].machine.dump()])

    source.run("SET a old", "SET b stays")
    record(0)
    record(1)
    move = source.order(orders.Freeze(SLOT, SLOT, 1))
    record(0)
    (part,) = pack_slots(source.machine, SLOT, SLOT)
    target.order(orders.Stage(0, move, SLOT, SLOT, 0, part))
    record(1)
    source.order(orders.Give(move, 1))
    record(0)
    target.order(orders.Take(0, move, SLOT, SLOT, 1, 0, 1))
    target.run("SET a new")
    record(1)
    source.order(orders.Done(move))
    record(0)
    return snapshots


def load(*snapshots):
    points = [RestoredState(f"file{at}", f"c{at}", 9, 1, StateMachine()) for at in range(len(snapshots))]
    for point, chunks in zip(points, snapshots, strict=True):
        point.machine.load(chunks)
    return points, [candidate(point.source, point.cluster_id, 9, 1, point.machine) for point in points]


@pytest.mark.parametrize(("source", "target"), list(product(range(4), range(3))))
def test_a_key_is_restored_once_in_its_newest_state_or_the_backup_is_refused(history, source, target):
    points, candidates = load(history[0][source], history[1][target])
    if (source, target) in {(2, 0), (3, 0), (3, 1)}:
        with pytest.raises(OwnershipError, match=f"no source holds the slots {SLOT}:"):
            assemble(candidates)
        assert assemble(candidates, accept_lost=True)[1] == [SLOT]
        return
    manifest, _ = assemble(candidates)
    shards = ShardMachine(0), ShardMachine(1)
    for shard, point, part in zip(shards, points, manifest.shards, strict=True):
        settle(point, manifest, part, new_directory(manifest, LAYOUT, "new"))
        shard.machine = point.machine
        shard.restart()
        assert not shard.machine.shards.rebalancing
    assert {shard.run("GET a")[0] for shard in shards} == {b"new" if target == 2 else b"old", "WRONGSHARD"}
    assert sum(shard.read("DBSIZE") for shard in shards) == 2


def test_sources_and_layouts_that_do_not_fit_are_refused(history):
    with pytest.raises(OwnershipError, match="shard 1 has no source"):
        assemble(load(history[0][3])[1])
    with pytest.raises(RaftKVError, match="one source is needed for each shard"):
        assemble(load(history[0][0], history[0][1])[1])
    manifest, _ = assemble(load(history[0][3], history[1][2])[1])
    with pytest.raises(RaftKVError, match=r"each of its shards \(0, 1\)"):
        new_directory(manifest, {0: LAYOUT[0]}, "new")
    with pytest.raises(RaftKVError, match="unique"):
        new_directory(manifest, {0: LAYOUT[0], 1: LAYOUT[0]}, "new")


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [(b'"format": 1', b'"format": 5', "upgrade"), (b"16383", b"16382", "one owner"), (b"{", b"\xff", "damaged")],
)
def test_a_damaged_manifest_without_a_checksum_is_refused(history, tmp_path, old, new, reason):
    manifest, _ = assemble(load(history[0][3], history[1][2])[1])
    (tmp_path / "m").write_bytes(encode_manifest(Manifest(1, manifest.shards)).replace(old, new))
    with pytest.raises(RaftKVError, match=reason):
        read_manifest(tmp_path / "m")


def test_every_changed_byte_of_a_manifest_is_detected(history, tmp_path):
    data = encode_manifest(assemble(load(history[0][3], history[1][2])[1])[0])
    for at, mask in product(range(len(data)), (1, 2)):
        (tmp_path / "m").write_bytes(data[:at] + bytes([data[at] ^ mask]) + data[at + 1 :])
        with pytest.raises(RaftKVError, match="damaged"):
            read_manifest(tmp_path / "m")


@pytest.mark.parametrize(("target", "expected"), [(0, b"old"), (2, b"new")])
def test_an_older_source_supplies_only_the_slots_without_a_newer_copy(history, monkeypatch, tmp_path, target, expected):
    points = {}
    for name, chunks in {"survivor": history[0][3], "lost": history[1][target], "backup": history[0][0]}.items():
        shard = ShardMachine(0)
        shard.machine.load(chunks)
        if name == "survivor":
            shard.run("SET b later")
        points[name] = RestoredState(name, "c", shard.machine.index, 1, shard.machine)
    monkeypatch.setattr(restore_shard, "load_point", lambda path, _files, **_: points[path.rpartition("/")[2]])
    made, lost = assemble([candidate(name, "c", item.index, 1, item.machine) for name, item in points.items()])
    (tmp_path / "m").write_bytes(encode_manifest(made))
    manifest, found = read_manifest(tmp_path / "m"), []
    assert (manifest, manifest.format, lost) == (made, 3, [])
    for part in manifest.shards:
        point = load_part(tmp_path, part)
        settle(point, manifest, part, new_directory(manifest, LAYOUT, "new"))
        shard.machine = point.machine
        shard.restart()
        found += [reply for reply in shard.run("GET a", "GET b") if reply != "WRONGSHARD"]
        state, point.eventual = point.machine.shards, Store(bytes(6), int)
        state.directory = replace(state.directory, eventual=(1,), spread=(1,))
        assert ("without their eventual keys" in settle_eventual(point)) == any(item.slots for item in part.older)
    assert sorted(found) == [b"later", expected]
