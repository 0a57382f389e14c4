"""The leader's clock continues across leader changes and converges to the wall clock."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.errors import NoLeaderError
from raftkv.server.writes.leader_time import JUMP_MS, SAMPLE_INTERVAL_S, SLEW, LeaderTime

START_MS = 1_700_000_000_000


class Node:
    """A member whose wall clock is ``skew_ms`` off the true time."""

    def __init__(self, skew_ms=0):
        self.now = 50.0
        self.skew_ms = skew_ms
        self.stamp_ms = 0
        self.requests = []
        self.time = LeaderTime(self, lambda: self.stamp_ms)

    def monotonic(self):
        return self.now

    def wall_ms(self):
        return START_MS + int(1000 * self.now) + self.skew_ms

    @property
    def offset_ms(self):
        """The offset of this node's leader clock from the true time."""
        return self.time.wall_ms() - START_MS - int(1000 * self.now)

    def sample_leader(self, skew_ms, *, request_s=0.0, response_s=0.0):
        """Sample a leader with the given skew, with the given request and response delays."""
        self.time.follow(self.requests.append)
        self.now += request_s
        leader_ms = START_MS + int(1000 * self.now) + skew_ms
        self.now += response_s
        self.requests.pop()(leader_ms, None)


def test_a_node_that_never_followed_uses_its_wall_clock():
    node = Node(300)
    assert node.offset_ms == 300
    node.now += 1000
    assert node.offset_ms == 300


@pytest.mark.parametrize("apart_ms", [-400, 400])
def test_a_new_leader_continues_from_the_previous_time_and_slews_to_its_own(apart_ms):
    node = Node(apart_ms)
    node.sample_leader(0)
    assert abs(node.offset_ms) <= 1
    node.now += 10
    assert node.offset_ms == pytest.approx(100 if apart_ms > 0 else -100, abs=2)
    for _ in range(40):
        node.now += 1
        assert abs(node.offset_ms) <= 400
    assert node.offset_ms == pytest.approx(apart_ms, abs=2)


def test_time_continues_from_the_log_when_the_clock_is_behind_it():
    node = Node()
    node.stamp_ms = START_MS + 3_600_000
    first = node.time.wall_ms()
    assert first == node.stamp_ms
    node.now += 100
    assert node.time.wall_ms() - first == pytest.approx(100_000 * (1 - SLEW), abs=2)


def test_time_jumps_forward_after_a_suspend():
    node = Node()
    assert node.offset_ms == 0
    node.skew_ms = JUMP_MS + 1
    assert node.offset_ms == JUMP_MS + 1
    node.skew_ms += JUMP_MS - 1
    node.now += 1
    assert node.offset_ms == pytest.approx(JUMP_MS + 1 + 1000 * SLEW, abs=2)


@pytest.mark.parametrize("has_sample", [True, False])
@pytest.mark.parametrize(
    ("peers_s", "expected_s"),
    [
        ((0, 0), 0),
        ((0,), 0),
        ((60, 0), 60),
        ((0, 30), 30),
        ((0, 55), 60),
        ((60, 0, 0, 0), 0),
        ((60, 60, 0, -(10**9)), 60),
        ((), 60),
    ],
)
def test_time_follows_a_clock_that_is_a_minute_ahead_only_as_far_as_a_majority(peers_s, expected_s, has_sample):
    node = Node(60_000)
    node.time.peer_clocks_ms = lambda: [START_MS + 1000 * (node.now + skew_s) for skew_s in peers_s]
    if has_sample:
        node.sample_leader(0)
    assert node.offset_ms == pytest.approx(1000 * expected_s, abs=2)
    node.now += 1000
    assert node.offset_ms == pytest.approx(1000 * expected_s, abs=2)


def test_a_slow_sample_does_not_replace_a_precise_one():
    node = Node(200)
    node.sample_leader(0, request_s=0.001, response_s=0.001)
    node.now += SAMPLE_INTERVAL_S
    node.sample_leader(0, request_s=3.0)
    assert abs(node.offset_ms) < 50


def test_the_first_sample_is_always_adopted():
    node = Node(2000)
    assert not node.time.is_known
    node.sample_leader(0, request_s=0.1, response_s=0.1)
    assert node.time.is_known
    assert -101 <= node.offset_ms <= 0


