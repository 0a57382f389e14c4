"""Slots migrate safely under every profile's faults, and the simulator detects each bug that is injected into migration."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from chaos.sim.explore.plan import Plan
from chaos.sim.explore.search import run
from chaos.sim.explore.shrink import Shrinker
from chaos.sim.profiles import PROFILES
from chaos.sim.shards.guards import SHARD_GUARDS
from chaos.sim.simulation import Result
from tests.repetition import scaled

ROOT = Path(__file__).resolve().parents[2]
STORM_S = 4.0
TWICE = ("not linearizable", "given twice", "flush", "came back")
"""The ways in which a write that is applied twice shows."""
BUGS = {
    "abort-after-give": (5, ("two owners", "lost key", *TWICE)),
    "old-stage": (1, ("leftover", "rebalance stuck")),
    "give-name": (13, ("given too early",)),
    "take-name": (5, ("two owners",)),
    "take-stamp": (4, ("came back",)),
    "give-watches": (33, ("missed write",)),
    "session-shard": (3, TWICE),
    "session-first": (3, TWICE),
    "session-refusal": (2, TWICE),
    "catalog-order": (1, ("catalog",)),
    "catalog-flush": (4, ("catalog",)),
    "catalog-publish": (1, ("catalog",)),
    "catalog-move": (1, ("catalog",)),
}
"""For each guard: a seed that is known to find its bug, and the kinds of violation that it may cause."""


def passing(plan: Plan) -> Result:
    result = run(plan)
    assert not result.violation, "\n".join([result.violation, *result.notes[-60:], plan.command() + " --trace"])
    return result


def first_failure(guard: str, profile: str = "calm") -> tuple[Plan, Result]:
    first = BUGS[guard][0] if profile == "calm" else 1
    for seed in range(first, first + 100):
        plan = Plan(seed, profile, 1, (guard,), storm_s=STORM_S, shards=2)
        if (result := run(plan)).violation:
            return plan, result
    pytest.fail(f"{guard} is off and 100 seeds found nothing")


@pytest.mark.parametrize(("profile", "nodes", "shards"), [("crashes", 1, 3), ("storm", 3, 2), ("members", 3, 2)])
def test_slots_migrate_amid_faults(profile, nodes, shards):
    result = passing(Plan(1, profile, nodes, storm_s=STORM_S, shards=shards))
    assert result.guards["moves_given"] > 1
    assert result.guards["catalog_changes"]
    assert result.faults
    assert result.acknowledged > 50


@pytest.mark.parametrize("guard", SHARD_GUARDS)
def test_an_injected_bug_is_detected(guard):
    _, result = first_failure(guard)
    assert result.kind in BUGS[guard][1], result.violation


@pytest.mark.soak
@pytest.mark.parametrize("guard", SHARD_GUARDS)
def test_the_run_that_detects_a_bug_passes_without_it(guard):
    plan, _ = first_failure(guard)
    passing(replace(plan, off=()))


def test_a_failing_run_is_shrunk_and_replayed_by_its_command_in_another_process():
    plan, found = first_failure("old-stage", "crashes")
    shrinker = Shrinker(plan, found, 2, run)
    shrinker.shrink()
    assert shrinker.result.kind == found.kind
    assert shrinker.plan != plan
    _, _, *options = shrinker.plan.command().split()
    environment = os.environ | {"PYTHONHASHSEED": "random", "PYTHONPATH": str(ROOT)}
    command = [sys.executable, "-m", "chaos.sim", *options, "--hashes"]
    replay = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert shrinker.result.trace_hash in replay.stdout
    assert shrinker.result.violation in replay.stdout


def test_the_document_lists_the_guards():
    text = (ROOT / "docs" / "reference" / "consensus.md").read_text("utf-8")
    assert "\n".join(f"| `{name}` | {guard.stops} |" for name, guard in SHARD_GUARDS.items()) in text


@pytest.mark.soak
@pytest.mark.parametrize("profile", PROFILES)
def test_every_profile(profile):
    for seed in range(1, 1 + scaled(1)):
        passing(Plan(seed, profile, 3, shards=3))
