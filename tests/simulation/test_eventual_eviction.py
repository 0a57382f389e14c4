"""``maxmemory`` in eventual databases: simulated members with the production budget and evictor."""

from __future__ import annotations

from random import Random

import pytest

from chaos.sim.variants.eventual import DATABASE, EventualSimulation
from raftkv.config import Settings
from raftkv.config.schema import POLICIES
from raftkv.errors import OutOfMemoryError
from raftkv.eventual.replication import APPLY_BUDGET
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_commands
from raftkv.server.eventual.eviction import KEYS_PER_STEP, SYNC_S, TAKEOVER_S, Evictor
from raftkv.server.memory import MemoryBudget
from tests.repetition import each_once
from tests.simulation.eventual_single_writer import drain
from tests.unit.server.test_eviction_function import KEEP_LOCKS, load
from tests.unit.server.test_memory import Node, commands

LIMIT = 2 << 20
VALUE = b"v" * 4000


class Caches:
    """Simulated members with evictors, which are called at the same points as in the service."""

    def __init__(self, policy="allkeys-lru", nodes=3, **limits):
        self.world = EventualSimulation(1, nodes, **limits)
        self.settings = Settings(maxmemory=str(LIMIT), maxmemory_policy=policy)
        self.budgets, self.evictors, self.machines, self.peak = {}, {}, {}, 0
        self.peak_between_messages = 0
        for name in self.world.names:
            self.attach(name)

    def attach(self, name, machine=None):
        member, machine = self.world.members[name], machine or StateMachine()
        budget = MemoryBudget(self.settings, machine, lambda: member.store.views, 1 << 30, Random(name))
        budget.eventual_evicts = True
        evictor = Evictor(name, budget, member.runner, member.exchange, lambda: self.world.now, lambda: True)
        self.budgets[name], self.evictors[name], self.machines[name] = budget, evictor, machine
        on_received = member.exchange.on_received

        def received():
            on_received()
            self.peak = max(self.peak, budget.used)
            if not member.exchange.is_within_message:
                self.peak_between_messages = max(self.peak_between_messages, budget.used)

        member.exchange.on_received = received
        evictor.step()

    def write(self, name, prefix, count, *options):
        self.evictors[name].before_commands()
        self.world.members[name].transaction([("SET", f"{prefix}:{n}", VALUE, *options) for n in range(count)])
        self.evictors[name].after_commands()

    def wait(self, seconds):
        for _ in range(round(seconds / 0.02)):
            self.world.step(0.02)
            for evictor in self.evictors.values():
                evictor.step()
                evictor.after_commands()

    def converge(self):
        drain(self.world)
        self.wait(1)
        # Which keys a sample holds depends on the hash seed, and with them how long the members need to catch up.
        until = self.world.now + SYNC_S + TAKEOVER_S * len(self.budgets)
        while self.world.now < until and any(budget.eventual_excess for budget in self.budgets.values()):
            self.wait(0.1)
        drain(self.world)
        first, *others = (member.content() for member in self.world.members.values())
        assert all(other == first for other in others)
        assert not any(member.exchange.counters.repaired for member in self.world.members.values())
        return set(first)

    def assert_full(self, limit=LIMIT):
        assert all(0.9 * limit < budget.used <= limit for budget in self.budgets.values())

    @property
    def evicted(self):
        return sum(machine.memory.evicted_keys for machine in self.machines.values())


@pytest.mark.parametrize("policy", [policy for policy in (*POLICIES, "allkeys-learned") if policy != "noeviction"])
def test_three_writers_stay_at_the_limit(policy):
    caches = Caches(policy)
    caches.write("n1", "lasting", 20)
    for turn in range(30):
        for name in caches.world.names:
            caches.write(name, f"{name}:{turn}", 10, "EX", 1000 + turn)
        caches.wait(0.04)
    keys = caches.converge()
    caches.assert_full()
    assert caches.peak < 1.07 * LIMIT
    assert 920 - len(keys) <= caches.evicted < 1.3 * (920 - len(keys))
    assert (sum(key.startswith(b"lasting") for key in keys) == 20) == policy.startswith("volatile")


