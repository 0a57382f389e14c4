"""Readmission of a member after disk corruption: what is proposed, what is refused, and who is admitted meanwhile."""

from __future__ import annotations

import pytest

from raftkv.consensus.membership.configuration import REMOVED_MAX, Configuration, Member, Readmit
from raftkv.consensus.membership.manager import Membership
from raftkv.consensus.membership.readmission import REQUEST_TTL_S, is_former
from raftkv.consensus.replication import Replication
from raftkv.errors import RaftKVError
from tests.unit.consensus.fake_core import FakeCore
from tests.unit.consensus.test_membership import Leader

THREE = Configuration(
    (Member("n1", "db1:1", "disk-1"), Member("n2", "db2:1", "disk-2"), Member("n3", "db3:1", "disk-3"))
)


def request_readmission(leader: Leader, disk: str = "disk-3b", *former: str) -> str:
    return leader.membership.on_handshake("n3", disk, "db3:2", 0, former or ("disk-3",))


def settle(leader: Leader) -> Configuration:
    """Advance time with n2 reachable, and commit the leader's automatic changes."""
    leader.fake.now += 1.0
    leader.record_contact("n2")
    leader.membership.tick()
    return leader.commit()


# ---------------------------------------------------------------- the configuration
def test_a_voter_becomes_a_learner_with_another_disk():
    changed = THREE.changed(Readmit("n3", "disk-3b", ("disk-0", "disk-3"), "db3:2"))
    assert changed.get("n3") == Member("n3", "db3:2", "disk-3b", voter=False, promote=True)
    assert changed.voters == ("n1", "n2")
    assert changed.removed == ("disk-0", "disk-3")
    again = changed.changed(Readmit("n3", "disk-3c", ("disk-0", "disk-3", "disk-3b")))
    assert again.get("n3") == Member("n3", "db3:2", "disk-3c", voter=False, promote=True)
    assert again.removed == ("disk-0", "disk-3", "disk-3b")


def test_a_permanent_learner_stays_a_learner():
    learner = Configuration((Member("n1"), Member("n4", "db4:1", "disk-4", voter=False)))
    assert learner.changed(Readmit("n4", "disk-4b", ("disk-4",))).get("n4") == Member(
        "n4", "db4:1", "disk-4b", voter=False
    )


def test_invalid_readmissions_are_refused():
    with pytest.raises(RaftKVError, match="n9 is not a member"):
        THREE.changed(Readmit("n9", "d", ("c",)))
    with pytest.raises(RaftKVError, match="the last voter"):
        Configuration((Member("n1"),)).changed(Readmit("n1", "d", ("c",)))


def test_the_list_of_removed_disks_is_bounded():
    former = tuple(f"d{number}" for number in range(2 * REMOVED_MAX))
    assert THREE.changed(Readmit("n3", "new", former)).removed == (*former, "disk-3")[-REMOVED_MAX:]


@pytest.mark.parametrize(
    ("member", "former", "expected"),
    [
        (None, ("disk-3",), False),
        (Member("n3", disk="disk-3"), ("disk-3",), True),
        (Member("n3", disk="disk-3"), ("disk-1", "disk-3", "disk-2"), True),
        (Member("n3", disk="disk-3"), ("disk-1",), False),
        (Member("n3", disk="disk-3"), (), False),
        (Member("n3", disk="new"), ("disk-3",), False),
        (Member("n3"), ("disk-3",), True),  # a bootstrap voter whose disk id is not registered yet
        (Member("n3"), (), False),
        (Member("n3", voter=False), ("disk-3",), False),  # removed and added again: a new member
    ],
)
def test_is_former_recognises_an_earlier_incarnation(member, former, expected):
    assert is_former(member, "new", former) is expected


# -------------------------------------------------------------------- the leader
def test_the_leader_readmits_a_member_that_reports_its_former_disk():
    leader = Leader()
    assert request_readmission(leader) == "repairing"
    changed = settle(leader)
    assert changed.get("n3") == Member("n3", "db3:2", "disk-3b", voter=False, promote=True)
    assert request_readmission(leader) == ""
    assert leader.membership.admit("n3", "disk-3", 0) == "removed"
    assert settle(leader) == changed, "once"


def test_acknowledgements_of_the_earlier_incarnation_do_not_count():
    leader = Leader()
    leader.replication.progress["n3"].match_index = 2
    request_readmission(leader)
    settle(leader)
    assert leader.replication.progress["n3"].match_index == 0
    assert leader.replication.progress["n3"].joined_sequence == leader.replication._sequence


def test_readmission_needs_a_majority_of_the_other_voters():
    leader = Leader()
    reasons = []
    leader.membership.on_readmission_blocked = reasons.append
    leader.fake.now += 1.0
    request_readmission(leader)
    for _ in range(3):
        leader.membership.tick()
        leader.fake.now += 1.0
    assert leader.membership.latest.get("n3").disk == "disk-3"
    assert len(reasons) == 1
    assert "only 1 of 2 voters would be reachable (n1): no quorum" in reasons[0]
    leader.record_contact("n2")
    leader.membership.tick()
    assert leader.membership.latest.get("n3").disk == "disk-3b"


