"""A node that may have been removed accepts no writes to eventual databases until a quorum confirms its membership."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftkv.errors import NoLeaderError
from raftkv.server.eventual.fence import CONTACT_S, WriteFence
from raftkv.server.telemetry import logs
from raftkv.server.writes import DRAIN_HOLD_S


class Raft:
    """A fake of the Raft node as the fence uses it, with a manual clock."""

    def __init__(self, directory):
        self.directory, self.now, self.linked, self.barriers = str(directory), 100.0, set(), []
        self.members = {"n1": object(), "n2": object()}
        self.me = SimpleNamespace(node_id="n1")
        self.links = SimpleNamespace(both_ways=self.linked.__contains__)
        membership = SimpleNamespace(removed=False, latest=self.members)
        self.replica = SimpleNamespace(membership=membership, core=SimpleNamespace(halted=""))
        self.read_barrier = self.barriers.append

    def status(self):
        return SimpleNamespace(peers=["n2"], is_member="n1" in self.members)

    def start(self):
        fence = WriteFence(self.directory, self, lambda: self.now, logs.get_logger("test"))
        fence.start()
        return fence

    def wait(self, fence, seconds):
        self.now += seconds
        fence.step(self.now)


@pytest.fixture
def raft(tmp_path):
    return Raft(tmp_path)


def test_neither_time_nor_a_restart_lifts_the_fence(raft):
    fence = raft.start()
    assert fence.refusal() is None
    fence.announce_removal()
    raft.wait(fence, 3600)
    raft.barriers.pop()(0, NoLeaderError("cut off"))
    assert isinstance(fence.refusal(), NoLeaderError)
    assert isinstance(raft.start().refusal(), NoLeaderError)


def test_the_fence_is_reported_only_once_it_survives_a_restart(raft):
    after_restart = []
    log = SimpleNamespace(info=lambda _line: after_restart.append(raft.start().refusal()))
    WriteFence(raft.directory, raft, lambda: raft.now, log).announce_removal()
    assert [type(refusal) for refusal in after_restart] == [NoLeaderError]


def test_a_quorum_lifts_the_fence_when_the_removal_did_not_happen(raft):
    fence = raft.start()
    fence.announce_removal()
    raft.wait(fence, DRAIN_HOLD_S - 0.1)
    assert not raft.barriers
    raft.wait(fence, 0.2)
    raft.barriers.pop()(7, None)
    assert fence.refusal() is None
    assert raft.start().refusal() is None


def test_a_confirmation_from_before_the_latest_announcement_does_not_count(raft):
    fence = raft.start()
    fence.announce_removal()
    raft.wait(fence, DRAIN_HOLD_S)
    fence.announce_removal()
    raft.barriers.pop()(7, None)
    assert fence.refusal() is not None


def test_a_node_that_is_not_in_the_configuration_or_is_halted_refuses(raft):
    fence = raft.start()
    raft.replica.core.halted = "its data was wiped"
    assert "wiped" in str(fence.refusal())
    del raft.members["n1"]
    assert "not a member" in str(fence.refusal())


def test_a_starting_node_waits_briefly_for_a_member(raft):
    alone, admitted = raft.start(), raft.start()
    assert alone.undecided
    raft.linked.add("n2")
    assert not admitted.undecided
    raft.linked.clear()
    raft.now += CONTACT_S
    assert not alone.undecided
    assert alone.refusal() is None
