"""Every checker agrees with brute force on random small histories, and that comparison notices unsound shortcuts."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import replace

import pytest

from chaos import checker, queues
from chaos.judges import answer_of, judge
from tests.unit import brute_force
from tests.unit.brute_force import history_of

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
SEEDS = 1000


def compare(model, seeds):
    """Compare the checker with brute force on ``seeds`` histories, and return how often each verdict occurred."""
    answers = Counter()
    for seed in range(seeds):
        history = history_of(model, seed)
        expected = "ok" if ORACLES[model](history) else "refuted"
        answer = answer_of(judge(history))
        assert answer == expected, "\n".join([f"{model}, seed {seed}: {answer}", *map(str, history)])
        answers[answer] += 1
    return answers


@pytest.mark.parametrize("seeds", [SEEDS, pytest.param(50_000, marks=pytest.mark.soak)])
@pytest.mark.parametrize("model", ORACLES)
def test_verdict_matches_brute_force(model, seeds):
    answers = compare(model, seeds)
    assert min(answers["ok"], answers["refuted"]) > seeds / 10, answers


@pytest.mark.parametrize("seeds", [SEEDS, pytest.param(50_000, marks=pytest.mark.soak)])
def test_a_final_drain_is_checked_like_pops_until_the_queue_is_empty(seeds):
    answers = Counter()
    for seed in range(seeds):
        history = history_of("queue", seed)
        last = history[-1]
        history = [one for one in history if one.action != "read"]
        if len(last.result) > 4 or any(one.completed >= last.invoked for one in history if one.outcome == "ok"):
            continue
        pops = [
            replace(last, action="pop", result=job, invoked=last.invoked + place, completed=last.invoked + place)
            for place, job in enumerate([*last.result, None])
        ]
        answer = answer_of(judge([*history, replace(last, action="drain")]))
        assert answer in {"unknown", "ok" if brute_force.linearizable(history + pops) else "refuted"}, seed
        answers[answer] += 1
    assert min(answers["ok"], answers["refuted"]) > max(seeds / 8, answers["unknown"]), answers


def by_new_value(task):
    one = task.operation
    return one.argument[1] if one.action == "change" else one.argument


def unknown_writes_only_if_read(history, tasks=checker._register_tasks):
    """Unsound: ignore that a compare-and-set also observes a value."""
    read = {one.result for one in history if one.action == "read"}
    return tasks([one for one in history if one.outcome == "ok" or one.action != "write" or one.argument in read])


def eager_writes(under_way, configuration, successors=checker._UnderWay.successors):
    """Unsound: let any operation take effect as early as possible, which is correct only for reads."""
    return successors(under_way, configuration)[:1]


def unknown_pops_at_any_time(key, history, read, check=queues._check):
    early = [
        replace(one, invoked=-math.inf) if (one.action, one.outcome) == ("pop", "info") else one for one in history
    ]
    return check(key, early, read)


UNSOUND = {
    "unknown compare-and-set grouped by new value": ("register", checker, "_group", by_new_value),
    "unknown increments all alike": ("counter", checker, "_group", lambda _task: "add"),
    "unread unknown writes dropped": ("register", checker, "_register_tasks", unknown_writes_only_if_read),
    "eager writes": ("register", checker._UnderWay, "successors", eager_writes),
    "unread unknown appends dropped": ("list", checker, "_needed_beyond", lambda *_: False),
    "appended values assumed unique": ("list", checker, "has_duplicates", lambda _values: False),
    "no latest expiry": ("expiring", checker, "_overdue", lambda *_: False),
    "empty pops ignored": ("queue", queues, "_falsely_empty", lambda *_: []),
    "unknown pops before their invocation": ("queue", queues, "_check", unknown_pops_at_any_time),
}


@pytest.mark.parametrize("rule", UNSOUND)
def test_unsound_rule_is_detected(rule, monkeypatch):
    model, *patch = UNSOUND[rule]
    monkeypatch.setattr(*patch)
    with pytest.raises(AssertionError, match=f"{model}, seed"):
        compare(model, SEEDS)
