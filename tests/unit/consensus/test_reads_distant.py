"""Reads between distant members: overlapping rounds and requests, and follower reads in one round trip."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftkv.consensus.pacing import DEPTH_MAX
from raftkv.consensus.reads.read_index import JITTER, WIDEN_S
from raftkv.consensus.transport.messages import FollowerReadReply, FollowerReadRequest, ReadProbe
from tests.unit.consensus.fake_core import TIMING, WALL_MS
from tests.unit.consensus.test_reads import Member

ROUND_TRIP_S = 1 / 16
INTERVAL_S = ROUND_TRIP_S / DEPTH_MAX
FIVE = ("n2", "n3", "n4", "n5")


class Distant(Member):
    """A member that knows its peers' version and round-trip time. A follower's leader is n2."""

    def __init__(self, peers=("n2", "n3"), *, leads=True, round_trip_s=ROUND_TRIP_S):
        super().__init__(peers, leads=leads)
        self.change_term(3, leads=leads, leader="n2")
        self.core.round_trips = dict.fromkeys(peers, round_trip_s)
        self.pauses = []
        self.reads.on_pause = self.pauses.append
        self.reads.supports_follower_reads = lambda _peer: True

    def overlap(self, count):
        """Start the reads 0, 1, 2... one interval apart, and return the messages sent."""
        for name in range(count):
            self.barrier(name)
            self.now += INTERVAL_S
        return [message for _, message in self.take()]

    def reply(self, request, index=3, index_term=3):
        self.reads.on_reply(FollowerReadReply(request.request, index, index_term, 42))
        self.reads.pump()


both_roles = pytest.mark.parametrize("leads", [True, False], ids=["leader", "follower"])


# ------------------------------------------------------------------ pacing
@both_roles
def test_reads_overlap_up_to_the_depth(leads):
    member = Distant(leads=leads)
    sent = member.overlap(DEPTH_MAX + 2)
    assert len(sent) == DEPTH_MAX
    assert member.pauses == []
    member.ack("n2", sent[0]) if leads else member.reply(sent[0])
    assert member.done == [0]
    assert len(member.take()) == 1


@both_roles
def test_reads_do_not_overlap_on_loopback(leads):
    member = Distant(leads=leads, round_trip_s=0.0002)
    assert len(member.overlap(3)) == 1
    assert member.pauses == []


@both_roles
def test_reads_within_an_interval_share_one_timer_and_one_message(leads):
    member = Distant(leads=leads)
    member.barrier()
    member.take()
    member.now += INTERVAL_S / 4
    member.barrier()
    member.barrier()
    assert (member.take(), member.pauses) == ([], [0.75 * INTERVAL_S])
    member.reads.resume()  # early, as a timer of less than a millisecond is
    assert len(member.take()) == 1
    member.barrier()
    assert member.pauses[1:] == [1.75 * INTERVAL_S]


def test_a_timer_that_fires_after_a_halt_sends_nothing():
    leader = Distant()
    leader.barrier()
    leader.barrier()
    leader.take()
    leader.core.halt("a test")
    leader.reads.resume()
    assert leader.take() == []


def test_a_follower_that_needs_a_round_spreads_its_requests_over_two_round_trips():
    member = Distant(FIVE, leads=False)
    member.barrier()
    member.barrier()
    assert member.pauses == [2 * INTERVAL_S]


# ------------------------------------------------------------------ order
def test_an_acknowledgement_counts_for_earlier_rounds_but_not_for_later_ones():
    leader = Distant(FIVE)
    probes = leader.overlap(3)[::2]
    leader.ack("n2", probes[2])
    assert leader.done == []
    leader.ack("n3", probes[1])
    assert leader.done == [0, 1]


def test_a_reply_answers_earlier_requests_but_not_later_ones():
    member = Distant(leads=False)
    requests = member.overlap(3)
    member.reply(requests[1])
    member.reply(requests[1])
    member.reply(FollowerReadRequest(3, requests[2].request + 1))  # to a request from before a restart
    assert member.done == [0, 1]


def test_reads_under_a_new_lease_do_not_overtake_those_that_waited_for_a_round():
    leader = Distant()
    leader.core.timing = replace(TIMING, read_lease=True)
    probes = leader.overlap(DEPTH_MAX + 1)
    leader.ack("n2", probes[0])
    leader.barrier("new")
    leader.ack("n2", probes[-1])
    assert leader.done == [*range(DEPTH_MAX + 1), "new"]
    assert leader.reads.idle


@pytest.mark.parametrize("cause", ["refusal", "timeout"])
def test_later_requests_do_not_overtake_one_that_failed(cause):
    member = Distant(leads=False)
    deadline = member.now + TIMING.election_max_s
    first, second = member.overlap(2)
    if cause == "refusal":
        member.reply(first, index=0)
    member.now = deadline + INTERVAL_S / 2
    ((_, again),) = member.pump()
    member.reply(second)
    assert member.done == []
    member.reply(again)
    assert member.done == [0, 1]


# ------------------------------------------------------------------ which voters are probed
def test_the_nearest_live_voters_are_probed():
    leader = Distant(FIVE)
    leader.core.round_trips = {"n3": 0.08, "n4": 0.002, "n5": 0.04}
    for dead, expected in ("", ["n4", "n5"]), ("n4", ["n5", "n3"]):
        leader.reads.is_alive = dead.__ne__
        leader.pump()
        leader.barrier()
        probes = leader.take()
        assert [peer for peer, _ in probes] == expected
        for probe in probes:
            leader.ack(*probe)


def test_one_late_reply_does_not_send_later_rounds_to_a_farther_voter():
    leader = Distant()
    leader.core.round_trips = {"n2": 0.002, "n3": 0.08}
    leader.overlap(1)
    leader.now += 2 * WIDEN_S
    assert [peer for peer, _ in leader.pump()] == ["n2", "n3"]
    leader.barrier()
    assert [peer for peer, _ in leader.take()] == ["n2"]


def test_late_rounds_share_one_probe_of_all_voters():
    leader = Distant()
    late = leader.now + (1 + JITTER) * ROUND_TRIP_S + WIDEN_S
    probes = leader.overlap(4)
    leader.now = late - 0.001
    assert leader.pump() == []
    leader.now = late + 0.001
    assert leader.pump() == [("n2", probes[-1]), ("n3", probes[-1])]
    leader.now += ROUND_TRIP_S
    assert leader.pump() == []
    leader.ack("n3", probes[-1])
    assert leader.done == [0, 1, 2, 3]
    leader.barrier()
    assert [peer for peer, _ in leader.take()] == ["n3"]


# ------------------------------------------------------------------ follower reads
@pytest.mark.parametrize("peers", [("n3",), ("n2", "n3")])
def test_a_leader_answers_a_voter_without_a_round_or_a_lease(peers):
    leader = Distant(peers)
    leader.core.timing = replace(TIMING, read_lease=True)
    leader.reads.on_request("n3", FollowerReadRequest(3, 77))
    assert leader.take() == [("n3", FollowerReadReply(77, 3, 3, WALL_MS))]
    assert not leader.reads.lease.is_valid


@pytest.mark.parametrize(
    ("peers", "sender", "term"),
    [(("n2", "n3"), "n3", 4), (("n2", "n3"), "learner", 3), (FIVE[:3], "n3", 3), (FIVE, "n3", 3)],
    ids=["later term", "learner", "four voters", "five voters"],
)
def test_any_other_request_waits_for_a_round(peers, sender, term):
    leader = Distant(peers)
    leader.reads.on_request(sender, FollowerReadRequest(term, 77))
    probes = leader.take()
    assert {type(message) for _, message in probes} == {ReadProbe}
    for probe in probes:
        leader.ack(*probe)
    assert leader.take() == [(sender, FollowerReadReply(77, 3, 3, WALL_MS))]


@pytest.mark.parametrize(("index", "index_term", "committed"), [(4, 3, 4), (4, 4, 3), (6, 3, 3), (2, 3, 3)])
def test_a_follower_commits_the_read_index_only_if_it_has_that_entry(index, index_term, committed):
    member = Distant(leads=False)
    member.write(3, 3)
    (request,) = member.overlap(1)
    assert request.term == 3
    member.reply(request, index, index_term)
    assert member.core.committed == committed
