"""The leader lease: when it is valid, what ends it, and the voter behaviour that it relies on."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftkv.consensus.election import ElectionGuard
from raftkv.consensus.reads.lease import DRIFT, RENEW_FRACTION
from raftkv.consensus.transport.messages import (
    PreVote,
    PreVoteGranted,
    ReadIndexReply,
    ReadIndexRequest,
    RequestVote,
    TimeoutNow,
)
from tests.unit.consensus.fake_core import TIMING, WALL_MS, FakeCore
from tests.unit.consensus.test_reads import Member

LENGTH_S = TIMING.election_min_s * (1 - DRIFT)


def leader(*, after_s=0.0, read_lease=True):
    """Return a leader whose first round is acknowledged ``after_s`` after it was sent."""
    member = Member()
    member.core.timing = replace(TIMING, read_lease=read_lease)
    member.barrier("first")
    ((peer, probe),) = member.pump()
    member.now += after_s
    member.ack(peer, probe)
    member.outcomes.clear()
    return member


def read_at_once(member):
    """Return whether a read completes without a probe round, and clear the recorded outcomes."""
    member.take()
    member.barrier("now")
    answered = bool(member.done)
    member.outcomes.clear()
    return answered


def test_a_lease_counts_from_when_the_round_was_sent():
    member = leader(after_s=0.25)
    member.now += LENGTH_S - 0.25 - 0.001
    assert read_at_once(member)
    member.now += 0.002
    assert not read_at_once(member)


def test_without_the_setting_every_read_needs_a_round():
    assert not read_at_once(leader(read_lease=False))


def test_a_late_acknowledgement_grants_no_lease():
    assert not read_at_once(leader(after_s=LENGTH_S))


def test_a_read_on_an_ageing_lease_starts_one_renewal_and_does_not_wait_for_it():
    member = leader()
    member.now += RENEW_FRACTION * LENGTH_S - 0.001
    member.barrier("young")
    assert member.take() == []
    member.now += 0.002
    member.barrier("old")
    ((peer, probe),) = member.take()
    member.barrier("old too")
    assert member.take() == []
    assert member.done == ["young", "old", "old too"]
    renewed = member.now
    member.ack(peer, probe)
    assert member.reads.idle
    member.now = renewed + LENGTH_S - 0.001
    assert read_at_once(member)


def test_a_read_in_a_lease_waits_for_what_is_committed_and_not_applied():
    member = leader()
    member.write(3)
    member.commit(4, applied=3)
    member.barrier()
    assert member.outcomes == []
    member.commit(4)
    member.reads.pump()
    assert member.outcomes == [("read", WALL_MS, None)]


def test_follower_reads_are_served_under_the_lease_too():
    member = leader()
    member.reads.on_request("n3", ReadIndexRequest(77))
    assert member.take() == [("n3", ReadIndexReply(77, 3, WALL_MS))]


@pytest.mark.parametrize(
    "end",
    [
        lambda member: member.change_term(4, leads=True),
        lambda member: member.change_term(3, leads=False),
        lambda member: member.reads.voters_changed(),
        lambda member: member.core.halt("a test"),
    ],
    ids=["another term", "not the leader", "other voters", "halted"],
)
def test_events_that_end_a_lease(end):
    member = leader()
    assert member.reads.lease.is_valid
    end(member)
    assert not member.reads.lease.is_valid


def test_a_round_whose_voters_changed_meanwhile_gives_no_lease():
    member = Member()
    member.core.timing = replace(TIMING, read_lease=True)
    member.barrier()
    ((peer, probe),) = member.pump()
    member.core.peers = ("n2", "n4")
    member.reads.voters_changed()
    member.ack(peer, probe)
    assert member.done == []
    assert not member.reads.lease.is_valid


def test_a_transfer_disables_the_lease_for_that_term_only():
    member = leader()
    member.reads.lease.revoke_for_term()
    assert not member.reads.lease.is_valid
    member.barrier()
    ((peer, probe),) = member.pump()
    member.ack(peer, probe)
    assert member.done == ["read"]
    assert not member.reads.lease.is_valid
    member.change_term(4, leads=True)
    member.write(4)
    member.commit(4)
    member.barrier()
    ((peer, probe),) = member.pump()
    member.ack(peer, probe)
    assert member.reads.lease.is_valid


# ------------------------------------------------------------------ voter behaviour
class Voter(FakeCore):
    """A follower of n2 in term 3."""

    def __init__(self, *, entries=(3,)):
        super().__init__(term=3, leads=False)
        self.core.engine.leader_id = "n2"
        self.write(*entries)
        self.election = ElectionGuard(self.core)

    def grants(self, term=4, *, transfer=False):
        """Return whether the voter grants a pre-vote, and whether it passes a vote request to the engine."""
        self.take()
        self.delivered.clear()
        self.election.on_pre_vote("n3", PreVote(term, 9, 9))
        self.election.on_request_vote("n3", RequestVote(term, 9, 9, transfer))
        return [type(item) for _, item in self.take()] == [PreVoteGranted], bool(self.delivered)


def test_a_restarted_voter_assumes_recent_leader_contact():
    voter = Voter()
    voter.now += TIMING.election_min_s - 0.001
    assert voter.grants() == (False, False)
    voter.now += 0.002
    assert voter.grants() == (True, True)


def test_a_node_with_an_empty_log_votes_immediately():
    assert Voter(entries=()).grants() == (True, True)


def test_the_transfer_flag_applies_to_the_next_term_only():
    voter = Voter()
    voter.election.on_timeout_now("n2", TimeoutNow(3))
    for term, transfer in ((4, True), (5, False)):
        voter.election.send_request("n3", term, 1, 3)
        assert voter.take("n3") == [RequestVote(term, 1, 3, transfer)]
