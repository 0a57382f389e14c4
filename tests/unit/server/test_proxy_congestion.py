"""The proxy's batches wait for each other only while the shards are congested."""

from types import SimpleNamespace

import pytest

from raftkv.server.proxy.congestion import IN_A_ROW, WAIT_S_MAX, CongestionWindow


class Shard:
    def __init__(self, round_trip_s=0.0002):
        self.now, self.in_flight, self.timers = 0.0, [], []
        self.window = CongestionWindow(lambda: self.now, self.call_later, lambda: round_trip_s)

    def call_later(self, delay_s, work):
        assert delay_s == WAIT_S_MAX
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


def test_a_leader_that_has_moved_away_does_not_stay_congested():
    shard = Shard().congest()
    for _ in range(3 * IN_A_ROW):
        shard.submit(1)
        shard.answer(0.04)
    assert shard.submit(10) == 10
