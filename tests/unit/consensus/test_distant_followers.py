"""Replication over links that are long or slow: heartbeats, retransmission, commit notices and the fastest follower."""

from __future__ import annotations

import heapq
from itertools import count

import pytest

from raftkv.consensus.replication import SLOW_START_ROUND_TRIPS
from raftkv.consensus.transport.messages import AppendEntries, Heartbeat
from tests.unit.consensus.fake_core import TIMING
from tests.unit.consensus.test_replication import Leader
from tests.unit.consensus.test_spare_followers import ThriftyLeader

ROUND_TRIP_S = 1 / 8


class DistantLeader(Leader):
    """A leader with entry 11 in flight to n2. Its link has had no backlog since ``backlog_until``."""

    def __init__(self, round_trip_s=ROUND_TRIP_S):
        super().__init__()
        self.core.round_trips = {"n2": round_trip_s}
        self.backlog_until = 0.0
        self.replication.since_backlog_s = lambda _peer: max(0.0, self.now - self.backlog_until)
        self.write(3)
        self.pump()


@pytest.mark.parametrize(("backlog_s", "heartbeats"), [(10, 8), (0, 0)])
def test_appends_that_wait_in_the_link_do_not_replace_heartbeats(backlog_s, heartbeats):
    leader = DistantLeader()
    leader.backlog_until = leader.now + backlog_s
    sent = []
    for _ in range(32):
        leader.later(TIMING.heartbeat_s / 4)
        leader.write(3)
        sent += leader.pump()
    assert sum(type(message) is Heartbeat for message in sent) == heartbeats


def test_entries_are_resent_only_after_they_have_left_the_link_and_tcp_has_had_time():
    leader = DistantLeader()
    leader.backlog_until = leader.now + 60
    leader.later(60 + TIMING.election_max_s + SLOW_START_ROUND_TRIPS * ROUND_TRIP_S)
    leader.pump()
    assert leader.core.counters == {}
    leader.later(1 / 64)
    leader.pump()
    assert leader.core.counters == {"flight_restarts": 1}


@pytest.mark.parametrize(
    ("round_trip_s", "backlog_s", "notices"), [(ROUND_TRIP_S, 0, [(11, 11)]), (ROUND_TRIP_S, 1, []), (0.0001, 0, [])]
)
@pytest.mark.parametrize("reads", [False, True])
def test_a_distant_follower_learns_the_commit_index_with_entries_in_flight(round_trip_s, backlog_s, notices, reads):
    leader = DistantLeader(round_trip_s)
    leader.backlog_until = leader.now + backlog_s
    leader.later(1 / 64)
    leader.commit(11)
    if reads:
        leader.replication.on_read_request("n2")
    sent = leader.take() if reads else leader.flush()
    assert [(message.prev_index, message.commit) for _, message in sent] == notices


@pytest.mark.parametrize("round_trips_ms", [(150, 2), (2, 150), (150, 140), (150, 40, 300, 2), (300, 150, 40, 2)])
def test_the_nearest_majority_gets_each_entry_at_once(round_trips_ms):
    distances = {f"n{2 + at}": milliseconds for at, milliseconds in enumerate(round_trips_ms)}
    leader = ThriftyLeader(tuple(distances))
    replies, order, at_once = [], count(), set(distances)
    for millisecond in range(1000):
        leader.later(0.001)
        while replies and replies[0][0] <= millisecond:
            _, _, peer, message = heapq.heappop(replies)
            leader.ack(message, message.prev_index + len(message.entries) + 1, peer=peer)
        leader.write(3, durable=False)
        leader.replication.send_all()
        sent = [(peer, message) for peer, message in leader.take() if type(message) is AppendEntries]
        for peer, message in sent:
            heapq.heappush(replies, (millisecond + distances[peer], next(order), peer, message))
        if millisecond > 500:
            at_once &= {peer for peer, _ in sent}
    assert at_once == set(sorted(distances, key=distances.get)[: len(distances) // 2])
