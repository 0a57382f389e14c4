"""The checker of records, and the choice and the verdicts of a run's features."""

from __future__ import annotations

from itertools import count
from random import Random

import pytest

from chaos.checkers.models import check_history
from chaos.checkers.records import AUDIT, PAST, SEARCH, TOKEN, check_record
from chaos.history import NEVER, Operation, Recorder
from chaos.run.features import FEATURES, feature_checks, select_features
from chaos.workloads.records import final_observations
from raftkv.errors import ConfigError

REFUSAL = "REJECTED the value is negative"


def write(value, outcome="ok", action="write"):
    return action, value, outcome, None if outcome == "ok" else REFUSAL


def read(value):
    return "read", None, "ok", value


def seen(command, parameter, result):
    return "observe", [command, parameter], "ok", result


def history(*steps):
    """Return operations that run one after another, two seconds apart."""
    recorder = Recorder(monotonic=count().__next__)
    for process, (action, argument, outcome, result) in enumerate(steps):
        getattr(recorder.invoke(process, "record", action, "k", argument), outcome)(result)
    return recorder.operations()


def check(*steps):
    (result,) = check_history(history(*steps))
    return result


VALID = (
    write(1),
    seen(TOKEN, None, 10),
    seen(SEARCH, 1, [1]),
    write(-2, "fail"),
    write(3),
    seen(SEARCH, 1, []),
    seen(PAST, 10, 1),
    write(4, action="remove"),
    seen(AUDIT, None, [1, 3, 4]),
    read(None),
)


@pytest.mark.parametrize(
    "steps",
    [
        VALID,
        [write(1, "info"), read(None), seen(AUDIT, None, [])],
        [write(1, "info"), seen(AUDIT, None, []), read(1), seen(AUDIT, None, [1])],
        [write(1), write(2, "info"), seen(SEARCH, 1, []), read(2)],
        [write(1), read(1), write(2, "info"), seen(SEARCH, 1, [])],
        [write(-1, "info"), read(None)],
    ],
)
def test_valid_histories(steps):
    assert check(*steps).answer == "ok"


@pytest.mark.parametrize(
    ("steps", "reason"),
    [
        ([write(-1), read(-1)], "let the forbidden value -1 in"),
        ([write(-1, "info"), read(-1)], "the record"),
        ([write(1), write(-2, "fail"), read(None)], "the record"),
        ([write(1), seen(AUDIT, None, [1, 1]), read(1)], "the audit list"),
        ([write(1), write(2), seen(AUDIT, None, [2]), read(2)], "the audit list"),
        ([write(1, "info"), read(1), seen(AUDIT, None, [])], "the record"),
        ([write(1, "info"), seen(AUDIT, None, [1]), read(None)], "the record"),
        ([write(1, action="remove"), read(1)], "the record"),
        ([write(1), seen(SEARCH, 1, []), read(1)], "as seen by FT.SEARCH"),
        ([write(1), write(2), seen(SEARCH, 1, [1]), read(2)], "as seen by FT.SEARCH"),
        ([write(1), write(2), seen(SEARCH, 1, [2]), read(2)], "found records with [2]"),
        ([write(1), seen(SEARCH, 1, [1, 1]), read(1)], "found records with [1, 1]"),
        ([write(1), seen(TOKEN, None, 5), write(2), seen(PAST, 5, 2), read(2)], "as seen by HISTORY.AT"),
        ([write(1), seen(TOKEN, None, 5), seen(PAST, 5, None), read(1)], "as seen by HISTORY.AT"),
        ([write(1, "info"), seen(TOKEN, None, 5), seen(PAST, 5, 1), seen(PAST, 5, None), read(1)], "and then None"),
    ],
)
def test_invalid_histories(steps, reason):
    violation = check(*steps).violations[0]
    assert reason in violation.reason
    assert set(map(str, violation.operations)) <= set(map(str, history(*steps)))


@pytest.mark.parametrize("step", [seen("GET", None, 1), seen(AUDIT, None, 1), seen(TOKEN, None, [1])])
def test_a_malformed_observation_is_unknown(step):
    assert check(write(1), step, read(1)).answer == "unknown"


def has_valid_order(left, value=None):
    """Try every order of writes and searches that respects real time. An unknown write may be left out."""
    if all(operation.outcome == "info" for operation in left):
        return True
    for first in left:
        rest = [operation for operation in left if operation is not first]
        if any(operation.completed < first.invoked for operation in rest):
            continue
        if first.action == "write":
            if has_valid_order(rest, first.argument):
                return True
        elif bool(first.result) == (value == first.argument[1]) and has_valid_order(rest, value):
            return True
    return False


def test_searches_agree_with_brute_force():
    rng, answers = Random(1), []
    for _ in range(1500):
        operations = []
        for number in range(7):
            start, value = number + 2 * rng.random(), rng.randrange(max(1, min(number, 3)))
            end = start + 2 * rng.random()
            if number < 2 or rng.random() < 0.2:
                outcome, end = ("info", NEVER) if rng.random() < 0.4 else ("ok", end)
                operations.append(Operation(number, "record", "write", "k", number, outcome, None, start, end))
            else:
                found = rng.choice([[], [], [value]])
                operations.append(Operation(number, "record", "observe", "k", [SEARCH, value], "ok", found, start, end))
        answers.append(has_valid_order(operations))
        assert (not list(check_record("k", operations))) == answers[-1], operations
    assert 300 < sum(answers) < 1200


def test_every_node_is_asked_through_every_feature():
    assert set(final_observations(history(*VALID), frozenset(FEATURES))) == {
        ("k", AUDIT, None),
        ("k", SEARCH, 1),
        ("k", SEARCH, 3),
        ("k", PAST, 10),
    }


def verdicts(*final, without=None):
    load = [step for step in VALID if step != without]
    checks = feature_checks(frozenset(FEATURES), history(*load, *final), ended=2 * len(load) + 0.5)
    return {item["name"]: item["verdict"] for item in checks}


@pytest.mark.parametrize(
    ("without", "unknown"),
    [
        (None, None),
        (write(-2, "fail"), "hooks"),
        (seen(AUDIT, None, [1, 3, 4]), "hooks"),
        (write(3), "history"),
        (seen(SEARCH, 1, [1]), "indexes"),
        (seen(SEARCH, 1, []), "indexes"),
    ],
)
def test_a_feature_that_was_not_exercised_is_unknown(without, unknown):
    expected = {name: "unknown" if name == unknown else "ok" for name in ("hooks", "history", "indexes")}
    assert verdicts(seen(PAST, 10, 1), without=without) == expected


def test_history_is_unknown_if_a_node_has_no_past_version_at_the_end():
    assert verdicts(seen(PAST, 10, 1), ("observe", [PAST, 10], "fail", "TOOOLD"))["history"] == "unknown"


def test_selecting_features():
    assert select_features("", sharded=False) == set()
    assert select_features("all", sharded=False) == {"tier", "hooks", "history", "indexes"}
    assert select_features("all", sharded=True) == {"tier", "hooks", "indexes"}
    with pytest.raises(ConfigError, match="needs one log"):
        select_features("hooks,history", sharded=True)
    with pytest.raises(ConfigError, match="unknown feature 'hook'; valid features: tier, hooks"):
        select_features("hook", sharded=False)
