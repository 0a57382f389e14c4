"""Every checker agrees with brute force on random small histories, and that comparison notices unsound shortcuts."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import replace

import pytest

from chaos.checkers import linearizability, queues
from chaos.checkers.models import check_history, overall_validity
from tests.repetition import in_soak, scaled
from tests.unit.chaos import brute_force
from tests.unit.chaos.brute_force import history_of

ORACLES = {
    "register": brute_force.linearizable,
    "block": brute_force.linearizable,
    "counter": brute_force.linearizable,
    "list": brute_force.linearizable,
    "queue": brute_force.linearizable,
    "expiring": brute_force.expiring_holds,
    "set": brute_force.set_holds,
    "ids": brute_force.ids_hold,
    "fenced": brute_force.fenced_holds,
    "tally": brute_force.converged,
    "cart": brute_force.converged,
    "latest": brute_force.converged,
}
SEEDS = 400


def compare(model, seeds):
    """Compare the checker with brute force on ``seeds`` histories, and return how often each verdict occurred."""
    verdicts = Counter()
    for seed in range(seeds):
        history = history_of(model, seed)
        expected = "ok" if ORACLES[model](history) else "refuted"
        verdict = overall_validity(check_history(history))
        assert verdict == expected, "\n".join([f"{model}, seed {seed}: {verdict}", *map(str, history)])
        verdicts[verdict] += 1
    return verdicts


@pytest.mark.parametrize("seeds", [SEEDS, in_soak(scaled(3000))])
@pytest.mark.parametrize("model", ORACLES)
def test_verdict_matches_brute_force(model, seeds):
    verdicts = compare(model, seeds)
    assert min(verdicts["ok"], verdicts["refuted"]) > seeds / 10, verdicts


@pytest.mark.parametrize("seeds", [SEEDS, in_soak(scaled(3000))])
def test_a_final_drain_is_checked_like_pops_until_the_queue_is_empty(seeds):
    verdicts = Counter()
    for seed in range(seeds):
        history = history_of("queue", seed)
        last = history[-1]
        history = [item for item in history if item.action != "read"]
        if len(last.result) > 4 or any(item.completed >= last.invoked for item in history if item.outcome == "ok"):
            continue
        pops = [
            replace(last, action="pop", result=job, invoked=last.invoked + place, completed=last.invoked + place)
            for place, job in enumerate([*last.result, None])
        ]
        verdict = overall_validity(check_history([*history, replace(last, action="drain")]))
        assert verdict in {"unknown", "ok" if brute_force.linearizable(history + pops) else "refuted"}, seed
        verdicts[verdict] += 1
    assert min(verdicts["ok"], verdicts["refuted"]) > max(seeds / 8, verdicts["unknown"]), verdicts


def by_new_value(task):
    one = task.operation
    return one.argument[1] if one.action == "change" else one.argument


def unknown_writes_only_if_read(history, tasks=linearizability._register_tasks):
    """Unsound: ignore that a compare-and-set also observes a value."""
    read = {item.result for item in history if item.action == "read"}
    return tasks([item for item in history if item.outcome == "ok" or item.action != "write" or item.argument in read])


def all_writes_unread(history, tasks=linearizability._register_tasks):
    return [replace(task, is_unread=task.overwrites) for task in tasks(history)]


def eager_writes(pending, configuration, successors=linearizability._PendingOperations.successors):
    """Unsound: let any operation take effect as early as possible, which is correct only for reads."""
    return successors(pending, configuration)[:1]


def unknown_pops_at_any_time(key, history, read, check=queues._check):
    early = [
        replace(item, invoked=-math.inf) if (item.action, item.outcome) == ("pop", "info") else item for item in history
    ]
    return check(key, early, read)


UNSOUND = {
    "unknown compare-and-set grouped by new value": ("register", linearizability, "_equivalence_key", by_new_value),
    "unknown increments all alike": ("counter", linearizability, "_equivalence_key", lambda _task: "add"),
    "unread unknown writes dropped": ("register", linearizability, "_register_tasks", unknown_writes_only_if_read),
    "read writes hidden": ("register", linearizability, "_register_tasks", all_writes_unread),
    "eager writes": ("register", linearizability._PendingOperations, "successors", eager_writes),
    "unread unknown appends dropped": ("list", linearizability, "_needed_beyond", lambda *_: False),
    "appended values assumed unique": ("list", linearizability, "has_duplicates", lambda _values: False),
    "no latest expiry": ("expiring", linearizability, "_overdue", lambda *_: False),
    "empty pops ignored": ("queue", queues, "_falsely_empty", lambda *_: []),
    "unknown pops before their invocation": ("queue", queues, "_check", unknown_pops_at_any_time),
}


@pytest.mark.parametrize("rule", UNSOUND)
def test_unsound_rule_is_detected(rule, monkeypatch):
    model, *patch = UNSOUND[rule]
    monkeypatch.setattr(*patch)
    with pytest.raises(AssertionError, match=f"{model}, seed"):
        compare(model, SEEDS)
