"""Which votes elect a leader while some voters have restarted."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from raftkv.consensus.appends import AppendGuard
from raftkv.consensus.election import BETTER_LOG_WAITS, TERM_JUMP, ElectionGuard
from raftkv.consensus.transport.messages import AppendEntries, PreVote, PreVoteGranted, RestartedVote, Vote
from tests.unit.consensus.fake_core import TIMING, WALL_MS, FakeCore

TERM = 3
GRANTS = {
    "caught up": Vote(TERM),
    "restarted": RestartedVote(TERM, 0, is_pre_vote=False),
    "lost": RestartedVote(TERM, TERM - 1, is_pre_vote=False),
    "lost long ago": RestartedVote(TERM, TERM - 2, is_pre_vote=False),
}


class Member(FakeCore):
    def __init__(self, state, voters=3):
        super().__init__([f"n{number}" for number in range(2, voters + 1)], term=TERM, leads=False)
        self.core.timing = replace(TIMING, restart_wait_s=2.0)
        self.core.engine._getLeader = lambda: None
        self.log.set_hard_state(TERM - 1, None)
        self.write(TERM - 2, TERM - 1)
        self.log.may_lack_entries = state == "lost"
        self.election = ElectionGuard(self.core)
        self.election.tick(self.now)
        if state == "caught up":
            self.election.restart.on_caught_up()

    def wins(self, *states):
        for peer, state in zip(self.core.peers, states, strict=False):
            self.election.on_vote(peer, GRANTS[state])
        return self.core.is_majority(len(self.delivered))

    def campaigns(self, *peers, lost_term=0):
        """Run a pre-vote a second later, which the restarted ``peers`` grant."""
        self.now += 1
        self.election.tick(self.now)
        for peer in peers:
            self.election.on_restarted_vote(peer, RestartedVote(TERM + 1, lost_term, is_pre_vote=True))
        return bool(self.election.elections)


@pytest.mark.parametrize(
    ("voters", "own", "others", "wins"),
    [
        (3, "caught up", ["restarted"], True),
        (3, "caught up", ["lost"], False),
        (3, "lost", ["caught up"], False),
        (3, "caught up", ["lost long ago"], True),
        (3, "lost", ["lost"], False),
        (3, "lost", ["lost", "lost"], True),
        (4, "caught up", ["caught up"], False),
        (4, "caught up", ["caught up", "lost"], True),
        (5, "caught up", ["caught up", "lost", "lost"], False),
        (5, "caught up", ["caught up", "lost", "caught up"], True),
    ],
)
def test_a_voter_that_may_have_lost_entries_does_not_vouch_for_the_candidate(voters, own, others, wins):
    assert Member(own, voters).wins(*others) == wins


def test_the_former_leader_holds_whatever_its_follower_has_lost():
    member = Member("caught up")
    member.change_term(TERM - 1, leads=True)
    member.election.on_elected()
    member.change_term(TERM, leads=False)
    assert member.wins("lost")


def test_no_election_waits_for_a_voter_that_is_back_without_its_data():
    member = Member("lost")
    member.election.restart.has_lost_disk = lambda peer: peer == "n3"
    assert member.wins("lost")


@pytest.mark.parametrize("voters", [1, 3])
def test_a_restart_of_all_voters_does_not_wait_but_skips_the_terms_that_other_members_may_have_seen(voters):
    member = Member("restarted", voters)
    assert member.campaigns(*member.core.peers)
    assert TERM_JUMP <= member.delivered[0][1]["term"] - 1000 * WALL_MS < 2 * TERM_JUMP


@pytest.mark.parametrize("wall_ms", [WALL_MS, 0], ids=["the clock went back too", "the term is ahead of the clock"])
def test_starts_from_the_same_copy_take_different_terms_whatever_the_clock_says(wall_ms):
    terms = []
    for seed in range(10):
        member = Member("restarted", 1)
        member.core.wall_ms, member.core.rng = lambda: wall_ms, Random(seed)
        assert member.campaigns()
        terms.append(member.delivered[0][1]["term"])
    assert len(set(terms)) == len(terms)
    assert TERM + TERM_JUMP <= min(terms) <= max(terms) < 2**53


@pytest.mark.parametrize(("other_index", "waits_s"), [(2, 2), (9, 2 * BETTER_LOG_WAITS)])
def test_restarted_voters_wait_for_an_absent_one_and_then_take_the_term_from_the_clock(other_index, waits_s):
    member = Member("restarted")
    member.now += 1
    member.election.on_pre_vote("n3", PreVote(TERM + 1, other_index, TERM - 1))
    assert [member.campaigns("n2") for _ in range(waits_s + 1)] == [False] * waits_s + [True]
    assert TERM_JUMP <= member.delivered[0][1]["term"] - 1000 * WALL_MS < 2 * TERM_JUMP


def test_a_waiting_election_names_the_absent_voter_once():
    member, said = Member("caught up"), []
    member.election.on_waiting = said.append
    assert not any(member.campaigns("n2", lost_term=TERM) for _ in range(20))
    assert said == [member.election.waiting]
    assert "waits for n3" in said[0]
    member.election.on_leader_contact()
    assert not member.election.waiting


def test_a_candidate_of_an_earlier_release_gets_a_vote_that_it_knows():
    restart = Member("lost").election.restart
    restart.understands = lambda peer: peer == "n2"
    assert restart.grant("n2", 4, is_pre_vote=True) == RestartedVote(4, TERM - 1, is_pre_vote=True)
    assert restart.grant("n3", 4, is_pre_vote=True) == PreVoteGranted(4)


@pytest.mark.parametrize(("last_term", "commit", "lacks"), [(TERM, 3, False), (TERM, 4, True), (TERM - 1, 1, True)])
def test_a_member_has_caught_up_with_the_commit_index_and_an_entry_of_the_leader(last_term, commit, lacks):
    member = Member("lost")
    member.write(last_term)
    appends = AppendGuard(member.core, member.election, member.durability)
    appends.on_append("n2", AppendEntries(TERM, 1, commit, 3, last_term, []))
    assert member.log.may_lack_entries == lacks
    assert member.election.restart.has_caught_up != lacks
