"""Eventual databases converge and lose nothing under link failures and node crashes."""

from __future__ import annotations

import pytest

from chaos.sim.explore.plan import EVENTUAL, Plan
from chaos.sim.explore.search import run
from chaos.sim.variants.eventual import DATABASE, EventualSimulation, Member, Node, command
from raftkv.errors import ProtocolError
from raftkv.eventual import packing
from raftkv.eventual.disk_format import dump, load
from raftkv.eventual.messages import Message
from raftkv.eventual.operations import encode
from raftkv.eventual.replication import EventualReplicator
from raftkv.eventual.timestamps import ms_of
from raftkv.eventual.view import EventualDatabase
from tests.repetition import in_soak, scaled, soak_after

NAMES = ("n1", "n2", "n3")
CONVERGENCE_SEEDS = (2, 3)
"""The seeds that CI runs. They must be enough to detect the injected bugs."""


def inject_fault(world, crashes):
    a, b = world.random.sample(NAMES, 2)
    chance = world.random.random()
    if chance < 0.02:
        world.sever(a, b)
    elif chance < 0.04:
        world.heal(a, b)
    elif crashes and chance < 0.045:
        world.crash(a)


@pytest.mark.parametrize("seed", soak_after(1, [5, 1, 2]))
@pytest.mark.parametrize("profile", ["partitions", "crashes", "clocks", "storm"])
def test_simulator_profiles_find_no_violation(profile, seed):
    result = run(Plan(seed, profile, engine=EVENTUAL))
    assert not result.violation, result.violation
    assert result.faults


def test_members_that_have_all_abandoned_each_other_converge():
    result = run(Plan(1, "churn", engine=EVENTUAL))
    assert not result.violation, result.violation
    assert sum("has abandoned" in note for note in result.notes) == result.nodes * (result.nodes - 1)


@pytest.mark.parametrize("profile", ["storm", *map(in_soak, ["partitions", "crashes", "clocks"])])
def test_the_same_seed_gives_the_same_trace(profile):
    plan = Plan(5, profile, engine=EVENTUAL)
    assert run(plan).trace_hash == run(plan).trace_hash


@pytest.mark.soak
@pytest.mark.parametrize(
    "profile", ["calm", "partitions", "asymmetric", "crashes", "blackout", "churn", "clocks", "storm", "expiry"]
)
@pytest.mark.parametrize("nodes", [3, 5])
def test_simulator_profiles_find_no_violation_in_a_soak(profile, nodes):
    found = [run(Plan(seed, profile, nodes, engine=EVENTUAL)) for seed in range(1, 1 + scaled(4))]
    assert [result.violation for result in found if result.violation] == []


@pytest.mark.parametrize("threshold", [3, 10_000], ids=["whole-stripes", "operations"])
@pytest.mark.parametrize("seed", [seed if seed in CONVERGENCE_SEEDS else in_soak(seed) for seed in range(12)])
def test_replicas_converge(seed, threshold):
    world = EventualSimulation(seed, drain_threshold=threshold, drain_batch=2, drain_delay_s=0.01)
    for _ in range(600):
        if world.random.random() < 0.7:
            one = command(world.random)
            if one != ("FLUSHDB",) or world.random.random() < 0.1:
                world.members[world.random.choice(NAMES)].run(*one)
        inject_fault(world, crashes=True)
        world.step()
    world.settle()
    contents = [member.content() for member in world.members.values()]
    assert contents[0] == contents[1] == contents[2]
    assert not any(member.exchange.counters.repaired for member in world.members.values())
    assert not any(member.store.tombstones for member in world.members.values())
    for member in world.members.values():
        assert all(peer.next_position == member.exchange.backlog.head for peer in member.exchange.peers.values())
        copy = Node(world.wall)
        load(copy.store, dump(member.store))
        assert copy.content() == contents[0]
        assert copy.digests() == member.digests()


@pytest.mark.parametrize("threshold", [3, 10_000], ids=["whole-stripes", "operations"])
@pytest.mark.parametrize("seed", soak_after(1, range(6)))
def test_counters_equal_the_sum_of_all_increments(seed, threshold):
    world = EventualSimulation(100 + seed, drain_threshold=threshold, drain_batch=2, drain_delay_s=0.01)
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
        inject_fault(world, crashes=False)
        world.step()
    world.settle()
    for member in world.members.values():
        assert {key: int(member.run("GET", key) or 0) for key in "abc"} == counted
        assert {key: int(member.run("HGET", "hash", key) or 0) for key in "abc"} == counted
        assert set(member.run("SMEMBERS", "set")) == added


def test_writes_from_a_clock_far_ahead_are_deferred_until_their_time():
    world = EventualSimulation(1, skew_ms=1000)
    world.members["n1"].skew_ms = 3000
    world.members["n1"].run("SET", "k", "from the future")
    world.members["n2"].run("SET", "k", "now")
    for _ in range(100):
        world.step()
    assert world.members["n2"].run("GET", "k") == b"now"
    assert world.members["n2"].exchange.counters.ahead
    world.members["n1"].skew_ms = 0
    world.settle(4)
    assert {member.run("GET", "k") for member in world.members.values()} == {b"from the future"}


