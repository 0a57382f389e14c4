"""The profile ``upgrades`` reaches mixed versions, and notices a cluster version that is chosen wrongly."""

from __future__ import annotations

from dataclasses import replace

import pytest

from chaos.sim.profiles import PROFILES
from chaos.sim.simulation import simulate
from raftkv.server.writes import ClusterVersion, cluster_version

SHORT = replace(PROFILES["upgrades"], storm_s=6.0, calm_s=0.5, clients=1)


def first_violation(first_seed):
    return next((kind for seed in range(first_seed, first_seed + 20) if (kind := simulate(seed, SHORT).kind)), "")


def test_commands_are_refused_until_the_version_has_risen():
    result = simulate(1, SHORT)
    assert result.violation == ""
    assert result.guards["refused_for_version"] > 0


@pytest.mark.parametrize(
    ("owner", "name", "bug", "kinds", "first_seed"),
    [
        (ClusterVersion, "_agreed", lambda self: self._members()[0].limit, {"version too high"}, 1),
        (ClusterVersion, "is_settled", True, {"version lost", "version forgotten"}, 40),
        (cluster_version.MemberVersion, "accepted", 1, {"left behind"}, 1),
    ],
    ids=["ignores the others", "does not wait for the log", "never rises"],
)
def test_an_injected_bug_is_found(monkeypatch, owner, name, bug, kinds, first_seed):
    """The search starts at a seed that is known to find the bug, to save time."""
    monkeypatch.setattr(owner, name, bug)
    assert first_violation(first_seed) in kinds
