"""Bulk data that delays heartbeats keeps the timers from expiring, for a limited time."""

from __future__ import annotations

import pytest

from raftkv.consensus.appends import AppendGuard
from raftkv.consensus.election import ElectionGuard
from raftkv.consensus.partial_frames import GRACE_S, PartialFrames
from raftkv.consensus.transport.messages import (
    FRAGMENT_BYTES,
    Application,
    FrameReader,
    Heartbeat,
    PreVote,
    PreVoteGranted,
    encode,
    fragments,
)
from tests.unit.consensus.fake_core import TIMING, FakeCore
from tests.unit.consensus.test_replication import Leader

STEP_S = TIMING.heartbeat_s / 2


class Follower(FakeCore):
    """Has just answered a heartbeat of its leader n2 with ``answer``."""

    def __init__(self):
        super().__init__(term=3, leads=False)
        self.election = ElectionGuard(self.core)
        appends = AppendGuard(self.core, self.election, self.durability)
        self.frames = PartialFrames(self.core, self.election, None, appends)
        appends.on_heartbeat("n2", Heartbeat(3, 7, 0))
        (self.answer,) = self.take("n2")

    def receive(self, peer, seconds):
        """Receive bytes from ``peer`` for that long, and return the messages sent to n2 meanwhile."""
        for _ in range(int(seconds / STEP_S)):
            self.now += STEP_S
            self.frames.on_received(peer)
            self.election.tick(self.now)
        return self.take("n2")


def test_a_follower_answers_the_leaders_bytes_once_per_heartbeat_interval_and_does_not_campaign():
    follower = Follower()
    assert follower.receive("n2", 4) == [follower.answer] * int(4 / TIMING.heartbeat_s)
    assert not follower.election.leader_timed_out


def test_bytes_alone_cannot_prevent_an_election_for_long():
    follower = Follower()
    assert type(follower.receive("n2", GRACE_S + TIMING.election_max_s)[-1]) is PreVote


@pytest.mark.parametrize(("peer", "term"), [("n3", 3), ("n2", 4)])
def test_only_the_bytes_of_the_current_leader_count(peer, term):
    follower = Follower()
    follower.change_term(term, leads=False)
    assert list(map(type, follower.receive(peer, TIMING.election_max_s))) == [PreVote]


@pytest.mark.parametrize(("recovering", "times_out"), [({"n2"}, False), ({"n3"}, True)])
def test_packets_behind_a_lost_one_count_like_bytes(recovering, times_out):
    follower = Follower()
    follower.core.engine.leader_id, follower.core.round_trips = "n2", {"n2": 0.15, "n3": 0.15}
    follower.now += TIMING.election_max_s
    follower.frames.poll(recovering.__contains__)
    follower.election.tick(follower.now)
    assert follower.election.leader_timed_out == times_out


def test_bytes_do_not_keep_a_follower_from_voting():
    follower = Follower()
    follower.receive("n2", TIMING.election_min_s)
    follower.election.on_pre_vote("n3", PreVote(4, 0, 0))
    assert follower.take("n3") == [PreVoteGranted(4)]


def test_a_followers_bytes_count_for_check_quorum_for_a_while_after_its_last_reply():
    leader = Leader()
    frames = PartialFrames(leader.core, None, leader.replication, None)
    for pause_s in (GRACE_S - STEP_S, STEP_S):
        leader.later(pause_s)
        frames.on_received("n2")
        frames.on_received("n9")
        assert leader.heard == ["n2"]


def test_the_reader_knows_whether_a_message_is_incomplete():
    *first, last = (b"".join(piece) for piece in fragments(encode(Application(b"x" * 2 * FRAGMENT_BYTES))))
    reader, heartbeat = FrameReader(), encode(Heartbeat(1, 2, 3))[0]
    for part in (heartbeat[:2], heartbeat[2:7], heartbeat[7:] + b"".join(first)):
        reader.feed(part)
        assert reader.is_within_frame
    reader.feed(last)
    assert not reader.is_within_frame
