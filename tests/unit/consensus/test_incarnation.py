"""Which peers count as another incarnation, and when a node may found a cluster."""

from __future__ import annotations

import json
from dataclasses import asdict, replace

import pytest

from raftkv.consensus.election import ElectionGuard
from raftkv.consensus.membership.configuration import MEMBERS_MAX, VOTERS_MAX, Configuration, Member
from raftkv.consensus.membership.incarnation import (
    FOREIGN_INCARNATION,
    NO_ANCESTRY,
    REMOVED_SENT,
    Ancestry,
    dated_disk_id,
    shorten,
)
from raftkv.consensus.membership.later_voters import FORGOTTEN
from raftkv.consensus.membership.manager import Membership
from raftkv.consensus.replication import Replication
from raftkv.consensus.transport.handshake import HANDSHAKE_BYTES_MAX, pack_message
from raftkv.consensus.transport.messages import PreVoteGranted
from tests.unit.consensus.fake_core import FakeCore
from tests.unit.consensus.test_membership import Leader


@pytest.mark.parametrize(
    ("other", "conflicts"),
    [
        pytest.param(Ancestry("x", False, ("z",)), False, id="all members were replaced"),
        pytest.param(Ancestry("y", True, ("a",)), True, id="another committed ID"),
        pytest.param(Ancestry("y", False, ("a",)), False, id="an ID that will be truncated"),
        pytest.param(Ancestry("y", False, ("z",)), True, id="a stranger's uncommitted ID"),
        pytest.param(Ancestry(disks=("b", "c")), False, id="a member without an ID"),
        pytest.param(Ancestry(disks=("z",)), True, id="a stranger without an ID"),
        pytest.param(NO_ANCESTRY, False, id="a new node"),
    ],
)
def test_both_sides_reach_the_same_verdict(other, conflicts):
    own = Ancestry("x", True, ("a", "b"))
    assert own.conflicts_with(other) == other.conflicts_with(own) == conflicts


def test_a_truncated_id_is_forgotten_and_a_committed_one_is_known_before_replay():
    leader = Leader()
    membership = leader.membership
    membership.new_incarnation = iter("xy").__next__
    membership.tick()
    assert (membership.latest.incarnation, membership.incarnation) == ("x", "")
    leader.fake.log.truncate_from(2)
    membership.on_truncated(2)
    assert [leader.settle().index for _ in range(3)] == [2, 3, 3]
    restarted = Leader().membership
    restarted.start(restarted.latest, leader.fake.log, 0)
    assert membership.incarnation == restarted.incarnation == "y"


def test_a_higher_configuration_index_does_not_admit_a_stranger():
    leader = Leader()
    verdict = leader.membership.on_handshake("n2", "new", "db2:1", 99, (), Ancestry(disks=("new",)))
    assert verdict == f"{FOREIGN_INCARNATION} in place of disk-2"
    assert "runs on n2" in leader.membership.incarnation_conflict
    leader.fake.now += 60
    assert not leader.membership.incarnation_conflict


def test_a_leader_does_not_count_a_disk_that_only_an_abandoned_history_lists():
    leader = Leader()
    membership, peer = leader.membership, Ancestry(disks=("disk-1", "new"), voters=("disk-1", "new"), last_term=8)
    assert not membership.admit("n2", "new", 99, (), peer)
    leader.fake.write(9)
    assert membership.on_handshake("n2", "new", "db2:1", 99, (), peer) == FORGOTTEN
    assert "from before n2 joined" in membership.incarnation_conflict


def test_a_node_that_lacks_a_committed_id_must_not_lead():
    membership, peer = Leader().membership, Ancestry("x", True, ("disk-1",))
    assert membership.admit("n2", "disk-2", 9, (), peer) == FOREIGN_INCARNATION
    membership.record_peer("n2", "disk-2", "db2:1", ancestry=peer)
    assert membership.missed_founding()