def test_expired_key_is_kept_until_all_members_could_have_extended_it():
    world = EventualSimulation(2)
    world.members["n1"].run("SET", "k", "v", "PX", 500)
    world.settle(0.1)
    world.sever("n1", "n3")
    world.sever("n2", "n3")
    world.members["n3"].run("PERSIST", "k")
    for _ in range(400):
        world.step()
    assert world.members["n1"].run("GET", "k") is None
    world.settle(1)
    assert {member.run("GET", "k") for member in world.members.values()} == {b"v"}
    assert ms_of(world.members["n1"].store.clock.next()) < world.wall.ms + 1000
    assert world.members["n1"].store.views[DATABASE].size == 1


@pytest.mark.parametrize(
    "bad",
    [
        Message(1, 0, {256: []}),
        Message(1, 0, {-1: []}),
        Message(2, 0, stripes={999: []}),
        Message(2, 0, wanted_vectors=[256]),
        Message(2, 0, wanted_stripes=[-1]),
    ],
)
def test_invalid_stripe_number_is_refused(bad):
    world = EventualSimulation(6)
    with pytest.raises(ProtocolError, match="cannot be read"):
        world.members["n1"].exchange.receive("n2", encode(bad), 0.0)


# ------------------------------------------------------------------ edge cases, and the bugs that they detect
def lagging_clock_appends():
    world = EventualSimulation(3, skew_ms=60_000)
    world.members["n2"].skew_ms = -30_000
    world.members["n1"].run("RPUSH", "l", "a")
    world.settle(0.2)
    world.members["n2"].run("RPUSH", "l", "b")
    world.settle(0.2)
    assert world.members["n1"].run("LRANGE", "l", 0, -1) == [b"a", b"b"]


def node_loses_its_log_and_its_clock_goes_back():
    world = EventualSimulation(4)
    world.members["n1"].run("SET", "{k}", "first")
    world.settle(0.2)
    for other in ("n2", "n3"):
        world.sever("n1", other)
    world.members["n1"] = Member(world, "n1")
    world.wall.ms -= 20_000
    world.members["n1"].run("SET", "{k}2", "second")
    world.settle(1)
    assert [member.run("MGET", "{k}", "{k}2") for member in world.members.values()] == [[b"first", b"second"]] * 3


def counter_is_deleted_during_an_increment():
    world = EventualSimulation(5)
    world.members["n3"].run("INCRBY", "k", 5)
    world.settle(0.2)
    for other in ("n1", "n2"):
        world.sever("n3", other)
    world.members["n1"].run("DEL", "k")
    world.members["n3"].run("INCRBY", "k", 2)
    for _ in range(400):
        world.step()
    world.settle(2)
    assert [member.run("GET", "k") for member in world.members.values()] == [b"2"] * 3


def links_break_and_nodes_die():
    for seed in CONVERGENCE_SEEDS:
        test_replicas_converge(seed, 3)
        test_replicas_converge(seed, 10_000)


def clock_ignores_remote_timestamps(monkeypatch):
    monkeypatch.setattr("raftkv.eventual.timestamps.HybridClock.observe", lambda self, stamp: None)


def restart_reuses_the_replica_id(monkeypatch):
    monkeypatch.setattr(Node, "next_incarnation", lambda self: 1)


def tombstone_is_collected_too_early(monkeypatch):
    forget = EventualReplicator.collect_garbage

    def early(self, now):
        self.store.collect(self.store.next_generation(), 1000)
        forget(self, now)

    monkeypatch.setattr(EventualReplicator, "collect_garbage", early)


def merge_resurrects_removed_writes(monkeypatch):
    monkeypatch.setattr("raftkv.eventual.cells.covers", lambda _vector, _stamp: False)


def causal_order_is_violated(monkeypatch):
    monkeypatch.setattr("raftkv.eventual.operations.Operation.missing_dependency", lambda self, vector: None)
    missing = EventualReplicator._missing

    def backwards(self, peer, most):
        found, at = missing(self, peer, most)
        return found[::-1], at

    monkeypatch.setattr(EventualReplicator, "_missing", backwards)


def an_edit_leaves_the_key_packed(monkeypatch):
    monkeypatch.delattr(EventualDatabase, "get")


def unpacking_mixes_up_the_timestamps(monkeypatch):
    read = packing._metadata

    def backwards(packed, length):
        metadata = read(packed, length)
        metadata.stamps.reverse()
        return metadata

    monkeypatch.setattr(packing, "_metadata", backwards)


CASES = [
    (lagging_clock_appends, clock_ignores_remote_timestamps),
    (node_loses_its_log_and_its_clock_goes_back, restart_reuses_the_replica_id),
    (counter_is_deleted_during_an_increment, tombstone_is_collected_too_early),
    (links_break_and_nodes_die, merge_resurrects_removed_writes),
    (links_break_and_nodes_die, causal_order_is_violated),
    (links_break_and_nodes_die, an_edit_leaves_the_key_packed),
    (links_break_and_nodes_die, unpacking_mixes_up_the_timestamps),
]


@pytest.mark.parametrize("case", [case for case, _ in CASES[:3]])
def test_edge_case(case):
    case()


@pytest.mark.parametrize(("case", "bug"), CASES)
def test_injected_bug_is_detected(case, bug, monkeypatch):
    bug(monkeypatch)
    with pytest.raises(Exception):  # noqa: B017 -- the bug may show as any exception
        case()


@pytest.mark.parametrize("seed", soak_after(2, range(8)))
def test_operations_refused_for_clock_skew_are_not_lost(seed):
    """Clocks jump beyond the tolerated skew and back while operations are in flight."""
    world = EventualSimulation(seed, latency_s=0.02)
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
