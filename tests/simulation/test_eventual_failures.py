"""Unexpected exceptions in eventual databases: the node keeps running, and memory never disagrees with the log."""

from __future__ import annotations

from random import Random

import pytest

import raftkv.eventual.store
from chaos.sim.variants.eventual import DATABASE, EventualSimulation, Node, command
from raftkv.errors import InternalError, InvariantError, UnknownOutcomeError
from raftkv.eventual import contents, disk_format, rows, states
from raftkv.eventual.capture import Capture
from raftkv.eventual.cells import Cell
from raftkv.eventual.disk_format import dump, load, replay
from raftkv.eventual.entries import Entry
from raftkv.eventual.operations import decode_operation
from raftkv.eventual.store import Store
from raftkv.eventual.stripes import stripe_of
from raftkv.eventual.view import EventualDatabase
from raftkv.fast import ZSet
from tests.repetition import in_soak, scaled


class InjectedError(Exception):
    pass


@pytest.fixture
def reports(monkeypatch):
    """Collect the keys that stores report (None for a failure without quarantine). Other exceptions fail the test."""
    found = []

    def report(error, _database, key):
        if not isinstance(error, InjectedError):
            raise error
        found.append(key)

    monkeypatch.setattr("chaos.sim.variants.eventual.Store", lambda replica, wall_ms: Store(replica, wall_ms, report))
    return found


def inject(monkeypatch, owner, name, fails, *, after=False):
    """Make a function raise whenever ``fails`` holds for its arguments, before or after it does its work."""
    original = getattr(owner, name)

    def broken(*arguments, **options):
        if not fails(*arguments):
            return original(*arguments, **options)
        if after:
            original(*arguments, **options)
        raise InjectedError

    monkeypatch.setattr(owner, name, broken)


def poison(monkeypatch):
    """Inject a known class of bug: a value that cannot be read once it is merged with an increment."""
    inject(monkeypatch, contents, "visible_value", lambda cell, _: cell.sums and b"poison" in cell.writes.values())


def replayed(member):
    copy = Node(member.world.wall)
    for entry in member.entries:
        replay(copy.store, entry)
    return copy


def assert_healthy(world):
    members = list(world.members.values())
    for member in members:
        assert not member.store.withheld
        assert member.content() == members[0].content() == replayed(member).content()
        assert member.digests() == members[0].digests()


def poisoned_world(monkeypatch, seed=1):
    poison(monkeypatch)
    world = EventualSimulation(seed)
    world.members["n1"].run("SET", "{k}other", "kept")
    world.members["n1"].run("SET", "k", "poison")
    world.members["n2"].run("INCRBY", "k", 5)
    world.settle(0.2)
    return world


# ------------------------------------------------------------------ commands
def test_a_command_that_fails_before_any_change_was_not_executed(monkeypatch, reports):
    world = EventualSimulation(1)
    inject(monkeypatch, EventualDatabase, "typed", lambda _, key, _kind: key == b"k")
    assert isinstance(world.members["n1"].run("SADD", "k", "x"), InternalError)
    assert reports == [None]
    assert world.members["n1"].entries == []


def test_changes_of_a_failed_command_are_logged_and_replicated(monkeypatch, reports):
    world = EventualSimulation(1)
    node = world.members["n1"]
    node.run("ZADD", "z", 1, "a")
    inject(monkeypatch, contents.CrdtSortedSet, "add", lambda _, member, _score: member == b"bad")
    reply = node.run("ZADD", "z", 2, "b", 3, "bad", 4, "d")
    assert isinstance(reply, UnknownOutcomeError)
    assert "internal error" in str(reply)
    assert reports == [None]
    world.settle(0.2)
    assert_healthy(world)
    assert world.members["n3"].run("ZRANGE", "z", 0, -1) == [b"a", b"b"]


def test_a_container_that_a_command_left_inconsistent_is_rebuilt(monkeypatch, reports):
    world = EventualSimulation(1)
    node = world.members["n1"]
    node.run("ZADD", "z", 1, "a")

    def half_added(self, member, score):
        self._record_touch(member, None)
        ZSet.add(self, member, score)
        self.digest ^= 1  # as if the metadata had been updated halfway
        raise InjectedError

    with monkeypatch.context() as patch:
        patch.setattr(contents.CrdtSortedSet, "add", half_added)
        node.run("ZADD", "z", 2, "b")
    world.settle(0.2)
    assert_healthy(world)
    assert node.run("ZRANGE", "z", 0, -1) == [b"a", b"b"]


