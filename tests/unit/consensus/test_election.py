"""When a node considers its leader timed out, and which of two candidates goes on."""

from __future__ import annotations

import pytest

from raftkv.consensus.election import ElectionGuard
from raftkv.consensus.membership.configuration import Configuration, Member
from raftkv.consensus.transport.messages import PreVote, PreVoteGranted
from tests.unit.consensus.fake_core import TIMING, FakeCore


def follower(**own):
    fake = FakeCore(leads=False)
    fake.core.use_configuration(Configuration.of((Member("n1", **own), Member("n2"), Member("n3"))))
    return fake, ElectionGuard(fake.core)


def silence(fake, election, seconds):
    fake.now += seconds
    election.tick(fake.now)
    return election.leader_timed_out


def test_a_leader_times_out_after_the_longest_election_timeout_until_the_next_contact():
    fake, election = follower()
    for _ in range(2):
        election.on_leader_contact()
        assert not silence(fake, election, TIMING.election_max_s - 1 / 64)
        assert silence(fake, election, 1 / 64)
    election.on_leader_contact()
    assert not election.leader_timed_out


def test_a_learner_detects_the_timeout_but_never_campaigns():
    fake, election = follower(voter=False)
    election.on_leader_contact()
    assert silence(fake, election, TIMING.election_max_s)
    assert fake.sent == []


@pytest.mark.parametrize(("other", "entries", "campaigns"), [("n3", 1, True), ("n0", 1, False), ("n3", 2, False)])
def test_of_two_overlapping_pre_votes_only_one_leads_to_a_campaign(other, entries, campaigns):
    fake = FakeCore(("n0", "n3"), leads=False)
    fake.core.engine._getLeader = lambda: None
    fake.core.round_trips = {other: 0.15}
    fake.write(1)
    election = ElectionGuard(fake.core)
    election.restart_timer()
    silence(fake, election, TIMING.election_max_s)
    assert fake.take(other) == [PreVote(2, 1, 1)]
    election.on_pre_vote(other, PreVote(2, entries, 1))
    assert fake.take(other) == [PreVoteGranted(2)]
    election.on_pre_vote_granted(other, PreVoteGranted(2))
    assert election.elections == campaigns
