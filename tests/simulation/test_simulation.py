"""Every profile passes with all guards on, and runs are deterministic and able to detect bugs."""

from __future__ import annotations

import gc
import os
import subprocess
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from chaos.sim import simulation
from chaos.sim.checkers.invariants import Violation
from chaos.sim.explore.plan import NODES, Plan
from chaos.sim.explore.search import run, runner
from chaos.sim.profiles import PROFILES
from chaos.sim.simulation import Result, Simulation, simulate
from chaos.sim.workloads.clients import Client
from raftkv.consensus.replica import Replica
from tests.repetition import soak_after

SEEDS = range(1, 6)
FIVE_NODE_SEEDS = range(1, 3)
SOAK_SEEDS = range(1, 351)
"""Across both cluster sizes and all profiles, these make more than twenty thousand runs."""
STORM_S = 3.5
CLIENTS_MAX = 3
"""Limits that shorten the profiles and reduce their traffic, so that a run takes less than half a second."""


def check(plan: Plan, result: Result) -> Result:
    assert not result.violation, "\n".join([result.violation, *result.tail[-60:], plan.command() + " --trace"])
    return result


def run_full(seed: int, name: str, nodes: int) -> Result:
    """Run and check a plan at its full length."""
    plan = Plan(seed, name, nodes)
    return check(plan, run(plan))


def run_short(seed: int, name: str, nodes: int) -> Result:
    profile = PROFILES[name]
    plan = Plan(seed, name, nodes, clients=min(CLIENTS_MAX, profile.clients), storm_s=min(STORM_S, profile.storm_s))
    return check(plan, run(plan))


def enough_happened(name: str, results: list[Result]) -> bool:
    return (
        sum(result.acknowledged for result in results) > 100
        and sum(result.reads for result in results) > 50
        and (not PROFILES[name].faults or sum(result.faults.total() for result in results) >= len(results))
    )


@pytest.mark.parametrize("runs_min", soak_after(1, [2, len(SEEDS)]))
@pytest.mark.parametrize("name", PROFILES)
def test_three_nodes_violate_no_invariant(name, runs_min):
    results = []
    for seed in SEEDS:
        results.append(run_short(seed, name, 3))
        if len(results) >= runs_min and enough_happened(name, results):
            break
    assert enough_happened(name, results), [(result.acknowledged, result.reads, result.faults) for result in results]


@pytest.mark.parametrize("seed", soak_after(1, FIVE_NODE_SEEDS))
@pytest.mark.parametrize("name", PROFILES)
def test_five_nodes_violate_no_invariant(name, seed):
    run_short(seed, name, 5)


def test_profiles_exercise_their_target_scenarios():
    assert any(run_full(seed, "snapshots", 3).installed for seed in (1, 2))
    assert run_full(1, "transfers", 3).elections > 3
    assert any(run_full(seed, "churn", 3).guards["conflict_truncations"] for seed in (1, 2, 3, 4))


def test_compacting_the_log_without_a_snapshot_is_detected(monkeypatch):
    def cut_to_what_is_applied(self):
        core = self.core
        if core.applied - 1 > core.log.first_index:
            core.log.compact_to(core.applied - 1)
            core.journal.view_first = core.log.first_index
            core.log.request_sync()

    monkeypatch.setattr(Replica, "compact_log", cut_to_what_is_applied)
    assert any(simulate(seed, "compactions", 3).violation for seed in range(1, 21))


def test_a_proposal_that_never_gets_a_reply_is_detected(monkeypatch):
    monkeypatch.setattr(Replica, "_fail", lambda _self, _proposal, _cause: None)
    assert any("no answer" in simulate(seed, "partitions", 3).violation for seed in range(1, 6))


def test_paused_time_does_not_count_against_the_reply_deadline():
    later = []
    world = SimpleNamespace(scheduler=SimpleNamespace(after=lambda *what: later.append(what)))
    client = SimpleNamespace(world=world, name="c0")
    client._check_deadline = ask = partial(Client._check_deadline, client)
    operation = SimpleNamespace(attempt=2, done=False, argv=[b"INCR", b"counter"])
    member = SimpleNamespace(id="n1", up=True, incarnation=3, paused_s=1.5)
    ask(operation, (2, 3), member, 1.0)
    assert later == [(0.5, ask, operation, (2, 3), member, 1.5)]
    with pytest.raises(Violation, match="no answer"):
        ask(operation, (2, 3), member, 1.5)
    for gone in ({"attempt": 3}, {"done": True}):
        ask(SimpleNamespace(**vars(operation) | gone), (2, 3), member, 1.5)
    for gone in ({"up": False}, {"incarnation": 4}):
        ask(operation, (2, 3), SimpleNamespace(**vars(member) | gone), 1.5)
    assert len(later) == 1


def test_entries_larger_than_a_slice_are_found_in_conflict(monkeypatch):
    """Simulated entries are small, so a log that gives the engine one entry at a time models large ones."""
    monkeypatch.setattr(simulation, "LOG_SLICES", (0,))
    for seed in range(1, 5):
        plan = Plan(seed, "decay", 3, storm_s=5.0)
        check(plan, run(plan))


def test_the_same_seed_gives_the_same_trace_in_any_process():
    here = simulate(7, "storm", 3).trace_hash
    code = "from chaos.sim.simulation import simulate; print(simulate(7, 'storm', 3).trace_hash)"
    root = Path(__file__).resolve().parents[2]
    for hash_seed in ("0", "1", "random"):
        environment = os.environ | {"PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(root)}
        there = subprocess.run(
            [sys.executable, "-c", code], cwd=root, env=environment, capture_output=True, text=True, check=True
        )
        assert there.stdout.strip() == here
    assert simulate(8, "storm", 3).trace_hash != here


def test_a_run_leaves_nothing_behind():
    """A search makes thousands of runs in one process."""
    simulate(1, "rejoin")
    simulate(2, "rejoin")
    assert not [simulation for simulation in gc.get_objects() if isinstance(simulation, Simulation)]


@pytest.mark.soak
@pytest.mark.parametrize("nodes", NODES)
@pytest.mark.parametrize("name", PROFILES)
def test_many_seeds(name, nodes):
    plans = (Plan(seed, name, nodes) for seed in SOAK_SEEDS)
    with runner(os.cpu_count() or 1) as processes:
        for plan, result in processes.results(plans, 0):
            check(plan, result)