def test_a_change_that_cannot_be_logged_is_discarded_and_a_peer_restores_the_key(monkeypatch, reports):
    world = EventualSimulation(1)
    node = world.members["n1"]
    node.run("HSET", "h", "f", "old")
    with monkeypatch.context() as patch:
        inject(patch, raftkv.eventual.store, "encode", lambda _: True)
        node.run("HSET", "h", "f", "new")
    assert (reports, node.store.failed_captures) == ([b"h"], 1)
    assert "internal error" in str(node.run("HGET", "h", "f"))
    world.settle(1)
    assert_healthy(world)
    assert node.run("HGET", "h", "f") == b"old"


# ------------------------------------------------------------------ merges and replay
def test_unmergeable_key_is_reported_and_other_keys_keep_working(monkeypatch, reports):
    world = poisoned_world(monkeypatch)
    assert reports == [b"k"] * 3
    world.members["n3"].run("SET", "{k}later", "too")
    world.settle(3)
    for member in world.members.values():
        for words in (("GET", "k"), ("SET", "k", 1), ("EVAL", "return redis.call('INCR', 'k')", 0)):
            assert "internal error" in str(member.run(*words))
        assert member.run("MGET", "{k}other", "{k}later") == [b"kept", b"too"]
        assert [item.key for item in member.store.conflicts.find(DATABASE) if item.reason == "internal error"] == [b"k"]
        with pytest.raises(InvariantError, match="quarantined"):
            b"".join(dump(member.store))


@pytest.mark.parametrize("words", ["KEYS *", "SCAN 0", "DBSIZE", "SORT list GET *", "RANDOMKEY"])
def test_a_command_that_would_miss_a_quarantined_key_is_refused(monkeypatch, reports, words):
    member = poisoned_world(monkeypatch).members["n1"]
    assert "could be incomplete" in str(member.run(*words.split()))
    member.run("DEL", "k")
    assert not isinstance(member.run(*words.split()), Exception)


@pytest.mark.parametrize("words", [("DEL", "k", "k"), ("UNLINK", "k"), ("FLUSHDB",), ("FLUSHALL",)])
def test_deleting_the_key_on_one_node_ends_the_quarantine_everywhere(monkeypatch, reports, words):
    world = poisoned_world(monkeypatch)
    assert world.members["n3"].run(*words) in (1, "OK")
    world.settle(0.2)
    assert_healthy(world)  # which includes a replay that fails again
    assert world.members["n1"].run("GET", "k") is None
    assert world.members["n2"].run("INCR", "k") == 1
    world.settle(2)
    assert_healthy(world)


def test_a_delete_spares_the_increments_that_it_did_not_see(monkeypatch, reports):
    world = EventualSimulation(1)
    world.members["n2"].run("INCRBY", "k", 5)
    with monkeypatch.context() as patch:
        inject(patch, Entry, "apply", lambda _, _operation, home: home.clock is world.members["n1"].store.clock)
        world.settle(0.1)
    world.members["n1"].run("DEL", "k")
    world.members["n2"].run("INCRBY", "k", 2)
    world.settle(0.3)
    assert_healthy(world)
    assert world.members["n1"].run("GET", "k") == b"2"


def test_a_node_starts_with_a_failing_replay_and_a_fixed_build_has_every_write(monkeypatch, reports):
    with monkeypatch.context() as patch:
        world = poisoned_world(patch)
        world.crash("n1", lost=(0,))
        assert world.members["n1"].run("GET", "{k}other") == b"kept"
        assert "internal error" in str(world.members["n1"].run("GET", "k"))
    world.crash("n1", lost=(0,))
    assert world.members["n1"].run("GET", "k") == b"poison"
    world.settle(3)
    assert_healthy(world)


def test_a_snapshot_with_a_key_that_cannot_be_merged_loads(monkeypatch, reports):
    world = EventualSimulation(1)
    world.members["n1"].run("MSET", "k", "poison", "{k}other", "kept")
    world.members["n2"].run("INCR", "k")
    world.settle(0.2)
    poison(monkeypatch)
    copy = Node(world.wall)
    load(copy.store, dump(world.members["n1"].store))
    assert reports == [b"k"]
    assert copy.content() == {b"{k}other": (("string", b"kept"), None)}


