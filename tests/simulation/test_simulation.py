"""Every profile passes with all guards on, and runs are deterministic and able to detect bugs."""

from __future__ import annotations

import gc
import os
import subprocess
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from chaos.sim import simulation
from chaos.sim.checkers.invariants import Violation
from chaos.sim.explore.plan import NODES, Plan
from chaos.sim.explore.search import run
from chaos.sim.faults.nemesis import FAULTS
from chaos.sim.profiles import PROFILES
from chaos.sim.simulation import Result, Simulation, simulate
from chaos.sim.workloads.clients import Client
from raftkv.consensus.replica import Replica
from tests.repetition import in_soak, scaled, soak_after
from tests.simulation.engines import Simulator

SEEDS = range(1, 21)
RARE_FAULT_SEEDS = {"decay": (7,), "replacements": (12,)}
"""Seeds to try first, because they inject a fault whose precondition seldom holds in a short run."""
FIVE_NODE_PROFILES = ("minority", "lease", "members", "storm")
"""The profiles that CI runs on five nodes as well as three. ``make soak`` runs all on both."""
TARGETS = {
    "snapshots": lambda result: result.installed,
    "transfers": lambda result: result.elections > 3,
    "priorities": lambda result: result.guards["preferred_leader_transfers"],
    "churn": lambda result: result.guards["conflict_truncations"],
    "distant_reads": lambda result: result.guards["follower_reads"],
    "tiering": lambda result: result.installed and result.guards["tier_fetches"],
}
"""The situation that some run of a profile must reach."""
STORM_S = 3.5
CLIENTS_MAX = 3
"""Limits that shorten the profiles and reduce their traffic, so that a run takes about a second."""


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


def main_profile(fault: str) -> str:
    """Return the profile in which a kind of fault is most frequent."""
    using = [profile for profile in PROFILES.values() if fault in profile.faults]
    return max(using, key=lambda one: one.faults[fault] / sum(one.faults.values()) / one.fault_gap_s).name


def enough_happened(name: str, results: list[Result]) -> bool:
    injected = {fault for result in results for fault in result.faults}
    return (
        sum(result.acknowledged for result in results) > 100
        and sum(result.reads for result in results) > 50
        and (not PROFILES[name].faults or sum(result.faults.total() for result in results) >= len(results))
        and all(fault in injected for fault in PROFILES[name].faults if main_profile(fault) == name)
        and (name not in TARGETS or any(map(TARGETS[name], results)))
    )


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.quick) if name == "storm" else name for name in PROFILES]
)
def test_three_nodes_violate_no_invariant(name):
    results = []
    for seed in (*RARE_FAULT_SEEDS.get(name, ()), *SEEDS):
        results.append(run_short(seed, name, 3))
        if enough_happened(name, results):
            return
    pytest.fail(f"too little happened: {[(result.acknowledged, result.reads, result.faults) for result in results]}")


@pytest.mark.parametrize("name", [name if name in FIVE_NODE_PROFILES else in_soak(name) for name in PROFILES])
def test_five_nodes_violate_no_invariant(name):
    run_short(1, name, 5)


@pytest.mark.parametrize("name", ["lease", "decay", *map(in_soak, ("unruly", "elections", "members", "rot", "expiry"))])
def test_overlapping_reads_and_follower_reads_violate_no_invariant(name):
    profile = replace(PROFILES[name], round_trip_s=0.004, storm_s=STORM_S, clients=CLIENTS_MAX)
    result = simulate(1, profile)
    assert not result.violation, "\n".join([result.violation, *result.tail[-60:]])
    assert result.guards["follower_reads"]


def test_every_kind_of_fault_belongs_to_a_profile():
    assert {fault for profile in PROFILES.values() for fault in profile.faults} == set(FAULTS)


def test_compacting_the_log_without_a_snapshot_is_detected(finds, monkeypatch):
    def cut_to_what_is_applied(self):
        core = self.core
        if core.applied - 1 > core.log.first_index:
            core.log.compact_to(core.applied - 1)
            core.journal.view_first = core.log.first_index
            core.log.request_sync()

    monkeypatch.setattr(Replica, "compact_log", cut_to_what_is_applied)
    finds(Simulator(PROFILES["compactions"], range(1, 21)), "left behind")


def test_a_proposal_that_never_gets_a_reply_is_detected(finds, monkeypatch):
    monkeypatch.setattr(Replica, "_fail", lambda _self, _proposal, _cause: None)
    finds(Simulator(PROFILES["partitions"], range(1, 6)), "no answer")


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


@pytest.mark.parametrize("hash_seed", soak_after(1, ["random", "0", "1"]))
def test_the_same_seed_gives_the_same_trace_in_any_process(hash_seed):
    here = simulate(7, "storm", 3).trace_hash
    code = "from chaos.sim.simulation import simulate; print(simulate(7, 'storm', 3).trace_hash)"
    root = Path(__file__).resolve().parents[2]
    environment = os.environ | {"PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(root)}
    there = subprocess.run(
        [sys.executable, "-c", code], cwd=root, env=environment, capture_output=True, text=True, check=True
    )
    assert there.stdout.strip() == here
    assert simulate(8, "storm", 3).trace_hash != here


@pytest.mark.parametrize("seed", soak_after(1, [1, 3, 5]))
def test_evictions_do_not_depend_on_key_hashes(seed):
    """The seeds select the policies allkeys-lru, allkeys-lfu and allkeys-random."""
    code = (
        "from chaos.sim.explore.plan import Plan; from chaos.sim.explore.search import run;"
        f"print(run(Plan({seed}, 'memory', 3, storm_s=2.0)).trace_hash)"
    )
    root = Path(__file__).resolve().parents[2]
    environments = (os.environ | {"PYTHONHASHSEED": number, "PYTHONPATH": str(root)} for number in "12")
    first, second = (subprocess.check_output([sys.executable, "-c", code], cwd=root, env=env) for env in environments)
    assert first == second


def test_the_schedule_of_a_run_repeats_it_whatever_the_fault_mix():
    profile = replace(PROFILES["storm"], storm_s=2.0, calm_s=0.2, clients=1)
    drawn = simulate(1, profile)
    assert len(drawn.done) > 1
    repeated = simulate(1, replace(profile, faults={"kill": 1}, schedule=tuple(drawn.schedule)))
    assert repeated.trace_hash == drawn.trace_hash


def test_a_run_leaves_nothing_behind():
    """A search makes thousands of runs in one process."""
    gc.collect()  # other tests create simulations of their own
    simulate(1, "rejoin")
    simulate(2, "tiering")
    assert not [simulation for simulation in gc.get_objects() if isinstance(simulation, Simulation)]


@pytest.mark.soak
@pytest.mark.parametrize("nodes", NODES)
@pytest.mark.parametrize("name", PROFILES)
def test_many_seeds(name, nodes):
    for seed in range(1, 1 + scaled(2)):
        run_full(seed, name, nodes)


@pytest.mark.soak
@pytest.mark.parametrize("name", PROFILES)
def test_more_short_runs(name):
    for seed in range(2, 2 + scaled(1)):
        run_short(seed, name, 3)
