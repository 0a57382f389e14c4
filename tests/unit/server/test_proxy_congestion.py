"""The proxy's batches wait for each other only while the shards are congested."""

from types import SimpleNamespace

import pytest

from raftkv.server.proxy.congestion import IN_A_ROW, WAIT_S_MAX, WAIT_S_MIN, CongestionWindow


class Shard:
    def __init__(self, round_trip_s=0.0002):
        self.now, self.in_flight, self.timers = 0.0, [], []
        self.window = CongestionWindow(lambda: self.now, self.call_later, lambda: round_trip_s)

    def call_later(self, delay_s, work):
        self.wait_s = delay_s
        self.timers.append(work)
        return SimpleNamespace(cancel=lambda: self.timers.remove(work))

    def submit(self, count):
        """Return how many batches are in flight afterwards."""
        for _ in range(count):
            self.window.submit(self.in_flight.append)
        return len(self.in_flight)

    def answer(self, after_s):
        self.now += after_s
        answered, self.in_flight[:] = [*self.in_flight], []
        for ended in answered:
            ended()

    def congest(self):
        self.submit(1)
        self.answer(0.001)
        self.submit(IN_A_ROW)
        self.answer(0.02)
        return self


@pytest.mark.parametrize("round_trip_s", [0.0002, 0.04])
def test_nothing_waits_for_an_idle_or_a_distant_shard(round_trip_s):
    shard = Shard(round_trip_s)
    for factor in (1, 2, 6, 1):
        assert shard.submit(10) == 10
        shard.answer(factor * round_trip_s)


def test_a_few_slow_batches_are_no_congestion():
    shard = Shard()
    for _ in range(3):
        shard.submit(1)
        shard.answer(0.001)
        shard.submit(IN_A_ROW - 1)
        shard.answer(1.0)
    assert shard.submit(10) == 10


def test_batches_wait_until_the_shard_is_fast_again():
    shard = Shard().congest()
    assert shard.submit(3) == 1
    shard.answer(0.02)
    assert (shard.submit(1), len(shard.timers)) == (2, 1)
    shard.answer(0.001)
    assert (shard.submit(5), shard.timers) == (6, [])


def test_a_batch_that_is_stuck_delays_others_only_once():
    shard = Shard().congest()
    assert shard.submit(2) == 1
    stuck = shard.in_flight.pop()
    shard.timers[0]()
    shard.answer(0.02)
    assert shard.submit(2) == 1
    stuck()
    stuck()
    assert len(shard.in_flight) == 1


def test_one_slow_batch_does_not_lengthen_the_wait():
    shard = Shard().congest()
    shard.submit(1)
    shard.answer(5.0)
    assert (shard.submit(2), shard.wait_s) == (1, WAIT_S_MIN)


def test_batches_wait_longer_for_a_shard_that_is_always_slow():
    shard = Shard().congest()
    shard.submit(2)
    for took_s, wait_s in ((0.2, WAIT_S_MIN), (0.2, 0.4), (3.0, 0.4), (3.0, WAIT_S_MAX)):
        shard.answer(took_s)
        assert (shard.submit(1), shard.wait_s) == (1, pytest.approx(wait_s))


def test_a_shard_that_stops_answering_gets_ever_fewer_batches():
    shard, waits = Shard().congest(), []
    shard.submit(1)
    for _ in range(7):
        shard.submit(1)
        waits.append(shard.wait_s)
        shard.timers[0]()
    assert waits == [0.05, 0.1, 0.2, 0.4, 0.8, WAIT_S_MAX, WAIT_S_MAX]


def test_a_leader_that_has_moved_away_does_not_stay_congested():
    shard = Shard().congest()
    for _ in range(3 * IN_A_ROW):
        shard.submit(1)
        shard.answer(0.04)
    assert shard.submit(10) == 10
