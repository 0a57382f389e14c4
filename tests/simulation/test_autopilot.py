"""Autopilot's rules, one at a time. All times are virtual; the profile ``autopilot`` mixes them with faults."""

from __future__ import annotations

from dataclasses import replace

import pytest

from chaos.sim.cluster.sim_cluster import SimCluster
from chaos.sim.profiles import PROFILES
from chaos.sim.simulation import pinned
from raftkv.consensus.membership.autopilot import PERMIT_S, Autopilot
from raftkv.consensus.membership.manager import Membership
from raftkv.machine.batch import DIGEST, Group, encode_group
from raftkv.replicator import Add, Remove, SetDesired
from tests.simulation.engines import Simulator

STABLE_S = 3.0
STEP_S = 0.1
ENTRY = encode_group(Group(DIGEST, 0, 0, b"", numbers=(0, 0)))
"""An entry that changes nothing."""


class World(SimCluster):
    """A cluster whose leader writes an entry at every step. It records every set of voters that was committed."""

    def __init__(self, nodes):
        super().__init__(1, replace(PROFILES["calm"], stable_s=STABLE_S, reserve=3), nodes)
        self.seen = []
        for node in self.ids:
            self.members[node].start()
        self.until(lambda: self.leader() and self.latest.index and all(item.disk for item in self.latest.members))
        self.run(1)

    @property
    def latest(self):
        return self.leader().replica.membership.latest

    @property
    def status(self):
        return self.leader().replica.autopilot.status()

    @property
    def followers(self):
        return [node for node in self.latest.voters if node != self.leader().id]

    def run(self, seconds, step_s=STEP_S):
        for _ in range(round(seconds / step_s)):
            if leader := self.leader():
                leader.propose(ENTRY, lambda *_: None)
                if self.seen[-1:] != [voters := leader.replica.membership.applied.voters]:
                    self.seen.append(voters)
            self.scheduler.run_until(self.scheduler.now + step_s)

    def until(self, condition, within_s=30):
        began = self.scheduler.now
        while not condition():
            assert self.scheduler.now - began < within_s, self.notes
            self.run(STEP_S)

    def settle(self):
        self.until(lambda: self.leader() and self.status.is_settled)

    def ask(self, method, argument):
        """Send a request to the leader, and return its error text, which is empty for success."""
        replies, leader = [], self.leader()
        leader.call(method, argument, lambda _, error: replies.append(error.message if error else ""))
        leader.schedule_tick()
        self.until(lambda: replies)
        return replies[0]

    def change(self, change):
        return self.ask(self.leader().replica.membership.change, change)

    def desire(self, *nodes):
        assert not self.change(SetDesired(tuple((node, f"{node}:1") for node in nodes)))

    def permit(self, node):
        return self.ask(self.leader().replica.autopilot.request_restart, node)

    def kill(self, node):
        self.members[node].crash(power=False)
        self.until(self.leader)
        self.run(1)


@pytest.fixture
def make_world():
    with pinned():
        yield World


def test_a_learner_that_keeps_crashing_is_not_promoted(make_world):
    world = make_world(3)
    new = world.operator.start_new()
    world.desire("n1", "n2", "n3", "n4")
    for _ in range(5):
        world.run(STABLE_S - 1)
        world.kill("n4")
        assert world.status.waiting == "n4 does not respond"
        new.start()
    assert world.latest.voters == ("n1", "n2", "n3")
    world.settle()


@pytest.mark.parametrize("harmless", ["backup_failing", "repairing"])
def test_a_learner_is_not_promoted_while_it_reports_a_serious_problem(make_world, harmless):
    world = make_world(3)
    placement = world.operator.start_new().replica.placement
    placement.set_problem("disk_full")
    world.desire("n1", "n2", "n3", "n4")
    world.run(3 * STABLE_S)
    assert (world.latest.voters, world.status.waiting) == (("n1", "n2", "n3"), "n4 is unhealthy: its disk is full")
    placement.set_problem(harmless)
    world.settle()


def test_the_time_while_autopilot_was_off_does_not_count_as_stable(make_world):
    world = make_world(3)
    learner = world.operator.start_new()
    assert not world.change(Add("n4", "n4:1", promote=False))
    world.run(1)
    world.desire("n1", "n2", "n3")
    world.run(1)
    world.desire()
    world.kill("n4")
    world.run(STABLE_S)
    learner.start()
    world.run(1)
    world.desire("n1", "n2", "n3", "n4")
    world.run(1)
    assert world.latest.voters == ("n1", "n2", "n3")
    world.settle()


def test_dead_voters_are_replaced_one_for_one(make_world):
    world = make_world(5)
    dead = world.followers[:2]
    kept = [node for node in world.ids if node not in dead]
    for node in dead:
        world.kill(node)
    world.desire(*kept, "n6", "n7")
    world.run(20)
    assert len(world.latest.voters) == 5
    world.operator.start_new()
    world.run(20)
    assert (len(set(dead) & set(world.latest.voters)), "n6" in world.latest.voters) == (1, True)
    world.operator.start_new()
    world.settle()
    assert min(map(len, world.seen)) == 5


def test_healthy_voters_stay_while_a_desired_one_is_down(make_world):
    world = make_world(5)
    leader, (down, kept, *_) = world.leader().id, world.followers
    world.kill(down)
    world.desire(leader, down, kept)
    world.run(20)
    assert (len(world.latest.voters), world.status.waiting) == (5, f"{down} does not respond")
    world.members[down].start()
    world.settle()


def test_no_voter_is_removed_for_a_list_of_nodes_that_never_start(make_world):
    world = make_world(3)
    world.desire("n4")
    world.kill(world.followers[0])
    world.run(2 * STABLE_S)
    assert world.seen == [("n1", "n2", "n3")]


