"""A cluster makes progress and converges after any subset of its disks has returned to old copies."""

from __future__ import annotations

from dataclasses import replace

import pytest

from chaos.sim.explore.plan import ROLLBACKS, Plan
from chaos.sim.explore.search import run
from chaos.sim.profiles import PROFILES
from chaos.sim.variants.rollbacks import simulate_rollbacks
from raftkv.consensus.appends import AppendGuard
from raftkv.consensus.election import ElectionGuard
from raftkv.consensus.replication import Replication
from tests.simulation.engines import Simulator

BUGS = {
    "match index kept": (Replication, "_forget_match", None, ("left behind", "no progress")),
    "no wait": (ElectionGuard, "_has_waited", True, ("lost write",)),
    "terms repeat": (ElectionGuard, "_skip_forgotten_terms", None, ("halt", "digest", "lost write", "no progress")),
    "conflict ignored": (AppendGuard, "_conflicts_with_committed", False, ("halt", "digest")),
}


@pytest.mark.parametrize(("nodes", "profile"), [(3, "crashes"), (5, "everysec"), (3, "members")])
@pytest.mark.parametrize(
    "seeds", [range(1, 2), pytest.param(range(2, 30), marks=pytest.mark.soak)], ids=["one", "many"]
)
def test_the_cluster_recovers(nodes, profile, seeds):
    for seed in seeds:
        plan = Plan(seed, profile, nodes, engine=ROLLBACKS)
        result = run(plan)
        assert not result.violation, plan.command()
        assert result.faults["old_copies"]


@pytest.mark.parametrize("bug", BUGS)
def test_a_missing_rule_is_detected(finds, monkeypatch, bug):
    owner, method, result, kinds = BUGS[bug]
    monkeypatch.setattr(owner, method, lambda *_: result)
    one_fault = replace(PROFILES["crashes"], storm_s=0.0)
    finds(Simulator(one_fault, range(1, 200), simulate=simulate_rollbacks), kinds)
