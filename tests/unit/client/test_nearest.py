"""The option ``prefer_nearest``, against a model of a cluster in virtual time."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import groupby

import pytest

from raftkv.client import BusyError, ConnectionLostError, NoAnswerError, ResponseError
from raftkv.client.effects import Outcome, Wait
from raftkv.client.nearest import PROBE_INTERVAL_S, SUSPENSION_S_MAX, WINDOW
from raftkv.client.urls import parse_url
from tests.unit.client.policy_driver import SESSION, PolicyDriver, commands_of, other, read, write

WEAK = ["local", "token", "bounded 500"]
SETTLE_S = (WINDOW + 1) * PROBE_INTERVAL_S


@dataclass
class Node:
    round_trip_s: float
    barrier_s: float
    role: bytes = b"follower"
    shard: int | None = None
    is_member: bool = True
    is_down: bool = False
    halted: bytes = b""
    refusal: Exception | None = None
    """The answer to each GET."""


class World:
    """A client of a cluster whose leader is far away. Each node answers a read with its own address."""

    def __init__(self, *seeds, **options):
        driver = PolicyDriver(*seeds or ["lead:1"], **{"prefer_nearest": True, **options})
        self.policy, self.clock = driver.policy, driver.clock
        self.nodes = {"lead:1": Node(0.04, 0.04, b"leader"), "near:1": Node(0.001, 0.04), "far:1": Node(0.08, 0.04)}
        self.near = self.nodes["near:1"]
        self.sent = []
        self.probed = []
        self._connected = set()

    def run(self, *requests):
        """Run the probes that are due, which takes the caller no time, and then the requests."""
        for probe in self.policy.nearest.take_probes() if self.policy.nearest else ():
            began = self.clock.now
            self._drive(probe)
            self.clock.now = began
        self._drive(self.policy.run(requests))
        return requests[-1].reply

    def read_for(self, seconds, key="k"):
        """Read about once a second, and return the nodes that answered, without repetitions."""
        until, answered = self.clock.now + seconds, []
        while self.clock.now < until:
            answered.append(self.run(read("GET", key)))
            self.clock.now += 1
        return [address for address, _ in groupby(answered)]

    def settled(self, key="k"):
        """Return the node that answers all reads once the measurements are up to date."""
        self.read_for(SETTLE_S, key)
        (address,) = self.read_for(SETTLE_S, key)
        return address

    def _drive(self, flow):
        outcome = None
        try:
            while True:
                effect = flow.send(outcome)
                if isinstance(effect, Wait):
                    self.clock.now += effect.seconds
                    outcome = Outcome()
                else:
                    outcome = self._exchange(effect)
        except StopIteration:
            pass

    def _exchange(self, effect):
        address, commands = effect.address, commands_of(effect)
        node = self.nodes[address]
        (self.probed if effect.is_background else self.sent).append((address, commands))
        if node.is_down:
            return Outcome((), ConnectionLostError("refused"), sent=False)
        if (address, effect.is_background) not in self._connected:
            self.clock.now += 3 * node.round_trip_s
            replies = [{}, self._status(node)]
            is_usable = self.policy.check_handshake(address, replies, is_background=effect.is_background)
            if not is_usable and effect.needs_leader:
                return Outcome((), ConnectionLostError("not the leader"))
            self._connected.add((address, effect.is_background))
        taken_s = node.round_trip_s + node.barrier_s * ("RAFT.TOKEN" in commands)
        self.clock.now += min(taken_s, effect.timeout_s)
        if taken_s > effect.timeout_s:
            return Outcome((), NoAnswerError("no answer"))
        if isinstance(node.refusal, BusyError) and not effect.is_background:
            return Outcome((), node.refusal, sent=False)
        return Outcome([self._reply(address, node, command) for command in commands])

    def _reply(self, address, node, command):
        if command.startswith("RAFT.STATUS"):
            return self._status(node)
        if command == "RAFT.SESSION OPEN":
            return SESSION
        if command == "RAFT.SLOTS":
            shards = [[number, 0, *self._group(number)] for number in (0, 1)]
            return {b"shard": node.shard, b"eventual": 0, b"shards": shards, b"slots": [[0, 8191, 0], [8192, 16383, 1]]}
        return node.refusal if node.refusal and command.startswith("GET") else address

    def _group(self, shard):
        members = {address.encode(): node for address, node in self.nodes.items() if node.shard == shard}
        leader = next(address for address, node in members.items() if node.role == b"leader")
        return leader, [address for address, node in members.items() if node.is_member]

    def _status(self, node):
        leader, members = self._group(node.shard)
        status = {b"role": node.role, b"leader": leader, b"halted": node.halted, b"client_addresses": members}
        return status if node.shard is None else status | {b"shard": node.shard}


def test_the_option_is_off_by_default_and_can_be_set_in_a_url():
    assert PolicyDriver().policy.nearest is None
    world = World(prefer_nearest=False)
    assert (world.read_for(SETTLE_S), world.probed) == (["lead:1"], [])
    assert parse_url("raftkv://a?prefer_nearest=yes", {})[1] == {"prefer_nearest": True}


def test_reads_move_to_a_discovered_node_after_the_first():
    world = World()
    assert [world.run(read()) for _ in range(3)] == ["lead:1", "near:1", "near:1"]


def test_only_reads_of_data_leave_the_leader():
    world = World()
    assert world.settled() == "near:1"
    world.sent.clear()
    transaction = write()
    transaction.atomic = True
    reads = [read("INFO")], [read(), read("ROLE")], [read("FT.AGGREGATE", "idx", "*", "withcursor")]
    for requests in ([write()], [write(), read()], [transaction], [other()], *reads):
        world.run(*requests)
    assert {address for address, _ in world.sent} == {"lead:1"}
    assert next(world.policy.watch(read("WATCH", "k"))).address == "lead:1"


@pytest.mark.parametrize(
    ("reads", "chosen"),
    [("linearizable", "lead:1"), ("bounded 50", "lead:1"), *((reads, "near:1") for reads in WEAK)],
)
def test_a_slow_barrier_counts_only_for_reads_that_wait_for_it(reads, chosen):
    world = World(reads=reads)
    world.near.barrier_s = 0.12
    assert world.settled() == chosen


def test_a_token_goes_with_each_read():
    world = World(reads="token")
    world.policy.read_after(7)
    assert world.settled() == "near:1"
    assert all(commands[:2] == ["READ AT LEAST 7", "GET k"] for _, commands in world.sent)


@pytest.mark.parametrize(("leader_s", "follower_s"), [(0.04, 0.035), (0.0005, 0.0001)])
def test_a_small_gain_moves_nothing(leader_s, follower_s):
    world = World()
    world.nodes |= {"lead:1": Node(leader_s, 0, b"leader"), "near:1": Node(follower_s, 0)}
    assert world.read_for(SETTLE_S) == ["lead:1"]


def test_a_brief_slowdown_moves_nothing_but_a_lasting_one_does():
    world = World()
    assert world.settled() == "near:1"
    for round_trip_s in (0.3, 0.001) * 3:
        world.near.round_trip_s = round_trip_s
        assert world.read_for(PROBE_INTERVAL_S + 1) == ["near:1"]
        world.near.round_trip_s = 0.001
        assert world.read_for(PROBE_INTERVAL_S + 1) == ["near:1"]
    world.near.round_trip_s = 0.3
    assert world.read_for(2 * SETTLE_S) == ["near:1", "lead:1"]


@pytest.mark.parametrize("reads", ["linearizable", *WEAK])
@pytest.mark.parametrize(
    "fault",
    [{"is_down": True}, {"barrier_s": 60}, {"barrier_s": 1.5}, {"halted": b"removed"}],
    ids=["down", "isolated", "lagging", "halted"],
)
def test_an_unhealthy_node_is_left_until_it_recovers(reads, fault):
    world = World(reads=reads)
    assert world.settled() == "near:1"
    world.nodes["near:1"] = Node(**{"round_trip_s": 0.001, "barrier_s": 0.04, **fault})
    world.read_for(PROBE_INTERVAL_S + 2)
    assert world.read_for(SETTLE_S) == ["lead:1"]
    world.nodes["near:1"] = world.near
    assert world.read_for(SETTLE_S) == ["lead:1", "near:1"]


def test_a_node_that_lags_in_every_other_probe_stays_unused():
    world = World(reads="local")
    world.near.barrier_s = 1.5
    assert world.settled() == "lead:1"
    for barrier_s in (0.04, 1.5) * 3:
        world.near.barrier_s = barrier_s
        world.clock.now += PROBE_INTERVAL_S
        assert {world.run(read()) for _ in range(3)} == {"lead:1"}


def test_local_reads_stay_near_when_no_node_has_a_quorum():
    world = World(reads="local")
    for node in world.nodes.values():
        node.barrier_s = 60
    assert world.settled() == "near:1"


def test_a_removed_node_is_neither_used_nor_probed():
    world = World()
    assert world.settled() == "near:1"
    world.near.is_member = False
    assert world.settled() == "lead:1"
    world.probed.clear()
    world.read_for(SETTLE_S)
    assert {address for address, _ in world.probed} == {"lead:1", "far:1"}


@pytest.mark.parametrize(
    ("reads", "refusal"),
    [("linearizable", "MOVED 1 lead:1"), ("linearizable", "CLUSTERDOWN no leader"), ("token", "TRYAGAIN behind")],
)
def test_a_node_that_passes_probes_but_refuses_reads_is_tried_ever_less_often(reads, refusal):
    world = World(reads=reads)
    assert world.settled() == "near:1"
    world.near.refusal = ResponseError(refusal)
    assert set(world.read_for(2 * SUSPENSION_S_MAX)) <= {"lead:1", "far:1"}
    world.sent.clear()
    world.read_for(3 * SUSPENSION_S_MAX)
    assert 2 <= [address for address, _ in world.sent].count("near:1") <= 6
    world.near.refusal = None
    assert world.read_for(SUSPENSION_S_MAX + SETTLE_S)[-1] == "near:1"


@pytest.mark.parametrize(
    "refusal", [BusyError("all connections are in use"), ResponseError("TRYAGAIN slots are moving")]
)
def test_a_retry_that_is_not_the_fault_of_the_node_does_not_suspend_it(refusal):
    world = World()
    assert world.settled() == "near:1"
    world.near.refusal = refusal
    assert world.run(read()) == "lead:1"
    world.near.refusal = None
    assert world.run(read()) == "near:1"


def test_a_seed_that_may_be_a_load_balancer_ranks_below_the_members():
    world = World("lead:1", "balancer:1")
    world.nodes["balancer:1"] = Node(0.0001, 0.001, is_member=False)
    assert world.settled() == "near:1"


def test_an_eventual_database_is_read_where_it_is_written():
    world = World()
    for node in world.nodes.values():
        node.role = b"leader"
    assert world.read_for(SETTLE_S) == ["lead:1"]
    assert world.run(write()) == "lead:1"


def test_each_shard_that_is_read_has_its_own_nearest_node():
    world = World()
    for node in world.nodes.values():
        node.shard = 0
    world.nodes |= {"lead:2": Node(0.04, 0.04, b"leader", 1), "near:2": Node(0.001, 0.04, shard=1)}
    assert world.settled("b") == "near:1"
    assert all(address.endswith(":1") for address, _ in world.probed)
    assert world.settled("a") == "near:2"
    assert world.run(write("INCR", "a")) == "lead:2"


def test_probes_depend_on_time_and_stop_with_the_reads():
    world = World()
    for _ in range(50):
        world.run(read())
    assert len(world.probed) == 4 * len(world.nodes)
    world.clock.now += SETTLE_S
    world.run(write())
    world.run(write())
    assert len(world.probed) == 4 * len(world.nodes)


def test_a_forked_client_measures_anew():
    world = World()
    assert world.settled() == "near:1"
    world.policy.reset_after_fork()
    assert world.read_for(SETTLE_S) == ["lead:1", "near:1"]
