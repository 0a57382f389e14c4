"""Snapshots go on while keys are quarantined, and a restart from one equals a replay of the whole log."""

import json
from pathlib import Path

import pytest

from chaos.disk import Disk
from chaos.matrix.eventual import SETTINGS, InlineWriter
from chaos.sim.variants.eventual import DATABASE, KEYS, EventualSimulation, Node, WallClock, command
from persistence.errors import CorruptionError
from raftkv.eventual.disk_format import CHUNKED_SNAPSHOTS, load
from raftkv.eventual.operations import decode_operation
from raftkv.offline.eventual import LOG, TERM
from raftkv.server.eventual import open_storage
from tests.repetition import in_soak, scaled
from tests.simulation.test_eventual_failures import InjectedError, poisoned_world, replayed, reports  # noqa: F401 -- a fixture

pytestmark = pytest.mark.usefixtures("reports")


class Saved:
    """The files of a simulated member."""

    def __init__(self, member):
        self.member, self.disk = member, Disk()
        self.disk.make_dir("data")
        self.storage = open_storage(SETTINGS, "data", int, files=self.disk, make_writer=InlineWriter)
        self.storage.store = member.store

    def append(self):
        log = self.storage.log
        for entry in self.member.entries[log.last_index :]:
            log.append(log.last_index + 1, TERM, entry)

    def snapshot(self):
        """Return whether a snapshot was written and the log compacted."""
        self.append()
        return self.storage.maintain(0) or self.storage.maintain(0)

    def loaded(self):
        node, snapshots = Node(self.member.wall), self.storage.snapshots
        load(node.store, snapshots.read(snapshots.newest()))
        return node


def test_the_quarantine_outlasts_a_restart_and_a_fixed_release_has_every_write(monkeypatch):
    with monkeypatch.context() as patch:
        saved = Saved(poisoned_world(patch).members["n1"])
        for value in range(3):
            saved.member.run("SET", "{k}other", value)
            assert saved.snapshot()
        assert saved.storage.log.first_index == saved.storage.log.last_index
        broken = saved.loaded()
        assert "quarantined" in str(broken.run("GET", "k"))
    fixed = saved.loaded()
    assert fixed.run("MGET", "k", "{k}other") == [b"poison", b"2"]
    assert fixed.digests() == replayed(saved.member).digests()
    fixed.store.receive(decode_operation(broken.store.purge(DATABASE, b"k")[2]))
    assert fixed.run("GET", "k") is None, "the delete cancels the increment too"


def test_snapshots_pause_while_an_older_release_must_read_them(monkeypatch):
    saved = Saved(poisoned_world(monkeypatch).members["n1"])
    saved.member.store.format = CHUNKED_SNAPSHOTS - 1
    assert not saved.snapshot()


def test_no_snapshot_is_made_from_a_log_that_has_lost_entries(monkeypatch):
    saved = Saved(poisoned_world(monkeypatch).members["n1"])
    saved.append()
    saved.storage.log.sync()
    for name in saved.disk.listdir(f"data/{LOG}"):
        saved.disk.unlink(f"data/{LOG}/{name}")
    with pytest.raises(CorruptionError, match="entry 1 cannot be read"):
        saved.snapshot()


def test_the_first_format_is_still_read():
    sample = Path(__file__).parents[1] / "golden" / "eventual-5-key-log.json"
    load((node := Node(WallClock())).store, [bytes.fromhex(json.loads(sample.read_text())["snapshot"])])
    assert node.run("MGET", "k", "{k}other") == [b"poison", b"kept"]


@pytest.mark.parametrize("seeds", [range(6), in_soak(range(6, 6 + scaled(60)))], ids=str)
def test_a_snapshot_equals_the_whole_log_amid_partitions_and_full_syncs(seeds):
    checked = 0
    for seed in seeds:
        form = CHUNKED_SNAPSHOTS - seed % 3 // 2
        world = EventualSimulation(seed, form=form, drain_threshold=(3, 10_000)[seed % 2], drain_delay_s=0.01)
        saved, random = Saved(world.members["n1"]), world.random
        store = saved.member.store
        for step in range(1, 300):
            member, key = world.members[random.choice(world.names)], random.choice(KEYS)
            member.run(*command(random))
            member.run("INCR", neighbor := f"{{{key}}}n")
            if random.random() < 0.1:
                random.choice((world.sever, world.heal))(*random.sample(world.names, 2))
            if step > 20 and random.random() < 0.1:
                store.format = CHUNKED_SNAPSHOTS
                if (name := random.choice((key, neighbor)).encode()) not in store.views[DATABASE].quarantined:
                    store.quarantine(DATABASE, name, InjectedError())
            world.step()
            if step % 20 == 0 and saved.snapshot():
                loaded, expected = saved.loaded(), replayed(saved.member)
                assert (loaded.content(), loaded.digests()) == (expected.content(), expected.digests()), seed
                checked += bool(store.withheld)
    assert checked > 3 * len(seeds)
