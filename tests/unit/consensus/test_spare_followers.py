"""Followers that the quorum does not need get entries in batches, and take over when another follower stalls."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftkv.consensus.election import ElectionGuard
from raftkv.consensus.transport.messages import PreVote
from tests.unit.consensus.fake_core import TIMING, FakeCore
from tests.unit.consensus.test_replication import Leader, indexes

DELAY_S = 1 / 128


class ThriftyLeader(Leader):
    """A leader whose followers have all just received entry 11. ``timers`` holds the delays of its flush timers."""

    def __init__(self, peers=("n2", "n3")):
        super().__init__(peers=peers)
        self.core.timing = replace(TIMING, spare_delay_s=DELAY_S)
        self.timers = []
        self.replication.on_flush_due = self.timers.append
        assert self.propose() == {peer: [11] for peer in peers}
        for peer in peers:
            self.acknowledge(peer, 11)

    def propose(self):
        self.write(3)
        self.replication.send_all()
        return self.sent_entries()

    def expire_timer(self):
        self.later(self.timers.pop())
        self.replication.flush()
        return self.sent_entries()

    def sent_entries(self):
        self.last = dict(self.take())
        self.answered = getattr(self, "answered", {}) | self.last
        return {peer: indexes(message) for peer, message in self.last.items()}

    def acknowledge(self, peer, index):
        self.ack(self.answered[peer], index + 1, peer=peer)


@pytest.mark.parametrize(("peers", "fastest"), [(1, 1), (2, 1), (3, 2), (4, 2)])
def test_a_majority_gets_each_entry_at_once_and_the_others_get_a_batch(peers, fastest):
    ids = tuple(f"n{number}" for number in range(2, 2 + peers))
    leader = ThriftyLeader(ids)
    assert leader.propose() == {peer: [12] for peer in ids[:fastest]}
    assert leader.propose() == {peer: [13] for peer in ids[:fastest]}
    assert leader.timers == [DELAY_S] * (peers > fastest)
    if leader.timers:
        assert leader.expire_timer() == {peer: [12, 13] for peer in ids[fastest:]}


def test_nothing_is_held_back_when_writes_are_rare():
    leader = ThriftyLeader()
    leader.later(DELAY_S)
    assert leader.propose() == {"n2": [12], "n3": [12]}
    assert leader.timers == []


def test_a_spare_follower_replaces_one_that_stalls():
    leader = ThriftyLeader()
    assert leader.propose() == {"n2": [12]}
    assert leader.expire_timer() == {"n3": [12]}
    leader.acknowledge("n3", 12)
    assert leader.propose() == {"n2": [13], "n3": [13]}
    assert leader.propose() == {"n3": [14]}


def test_a_spare_follower_that_is_not_ahead_stays_spare():
    leader = ThriftyLeader()
    leader.propose()
    leader.acknowledge("n2", 12)
    leader.expire_timer()
    leader.acknowledge("n3", 12)
    assert leader.propose() == {"n2": [13]}


def test_a_learner_never_replaces_a_voter():
    leader = ThriftyLeader()
    leader.core.peers, leader.core.learners = ("n2",), ("n3",)
    leader.propose()
    leader.expire_timer()
    leader.acknowledge("n3", 12)
    assert leader.propose() == {"n2": [13]}


def test_nothing_is_held_back_from_a_follower_that_serves_reads():
    leader = ThriftyLeader()
    leader.propose()
    leader.replication.on_read_request("n3")
    assert leader.sent_entries() == {"n3": [12]}
    assert leader.propose() == {"n2": [13], "n3": [13]}
    leader.later(TIMING.heartbeat_s)
    leader.propose()
    assert leader.propose() == {"n2": [15]}


def test_a_follower_that_asks_for_a_read_index_learns_the_commit_index_at_once():
    leader = ThriftyLeader()
    leader.commit(11)
    leader.replication.on_read_request("n3")
    assert [(peer, message.commit) for peer, message in leader.take()] == [("n3", 11)]


def test_a_read_index_tells_the_commit_index_only_to_a_follower_that_holds_the_entries():
    leader = ThriftyLeader()
    leader.propose()
    leader.acknowledge("n2", 12)
    leader.commit(12)
    leader.expire_timer()
    progress = leader.replication.progress["n3"]
    progress.sent_commit = 11  # the reply may overtake the append in flight
    leader.replication.on_read_request("n3", 12)
    assert progress.sent_commit == 11


def test_the_timer_runs_until_every_follower_has_all_entries_and_the_commit_index():
    leader = ThriftyLeader()
    leader.propose()
    leader.acknowledge("n2", 12)
    leader.commit(12)
    assert leader.expire_timer() == {"n2": [], "n3": [12]}
    assert [message.commit for message in leader.last.values()] == [12, 12]
    assert leader.expire_timer() == {}
    assert leader.timers == []


def test_a_follower_that_has_just_received_an_entry_waits_for_the_next_one_to_carry_the_commit_index():
    leader = ThriftyLeader()
    leader.propose()
    leader.later(leader.timers.pop() - DELAY_S / 16)
    assert leader.propose() == {"n2": [13]}
    leader.acknowledge("n2", 13)
    leader.commit(13)
    leader.replication.flush()
    assert leader.sent_entries() == {"n3": [12, 13]}
    assert leader.expire_timer() == {"n2": []}
    assert leader.last["n2"].commit == 13


def test_a_deposed_leader_sends_nothing_when_its_timer_expires():
    leader = ThriftyLeader()
    leader.propose()
    leader.change_term(4, leads=False)
    assert leader.expire_timer() == {}
    assert leader.timers == []


@pytest.mark.parametrize(("peers", "campaigns"), [(("n2", "n3"), True), (("n2", "n3", "n4", "n5"), False)])
def test_a_lagging_candidate_makes_the_other_follower_of_three_campaign_at_once(peers, campaigns):
    follower = FakeCore(peers, leads=False)
    follower.write(1, 1)
    election = ElectionGuard(follower.core)
    election.on_leader_contact()
    election.on_pre_vote("n2", PreVote(2, 1, 1))
    election.tick(follower.now)
    assert follower.take() == [], "it has just heard from the leader"
    follower.now += TIMING.election_min_s
    election.on_pre_vote("n2", PreVote(2, 1, 1))
    election.tick(follower.now)
    assert follower.take() == [(peer, PreVote(2, 2, 1)) for peer in peers if campaigns]
