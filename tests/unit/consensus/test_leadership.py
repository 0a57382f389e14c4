"""Leadership transfer: the choice of target, when TimeoutNow is sent, and the result that the caller gets."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftkv.consensus.leadership import LeadershipTransfer
from raftkv.consensus.membership.configuration import Configuration, Member
from raftkv.consensus.replication import Replication
from raftkv.consensus.transport.messages import TimeoutNow
from raftkv.errors import NodeStoppedError
from tests.unit.consensus.fake_core import TIMING, FakeCore


class Leader(FakeCore):
    """n1 leads n2 and n3, which hold all five entries, and the learner n4."""

    def __init__(self):
        super().__init__(term=3)
        self.core.use_configuration(Configuration.of((*map(Member, ("n1", "n2", "n3")), Member("n4", voter=False))))
        self.write(*[3] * 5)
        self.commit(5)
        self.replication = Replication(self.core, self.durability)
        self.replication.send_all()
        self.take()
        for peer in ("n2", "n3", "n4"):
            self.hold(peer, 5)
        self.leases_given_up = 0
        self.transfer = LeadershipTransfer(self.core, self.replication, SimpleNamespace(revoke_for_term=self.give_up))
        self.results = []

    def give_up(self):
        self.leases_given_up += 1
        assert not self.timeout_now_targets(), "the lease ends before TimeoutNow is sent"

    def hold(self, peer, index):
        """Make ``peer`` reachable, with match index ``index``."""
        self.replication.record_contact(peer)
        self.replication.progress[peer].match_index = index

    def start(self, target=""):
        self.transfer.start(target, self.results.append)

    def tick(self, seconds=0.0):
        self.now += seconds
        self.transfer.tick()
        return self.timeout_now_targets()

    def timeout_now_targets(self):
        return [peer for peer, message in self.sent if isinstance(message, TimeoutNow)]

    @property
    def codes(self):
        return [result and result.code for result in self.results]


def test_a_distant_target_gets_time_for_its_round_trips():
    leader = Leader()
    leader.core.round_trips = {"n2": 0.25}
    leader.start("n2")
    leader.tick(TIMING.election_max_s + 0.75)
    assert leader.results == []
    leader.tick(1 / 64)
    assert leader.codes == ["ERR"]


@pytest.fixture
def leader():
    return Leader()


# ------------------------------------------------------------------ choosing the target
def test_the_most_up_to_date_voter_is_chosen_and_never_a_learner(leader):
    leader.hold("n2", 5)
    leader.hold("n3", 4)
    leader.hold("n4", 6)
    assert leader.transfer.best_successor() == "n2"


def test_an_unreachable_voter_is_not_chosen(leader):
    leader.now += TIMING.election_min_s
    leader.hold("n3", 1)
    assert leader.transfer.best_successor() == "n3"
    leader.now += TIMING.election_min_s
    assert leader.transfer.best_successor() == ""
    leader.start()
    assert leader.codes == ["ERR"]
    assert leader.transfer.target == ""


@pytest.mark.parametrize(("target", "why"), [("n4", "a learner"), ("n9", "not a member")])
def test_a_target_that_cannot_lead_is_refused(leader, target, why):
    leader.start(target)
    assert leader.codes == ["ERR"]
    assert why in leader.results[0].message
    assert leader.results[0].definite
    assert leader.transfer.target == ""


def test_a_transfer_to_the_leader_itself_succeeds_immediately(leader):
    leader.start("n1")
    assert leader.results == [None]


def test_only_a_leader_can_transfer_leadership(leader):
    leader.change_term(4, leads=False, leader="n2")
    leader.start("n2")
    assert leader.codes == ["CLUSTERDOWN"]


# ------------------------------------------------------------------ sending TimeoutNow
def test_timeout_now_is_sent_immediately_when_the_target_has_the_whole_log(leader):
    leader.start("n2")
    assert leader.tick() == ["n2"]
    assert leader.leases_given_up == 1
    assert leader.sent[-1][1].term == 3


@pytest.mark.parametrize(("match", "committed"), [(4, 4), (5, 4), (4, 5)])
def test_timeout_now_waits_until_the_target_has_the_whole_log_and_it_is_committed(leader, match, committed):
    leader.commit(committed)
    leader.hold("n2", match)
    leader.start("n2")
    assert leader.tick() == []
    assert leader.leases_given_up == 0
    leader.commit(5)
    leader.hold("n2", 5)
    assert leader.tick() == ["n2"]


def test_timeout_now_is_repeated_once_per_heartbeat(leader):
    leader.start("n2")
    leader.tick()
    leader.take()
    assert leader.tick(TIMING.heartbeat_s / 2) == []
    assert leader.tick(TIMING.heartbeat_s / 2) == ["n2"]


# ------------------------------------------------------------------ how it ends
def test_a_transfer_completes_when_another_node_leads(leader):
    leader.start("n2")
    leader.tick()
    leader.change_term(4, leads=False, leader="n2")
    leader.tick()
    assert leader.results == [None]
    assert leader.transfer.target == ""


def test_a_transfer_fails_if_no_new_leader_is_known_by_the_deadline(leader):
    leader.start("n2")
    leader.change_term(4, leads=False, leader="")
    leader.tick(TIMING.election_max_s)
    assert leader.results == []
    leader.tick(TIMING.heartbeat_s)
    assert leader.codes == ["CLUSTERDOWN"]
    assert leader.transfer.target == ""


def test_a_target_that_does_not_take_over_in_time_is_given_up(leader):
    leader.start("n2")
    leader.tick(TIMING.election_max_s)
    assert leader.transfer.target == "n2"
    leader.tick(TIMING.heartbeat_s)
    assert leader.codes == ["ERR"]
    assert "n2" in leader.results[0].message
    assert leader.transfer.target == ""
    leader.start("n3")
    leader.take()
    assert leader.tick() == ["n3"]


def test_a_transfer_fails_when_the_node_halts(leader):
    leader.start("n2")
    leader.core.halt("the disk is full")
    leader.tick()
    assert isinstance(leader.results[0], NodeStoppedError)
    assert leader.timeout_now_targets() == []


def test_concurrent_requests_for_one_target_share_the_result_and_the_first_deadline(leader):
    leader.start("n2")
    leader.now += TIMING.election_max_s
    leader.start("n2")
    leader.start("")
    leader.start("n3")
    assert leader.codes == ["TRYAGAIN"]
    leader.tick(TIMING.heartbeat_s)
    assert leader.codes == ["TRYAGAIN", "ERR", "ERR", "ERR"]


def test_without_a_transfer_time_changes_nothing(leader):
    assert leader.tick(10.0) == []
    assert leader.results == []
