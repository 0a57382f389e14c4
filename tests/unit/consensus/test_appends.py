"""How a follower handles heartbeats, which carry no log position."""

from __future__ import annotations

import pytest

from raftkv.consensus.appends import DIVERGED, AppendGuard
from raftkv.consensus.election import ElectionGuard
from raftkv.consensus.transport.messages import AppendEntries, AppendReply, Heartbeat, TermNotice
from tests.unit.consensus.fake_core import FakeCore


class Follower(FakeCore):
    """Follows n2 in term 3, holds ``entries`` and knows ``committed`` of them to be committed."""

    def __init__(self, entries=10, committed=4):
        super().__init__(term=3, leads=False)
        self.write(*[3] * entries)
        self.commit(committed)
        self.appends = AppendGuard(self.core, ElectionGuard(self.core), self.durability)

    def heartbeat(self, commit, term=3):
        self.appends.on_heartbeat("n2", Heartbeat(term, 7, commit))
        return self.take("n2")


@pytest.mark.parametrize(("told", "followed"), [(0, 4), (3, 4), (4, 4), (9, 9), (10, 10), (11, 10)])
def test_a_heartbeat_moves_the_commit_index_forward_only_and_within_the_log(told, followed):
    follower = Follower()
    follower.core.engine.leader_id = "n2"
    follower.heartbeat(told)
    assert follower.core.committed == followed
    assert follower.delivered == []


@pytest.mark.parametrize(("term", "leader", "commit"), [(3, "", 10), (4, "n2", 4)])
def test_the_engine_learns_of_a_new_leader_or_term_and_commits_no_tail_of_an_earlier_one(term, leader, commit):
    follower = Follower()
    follower.core.engine.leader_id = leader
    follower.heartbeat(99, term=term)
    assert follower.delivered == [("n2", {"type": "append_entries", "term": term, "commit_index": commit})]


@pytest.mark.parametrize("first", [1, 7], ids=["retained", "compacted"])
@pytest.mark.parametrize(
    ("prev", "prev_term", "count"), [(6, 4, 0), (5, 3, 1), (5, 3, 9)], ids=["probe", "below the commit", "beyond it"]
)
def test_a_leader_with_other_entries_below_the_commit_index_is_not_followed(first, prev, prev_term, count):
    follower, told = Follower(committed=8), []
    follower.log.compact_to(first)
    follower.appends.on_diverged = lambda: told.append(follower.core.halted)
    entries = [(b"y", prev + 1 + number, 4) for number in range(count)]
    follower.appends.on_append("n2", AppendEntries(4, 7, 0, prev, prev_term, entries))
    assert told == [DIVERGED]
    assert (follower.take(), follower.log.last_term) == ([], 3)


def test_committed_entries_that_a_new_leader_has_not_shown_are_not_acknowledged():
    follower = Follower(committed=8)
    follower.appends.on_append("n2", AppendEntries(4, 7, 0, 5, 3, []))
    assert follower.take("n2") == [AppendReply(4, 7, 6, reset=False, success=True)]


def test_a_heartbeat_reply_acknowledges_nothing_and_does_not_wait_for_the_disk():
    follower = Follower()
    follower.write(3, durable=False)
    assert follower.heartbeat(9) == [AppendReply(3, 7, 5, reset=False, success=False)]


def test_a_heartbeat_of_an_older_term_gets_a_term_notice_and_is_ignored():
    follower = Follower()
    assert follower.heartbeat(9, term=2) == [TermNotice(3)]
    assert follower.delivered == []
