"""The leader's clock continues across leader changes and converges to the wall clock."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.errors import NoLeaderError
from raftkv.server.writes.leader_time import ASK_S, JUMP_MS, SLEW, LeaderTime

START_MS = 1_700_000_000_000


class Node:
    """A member whose wall clock is ``skew_ms`` off the true time."""

    def __init__(self, apart_ms=0):
        self.now = 50.0
        self.apart_ms = apart_ms
        self.stamp_ms = 0
        self.asked = []
        self.time = LeaderTime(self, lambda: self.stamp_ms)

    def monotonic(self):
        return self.now

    def wall_ms(self):
        return START_MS + int(1000 * self.now) + self.apart_ms

    @property
    def apart(self):
        """The offset of this node's leader clock from the true time."""
        return self.time.wall_ms() - START_MS - int(1000 * self.now)

    def hear(self, apart_ms, *, there_s=0.0, back_s=0.0):
        """Sample a leader with the given skew, with the given request and response delays."""
        self.time.follow(self.asked.append)
        self.now += there_s
        leader_ms = START_MS + int(1000 * self.now) + apart_ms
        self.now += back_s
        self.asked.pop()(leader_ms, None)


def test_a_node_that_never_followed_uses_its_wall_clock():
    node = Node(300)
    assert node.apart == 300
    node.now += 1000
    assert node.apart == 300


@pytest.mark.parametrize("apart_ms", [-400, 400])
def test_a_new_leader_continues_from_the_previous_time_and_slews_to_its_own(apart_ms):
    node = Node(apart_ms)
    node.hear(0)
    assert abs(node.apart) <= 1
    node.now += 10
    assert node.apart == pytest.approx(100 if apart_ms > 0 else -100, abs=2)
    for _ in range(40):
        node.now += 1
        assert abs(node.apart) <= 400
    assert node.apart == pytest.approx(apart_ms, abs=2)


def test_time_continues_from_the_log_when_the_clock_is_behind_it():
    node = Node()
    node.stamp_ms = START_MS + 3_600_000
    first = node.time.wall_ms()
    assert first == node.stamp_ms
    node.now += 100
    assert node.time.wall_ms() - first == pytest.approx(100_000 * (1 - SLEW), abs=2)


def test_time_jumps_forward_after_a_suspend():
    node = Node()
    node.apart_ms = JUMP_MS + 1
    assert node.apart == JUMP_MS + 1
    node.apart_ms += JUMP_MS - 1
    node.now += 1
    assert node.apart == pytest.approx(JUMP_MS + 1 + 1000 * SLEW, abs=2)


def test_a_slow_sample_does_not_replace_a_precise_one():
    node = Node(200)
    node.hear(0, there_s=0.001, back_s=0.001)
    node.now += ASK_S
    node.hear(0, there_s=3.0)
    assert abs(node.apart) < 50


def test_the_first_sample_is_always_adopted():
    node = Node(2000)
    assert not node.time.is_known
    node.hear(0, there_s=0.1, back_s=0.1)
    assert node.time.is_known
    assert -101 <= node.apart <= 0


def test_the_leader_is_sampled_periodically():
    node = Node()
    for _ in range(30):
        node.time.follow(node.asked.append)
        node.now += ASK_S / 10
    assert len(node.asked) == 3
    node.asked.pop()(0, NoLeaderError("none"))
    assert abs(node.apart) <= 1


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
        node.apart_ms += jump_ms
        node.stamp_ms = max(node.stamp_ms, START_MS + stamp_ms)
        now = node.time.wall_ms()
        assert now >= max(last, node.stamp_ms)
        last = now


def test_a_node_does_not_learn_the_time_from_itself():
    """The node requested a sample, became leader, and so received its own wall clock time as the response."""
    node = Node(-3000)
    node.time.follow(node.asked.append)
    node.now += 0.1
    node.asked.pop()(node.time.wall_ms(), None)
    assert not node.time.is_known
