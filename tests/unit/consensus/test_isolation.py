"""A node counts as isolated after a while in the minority, and never before it has known a leader."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftkv.consensus.isolation import ISOLATION_TIMEOUT_S, IsolationDetector


class Member:
    def __init__(self, others, election_s=0.8):
        self.now = 100.0
        self.alive = set(others)
        timing = SimpleNamespace(election_max_s=election_s)
        core = SimpleNamespace(peers=others, timing=timing, monotonic=lambda: self.now)
        self.isolation = IsolationDetector(core, SimpleNamespace(is_alive=self.alive.__contains__))

    def is_isolated(self, leader="", after_s=0.0):
        self.now += after_s
        return self.isolation.update(leader)


@pytest.mark.parametrize(("others", "left"), [("bc", ""), ("bcde", "b"), ("b", ""), ("bcd", "b")])
def test_a_minority_becomes_isolated_after_a_while_and_recovers_when_peers_return(others, left):
    member = Member(others)
    member.is_isolated(leader="b")
    member.alive &= set(left)
    assert not member.is_isolated()
    assert not member.is_isolated(after_s=ISOLATION_TIMEOUT_S / 2)
    assert member.is_isolated(after_s=ISOLATION_TIMEOUT_S / 2), "this is the moment at which those that wait are told"
    assert not member.is_isolated(after_s=1.0)
    assert member.isolation.is_isolated
    member.alive |= set(others)
    member.is_isolated()
    assert not member.isolation.is_isolated


@pytest.mark.parametrize(("others", "left"), [("bc", "b"), ("bcde", "bc"), ("", "")])
def test_a_majority_without_a_leader_waits_for_the_election(others, left):
    member = Member(others)
    member.is_isolated(leader="b")
    member.alive &= set(left)
    member.is_isolated()
    assert not member.is_isolated(after_s=60.0)
    assert not member.isolation.is_isolated


def test_a_node_that_starts_first_waits_for_its_peers():
    member = Member("bc")
    member.alive.clear()
    member.is_isolated()
    assert not member.is_isolated(after_s=60.0)
    assert not member.isolation.is_isolated


def test_a_longer_election_timeout_delays_isolation():
    member = Member("bc", election_s=5.0)
    member.is_isolated(leader="b")
    member.alive.clear()
    member.is_isolated()
    assert not member.is_isolated(after_s=4.9)
    assert member.is_isolated(after_s=0.1)
