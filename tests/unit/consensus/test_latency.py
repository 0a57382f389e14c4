"""Round-trip times: how they are measured, and which one a majority waits for."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftkv.consensus.core import Core
from raftkv.consensus.transport.latency import SAMPLES, RoundTrips
from raftkv.consensus.transport.messages import Pong


def test_a_busy_moment_is_ignored_and_a_lasting_change_is_followed():
    clock = SimpleNamespace(now=100.0)
    trips = RoundTrips(lambda: clock.now)

    def measure(seconds):
        ping = trips.ping(0)
        clock.now += seconds
        trips.on_pong("n2", Pong(ping.sent_us))
        return round(trips.seconds["n2"], 4)

    assert [measure(seconds) for seconds in (0.003, 0.002)] == [0.003, 0.002]
    assert [measure(0.04) for _ in range(SAMPLES)] == [0.002] * (SAMPLES - 1) + [0.04]
    assert measure(0.001) == 0.001
    trips.forget("n2")
    trips.on_pong("n2", Pong(1 << 62))
    assert trips.seconds == {}


@pytest.mark.parametrize(
    ("peers", "known", "expected"),
    [
        ("", {"learner": 1}, 0),
        ("ab", {"learner": 1}, 0),
        ("ab", {"a": 80, "b": 2, "learner": 1}, 2),
        ("ab", {"a": 80}, 80),
        ("abc", {"a": 80, "b": 2, "c": 40}, 40),
        ("abcd", {"a": 80, "b": 2, "c": 40, "d": 90}, 40),
        ("abcd", {"b": 2}, 0),
    ],
)
def test_the_quorum_round_trip_is_that_of_the_farthest_voter_of_the_nearest_majority(peers, known, expected):
    core = Core("me", tuple(peers), *[None] * 7, round_trips=known)
    assert core.quorum_round_trip_s == expected
