"""When a node leaves the election to voters that its configuration lacks. Each letter is a node and its disk."""

from __future__ import annotations

import pytest

from raftkv.consensus.membership.configuration import REMOVED_MAX, Configuration, Member
from raftkv.consensus.membership.incarnation import Ancestry
from raftkv.consensus.membership.later_voters import has_later_voters, why_outdated


def configuration(voters, learners="", removed=""):
    return Configuration(tuple(Member(it, "", it, it in voters) for it in voters + learners), 2, tuple(removed))


@pytest.mark.parametrize(
    ("own", "promoted", "is_later"),
    [
        pytest.param(configuration("a"), "b", True, id="an unknown voter"),
        pytest.param(configuration("a", "b"), "", True, id="a committed promotion"),
        pytest.param(configuration("a", "b"), "b", False, id="a promotion that may be truncated"),
        pytest.param(configuration("abc"), "", False, id="the peer is behind"),
        pytest.param(configuration("a", removed="b"), "", False, id="the peer has missed a removal"),
        pytest.param(configuration("a", removed="z" * REMOVED_MAX), "", False, id="a removal long ago"),
    ],
)
def test_only_a_committed_change_counts(own, promoted, is_later):
    assert has_later_voters(Ancestry(voters=("a", "b"), promoted=tuple(promoted)), own) == is_later


@pytest.mark.parametrize(
    ("peer", "is_later"),
    [
        pytest.param(Ancestry(voters=tuple("abc"), committed_index=3), True, id="a later voter"),
        pytest.param(Ancestry(voters=tuple("abc"), committed_index=1), False, id="a voter that the list has dropped"),
        pytest.param(Ancestry(voters=("a",), removed=("b",)), True, id="a later removal"),
    ],
)
def test_changes_count_after_the_list_of_removed_disks_is_full(peer, is_later):
    assert has_later_voters(peer, configuration("ab", removed="z" * REMOVED_MAX)) == is_later


@pytest.mark.parametrize(
    ("copies", "has_elected", "yields"), [("bc", False, True), ("b", True, True), ("bc", True, False)]
)
def test_copies_yield_only_to_voters_that_can_win(copies, has_elected, yields):
    peers = {name: (name, Ancestry(voters=tuple("abc"))) for name in copies}
    peers["d"] = "d", Ancestry(voters=tuple("abcde"), last_term=5)
    assert bool(why_outdated(configuration("abc"), "a", 5 + has_elected, peers)) == yields


def test_copies_of_removed_members_yield_to_the_voter_that_is_left():
    peers = {"a": ("a", Ancestry(voters=("a",), removed=("c",))), "c": ("c", Ancestry(voters=tuple("abc")))}
    assert "voters of a" in why_outdated(configuration("abc"), "b", 9, peers)


def test_copies_of_all_voters_do_not_wait_for_a_learner():
    learner = Ancestry(voters=tuple("ab"), removed=("c",), last_term=5)
    peers = {"b": ("b", Ancestry(voters=tuple("abc"))), "d": ("d", learner)}
    assert not why_outdated(configuration("abc"), "a", 5, peers)