def test_an_expired_request_is_ignored():
    leader = Leader()
    request_readmission(leader)
    leader.fake.now += REQUEST_TTL_S + 0.1
    leader.record_contact("n2", "n3")
    leader.membership.tick()
    assert leader.membership.latest.get("n3").disk == "disk-3"


def test_connecting_with_the_registered_disk_cancels_the_request():
    leader = Leader()
    request_readmission(leader)
    assert leader.membership.on_handshake("n3", "disk-3", "db3:1", 0, ()) == ""
    leader.record_contact("n2", "n3")
    leader.membership.tick()
    assert leader.membership.latest.get("n3").disk == "disk-3"


def test_an_unknown_disk_is_not_admitted():
    leader = Leader()
    assert request_readmission(leader, "disk-3b", "disk-of-somebody") == "foreign disk"
    assert leader.membership.on_handshake("n3", "disk-3b", "db3:1", 0, ()) == "foreign disk"
    assert settle(leader).get("n3").disk == "disk-3"


def test_a_member_corrupted_twice_is_readmitted_again():
    leader = Leader()
    request_readmission(leader)
    settle(leader)
    assert request_readmission(leader, "disk-3c", "disk-3", "disk-3b") == "repairing"
    assert settle(leader).get("n3").disk == "disk-3c"
    assert leader.membership.latest.removed == ("disk-3", "disk-3b")


def test_links_are_dropped_and_messages_ignored_when_the_change_is_rolled_back():
    leader = Leader()
    dropped = []
    leader.membership.on_peer_rejected = dropped.append
    request_readmission(leader)
    leader.record_contact("n2")
    leader.membership.tick()
    index = leader.membership.index
    assert request_readmission(leader) == ""
    assert not leader.membership.rejected_peers
    leader.membership.on_truncated(index)
    assert (leader.membership.rejected_peers, dropped) == ({"n3"}, ["n3"])
    leader.membership.record_peer("n3", "disk-3", "db3:1")
    assert not leader.membership.rejected_peers


def test_peers_admitted_without_a_configuration_are_rechecked_later():
    """A node without a configuration admits everyone. Configurations that arrive later apply to its open links."""
    waiting, dropped = damaged(), []
    waiting.on_peer_rejected = dropped.append
    assert waiting.on_handshake("n2", "disk-2b", "db2:1", 0, ("disk-2",)) == ""
    waiting.on_appended(8, Configuration((Member("n1"), Member("n2", "db2:1", "disk-2"), Member("n3"))).encode())
    assert (waiting.rejected_peers, dropped) == ({"n2"}, ["n2"])
    taken_back = (Member("n1"), Member("n2", "db2:1", "disk-2b", voter=False), Member("n3"))
    waiting.on_appended(9, Configuration(taken_back).encode())
    assert not waiting.rejected_peers
    waiting.on_truncated(9)
    assert (waiting.rejected_peers, dropped) == ({"n2"}, ["n2", "n2"])


# ------------------------------------------------------------------ the node itself
def damaged(*members: Member, former: tuple[str, ...] = ("disk-3",)) -> Membership:
    core = FakeCore(leads=False).core
    core.node_id = "n3"
    core.engine.use_voters = lambda *_: None
    membership = Membership(
        core, Replication(core, FakeCore().durability), "disk-3b", "db3:1", waits_to_join=True, former=former
    )
    membership.propose = lambda *_: None
    membership._base = Configuration(tuple(members), 7)
    core.use_configuration(membership.latest)
    return membership


@pytest.mark.parametrize(
    ("own", "votes"),
    [
        (Member("n3", disk="disk-3"), False),
        (Member("n3"), False),
        (Member("n3", disk="disk-3b"), True),
        (Member("n3", disk="disk-3b", voter=False, promote=True), False),
    ],
)
def test_it_votes_only_by_a_configuration_that_has_its_new_disk(own, votes):
    membership = damaged(Member("n1"), own)
    assert membership._core.is_voter is votes
    assert membership.voter_configuration_index == (7 if votes else 0)
    assert bool(membership.repairing) is not votes


def test_a_repairing_node_reports_what_it_is_waiting_for():
    waiting = damaged()
    assert "disk disk-3 was damaged or lost; waiting for a leader" in waiting.repairing
    assert (
        "recovering its damaged data from the leader"
        in damaged(Member("n3", disk="disk-3b", voter=False, promote=True)).repairing
    )
    assert not damaged(Member("n3", disk="disk-3b", voter=False)).repairing, "a learner is what it was"
    assert not damaged(former=()).repairing
    waiting.on_refused("n1", "foreign disk")
    waiting.on_refused("n1", "repairing")
    assert not waiting._core.halted