@pytest.mark.parametrize("first_evicts", [True, False])
def test_a_lowered_limit_is_reached_once_and_not_three_times(first_evicts):
    caches = Caches()
    caches.write("n2", "key", 450)
    caches.converge()
    caches.budgets["n1"].eventual_evicts = first_evicts
    for budget in caches.budgets.values():
        budget.set_peer_limit(LIMIT // 2)
    caches.wait(3)
    caches.assert_full(LIMIT // 2)


def test_members_that_waited_for_each_other_do_not_all_evict_at_once():
    caches = Caches()
    caches.write("n2", "key", 450)
    caches.converge()
    for name, budget in caches.budgets.items():
        caches.write(name, name, 1)
        budget.set_peer_limit(3 * LIMIT // 4)
        caches.evictors[name].step()
    caches.world.now += 3 * TAKEOVER_S
    for name, member in caches.world.members.items():
        caches.evictors[name].step()
        for peer in member.exchange.peers.values():
            peer.passed = member.exchange.backlog.head
        caches.evictors[name].step()
    assert [name for name, machine in caches.machines.items() if machine.memory.evicted_keys] == ["n1"]


def test_remote_writes_applied_in_later_steps_are_not_counted_as_local():
    caches = Caches(nodes=2)
    caches.write("n1", "key", 520)
    caches.converge()
    caches.world.members["n1"].transaction([("SET", n, "v", "EX", 1000) for n in range(3 * APPLY_BUDGET)])
    caches.evictors["n1"].after_commands()
    for _ in range(50):  # as in the service, where received records schedule request processing
        caches.world.step(0.02)
        caches.evictors["n2"].after_commands()
    caches.converge()
    assert caches.machines["n2"].memory.evicted_keys == 0
    caches.assert_full()


def test_a_member_does_not_evict_for_writes_whose_deletes_are_in_the_same_message():
    caches = Caches(nodes=2)
    caches.write("n1", "key", 520)
    caches.converge()
    counters = [b"counter:%d" % n for n in range(1500)]  # several times the slack, applied in many steps
    caches.evictors["n1"].before_commands()
    caches.world.members["n1"].transaction([("INCR", key) for key in counters])
    caches.evictors["n1"].after_commands()
    caches.converge()
    assert caches.machines["n2"].memory.evicted_keys == 0
    caches.assert_full()


@pytest.mark.parametrize("drain_threshold", [50, 10_000], ids=["stripes", "operations"])
def test_a_healed_partition_is_bounded_and_brings_no_evicted_key_back(drain_threshold):
    caches = Caches(drain_threshold=drain_threshold, drain_batch=20)
    world = caches.world
    caches.write("n1", "old", 400)
    old = caches.converge()
    world.sever("n3", "n1")
    world.sever("n3", "n2")
    for turn in range(15):
        caches.write("n1", f"majority{turn}", 20)
        caches.write("n3", f"minority{turn}", 20)
        caches.wait(0.04)
    caches.assert_full()
    evicted = old - (world.members["n1"].content().keys() & world.members["n3"].content().keys())
    world.crash("n2", lost=(5,))
    caches.attach("n2")
    keys = caches.converge()
    assert evicted
    assert not evicted & keys
    assert caches.peak_between_messages <= LIMIT + caches.budgets["n1"].slack
    assert caches.peak <= caches.peak_between_messages + 20 * 1.1 * len(VALUE)  # a message is applied whole
    assert all(0.75 * LIMIT < budget.used <= LIMIT for budget in caches.budgets.values())


@each_once(policy=[policy for policy in POLICIES if policy.startswith("volatile")], options=[(), ("EX", 1000)])
def test_expired_keys_that_are_kept_for_an_absent_member_are_evicted(policy, options):
    caches = Caches(policy, nodes=2, grace_s=0.2)
    caches.write("n1", "first", 1, "PX", 500)
    old = LIMIT // caches.budgets["n1"].used - 10  # a key takes more memory without the C extension
    caches.write("n1", "old", old - 1, "PX", 500)
    caches.wait(0.1)
    caches.world.sever("n1", "n2")
    caches.wait(1)
    view = caches.world.members["n1"].store.views[DATABASE]
    assert (view.size, caches.world.members["n1"].run("KEYS", "*")) == (old, [])
    for turn in range(20):
        caches.write("n1", f"new{turn}", 5, *options)
    assert caches.budgets["n1"].used <= LIMIT
    assert len(list(view.keys())) > 80


def test_a_read_among_writes_is_reported_to_other_members():
    caches = Caches(nodes=1)
    caches.write("n1", "key", 1)
    view = caches.world.members["n1"].store.views[DATABASE]
    view.ledger.take_reads()
    done = view.run(encode_commands([[b"GET", b"key:0"]]), 0, 1, 2, writes=True)[1]  # 0 without the C extension
    assert view.ledger.take_reads()[0] == [b"key:0"] * done


def test_steps_are_bounded_and_commands_wait_for_them():
    caches = Caches(nodes=1)
    node, evictor = caches.world.members["n1"], caches.evictors["n1"]
    node.transaction([("SET", number, "v") for number in range(5000)])
    evictor.after_commands()
    caches.world.step(1)
    evictor.before_commands()
    node.run("SET", "large", b"v" * (LIMIT - 300_000))
    evictor.after_commands()
    assert 0 < caches.evicted <= KEYS_PER_STEP + 2
    assert evictor.behind
    caches.wait(0.4)
    assert not evictor.pending
    caches.assert_full()


@pytest.mark.parametrize(("policy", "allowed"), [("noeviction", True), ("volatile-lru", True), ("allkeys-lru", False)])
def test_writes_are_refused_when_nothing_may_be_evicted(policy, allowed):
    caches = Caches(policy, nodes=1)
    caches.budgets["n1"].eventual_evicts = allowed
    caches.write("n1", "key", 600)
    caches.wait(0.1)
    caches.evictors["n1"].before_commands()
    assert caches.world.members["n1"].runner.full
    assert caches.evicted == 0


def test_a_pipeline_of_amplifying_commands_evicts_between_them():
    caches = Caches(nodes=2)
    caches.evictors["n1"].before_commands()
    replies = caches.world.members["n1"].transaction([("SETRANGE", n, 200_000, "x") for n in range(40)])
    assert not any(isinstance(reply, OutOfMemoryError) for reply in replies)
    assert caches.world.members["n1"].store.views[DATABASE].size < 14
    caches.evictors["n1"].after_commands()
    assert caches.converge()


@pytest.mark.parametrize(
    ("policy", "orders", "share"),
    [("allkeys-lru", 100, 0.2), ("allkeys-lru", 600, 0.5), ("volatile-lru", 400, 0.8)],
)
@pytest.mark.parametrize("cache_first", [True, False])
def test_both_kinds_of_database_share_the_limit(policy, orders, share, cache_first):
    caches, leader = Caches(policy, nodes=1), Node(quick=False)
    caches.attach("n1", leader.machine)
    leader.budget = budget = caches.budgets["n1"]

    def cache(turn):
        caches.write("n1", turn, 10, "EX", 1000)

    def order(turn):
        lines = [[b"SET", b"%d:%d" % (turn, n), VALUE] for n in range(10 * (10 * turn < orders))]
        assert not any(isinstance(item, OutOfMemoryError) for item in leader.lead(commands("PING", *lines))[0])

    for write in (cache, order) if cache_first else (order, cache):
        for turn in range(70):
            write(turn)
            leader.lead()
            caches.wait(0.02)
    caches.assert_full()
    assert (budget.used - budget.eventual_used) / LIMIT == pytest.approx(share, abs=0.03)


@pytest.mark.parametrize("is_evicting", [False, True])
def test_a_burst_in_a_linearizable_database_does_not_refuse_the_first_eventual_writes(is_evicting):
    caches, leader = Caches("allkeys-lru", nodes=1), Node(quick=False)
    caches.attach("n1", leader.machine)
    leader.budget = budget = caches.budgets["n1"]
    leader.apply(commands(*([b"SET", b"%d" % n, VALUE] for n in range(LIMIT * 9 // 8 // len(VALUE)))))
    budget.refresh(leader.now)
    if is_evicting:
        assert budget.directives(leader.now, 0)
    assert budget.used > LIMIT * 17 // 16
    assert budget.eventual_headroom == LIMIT // 16


def protecting_locks(nodes):
    caches = Caches("function:keep", nodes)
    for name in caches.world.names:
        node = Node()
        node.apply(load(KEEP_LOCKS))
        caches.attach(name, node.machine)
    return caches


def test_a_function_protects_keys_from_local_writes_and_from_merges():
    caches = protecting_locks(3)
    caches.write("n1", "lock", 100)
    for name in caches.world.names:  # no message is delivered meanwhile
        for turn in range(12):
            caches.write(name, f"{name}:{turn}", 50)
    assert sum(key.startswith(b"lock") for key in caches.converge()) == 100
    assert all(budget.used <= LIMIT for budget in caches.budgets.values())


def test_a_member_with_only_protected_keys_refuses_writes():
    caches = protecting_locks(2)
    for turn in range(30):
        if caches.budgets["n1"].eventual_headroom >= 0:  # a server refuses a transaction before it reaches the runner
            caches.write("n1", f"lock:{turn}", 30)
        caches.wait(0.2)
    assert caches.evicted == 0
    assert caches.budgets["n1"].eventual_headroom < 0
    assert caches.budgets["n1"].used < 1.15 * LIMIT