@pytest.mark.parametrize("broken", range(3))
def test_a_key_that_fails_to_load_from_several_rows_can_be_deleted_everywhere(monkeypatch, reports, broken):
    world = EventualSimulation(1, nodes=2)
    one, two = world.members.values()
    for field in range(3):
        one.run("HINCRBY", "k", field, 1)
    one.run("SET", "{k}other", "kept")
    world.settle(0.2)
    monkeypatch.setattr(disk_format, "CELLS", 1)
    copy = Node(world.wall)
    with monkeypatch.context() as patch:
        inject(patch, contents.CrdtHash, "_show", lambda _, field, _value: int(field) == broken)
        load(copy.store, dump(one.store))
    assert reports == [b"k"]
    assert copy.content() == {b"{k}other": (("string", b"kept"), None)}
    with pytest.raises(InvariantError, match="quarantined"):
        list(dump(copy.store))
    two.store.receive(decode_operation(copy.store.purge(DATABASE, b"k")[2]))
    assert two.content() == copy.content()


def test_stripe_with_a_quarantined_key_is_withheld_from_a_full_sync_without_its_log(monkeypatch, reports):
    world = EventualSimulation(1, nodes=2, drain_threshold=1)
    member, two = world.members.values()
    member.run("SET", "k", "old")
    world.settle(0.2)
    world.sever("n1", "n2")
    for key in ("k", "{k}a", "elsewhere"):
        member.run("SET", key, "new")
    with monkeypatch.context() as patch:
        inject(patch, states, "row_of", lambda _number, view, key, _mark: key == b"k")
        assert states.rows_of(member.store, stripe_of(b"k")) is None
        assert None in member.digests()
    written_ms = world.wall.ms
    world.settle(0.2)
    member.run("SET", "{k}b", "new")
    world.settle(2)
    assert two.run("MGET", "k", "{k}a", "{k}b", "elsewhere") == [b"old", None, None, b"new"]
    assert not two.exchange.is_caught_up_with("n1", written_ms)
    assert not member.exchange.count_acknowledged(member.exchange.backlog.head)
    member.run("DEL", "k")
    world.settle(1)
    assert_healthy(world)
    assert two.run("MGET", "k", "{k}a", "{k}b") == [None, b"new", b"new"]


def test_an_exception_while_a_key_expires_costs_only_that_key(monkeypatch, reports):
    world = EventualSimulation(1)
    one = world.members["n1"]
    for key in ("broken", "fine"):
        one.run("SET", key, "v", "PX", 50)
    with monkeypatch.context() as patch:
        inject(
            patch, EventualDatabase, "touch", lambda view, key: view is one.store.views[DATABASE] and key == b"broken"
        )
        world.settle(0.5)
    assert reports == [b"broken"]
    one.run("DEL", "broken")
    world.settle(1)
    assert_healthy(world)
    assert one.content() == {}


# ------------------------------------------------------------------ anywhere
SITES = (
    (contents, "visible_value"),
    (contents.CrdtValue, "put"),
    (Cell, "apply"),
    (Cell, "merge"),
    (Entry, "prune"),
    (rows, "_entry_row"),
    (Entry, "forget_sum"),
    (EventualDatabase, "put"),
    (EventualDatabase, "set"),
    (EventualDatabase, "touch"),
    (Capture, "commit"),
    (contents.CrdtSortedSet, "add"),
    (contents.CrdtSortedSet, "_show"),
    (contents.CrdtList, "append"),
    (contents.CrdtHash, "update"),
)


@pytest.mark.parametrize("seeds", [range(14), in_soak(range(14, 14 + scaled(30)))], ids=str)
def test_exceptions_anywhere_leave_nodes_that_agree_with_their_logs_and_each_other(monkeypatch, reports, seeds):
    for seed in seeds:
        world = EventualSimulation(seed, drain_threshold=(3, 10_000)[seed % 2], drain_delay_s=0.01)
        random = Random(seed)
        with monkeypatch.context() as patch:
            for site in random.sample(SITES, 4):
                inject(patch, *site, lambda *_, dice=random: dice.random() < 0.02, after=random.random() < 0.5)
            for _ in range(150):
                member = world.members[random.choice(world.names)]
                if random.random() < 0.3:
                    member.multi([command(random) for _ in range(3)] + [("MOVE", "a", 0)] * random.randrange(2))
                else:
                    member.run(*command(random))
                if random.random() < 0.1:
                    random.choice((world.sever, world.heal))(*random.sample(world.names, 2))
                world.step()
        while any(member.exchange._applying for member in world.members.values()):
            world.step()  # a full sync is logged before it is merged
        for member in world.members.values():
            held = member.store.views[DATABASE].quarantined
            logged = {key: value for key, value in replayed(member).content().items() if key not in held}
            assert member.content() == logged, f"seed {seed}"
            if held:
                member.run("DEL", *held)
        world.settle(0.5)
        assert_healthy(world)
    assert len(reports) > len(seeds)