def test_a_desired_member_is_never_removed(make_world):
    world = make_world(3)
    world.desire(*world.ids)
    world.kill(world.followers[0])
    world.run(200, step_s=2)
    assert world.seen == [("n1", "n2", "n3")]


def test_every_member_can_be_replaced_with_one_transfer(make_world):
    world = make_world(3)
    elections = world.checks.elections
    world.desire(*(world.operator.start_new().id for _ in range(3)))
    world.settle()
    assert world.latest.voters == ("n4", "n5", "n6")
    assert (min(map(len, world.seen)), world.checks.elections) == (3, elections + 1)


def test_a_learner_that_is_no_longer_desired_is_removed_but_a_permanent_one_stays(make_world):
    world = make_world(3)
    world.desire("n1", "n2", "n3", "n5")
    world.until(lambda: world.latest.get("n5") and not world.leader().replica.membership.busy)
    assert not world.change(Add(world.operator.start_new().id, "n4:1", promote=False))
    world.desire("n1", "n2", "n3")
    world.settle()
    world.run(2 * STABLE_S)
    assert world.latest.describe_members() == "n1, n2, n3, n4 (learner)"


def test_manual_changes_are_not_undone(make_world):
    world = make_world(4)
    world.desire(*world.ids)
    removed, replaced, _ = world.followers
    assert not world.change(Remove(removed))
    assert not world.change(Add(world.operator.start_new().id, "n5:1", replaces=replaced))
    world.settle()
    assert set(world.latest.ids) == set(world.ids) - {removed, replaced}


def test_a_wrong_address_can_be_corrected_but_not_shared(make_world):
    world = make_world(1)
    assert not world.change(SetDesired((("n1", "n1:1"), ("n2", "typo:1"))))
    world.run(1)
    world.desire("n1", "n2")
    assert world.latest.get("n2").address == "n2:1"
    assert "n1:1 is the address of n1" in world.change(SetDesired((("n2", "n1:1"),)))
    assert "at most 14 voters" in world.change(SetDesired(tuple((f"m{item}", f"m:{item}") for item in range(15))))


def test_repeating_the_desired_members_writes_nothing(make_world):
    world = make_world(3)
    world.desire(*world.ids)
    before = world.latest.index
    world.desire(*world.ids)
    assert world.latest.index == before


@pytest.mark.parametrize("is_on", [True, False])
def test_only_autopilot_readmits_a_wiped_member(make_world, is_on):
    world = make_world(3)
    if is_on:
        world.desire(*world.ids)
        world.run(1)
    member = world.members[world.followers[0]]
    world.operator.wipe(member)
    world.run(3 * STABLE_S)
    assert (member.replica.core.is_voter and not member.replica.core.halted) == is_on
    assert (world.latest.get(member.id).disk == member.disk_id) == is_on


def test_an_empty_node_at_another_address_is_readmitted_only_once_that_is_listed(make_world):
    world = make_world(3)
    world.desire(*world.ids)
    world.run(1)
    member = world.members[world.followers[0]]
    before = member.disk_id
    member.move()
    world.operator.wipe(member)
    world.run(3 * STABLE_S)
    assert world.latest.get(member.id).disk == before
    assert not world.change(SetDesired(tuple((node, world.members[node].address) for node in world.ids)))
    world.until(lambda: world.latest.get(member.id).disk == member.disk_id)


@pytest.mark.parametrize("name", ["", "n9"])
def test_only_a_member_gets_a_permit(make_world, name):
    assert "is not a member" in make_world(1).permit(name)


def test_no_member_restarts_while_a_wiped_one_catches_up(make_world):
    world = make_world(3)
    world.desire(*world.ids)
    world.run(1)
    wiped, other = world.followers
    world.operator.wipe(world.members[wiped])
    world.until(lambda: len(world.latest.voters) == 2)
    world.run(1)
    assert "until another member has been promoted" in world.permit(other)
    world.settle()
    assert not world.permit(other)


def test_a_follower_that_is_behind_does_not_count_for_a_permit(make_world):
    world = make_world(3)
    slow, other = world.followers
    world.members[slow].slow_disk = 1e4
    world.run(3)
    assert f"down or behind: {slow}" in world.permit(other)
    assert not world.permit(slow)


@pytest.mark.parametrize("nodes", [1, 2])
def test_a_cluster_that_cannot_keep_its_quorum_may_still_restart(make_world, nodes):
    assert not make_world(nodes).permit("n1")


def test_a_permit_that_is_not_used_expires(make_world):
    world = make_world(5)
    first, second, *_ = world.followers
    assert not world.permit(first)
    world.run(PERMIT_S - 4, step_s=2)
    assert f"{first} holds the restart permit" in world.permit(second)
    world.run(6, step_s=2)
    assert not world.permit(second)


def test_a_permit_holds_back_other_changes_until_the_member_is_back(make_world):
    world = make_world(4)
    restarting, surplus, _ = world.followers
    assert not world.permit(restarting)
    world.desire(*(node for node in world.ids if node != surplus))
    world.run(2 * STABLE_S)
    assert (len(world.latest.voters), world.status.waiting) == (4, f"{restarting} is restarting")
    world.kill(restarting)
    world.members[restarting].start()
    world.settle()


def test_a_permit_that_ends_before_the_restart_is_detected(finds, monkeypatch):
    monkeypatch.setattr(Autopilot, "_has_ended", lambda *_: True)
    finds(Simulator(PROFILES["autopilot"], range(1, 20)), "two permits")


def test_a_wiped_member_that_is_not_readmitted_is_detected(finds, monkeypatch):
    monkeypatch.setattr(Membership, "_await_readmission", lambda *_: False)
    finds(Simulator(PROFILES["autopilot"], range(1, 20)), ("halt", "left behind"))
