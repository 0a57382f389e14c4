"""The profile ``upgrades`` reaches mixed versions, and notices a cluster version that is chosen wrongly."""

from __future__ import annotations

from dataclasses import replace

import pytest

from chaos.sim.profiles import PROFILES
from chaos.sim.simulation import simulate
from raftkv.consensus.election import ElectionGuard
from raftkv.server.writes import ClusterVersion, cluster_version
from tests.simulation.engines import Simulator

SHORT = replace(PROFILES["upgrades"], storm_s=6.0, calm_s=0.5, clients=1)


def test_commands_are_refused_until_the_version_has_risen():
    result = simulate(1, SHORT)
    assert result.violation == ""
    assert result.guards["refused_for_version"] > 0


@pytest.mark.parametrize(
    ("owner", "name", "bug", "kinds"),
    [
        (ClusterVersion, "_agreed", lambda self: self._members()[0].limit, {"version too high"}),
        (ClusterVersion, "is_settled", True, {"version lost", "version forgotten"}),
        (cluster_version.MemberVersion, "accepted", 1, {"left behind"}),
    ],
    ids=["ignores the others", "does not wait for the log", "never rises"],
)
def test_an_injected_bug_is_found(finds, monkeypatch, owner, name, bug, kinds):
    monkeypatch.setattr(owner, name, bug)
    # A restarted leader must also be elected without one of the members, which are usually back before the wait ends.
    monkeypatch.setattr(ElectionGuard, "_has_waited", lambda _self: True)
    finds(Simulator(replace(SHORT, faults={"power_all": 1}), range(1, 60)), kinds)
