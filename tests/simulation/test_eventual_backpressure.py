"""A writer keeps to the pace of a slow peer, and does not wait for an absent one."""

import pytest

from chaos.sim.variants.eventual import EventualSimulation
from raftkv.eventual.backpressure import SILENT_S, WAIT_S
from raftkv.fast import FORM

LIMIT, BATCH, STEP_S = 100, 20, 0.02
BYTES_PER_S = 10_000 if FORM == "c" else 13_200  # without C, each operation is a third longer


class SlowPeer(EventualSimulation):
    """n2 receives only a fraction of what n1 would write."""

    def __init__(self):
        self.free_at = 0.0
        super().__init__(1, nodes=2, drain_threshold=LIMIT)
        self.settle(1)
        self.writer = self.members["n1"].exchange
        self.writer.backlog.bytes_max = 300_000

    def send(self, a, b, data):
        if b == "n2":
            self.free_at = max(self.free_at, self.now) + len(data) / BYTES_PER_S
        self.latency_s = self.free_at - self.now if b == "n2" else 0
        return super().send(a, b, data)

    def write_for(self, seconds, *, obey=True):
        """Return the longest wait, and the largest number of unacknowledged operations."""
        longest, lag, wrote_at = 0.0, 0, self.now
        for _ in range(int(seconds / STEP_S)):
            if not (obey and self.writer.must_wait(self.now)):
                self.members["n1"].transaction([("SET", f"k{number}", 1) for number in range(BATCH)])
                wrote_at = self.now
            longest = max(longest, self.now - wrote_at)
            lag = max(lag, self.writer.backlog.head - self.writer.peers["n2"].acked_position)
            self.step(STEP_S)
        return longest, lag


@pytest.mark.parametrize("obey", [True, False])
def test_a_slow_peer_needs_full_syncs_only_without_backpressure(obey):
    world = SlowPeer()
    longest, lag = world.write_for(10, obey=obey)
    assert (lag < 2 * LIMIT, world.writer.counters.skipped == 0) == (obey, obey)
    assert longest < WAIT_S / 2
    assert world.writer.backlog.head > 1500


@pytest.mark.parametrize(("fault", "total_s"), [("closed", 0.1), ("silent", SILENT_S + 0.1), ("deaf", 2.1)])
def test_an_absent_peer_delays_writes_only_briefly(fault, total_s):
    world = SlowPeer()
    world.write_for(2)
    before = world.writer.counters.throttled_s
    world.send = lambda a, b, data: (fault == "deaf" and a == "n2" and SlowPeer.send(world, a, b, data)) or True
    world.links["n1", "n2"].clear()
    if fault == "closed":
        world.sever("n1", "n2")
    assert world.write_for(4)[0] <= WAIT_S + 2 * STEP_S
    assert world.writer.counters.throttled_s - before <= total_s + 0.3
    assert world.write_for(2)[0] == 0


def test_writes_go_on_while_a_peer_catches_up():
    world = SlowPeer()
    assert world.write_for(0.6, obey=False)[1] > 4 * LIMIT
    assert world.write_for(8)[0] <= WAIT_S + 2 * STEP_S
    assert world.write_for(1)[1] < 2 * LIMIT


def test_a_peer_that_takes_long_over_one_message_still_sets_the_pace():
    world = EventualSimulation(1, nodes=2, drain_threshold=LIMIT)
    world.settle(1)
    writer = world.members["n1"].exchange
    world.members["n1"].transaction([("INCR", f"k{number}") for number in range(2000)])
    waits = []
    for _ in range(30):  # the peer applies 50 in each step
        world.step(0.25)
        waits.append(writer.must_wait(world.now))
    assert any(waits[-3:])
    assert writer.counters.skipped == 0
