"""Unmodified pysyncobj violates safety in the same simulation, and the simulation itself is not the cause."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from chaos.sim.explore.plan import STOCK, Plan
from chaos.sim.explore.search import run
from chaos.sim.profiles import PROFILES
from chaos.sim.variants.stock import simulate_stock
from tests.repetition import soak_after
from tests.simulation.engines import Simulator

SAFETY = {"state machine safety", "two leaders", "lost write", "applied twice", "applied twice or lost", "digest"}


class Stock(Simulator):
    """The bug is the engine itself, so the run without it uses raftkv's."""

    def failure_without_bug(self, lines):
        return Simulator(self.profile).failure(lines)


@pytest.mark.parametrize(
    "profile",
    [
        "blackout",  # power cuts: nothing is synced
        "crashes",
        "snapshots",
        "crowd",  # partitions alone: a partial snapshot advances the commit index
    ],
)
def test_safety_is_lost(finds, profile):
    finds(Stock(PROFILES[profile], range(1, 9), simulate=simulate_stock), SAFETY)


@pytest.mark.parametrize("seed", soak_after(1, [1, 2, 3]))
@pytest.mark.parametrize("profile", ["rejoin", "deaf"])
def test_a_rejoining_follower_deposes_a_healthy_leader(profile, seed):
    assert run(Plan(seed, profile, engine=STOCK)).kind == "deposed"


def test_without_faults_it_works():
    for nodes in (3, 5):
        result = run(Plan(1, "calm", nodes, engine=STOCK))
        assert not result.violation
        assert result.acknowledged > 50
        assert result.reads > 30


@pytest.mark.parametrize("hash_seed", soak_after(1, ["0", "1"]))
def test_a_plan_gives_the_same_run_in_any_process(hash_seed):
    plan = Plan(5, "snapshots", engine=STOCK)
    here = run(plan).trace_hash
    code = f"from chaos.sim.explore.search import run; from chaos.sim.explore.plan import Plan; print(run({plan!r}).trace_hash)"
    root = Path(__file__).resolve().parents[2]
    environment = os.environ | {"PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(root)}
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=root, env=environment, capture_output=True, text=True, check=True
    )
    assert done.stdout.strip() == here
