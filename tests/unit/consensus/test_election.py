"""When a node considers its leader timed out."""

from __future__ import annotations

from raftkv.consensus.election import ElectionGuard
from raftkv.consensus.membership.configuration import Configuration, Member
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
