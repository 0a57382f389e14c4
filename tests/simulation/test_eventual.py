"""Eventual databases converge and lose nothing under link failures and node crashes."""

from __future__ import annotations

import pytest

from chaos.sim.eventual import DATABASE, EventualWorld, Member, Node, command
from chaos.sim.plan import EVENTUAL, Plan
from chaos.sim.search import run
from raftkv.errors import ProtocolError
from raftkv.eventual.exchange import Exchange
from raftkv.eventual.messages import Message
from raftkv.eventual.operations import encode
from raftkv.eventual.saved import dump, load
from raftkv.eventual.stamps import ms_of

NAMES = ("n1", "n2", "n3")


def disturb(world, crashes):
    a, b = world.random.sample(NAMES, 2)
    chance = world.random.random()
    if chance < 0.02:
        world.sever(a, b)
    elif chance < 0.04:
        world.heal(a, b)
    elif crashes and chance < 0.045:
        world.crash(a)


@pytest.mark.parametrize("profile", ["partitions", "crashes", "clocks", "storm"])
def test_simulator_profiles_find_no_violation(profile):
    for seed in (1, 2, 5):
        result = run(Plan(seed, profile, engine=EVENTUAL))
        assert not result.violation, result.violation
        assert result.faults
    assert run(Plan(seed, profile, engine=EVENTUAL)).trace_hash == result.trace_hash


@pytest.mark.soak
@pytest.mark.parametrize(
    "profile", ["calm", "partitions", "asymmetric", "crashes", "blackout", "churn", "clocks", "storm", "expiry"]
)
@pytest.mark.parametrize("nodes", [3, 5])
def test_simulator_profiles_find_no_violation_in_a_soak(profile, nodes):
    found = [run(Plan(seed, profile, nodes, engine=EVENTUAL)) for seed in range(1, 200)]
    assert [one.violation for one in found if one.violation] == []


@pytest.mark.parametrize("threshold", [3, 10_000], ids=["whole-shards", "operations"])
@pytest.mark.parametrize("seed", range(12))
def test_replicas_converge(seed, threshold):
    world = EventualWorld(seed, drain_threshold=threshold, drain_batch=2, drain_delay_s=0.01)
    for _ in range(600):
        if world.random.random() < 0.7:
            one = command(world.random)
            if one != ("FLUSHDB",) or world.random.random() < 0.1:
                world.members[world.random.choice(NAMES)].run(*one)
        disturb(world, crashes=True)
        world.step()
    world.settle()
    contents = [one.content() for one in world.members.values()]
    assert contents[0] == contents[1] == contents[2]
    assert not any(one.exchange.counters.repaired for one in world.members.values())
    assert not any(one.store.graves for one in world.members.values())
    for member in world.members.values():
        assert all(peer.at == member.exchange.feed.head for peer in member.exchange.peers.values())
        copy = Node(world.wall)
        load(copy.store, dump(member.store))
        assert copy.content() == contents[0]
        assert copy.digests() == member.digests()


@pytest.mark.parametrize("threshold", [3, 10_000], ids=["whole-shards", "operations"])
@pytest.mark.parametrize("seed", range(6))
def test_counters_equal_the_sum_of_all_increments(seed, threshold):
    world = EventualWorld(100 + seed, drain_threshold=threshold, drain_batch=2, drain_delay_s=0.01)
    counted = dict.fromkeys("abc", 0)
    added = set()
    for number in range(500):
        member = world.members[world.random.choice(NAMES)]
        key, amount = world.random.choice("abc"), world.random.randint(-5, 9)
        member.run("INCRBY", key, amount)
        member.run("HINCRBY", "hash", key, amount)
        member.run("SADD", "set", number)
        added.add(str(number).encode())
        counted[key] += amount
        disturb(world, crashes=False)
        world.step()
    world.settle()
    for member in world.members.values():
        assert {key: int(member.run("GET", key) or 0) for key in "abc"} == counted
        assert {key: int(member.run("HGET", "hash", key) or 0) for key in "abc"} == counted
        assert set(member.run("SMEMBERS", "set")) == added


def test_writes_from_a_clock_far_ahead_are_deferred_until_their_time():
    world = EventualWorld(1, skew_ms=1000)
    world.members["n1"].skew_ms = 3000
    world.members["n1"].run("SET", "k", "from the future")
    world.members["n2"].run("SET", "k", "now")
    for _ in range(100):
        world.step()
    assert world.members["n2"].run("GET", "k") == b"now"
    assert world.members["n2"].exchange.counters.ahead
    world.members["n1"].skew_ms = 0
    world.settle(4)
    assert {one.run("GET", "k") for one in world.members.values()} == {b"from the future"}


def test_expired_key_is_kept_until_all_members_could_have_extended_it():
    world = EventualWorld(2)
    world.members["n1"].run("SET", "k", "v", "PX", 500)
    world.settle(0.1)
    world.sever("n1", "n3")
    world.sever("n2", "n3")
    world.members["n3"].run("PERSIST", "k")
    for _ in range(400):
        world.step()
    assert world.members["n1"].run("GET", "k") is None
    world.settle(1)
    assert {one.run("GET", "k") for one in world.members.values()} == {b"v"}
    assert ms_of(world.members["n1"].store.clock.next()) < world.wall.ms + 1000
    assert world.members["n1"].store.views[DATABASE].size == 1


