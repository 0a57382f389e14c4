"""The warning about timeouts that are too short for the round-trip time."""

from __future__ import annotations

import pytest

from raftkv.consensus.core import Timing
from raftkv.consensus.timeout_check import STEADY_S, WINDOW_S, TimeoutCheck
from tests.unit.consensus.fake_core import FakeCore

LONG_S = 2 * WINDOW_S + STEADY_S + 1


class Node(FakeCore):
    def __init__(self, **timing):
        super().__init__()
        self.core.timing = Timing(**timing)
        self.logged = []
        self.check = TimeoutCheck(self.core, lambda _event, advice: self.logged.append(advice))

    def measure(self, round_trip_s, seconds=LONG_S, peer="n3"):
        self.core.round_trips = {"n2": 0.001, peer: round_trip_s}
        for _ in range(int(seconds)):
            self.now += 1
            self.check.tick()
        return self.check.warning


@pytest.mark.parametrize("read_lease", [False, True])
def test_the_defaults_suit_150_ms(read_lease):
    assert Node(read_lease=read_lease).measure(0.16) == ""


def test_the_warning_names_the_setting_and_a_value_that_ends_it():
    node = Node()
    assert node.measure(0.3, STEADY_S + 1) == (
        "election_timeout_ms is 400, but a round trip to n3 takes 300 ms, so elections and promotions may fail: "
        "set it to 1500 on every member"
    )
    assert [node.measure(0.3)] == node.logged
    assert Node(election_min_s=1.5).measure(0.3) == ""


def test_a_lease_needs_a_longer_timeout():
    assert Node().measure(0.19) == ""
    assert "read leases lapse" in Node(read_lease=True).measure(0.19)


def test_a_request_timeout_that_is_changed_at_runtime_ends_its_warning():
    node = Node(request_s=0.25)
    assert node.measure(0.125).startswith("request_timeout_ms is 250, but")
    assert node.check.warning.endswith("set it to 1300 on every member")
    node.core.timing = Timing(request_s=1.3)
    assert node.measure(0.125, 1) == ""


def test_neither_a_slow_start_nor_a_long_transfer_nor_a_distant_learner_causes_a_warning():
    node = Node()
    assert node.measure(1.0, STEADY_S - 1) == ""
    for _ in range(5):
        assert node.measure(0.1, 1) == node.measure(1.0, WINDOW_S) == ""
    assert node.measure(1.0, peer="n4") == ""
    assert node.logged == []


def test_latency_near_the_limit_does_not_make_the_warning_flap():
    node = Node()
    warning = node.measure(0.21)
    assert warning
    assert node.measure(0.19) == node.measure(0.22) == node.measure(0.1, STEADY_S - 1) == warning


def test_a_warning_is_logged_again_only_if_its_advice_no_longer_suffices():
    node = Node()
    assert node.measure(0.3)
    assert not node.measure(0.1)
    assert node.measure(0.35).endswith("set it to 1500 on every member")
    assert len(node.logged) == 1
    assert node.measure(1.0).endswith("set it to 5000 on every member")
    assert len(node.logged) == 2
