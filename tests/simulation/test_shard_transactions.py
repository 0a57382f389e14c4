"""Transactions across shards survive an interruption at every step, and a bug in any of their rules is detected."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from chaos.sim.explore.plan import TRANSACTIONS, Plan, PlanSet
from chaos.sim.explore.search import run
from chaos.sim.shards.transactions.guards import TRANSACTION_GUARDS
from chaos.sim.shards.transactions.matrix import CASES, INTERRUPTIONS, KINDS, SHARDS, seed_of
from raftkv.errors import ConfigError
from tests.simulation.test_shards import passing

ROOT = Path(__file__).resolve().parents[2]
IN_CI = {
    *(
        ("two shards", interruption)
        for interruption in INTERRUPTIONS["multi"]
        if not interruption.startswith(("isolate", "pause"))
    ),
    ("two shards", "pause decider"),
    ("one shard", "kill decider"),
    ("three shards", "kill coordinator"),
    ("watch", "write"),
    ("two rounds", "late"),
    ("two rounds", "isolate decider"),
    ("once", "isolate coordinator"),
    ("once", "move decider"),
    ("once", "cancel coordinator"),
    ("once in two rounds", "late"),
    ("session", "kill decider"),
    ("session with watch", "late"),
    ("reads", "stall"),
    ("reads", "rival"),
    ("reads", "move decider"),
    ("lease", "expire"),
    ("lease", "evict"),
    ("lease", "flush"),
    ("lease in two rounds", "expire"),
    ("large value", "snapshot"),
    ("group", "kill decider"),
    ("group", "audit"),
    ("group", "late"),
    ("group", "move participant"),
    ("reads without locks", "sweep"),
    ("reads without locks", "rival"),
    ("reads without locks", "move decider"),
    ("reads without locks", "kill participant"),
    ("reads at an expiry", "delete"),
}
REPLICATED = ("two shards", "two rounds", "session", "group")
"""The kinds that the soak also runs on shards of three nodes. In CI, ``test_shards.py`` runs transactions on those."""
BUGS = {
    "lock-read": ("two shards", "read", "not serializable"),
    "lock-write": ("two shards", "write", "locked key changed"),
    "lock-conflict": ("two shards", "rival", "locked twice"),
    "lock-order": ("three shards", "rival", "lock order"),
    "lock-watch": ("watch", "write", "not serializable"),
    "lock-expiry": ("lease", "expire", "locked key changed"),
    "lock-eviction": ("lease", "evict", "locked key changed"),
    "lock-flush": ("lease", "flush", "locked key changed"),
    "lock-move": ("two shards", "move participant", "moved too early"),
    "lock-snapshot": ("two shards", "snapshot", "not atomic"),
    "prepare-owner": ("two shards", "move participant", "moved too early"),
    "prepare-watch": ("watch", "write", "not serializable"),
    "outcome-kept": ("two shards", "orphan", "prepared again"),
    "outcome-dropped": ("two shards", "late", "prepared again"),
    "commit-time": ("lease", "expire", "lost TTL"),
    "commit-alarm": ("two shards", "alarm", "reply"),
    "resolve-record": ("two shards", "orphan", "not atomic"),
    "resolve-participant": ("two shards", "kill coordinator", "not atomic"),
    "resolve-coordinator": ("two shards", "late", "not atomic"),
    "resolve-read": ("reads", "stall", "not serializable"),
    "confirm-last": ("two shards", "late", "not atomic"),
    "decision-move": ("once", "move decider", "moved too early"),
    "retry-decision": ("once", "late", "not serializable"),
    "retry-reply": ("session", "late", "not serializable"),
    "retry-error": ("session with watch", "late", "not serializable"),
    "group-order": ("group", "read", "reply"),
    "delegation-late": ("group", "late", "not serializable"),
    "delegation-resolve": ("group", "late", "not serializable"),
    "delegation-reply": ("group", "late", "not serializable"),
    "read-changed": ("reads without locks", "sweep", "not serializable"),
    "read-locked": ("group", "audit", "not serializable"),
    "read-expired": ("reads at an expiry", "delete", "not serializable"),
    "recover-locks": ("two shards", "kill coordinator", "left behind"),
    "recover-decision": ("two shards", "kill coordinator", "left behind"),
}
"""For each guard, a case of the matrix that needs it, and the kind of violation without it."""


def plan_of(kind: str, interruption: str, nodes: int = 1) -> Plan:
    return Plan(seed_of(kind, interruption), "calm", nodes, engine=TRANSACTIONS, shards=SHARDS)


def _cases():
    for case in CASES:
        for nodes in (1, 3) if case[0] in REPLICATED else (1,):
            yield pytest.param(*case, nodes, marks=() if case in IN_CI and nodes == 1 else pytest.mark.soak)


@pytest.mark.parametrize(("kind", "interruption", "nodes"), [*_cases()])
def test_a_transaction_survives_an_interruption_at_every_step(kind, interruption, nodes):
    result = passing(plan_of(kind, interruption, nodes))
    if kind in {
        "reads without locks",
        "reads at an expiry",
    }:  # it logs nothing, and only a message that is sent can be delayed
        assert len(result.done) >= len(KINDS[kind].shards)
        return
    assert len(result.done) >= 3 * len(KINDS[kind].shards)
    ending = "parts_aborted" if kind == "reads" else "decided"
    assert any(name.startswith(ending) for name in result.guards)


@pytest.mark.parametrize("guard", TRANSACTION_GUARDS)
def test_an_injected_bug_is_detected(guard):
    kind, interruption, expected = BUGS[guard]
    result = run(replace(plan_of(kind, interruption), off=(guard,)))
    assert result.kind == expected, result.violation


def test_one_step_of_a_case_can_be_replayed():
    plan = replace(plan_of("two shards", "orphan"), off=("resolve-record",))
    step = len(run(plan).done)
    assert run(replace(plan, faults=frozenset({step}))).kind == "not atomic"
    assert not run(replace(plan, faults=frozenset({1}))).violation


def test_options_that_do_not_fit_are_refused():
    options = partial(PlanSet, range(1, 2), ("calm",))
    with pytest.raises(ConfigError, match="add --shards 3 --profile calm"):
        options(engine=TRANSACTIONS)
    with pytest.raises(ConfigError, match="guards transactions across shards"):
        options(off=("lock-read",))


def test_the_document_lists_the_guards():
    text = (ROOT / "docs" / "reference" / "consensus.md").read_text("utf-8")
    assert "\n".join(f"| `{name}` | {guard.stops} |" for name, guard in TRANSACTION_GUARDS.items()) in text
