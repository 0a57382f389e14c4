"""An operator's mistakes never make a node overwrite the last copy of an acknowledged write."""

from __future__ import annotations

import pytest

from chaos.sim.explore.plan import MISTAKES, Plan, PlanSet
from chaos.sim.explore.search import run
from chaos.sim.profiles import PROFILES
from chaos.sim.variants.mistakes import simulate_mistakes
from raftkv.errors import ConfigError
from tests.repetition import in_soak
from tests.simulation.engines import Simulator, switch_off


@pytest.mark.parametrize("nodes", [3, in_soak(5)])
@pytest.mark.parametrize(
    "seeds", [range(1, 7), pytest.param(range(7, 100), marks=pytest.mark.soak)], ids=["few", "many"]
)
def test_the_last_copy_survives(nodes, seeds):
    injected = set()
    for seed in seeds:
        plan = Plan(seed, "storm", nodes, engine=MISTAKES)
        result = run(plan)
        assert not result.violation, plan.command()
        injected |= result.faults.keys()
    assert injected >= {"wipe_disks", "reuse_addresses", "restore_beside"}


def test_without_the_guard_the_last_copy_is_overwritten(finds, monkeypatch):
    switch_off(monkeypatch, "incarnation")
    finds(Simulator(PROFILES["storm"], range(1, 200), simulate=simulate_mistakes), "last copy overwritten")


def test_the_switch_needs_its_engine():
    with pytest.raises(ConfigError, match="add --engine mistakes"):
        PlanSet(range(1), ("storm",), off=("incarnation",))
