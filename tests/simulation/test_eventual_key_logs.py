"""Snapshots and full syncs go on while keys are quarantined, and lose none of their writes."""

import json
from pathlib import Path

import pytest

from chaos.disk import Disk
from chaos.matrix.eventual import SETTINGS, InlineWriter
from chaos.sim.variants.eventual import DATABASE, KEYS, EventualSimulation, Node, WallClock, command
from persistence.errors import CorruptionError
from raftkv.eventual import key_logs
from raftkv.eventual.chunks import KeyLog, StripeTransfer
from raftkv.eventual.disk_format import CHUNKED_SNAPSHOTS, load, replay, snapshot_records
from raftkv.eventual.operations import decode_operation
from raftkv.eventual.replication import STRIPE_RETRY_S, EventualReplicator
from raftkv.eventual.stripes import stripe_of
from raftkv.offline.eventual import LOG, TERM
from raftkv.server.eventual import open_storage
from tests.repetition import in_soak, scaled
from tests.simulation.test_eventual_chunks import step_until
from tests.simulation.test_eventual_failures import (
    InjectedError,
    assert_healthy,
    poisoned_world,
    replayed,
    reports,  # noqa: F401 -- a fixture
)

pytestmark = pytest.mark.usefixtures("reports")


class Saved:
    """The files of a simulated member."""

    def __init__(self, member):
        self.member, self.disk = member, Disk()
        self.disk.make_dir("data")
        self.storage = open_storage(SETTINGS, "data", int, files=self.disk, make_writer=InlineWriter)
        self.storage.store, member.exchange.history = member.store, self.history

    def history(self):
        self.append()
        return self.storage.history([])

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


def test_a_long_log_is_written_in_pieces(monkeypatch):
    monkeypatch.setattr(key_logs, "CHUNK_BYTES", 500)
    with monkeypatch.context() as patch:
        world = poisoned_world(patch)
        saved = Saved(world.members["n1"])
        saved.member.run("SET", "{k}n", 0)
        saved.member.store.quarantine(DATABASE, b"{k}n", InjectedError())
        for _ in range(2):
            for _ in range(50):
                world.members["n2"].run("INCR", "{k}n")
                world.step()
            world.step()
            assert saved.snapshot()
    snapshots = saved.storage.snapshots
    records = snapshot_records(saved.member.store, snapshots.read(snapshots.newest()))
    assert 500 <= max(sum(map(len, item.records)) for item in records if isinstance(item, KeyLog)) < 1000
    assert saved.loaded().run("MGET", "k", "{k}n") == [b"poison", b"100"]


def cut_off_with_a_quarantined_key():
    world = EventualSimulation(1, nodes=2, drain_threshold=1)
    saved, (one, two) = Saved(world.members["n1"]), world.members.values()
    one.run("SADD", "k", "old", "removed")
    world.settle(0.2)
    world.sever("n1", "n2")
    one.transaction([("SREM", "k", "removed"), ("SET", "{k}a", "new"), ("SET", "elsewhere", "new")])
    two.run("SADD", "k", "two")
    one.store.quarantine(DATABASE, b"k", InjectedError())
    return world, saved, two


def test_a_full_sync_brings_the_stripe_of_a_quarantined_key_and_so_lets_the_peer_restore_it():
    world, saved, two = cut_off_with_a_quarantined_key()
    assert saved.snapshot()
    world.settle(3)
    assert_healthy(world)
    assert (two.run("GET", "{k}a"), sorted(two.run("SMEMBERS", "k"))) == (b"new", [b"old", b"two"])


def test_a_history_that_cannot_be_read_holds_up_only_its_stripe():
    world, saved, two = cut_off_with_a_quarantined_key()
    replaced = saved.history()
    assert saved.snapshot()
    saved.member.exchange.history = lambda: replaced
    world.settle(1)
    assert two.run("MGET", "{k}a", "elsewhere") == [None, b"new"]
    saved.member.exchange.history = saved.history
    world.step(STRIPE_RETRY_S)
    world.settle(1)
    assert two.run("GET", "{k}a") == b"new"


