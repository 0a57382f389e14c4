"""Distant members on real TCP, through emulated links. It needs root."""

from __future__ import annotations

import pytest

from benchmarks.slow_links import IDLE_STEPS, SETTINGS, STEPS, Scenario
from chaos.cluster import wait_until
from chaos.wan import network
from chaos.wan.cluster import distant_cluster
from chaos.wan.link import Shape

BYTES_PER_S = 2_500_000
NEW_LEADER_STEPS = (Scenario.transfer, Scenario.fail_over)

pytestmark = [pytest.mark.soak, pytest.mark.timeout(900)]


@pytest.fixture(autouse=True)
def _needs_root():
    if not network.is_available():
        pytest.skip("needs root, /dev/net/tun, ip, nsenter and unshare")


def test_the_leader_stays_through_large_values_and_catching_up(tmp_path):
    shape = Shape(0.15, BYTES_PER_S, jitter_s=0.005)
    # A large value takes seconds on each link, so a busy machine could exceed the default request timeout.
    with distant_cluster(tmp_path, 3, 1, lambda *_: shape, "cubic", request_timeout_ms=60_000, **SETTINGS) as cluster:
        scenario = Scenario(cluster, BYTES_PER_S / 4)
        for name, step in STEPS.items():
            result = scenario.run(step)
            assert bool(result.new_terms) == (step in NEW_LEADER_STEPS), name
            assert step in IDLE_STEPS or result.samples.writes_s, name
            assert step in NEW_LEADER_STEPS or not result.samples.errors, name
        assert "installed the leader's snapshot" in cluster.members[3].log.read_text()
        assert all(b"too short for the network" not in member.log.read_bytes() for member in cluster.members)
        cluster.wait_converged()


def test_a_node_names_the_timeout_that_is_too_short(tmp_path):
    def shape(*ends):
        return Shape(0.3 if 2 in ends else 0.002, BYTES_PER_S)

    with distant_cluster(tmp_path, 3, 0, shape, "cubic") as cluster:
        warning = wait_until(lambda: (cluster.status(0) or {}).get("timeout_warning"), "the warning", 120)
        assert warning.startswith("election_timeout_ms is 400, but a round trip to n3 takes 3")
        wait_until(lambda: warning in cluster.members[0].log.read_text(), "the warning is logged")