@pytest.mark.parametrize(("rule", "elections"), [("needs_all_voters", [0, 1]), ("is_barred", [0, 0])])
def test_a_majority_of_pre_votes_is_not_always_enough(rule, elections):
    fake = FakeCore(leads=False)
    election = ElectionGuard(fake.core)
    fake.core.engine._getLeader = lambda: None
    setattr(election, rule, lambda: True)
    election.tick(fake.now)
    election.tick(fake.now + 60)
    for peer, expected in zip(("n2", "n3"), elections, strict=True):
        election.on_pre_vote_granted(peer, PreVoteGranted(fake.core.term + 1))
        assert election.elections == expected


def test_the_largest_cluster_leaves_room_in_the_handshake():
    ancestry = Ancestry(
        "0" * 32,
        True,
        shorten(["f" * 32] * MEMBERS_MAX),
        True,
        shorten(["f" * 32] * VOTERS_MAX),
        ("f" * 16,),
        ("f" * 16,) * REMOVED_SENT,
        2**63,
        2**63,
    )
    assert len(pack_message(asdict(ancestry))) < HANDSHAKE_BYTES_MAX / 2


OLD, NEW = dated_disk_id("a", 1000, joins=False), dated_disk_id("b", 2000, joins=False)
JOINED = dated_disk_id("c", 2000, joins=True)


def member_of(node_id, removed=(), **disks):
    fake = FakeCore(leads=False)
    fake.core.node_id = node_id
    membership = Membership(fake.core, Replication(fake.core, fake.durability), disks[node_id], "", waits_to_join=False)
    members = tuple(Member(name, "", disk) for name, disk in disks.items())
    membership.start(Configuration(members, 2, removed), fake.log, 0)
    return membership


@pytest.mark.parametrize("terms_ahead", [0, 1])
@pytest.mark.parametrize(
    "known", [{"removed": (OLD,), "n1": JOINED}, {"removed": (OLD, *"z" * REMOVED_SENT)}], ids=["replaced", "long ago"]
)
def test_a_follower_halts_no_removed_member_whose_log_has_a_later_term(known, terms_ahead):
    copy, returned = member_of("n1", n1=OLD, n3=NEW), member_of("n3", n3=NEW, **known)
    ancestry = replace(copy.ancestry, last_term=returned.ancestry.last_term + terms_ahead)
    refusal = returned.on_handshake("n1", OLD, "", 2, (), ancestry)
    assert refusal
    copy.on_refused("n3", refusal)
    assert copy.removed == (not terms_ahead)


def test_the_handshake_carries_the_index_of_the_committed_configuration():
    fields = json.loads(json.dumps(asdict(member_of("n1", n1=OLD).ancestry)))
    assert Ancestry.decode(fields).committed_index == 2


@pytest.mark.parametrize(
    ("own", "known_as", "halts"),
    [
        pytest.param({"n1": NEW}, OLD, True, id="a wiped sole founder"),
        pytest.param({"n1": NEW, "n2": "", "n3": "z"}, OLD, True, id="a wiped majority"),
        pytest.param({"n1": NEW}, "undated", True, id="the first cluster is of an earlier release"),
        pytest.param({"n1": OLD}, NEW, False, id="the real founder has its volume back"),
        pytest.param({"n1": OLD}, JOINED, False, id="its node id had joined the stray cluster"),
        pytest.param({"n1": OLD}, "", False, id="the stray node has never met it"),
        pytest.param({"n1": NEW, "n2": "z"}, OLD, False, id="every member was replaced"),
        pytest.param({"n1": "undated"}, OLD, False, id="a restored node"),
        pytest.param({"n1": JOINED, "n3": "undated"}, OLD, False, id="it joined a restored node"),
        pytest.param({"n1": NEW, "removed": ("z",)}, OLD, False, id="a recovered or readmitted node"),
    ],
)
def test_only_a_founder_that_lost_its_data_halts_for_another_incarnation(own, known_as, halts):
    nodes = {"n1": member_of("n1", **own), "n2": member_of("n2", n1=known_as, n2=dated_disk_id("y", 1000, joins=False))}
    for name, peer in (("n1", "n2"), ("n2", "n1")) * 2:
        node = nodes[name]
        node.on_refused(peer, nodes[peer].on_handshake(name, node.disk, "", 2, (), node.ancestry))
    assert all(node.incarnation_conflict for node in nodes.values())
    assert [bool(node.superseded) for node in nodes.values()] == [halts, False]
