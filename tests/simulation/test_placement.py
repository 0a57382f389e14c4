"""Leadership returns to the preferred healthy voter, and does not flap. All times are virtual."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from chaos.sim.cluster.sim_cluster import SimCluster
from chaos.sim.faults.basic import STALL_S
from chaos.sim.profiles import PROFILES
from chaos.sim.simulation import pinned
from raftkv.consensus.membership.configuration import Configuration, Member
from raftkv.consensus.placement import AFTER_STALL_S
from raftkv.consensus.transport.messages import PlacementReport, TimeoutNow
from raftkv.machine.batch import DIGEST, Group, encode_group

STABLE_S = 3.0
STEP_S = 0.1
ENTRY = encode_group(Group(DIGEST, 0, 0, b"", numbers=(0, 0)))
"""An entry that changes nothing."""


class World(SimCluster):
    """A cluster whose leader writes an entry at every step."""

    def __init__(self, *priorities):
        self.leaders = []
        """(time, node) of each election."""
        super().__init__(1, replace(PROFILES["calm"], priorities=priorities, stable_s=STABLE_S), len(priorities))
        for member in self.members.values():
            member.start()

    def on_leader(self, member, term):
        self.leaders.append((self.scheduler.now, member.id))

    @property
    def leader_id(self):
        leader = self.leader()
        return leader.id if leader else ""

    def placement(self, node):
        return self.members[node].replica.placement

    def explain(self):
        return self.placement(self.leader_id).explain()

    def run(self, seconds):
        for _ in range(round(seconds / STEP_S)):
            if leader := self.leader():
                leader.propose(ENTRY, lambda *_: None)
            self.scheduler.run_until(self.scheduler.now + STEP_S)

    def until(self, condition, within_s):
        """Run until the condition holds, and return how long that took."""
        began = self.scheduler.now
        while not condition():
            assert self.scheduler.now - began < within_s, self.leaders
            self.run(STEP_S)
        return self.scheduler.now - began

    def until_leads(self, node, within_s=STABLE_S + 5):
        return self.until(lambda: self.leader_id == node, within_s)

    def stays(self, seconds=3 * STABLE_S):
        """Check that no transfer starts and no election happens."""
        before, transfers = list(self.leaders), self.transfers
        self.run(seconds)
        assert (self.leaders, self.transfers) == (before, transfers)

    @property
    def transfers(self):
        return sum(
            member.replica.core.counters.get("preferred_leader_transfers", 0) for member in self.members.values()
        )

    def kill(self, node):
        self.members[node].crash(power=False)
        self.until(lambda: self.leader_id, 5)

    def transfer(self, target):
        """Do what RAFT.TRANSFER does."""
        leader = self.leader()
        leader.call(leader.replica.transfer.start, target, lambda _error: leader.replica.placement.pin())
        self.until_leads(target, 1)

    def drop(self, node, kind):
        """Make a node lose its outgoing messages of one kind."""
        member = self.members[node]
        send = member.send
        member.send = lambda peer, message: type(message) is kind or send(peer, message)

    def prefer_follower(self):
        """Wait for a leader, then give a follower the highest priority and return it."""
        self.until(lambda: self.leader_id, 5)
        self.run(0.5)
        node = next(node for node in self.ids if node != self.leader_id)
        self.placement(node).configure("", 9)
        return node


@pytest.fixture(autouse=True)
def _deterministic():
    with pinned():
        yield


def test_without_anything_to_report_nothing_is_sent():
    world = World(0, 0, 0)
    world.run(3)
    assert world.leader_id
    assert not any("PlacementReport" in line for line in world.trace.lines(10_000))


@pytest.mark.parametrize("priorities", [(0, 0, 1), (3, 2, 1), (1, 2, 5, 4, 3)])
def test_the_highest_priority_leads_after_at_most_one_transfer(priorities):
    world = World(*priorities)
    world.until_leads(f"n{priorities.index(max(priorities)) + 1}")
    world.stays()
    assert len(world.leaders) <= 2
    assert world.explain() == ""


def test_equal_priorities_move_nothing():
    world = World(2, 2, 2)
    world.until(lambda: world.leader_id, 5)
    world.stays()


def test_an_idle_cluster_moves_leadership_too():
    world = World(0, 0, 0)
    node = world.prefer_follower()
    world.scheduler.run_until(world.scheduler.now + STABLE_S + 5)
    assert world.leader_id == node


def test_the_second_choice_leads_while_the_first_is_down():
    world = World(0, 1, 2)
    world.until_leads("n3")
    world.kill("n3")
    world.until_leads("n2")
    assert world.explain() == "n3 has a higher leader_priority, but it does not respond"
    world.members["n3"].start()
    world.until_leads("n3", 2 * STABLE_S + 5)


def test_a_member_that_crashes_as_the_leader_waits_twice_as_long_each_time():
    world = World(0, 0, 1)
    world.until_leads("n3")
    for failures in (1, 2, 3):
        world.kill("n3")
        world.members["n3"].start()
        period_s = STABLE_S * 2**failures
        assert world.until_leads("n3", period_s + 5) >= period_s


def test_a_graceful_restart_of_the_preferred_leader_is_no_failure():
    world = World(0, 0, 1)
    world.until_leads("n3")
    for _ in range(2):
        leader = world.leader()
        leader.call(leader.replica.placement.drain)
        leader.call(leader.replica.transfer.start, "", lambda _error: None)
        world.until(lambda: world.leader_id in {"n1", "n2"}, 1)
        world.kill("n3")
        world.members["n3"].start()
        assert STABLE_S <= world.until_leads("n3") < 2 * STABLE_S


def test_a_long_time_as_the_leader_clears_the_failures(monkeypatch):
    monkeypatch.setattr("raftkv.consensus.placement.PROBATION_S", 5.0)
    world = World(0, 0, 1)
    world.until_leads("n3")
    world.kill("n3")
    world.members["n3"].start()
    world.until_leads("n3", 2 * STABLE_S + 5)
    world.run(6)
    world.kill("n3")
    world.members["n3"].start()
    assert world.until_leads("n3") < 2 * STABLE_S


def test_a_member_that_keeps_restarting_is_never_chosen():
    world = World(0, 0, 1)
    world.until_leads("n3")
    world.kill("n3")
    for _ in range(6):
        world.members["n3"].start()
        world.stays(STABLE_S - 0.5)
        world.kill("n3")


def test_a_member_with_a_flaky_link_is_never_chosen():
    world = World(0, 0, 0)
    node, leader = world.prefer_follower(), world.leader_id
    for _ in range(4):
        world.stays(STABLE_S - 1)
        world.network.cut(node, leader)
        world.stays(0.6)
        world.network.heal(node, leader)


def test_failed_transfers_are_retried_ever_less_often():
    world = World(0, 0, 0)
    world.prefer_follower()
    world.drop(world.leader_id, TimeoutNow)
    world.until(lambda: world.transfers == 1, STABLE_S + 5)
    assert world.until(lambda: world.transfers == 2, 2 * STABLE_S + 5) >= 2 * STABLE_S
    assert world.until(lambda: world.transfers == 3, 4 * STABLE_S + 5) >= 4 * STABLE_S
    world.run(2)
    assert world.explain().endswith("s after failing as the leader")
    assert len(world.leaders) == 1


@pytest.mark.parametrize("outbound", [True, False])
def test_a_member_that_reaches_only_the_leader_is_not_chosen(outbound):
    world = World(0, 0, 0, 0, 0)
    node = world.prefer_follower()
    for other in set(world.ids) - {node, world.leader_id}:
        world.network.cut(*((node, other) if outbound else (other, node)))
    world.stays()
    assert world.explain().endswith("it cannot reach the leader or a majority")
    world.network.heal_all()
    world.until_leads(node)


def test_a_member_that_does_not_apply_is_not_chosen():
    world = World(0, 0, 0)
    node = world.prefer_follower()
    core = world.members[node].replica.core
    core.timing = replace(core.timing, stall_s=0.0)  # or it would report a stall itself
    core.engine.gate = SimpleNamespace(admits=lambda *_: False)
    world.stays()
    assert world.explain().endswith("it is catching up")


@pytest.mark.parametrize(
    ("impair", "reason"),
    [
        (lambda replica: replica.placement.drain(), "it is shutting down"),
        (lambda replica: replica.core.halt("a test"), "it does not respond"),
        (lambda replica: replica.placement.set_problem("disk_full"), "its disk is full"),
        (lambda replica: setattr(replica.core, "state_invalid", True), "it is paused or under repair"),
    ],
)
def test_an_unhealthy_member_is_neither_preferred_nor_the_successor(impair, reason):
    world = World(0, 0, 0)
    node = world.prefer_follower()
    world.run(2.5)
    assert world.leader().replica.transfer.best_successor() == node
    world.members[node].disk_faulted = True  # allows a halt
    impair(world.members[node].replica)
    world.stays(2 * STABLE_S)
    assert world.explain().endswith(reason)
    assert world.leader().replica.transfer.best_successor() not in {node, ""}


def test_a_leader_whose_disk_stalled_does_not_get_leadership_back_soon():
    world = World(0, 1, 2)
    world.until_leads("n3")
    world.run(5)
    world.members["n3"].slow_disk = STALL_S / world.profile.fsync_s
    world.until_leads("n2", 5)
    world.members["n3"].slow_disk = 1.0
    world.run(4 * STALL_S)
    assert world.explain().endswith("its disk has stalled recently")
    world.scheduler.run_until(world.scheduler.now + AFTER_STALL_S - 4 * STALL_S)
    assert world.leader_id == "n2"
    world.until_leads("n3", 30)


def test_a_learner_is_not_chosen():
    world = World(0, 0, 0)
    node = world.prefer_follower()
    world.leader().replica.core.use_configuration(Configuration.of(Member(id_, voter=id_ != node) for id_ in world.ids))
    world.stays()
    assert world.explain() == ""


def test_a_leader_that_an_operator_chose_stays_until_the_next_election():
    world = World(0, 0, 1)
    world.until_leads("n3")
    world.run(2)
    world.transfer("n1")
    world.stays()
    assert "RAFT.TRANSFER chose n1" in world.explain()
    world.kill("n1")
    assert world.until_leads("n3") < 2 * STABLE_S, "the transfer was no failure of n3"


def test_a_change_of_priority_ends_the_choice_of_an_operator():
    world = World(0, 0, 1)
    world.until_leads("n3")
    world.run(2)
    world.transfer("n1")
    world.stays(STABLE_S + 2)
    world.placement("n2").configure("", 2)
    world.until_leads("n2")


def test_a_zone_is_known_to_all_and_kept_while_its_member_is_down():
    world = World(0, 0, 0)
    world.run(1)
    world.placement("n1").configure("eu-1a", 0)
    world.run(1)
    world.kill("n1")
    world.run(5)
    assert [world.placement(node).zone_of("n1") for node in ("n2", "n3")] == ["eu-1a"] * 2
    world.members["n1"].start()  # without a zone
    world.until(lambda: world.placement("n2").zone_of("n1") == "", 3)


def test_older_members_get_no_reports_and_strangers_are_not_remembered():
    world = World(0, 0, 1)
    for node in ("n1", "n3"):
        world.placement(node).understands = lambda peer: peer != "n2"
    world.run(3)
    assert not world.placement("n2").is_active
    world.placement("n1").on_report("n9", PlacementReport(b"a", 9, 0, True, 0, 0))
    assert world.placement("n1").zone_of("n9") == ""