def test_the_leader_is_sampled_periodically():
    node = Node()
    for _ in range(30):
        node.time.follow(node.requests.append)
        node.now += SAMPLE_INTERVAL_S / 10
    assert len(node.requests) == 3
    node.requests.pop()(0, NoLeaderError("none"))
    assert abs(node.offset_ms) <= 1


@given(
    st.integers(-5000, 5000),
    st.lists(st.tuples(st.floats(0, 30), st.integers(-20_000, 20_000), st.integers(0, 30_000)), max_size=20),
)
def test_time_never_decreases(apart_ms, steps):
    """This holds for any wall clock jumps and any log timestamps."""
    node = Node(apart_ms)
    last = node.time.wall_ms()
    for passed_s, jump_ms, stamp_ms in steps:
        node.now += passed_s
        node.skew_ms += jump_ms
        node.stamp_ms = max(node.stamp_ms, START_MS + stamp_ms)
        now = node.time.wall_ms()
        assert now >= max(last, node.stamp_ms)
        last = now


def test_a_node_does_not_learn_the_time_from_itself():
    """The node requested a sample, became leader, and so received its own wall clock time as the response."""
    node = Node(-3000)
    node.time.follow(node.requests.append)
    node.now += 0.1
    node.requests.pop()(node.time.wall_ms(), None)
    assert not node.time.is_known


class World:
    """The true time, and the timestamp of the last entry."""

    def __init__(self, seed):
        self.rng = Random(seed)
        self.now, self.stamp_ms = 0.0, 0

    def wait(self, *scales_s):
        self.now += self.rng.choice(scales_s) * self.rng.random()

    def true_ms(self):
        return START_MS + int(1000 * self.now)


class Process:
    """One run of a member, which may be preempted before any reading of its clocks."""

    def __init__(self, world, skew_ms):
        self.world, self.booted = world, world.now - 100 * world.rng.random()
        self.skew_ms = world.rng.randint(-skew_ms, skew_ms)
        self.time = LeaderTime(self, lambda: world.stamp_ms)
        self.time.peer_clocks_ms = lambda: [world.true_ms() - 5000 * world.rng.random() for _ in range(2)]

    def monotonic(self):
        self.world.wait(0, 0, 0, 0.0001, 0.02)
        return self.world.now - self.booted

    def wall_ms(self):
        self.world.wait(0, 0, 0, 0.0001, 0.02)
        return self.world.true_ms() + self.skew_ms


def worst_error_ms(seed, skew_ms):
    """Mix writes, leader changes, restarts and delayed samples. Return how far an entry's time lay outside its call."""
    world = World(seed)
    rng, nodes = world.rng, [Process(world, skew_ms) for _ in range(3)]
    leader, requests, replies, worst_ms = 0, [], [], 0
    for _ in range(400):
        world.wait(0, 0.001, 0.001, 0.15, 0.15, 4, rng.choice((1, 30, 3000)))
        other = rng.randrange(len(nodes))
        match rng.choice(("write", "sample", "answer", "deliver") * 3 + ("lead", "lead", "restart")):
            case "write":
                requested_ms = world.true_ms()
                world.stamp_ms = nodes[leader].time.wall_ms()
                worst_ms = max(worst_ms, requested_ms - world.stamp_ms, world.stamp_ms - world.true_ms())
            case "sample" if other != leader:
                nodes[other].time.follow(requests.append)
            case "answer" if requests:
                replies.append((requests.pop(rng.randrange(len(requests))), nodes[leader].time.wall_ms()))
            case "deliver" if replies:
                done, leader_ms = replies.pop(rng.randrange(len(replies)))
                done(leader_ms, None)
            case "lead":
                leader = other
            case "restart":
                nodes[other] = Process(world, skew_ms)
    return worst_ms


@pytest.mark.parametrize("seeds", [range(100), pytest.param(range(100, 3000), marks=pytest.mark.soak)], ids=str)
def test_with_correct_clocks_an_entrys_time_lies_between_its_request_and_its_reply(seeds):
    for seed in seeds:
        assert worst_error_ms(seed, 0) == 0, f"seed {seed}"


def test_a_small_skew_is_not_amplified_by_slow_samples():
    for seed in range(100):
        assert worst_error_ms(seed, 5) <= 20, f"seed {seed}"