@pytest.mark.parametrize("bad", [Message(1, 0, {256: []}), Message(1, 0, {-1: []}), Message(2, 0, shards={999: []}), Message(2, 0, ask=[256]), Message(2, 0, wants=[-1])])  # fmt: skip
def test_invalid_shard_number_is_refused(bad):
    world = EventualWorld(6)
    with pytest.raises(ProtocolError, match="cannot be read"):
        world.members["n1"].exchange.receive("n2", encode(bad), 0.0)


# ------------------------------------------------------------------ edge cases, and the bugs that they detect
def a_node_that_is_behind_appends():
    world = EventualWorld(3, skew_ms=60_000)
    world.members["n2"].skew_ms = -30_000
    world.members["n1"].run("RPUSH", "l", "a")
    world.settle(0.2)
    world.members["n2"].run("RPUSH", "l", "b")
    world.settle(0.2)
    assert world.members["n1"].run("LRANGE", "l", 0, -1) == [b"a", b"b"]


def a_node_forgets_what_it_wrote_and_its_clock_goes_back():
    world = EventualWorld(4)
    world.members["n1"].run("SET", "{k}", "first")
    world.settle(0.2)
    for other in ("n2", "n3"):
        world.sever("n1", other)
    world.members["n1"] = Member(world, "n1")
    world.wall.ms -= 20_000
    world.members["n1"].run("SET", "{k}2", "second")
    world.settle(1)
    assert [one.run("MGET", "{k}", "{k}2") for one in world.members.values()] == [[b"first", b"second"]] * 3


def a_counter_is_deleted_while_somebody_counts():
    world = EventualWorld(5)
    world.members["n3"].run("INCRBY", "k", 5)
    world.settle(0.2)
    for other in ("n1", "n2"):
        world.sever("n3", other)
    world.members["n1"].run("DEL", "k")
    world.members["n3"].run("INCRBY", "k", 2)
    for _ in range(400):
        world.step()
    world.settle(2)
    assert [one.run("GET", "k") for one in world.members.values()] == [b"2"] * 3


def links_break_and_nodes_die():
    for seed in range(12):
        test_all_come_to_the_same(seed, 3)
        test_all_come_to_the_same(seed, 10_000)


def a_clock_follows_nobody(monkeypatch):
    monkeypatch.setattr("raftkv.eventual.stamps.HybridClock.meet", lambda self, stamp: None)


def a_life_goes_on_as_the_same_replica(monkeypatch):
    monkeypatch.setattr(Node, "next_life", lambda self: 1)


def a_sum_is_forgotten_before_all_have_heard(monkeypatch):
    forget = Exchange.forget

    def early(self, now):
        self.store.collect(self.store.next_generation(), 1000)
        forget(self, now)

    monkeypatch.setattr(Exchange, "forget", early)


def a_removal_is_taken_for_something_new(monkeypatch):
    monkeypatch.setattr("raftkv.eventual.cells.covers", lambda _vector, _stamp: False)


def operations_come_before_what_they_take_the_place_of(monkeypatch):
    monkeypatch.setattr("raftkv.eventual.operations.Operation.needs", lambda self, vector: None)
    missing = Exchange._missing

    def backwards(self, peer, most):
        found, at = missing(self, peer, most)
        return found[::-1], at

    monkeypatch.setattr(Exchange, "_missing", backwards)


CASES = [
    (a_node_that_is_behind_appends, a_clock_follows_nobody),
    (a_node_forgets_what_it_wrote_and_its_clock_goes_back, a_life_goes_on_as_the_same_replica),
    (a_counter_is_deleted_while_somebody_counts, a_sum_is_forgotten_before_all_have_heard),
    (links_break_and_nodes_die, a_removal_is_taken_for_something_new),
    (links_break_and_nodes_die, operations_come_before_what_they_take_the_place_of),
]


@pytest.mark.parametrize("case", [case for case, _ in CASES[:3]])
def test_edge_case(case):
    case()


@pytest.mark.parametrize(("case", "bug"), CASES)
def test_injected_bug_is_detected(case, bug, monkeypatch):
    bug(monkeypatch)
    with pytest.raises(Exception):  # noqa: B017 -- the bug may show as any exception
        case()


@pytest.mark.parametrize("seed", range(8))
def test_operations_refused_for_clock_skew_are_not_lost(seed):
    """Clocks jump beyond the tolerated skew and back while operations are in flight."""
    world = EventualWorld(seed, latency_s=0.02)
    for number in range(600):
        if world.random.random() < 0.05:
            world.members[world.random.choice(NAMES)].skew_ms = world.random.choice((-70_000, 0, 0, 70_000))
        world.members[world.random.choice(NAMES)].run("SADD", f"s{number % 5}", number)
        world.step()
    for member in world.members.values():
        member.skew_ms = 0
    world.wall.ms += 200_000
    world.settle()
    for member in world.members.values():
        assert sum(member.run("SCARD", f"s{place}") for place in range(5)) == 600
