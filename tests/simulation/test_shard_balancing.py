"""Clients lose and repeat nothing while autopilot moves their slots amid faults."""

from dataclasses import replace

import pytest

from chaos.sim.profiles import PROFILES
from chaos.sim.shards.balancing import simulate_balancing

SOAK = [(name, 3, seed, 8.0) for name in ("elections", "crashes", "storm", "members", "tiering") for seed in (1, 2)]


@pytest.mark.parametrize(
    ("name", "nodes", "seed", "storm_s"),
    [("calm", 1, 1, 3.0), *(pytest.param(*run, marks=pytest.mark.soak) for run in SOAK)],
)
def test_autopilot_moves_slots_and_settles(name, nodes, seed, storm_s):
    result = simulate_balancing(seed, replace(PROFILES[name], storm_s=storm_s), nodes)
    assert not result.violation, "\n".join([result.violation, *result.notes])
    assert result.guards["moves_by_autopilot"]
