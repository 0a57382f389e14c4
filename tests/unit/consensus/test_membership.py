"""The membership guard on a fake leader: which peers it registers, and which changes it refuses."""

from __future__ import annotations

import pytest

from raftkv.consensus.membership.configuration import Configuration, Member, Register
from raftkv.consensus.membership.manager import TRANSFER_RETRY_TIMEOUTS, Membership
from raftkv.consensus.replication import Replication
from raftkv.errors import RaftKVError
from raftkv.replicator import Add, Promote, Remove
from tests.unit.consensus.fake_core import TIMING, FakeCore


class Leader:
    """n1 leads n2 and n3, whose disk ids are registered. :meth:`settle` commits its proposals."""

    def __init__(self) -> None:
        self.fake = FakeCore(term=1)
        core = self.fake.core
        core.engine.use_voters = lambda *_: None
        self.replication = Replication(core, self.fake.durability)
        self.membership = Membership(core, self.replication, "disk-1", "db1:1", waits_to_join=False)
        members = (Member("n1", "db1:1", "disk-1"), Member("n2", "db2:1", "disk-2"), Member("n3", "db3:1", "disk-3"))
        self.membership.start(Configuration(members), self.fake.log, 0)
        self.membership.propose = self.propose
        self.fake.write(1)
        self.fake.commit(1)
        self.replication.send_all()
        self.record_contact("n2", "n3")
        self.refusals: list[RaftKVError] = []

    def propose(self, payload: bytes, _done: object) -> None:
        index = self.fake.log.last_index + 1
        self.fake.log.append(index, 1, payload)
        self.membership.on_appended(index, payload)

    def record_contact(self, *peers: str) -> None:
        for peer in peers:
            self.replication.record_contact(peer)

    def settle(self) -> Configuration:
        """Advance time, let the leader make its automatic changes, and commit them."""
        self.fake.now += 1.0
        self.membership.tick()
        return self.commit()

    def commit(self) -> Configuration:
        """Commit everything that was proposed."""
        latest = self.membership.latest
        self.fake.commit(self.fake.log.last_index)
        if latest.index:
            self.membership.on_applied(latest.index, latest.encode())
        return latest

    def ignore(self, _result: object, error: RaftKVError | None) -> None:
        assert error is None

    def change(self, change: Add | Remove | Register) -> None:
        self.membership.change(change, lambda _, error: self.refusals.append(error) if error else None)
        self.settle()


def disk(configuration: Configuration, node: str) -> str:
    member = configuration.get(node)
    assert member is not None
    return member.disk


def test_a_removed_node_that_is_still_connected_is_not_mistaken_for_its_replacement():
    """The old node may not know of its removal, and its vote would count for the member that now has its id."""
    leader, dropped = Leader(), []
    leader.membership.on_peer_rejected = dropped.append
    leader.membership.record_peer("n3", "disk-3", "db3:1")
    leader.change(Remove("n3"))
    assert not leader.membership.rejected_peers, "it has to be told"
    leader.change(Add("n3", "db3:1"))
    assert (leader.membership.rejected_peers, dropped) == ({"n3"}, ["n3"])
    leader.membership.record_peer("n3", "disk-3b", "db3:1")
    assert disk(leader.settle(), "n3") == "disk-3b"
    assert not leader.membership.rejected_peers


def test_a_re_added_member_is_not_bound_to_its_old_disk():
    leader = Leader()
    leader.membership.record_peer("n3", "disk-3", "db3:1")
    leader.change(Remove("n3"))
    assert leader.membership.admit("n3", "disk-3", 0) == "removed"
    leader.change(Add("n3", "db3:1"))
    assert disk(leader.settle(), "n3") == "", "it has not been met in this life"
    assert leader.membership.admit("n3", "disk-3b", 0) == ""
    leader.membership.record_peer("n3", "disk-3b", "db3:1")
    assert disk(leader.settle(), "n3") == "disk-3b"
    assert not leader.refusals


def test_a_handshake_from_before_the_node_was_added_registers_no_disk():
    leader = Leader()
    leader.membership.record_peer("n4", "disk-of-another-try", "db4:1")
    leader.change(Add("n4", "db4:1"))
    assert disk(leader.settle(), "n4") == ""