def test_a_stripe_whose_transfer_fails_waits_and_lets_the_others_pass(monkeypatch, reports):  # noqa: F811 -- a fixture
    world = EventualSimulation(1, nodes=2, drain_threshold=1)
    one, two = world.members.values()
    world.settle(0.2)
    world.sever("n1", "n2")
    one.run("MSET", "a", 1, "b", 1, "c", 1)
    failed, following = [], StripeTransfer.next

    def fail_in_first_stripe(transfer):
        if transfer.stripe in (failed or [transfer.stripe]):
            failed.append(transfer.stripe)
            raise InjectedError
        return following(transfer)

    with monkeypatch.context() as patch:
        patch.setattr(StripeTransfer, "next", fail_in_first_stripe)
        world.settle(1)
    assert len(failed) == len(reports) == 1
    assert two.run("MGET", *"abc") == [None if stripe_of(key.encode()) in failed else b"1" for key in "abc"]
    world.step(STRIPE_RETRY_S)
    world.settle(1)
    assert two.run("EXISTS", *"abc") == 3


@pytest.mark.parametrize("is_quarantined", [False, True])
def test_a_key_that_is_deleted_while_its_log_arrives_loses_no_later_write(monkeypatch, is_quarantined):
    monkeypatch.setattr(key_logs, "CHUNK_BYTES", 1)
    world, _, two = cut_off_with_a_quarantined_key()
    two.store.report = lambda *_: None
    if is_quarantined:
        two.store.quarantine(DATABASE, b"k", InjectedError())
    world.heal("n1", "n2")
    step_until(world, lambda: any(chunk.logs for chunks in two.store.staged.values() for chunk in chunks))
    assert two.run("DEL", "k") == 1
    two.run("SADD", "k", "again")
    world.settle(3)
    assert_healthy(world)
    assert [*two.run("SMEMBERS", "k")] == [b"again"]
    assert [[*replayed(member).run("SMEMBERS", "k")] for member in world.members.values()] == [[b"again"]] * 2


def test_a_new_member_gets_the_other_keys_if_no_node_can_merge_one(monkeypatch):
    with monkeypatch.context() as patch:
        world = poisoned_world(patch)
        world.limits.drain_threshold = 1
        world.replace("n3")
        *_, saved = map(Saved, world.members.values())
        world.settle(1)
        assert saved.member.run("GET", "{k}other") == b"kept"
        assert "quarantined" in str(saved.member.run("GET", "k"))
        assert saved.member.exchange.is_caught_up_with("n1", world.wall.ms - 500)
        assert saved.snapshot()
    assert saved.loaded().digests() == replayed(saved.member).digests() == replayed(world.members["n1"]).digests()


@pytest.mark.parametrize("seeds", [range(6), in_soak(range(6, 6 + scaled(60)))], ids=str)
def test_members_that_all_have_quarantined_keys_lose_no_write(monkeypatch, seeds):
    operations, publish = [], EventualReplicator.publish
    monkeypatch.setattr(EventualReplicator, "publish", lambda own, new: (operations.extend(new), publish(own, new)))
    monkeypatch.setattr(key_logs, "CHUNK_BYTES", 300)
    monkeypatch.setattr(key_logs, "PAUSE_AFTER", 100)
    for seed in seeds:
        operations.clear()
        world = EventualSimulation(seed, drain_threshold=3, drain_delay_s=0.01)
        files, random = [*map(Saved, world.members.values())], world.random
        for _ in range(300):
            saved, key = random.choice(files), random.choice(KEYS)
            member, name = saved.member, random.choice((key, f"{{{key}}}n")).encode()
            member.run(*random.choice([("SADD", key, random.randrange(5)), ("SREM", key, random.randrange(5))]))
            member.run("INCR", f"{{{key}}}n")
            if random.random() < 0.1:
                random.choice((world.sever, world.heal))(*random.sample(world.names, 2))
            if random.random() < 0.1 and name not in member.store.views[DATABASE].quarantined:
                member.store.quarantine(DATABASE, name, InjectedError())
            if random.random() < 0.05 and not any(peer.transfer for peer in member.exchange.peers.values()):
                saved.snapshot()
            world.step()
        world.settle(3)
        model = Node(world.wall)
        for _, _, raw in sorted(operations, key=lambda item: item[1]):
            model.store.receive(decode_operation(raw))
        for saved in files:
            held = saved.member.store.views[DATABASE].quarantined
            assert saved.member.content() == {key: item for key, item in model.content().items() if key not in held}
            saved.snapshot()
            assert saved.loaded().content() == replayed(saved.member).content() == model.content(), seed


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


def test_the_first_format_of_a_logged_full_sync_is_still_read():
    sample = Path(__file__).parents[1] / "golden" / "eventual-5-key-log-sync.json"
    node = Node(WallClock())
    for entry in json.loads(sample.read_text())["entries"]:
        replay(node.store, bytes.fromhex(entry))
    assert (node.run("GET", "{k}a"), sorted(node.run("SMEMBERS", "k"))) == (b"new", [b"old", b"two"])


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
