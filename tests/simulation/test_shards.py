"""Slots migrate safely under every profile's faults, and the simulator detects each bug that is injected into migration."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from chaos.sim.explore.plan import Plan
from chaos.sim.explore.search import run
from chaos.sim.explore.shrink import Shrinker
from chaos.sim.profiles import PROFILES
from chaos.sim.shards.guards import SHARD_GUARDS
from chaos.sim.shards.simulation import simulate_shards
from chaos.sim.simulation import Result
from raftkv.client.policy import Policy
from raftkv.client.router import Router
from raftkv.server.shards.mover import Mover
from tests.repetition import scaled
from tests.simulation.engines import Simulator, switch_off

ROOT = Path(__file__).resolve().parents[2]
STORM_S = 4.0
TWICE = ("not linearizable", "given twice", "flush", "came back", "applied twice or lost")
"""The ways in which a write that is applied twice shows."""
BUGS = {
    "abort-after-give": ("two owners", "lost key", *TWICE),
    "old-stage": ("leftover", "rebalance stuck"),
    "give-name": ("given too early",),
    "take-name": ("two owners",),
    "take-stamp": ("came back",),
    "give-watches": ("missed write",),
    "session-shard": TWICE,
    "session-first": TWICE,
    "session-refusal": TWICE,
    "catalog-order": ("catalog",),
    "catalog-flush": ("catalog",),
    "catalog-publish": ("catalog",),
    "catalog-move": ("catalog",),
}
"""For each guard, the kinds of violation that its bug may cause."""


def two_shards(profile: str = "calm") -> Simulator:
    simulate = partial(
        simulate_shards, shards=2, transactions=False, proxies=False
    )  # they would only slow down the moves
    return Simulator(replace(PROFILES[profile], storm_s=STORM_S), range(1, 134), 1, simulate)


def passing(plan: Plan) -> Result:
    result = run(plan)
    assert not result.violation, "\n".join([result.violation, *result.notes[-60:], plan.command() + " --trace"])
    return result


def first_failure(guard: str, profile: str) -> tuple[Plan, Result]:
    for seed in range(1, 101):
        plan = Plan(seed, profile, 1, (guard,), storm_s=STORM_S, shards=2)
        if (result := run(plan)).violation:
            return plan, result
    pytest.fail(f"{guard} is off and 100 seeds found nothing")


@pytest.mark.parametrize(("profile", "nodes", "shards"), [("crashes", 1, 3), ("storm", 3, 2), ("members", 3, 2)])
def test_slots_migrate_and_transactions_commit_amid_faults(profile, nodes, shards):
    result = passing(Plan(1, profile, nodes, storm_s=STORM_S, shards=shards))
    assert result.guards["moves_given"] > 1
    assert result.guards["catalog_changes"]
    assert result.guards["decided_in_round_1"]
    assert result.guards["decided_in_round_2"]
    assert result.guards["proxied_replies"]
    assert result.faults
    assert result.acknowledged > 50


@pytest.mark.parametrize("guard", SHARD_GUARDS)
def test_an_injected_bug_is_detected(finds, monkeypatch, guard):
    switch_off(monkeypatch, guard)
    finds(two_shards(), BUGS[guard])


def a_lost_reply_leaves_no_doubt(monkeypatch):
    handle = Policy._handle_lost_reply

    def without_doubt(policy, request, error):
        handle(policy, request, error)
        request.in_doubt = False

    monkeypatch.setattr(Policy, "_handle_lost_reply", without_doubt)


def every_attempt_is_a_new_request(monkeypatch):
    send = Router._send

    def anew(router, shard, waiting):
        for request in waiting:
            request.leave_session()
        return send(router, shard, waiting)

    monkeypatch.setattr(Router, "_send", anew)


@pytest.mark.parametrize("bug", [a_lost_reply_leaves_no_doubt, every_attempt_is_a_new_request])
def test_a_bug_in_the_shipped_client_is_detected(finds, monkeypatch, bug):
    """The guard ``session-shard`` is a third such bug."""
    bug(monkeypatch)
    finds(two_shards(), TWICE)


def test_a_failing_run_is_shrunk_and_replayed_by_its_command_in_another_process():
    plan, found = first_failure("catalog-order", "crashes")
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


@pytest.mark.soak
def test_long_commands_do_not_count_towards_the_deadline_of_a_rebalance():
    passing(Plan(2, "toil", 3, shards=3))


@pytest.mark.soak
def test_a_stuck_rebalance_is_detected_amid_long_commands(monkeypatch):
    monkeypatch.setattr(Mover, "_next_batch", lambda _mover: None)
    assert run(Plan(2, "toil", 3, shards=3)).violation.startswith("rebalance stuck")