@pytest.mark.parametrize("how", ["silent", "link down"])
def test_an_unreachable_voter_does_not_count_for_the_quorum_after_a_removal(how):
    leader = Leader()
    if how == "silent":
        leader.fake.now += 0.6
        leader.record_contact("n2")
    else:
        leader.replication.link_down("n3")  # a killed process is seen at once, and not an election timeout later
    leader.membership.change(Remove("n2"), lambda _, error: leader.refusals.append(error))
    [error] = leader.refusals
    assert "only 1 of 2 voters would be reachable (n1): no quorum" in error.message
    assert error.definite
    assert leader.membership.latest.voters == ("n1", "n2", "n3")


# ------------------------------------------------------------------ automatic changes
def learner(leader: Leader, *, replaces: str = "") -> None:
    """Add n4 as a reachable learner with an empty log."""
    leader.membership.record_peer("n4", "disk-4", "db4:1")
    leader.change(Add("n4", "db4:1", replaces=replaces))
    leader.record_contact("n2", "n3", "n4")
    assert leader.membership.latest.voters == ("n1", "n2", "n3")


def holds(leader: Leader, index: int) -> None:
    leader.record_contact("n2", "n3", "n4")
    leader.replication.progress["n4"].match_index = index
    leader.membership.tick()


def test_a_learner_is_promoted_after_a_quick_catch_up_round():
    leader = Leader()
    learner(leader)
    last = leader.fake.log.last_index
    holds(leader, last - 1)
    leader.fake.now += TIMING.election_min_s
    holds(leader, last)
    assert leader.membership.latest.voters == ("n1", "n2", "n3", "n4")


def test_a_learner_that_took_long_for_a_round_has_to_do_another_one():
    leader = Leader()
    learner(leader)
    last = leader.fake.log.last_index
    holds(leader, last - 1)
    leader.fake.write(1)  # the target of the next round
    leader.fake.now += TIMING.election_min_s / 2
    holds(leader, last - 1)
    leader.fake.now += TIMING.election_min_s
    holds(leader, last)
    assert leader.membership.latest.voters == ("n1", "n2", "n3")
    holds(leader, last + 1)
    assert leader.membership.latest.voters == ("n1", "n2", "n3", "n4")


def test_a_learner_that_fell_silent_begins_a_new_round():
    leader = Leader()
    learner(leader)
    last = leader.fake.log.last_index
    holds(leader, last - 1)
    leader.fake.now += TIMING.election_min_s
    leader.record_contact("n2", "n3")
    leader.membership.tick()
    holds(leader, last - 1)
    leader.fake.now += TIMING.election_min_s / 2
    holds(leader, last)
    assert "n4" in leader.membership.latest.voters


def test_a_leader_being_replaced_spaces_out_its_transfer_attempts():
    leader = Leader()
    attempts = []
    leader.membership.transfer_leadership = lambda: attempts.append(leader.fake.now)
    learner(leader, replaces="n1")
    end = leader.fake.now + 4 * TRANSFER_RETRY_TIMEOUTS * TIMING.election_max_s
    while leader.fake.now < end:
        holds(leader, leader.fake.log.last_index)
        leader.fake.now += TIMING.heartbeat_s
    assert len(attempts) == 4
    assert leader.membership.latest.voters == ("n1", "n2", "n3")


def promote(leader: Leader) -> list[str]:
    """Ask n1 to promote n4, and return the replies so far."""
    answers: list[str] = []
    leader.membership.change(Promote("n4"), lambda _, error: answers.append(error.message if error else ""))
    return answers


def add_manual_learner(leader: Leader) -> None:
    """Add n4 as a learner without automatic promotion, and let it catch up."""
    leader.change(Add("n4", "db4:1", promote=False))
    holds(leader, leader.fake.log.last_index)


def test_a_learner_that_lacks_only_entries_in_flight_is_promoted():
    leader = Leader()
    add_manual_learner(leader)
    leader.fake.write(1)
    assert promote(leader) == []
    assert "n4" in leader.membership.latest.voters


def test_a_learner_that_has_stalled_is_not_promoted():
    leader = Leader()
    add_manual_learner(leader)
    last = leader.fake.log.last_index
    leader.fake.write(1)
    for _ in range(4):
        leader.fake.now += TIMING.election_min_s / 2
        holds(leader, last)
    assert promote(leader) == ["n4 has not caught up (1 entries behind)"]


def test_a_re_added_learner_does_not_inherit_its_old_progress():
    leader = Leader()
    add_manual_learner(leader)
    leader.membership.change(Remove("n4"), leader.ignore)
    leader.commit()
    leader.membership.change(Add("n4", "db4:1", promote=False), leader.ignore)
    leader.commit()
    assert promote(leader) == [f"n4 has not caught up ({leader.fake.log.last_index} entries behind)"]
