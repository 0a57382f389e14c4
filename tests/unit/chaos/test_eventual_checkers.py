"""The eventual checkers detect lost writes, allow indeterminate outcomes, and report unknown without final reads."""

from __future__ import annotations

import pytest

from chaos.checkers.models import check_history
from chaos.history import Recorder, load

UNKNOWN = object()
TTL, LIST, HASH = "eventual-ttl", "eventual-list", "eventual-hash"
EDIT = ("write", 0, None)
PUSH = ("append", ["a", "b"], None)
SET = ("write", ["f", "1"], None)
CASES = [
    # model, operations, a valid final value, an invalid one, the reason
    (TTL, [EDIT, ("expire", 50, -1), EDIT], 50, -1, "TTL was lost"),
    (TTL, [EDIT, ("expire", 50, -1), ("expire", 20, -1)], 50, 20, "shortened"),
    (TTL, [EDIT, ("expire", 90, -1), ("expire", 50, 90), ("expire", 20, 90)], 50, 20, "shortened"),
    (TTL, [EDIT, ("expire", 50, -1), ("expire", 20, 50)], 20, 50, "reappeared"),
    (TTL, [EDIT, ("expire", 50, -1), ("expire", 20, UNKNOWN)], 20, 30, "no EXPIRE set"),
    (TTL, [EDIT, ("expire", 50, -1), ("persist", None, 50), ("expire", 70, 50)], -1, 70, "shortened"),
    (TTL, [("write", 1000, None), ("expire", 50, 0)], 50, -2, "key is missing"),
    (TTL, [("write", 1000, None)], -2, -1, "TTL was lost"),
    (LIST, [PUSH], ["a", "b"], ["b", "a"], "is now after it"),
    (LIST, [PUSH, ("append", ["c"], "b")], ["a", "b", "c"], ["c", "a", "b"], "is now after it"),
    (LIST, [PUSH, ("append", ["c"], None)], ["c", "a", "b"], ["a", "c", "b"], "interleaved with others"),
    (LIST, [PUSH, ("pop", None, "a")], ["b"], ["a", "b"], "reappeared"),
    (LIST, [PUSH, ("pop", None, UNKNOWN)], ["b"], [], "missing"),
    (LIST, [PUSH, ("replace", ["c", "a"], 1)], ["b", "c"], ["b"], "missing"),
    (LIST, [PUSH, ("clear", None, UNKNOWN)], [], ["a", "a"], "twice"),
    (HASH, [SET], {"f": "1"}, {}, "missing"),
    (HASH, [SET, ("write", ["f", "2"], "1")], {"f": "2"}, {"f": "1"}, "overwritten or deleted"),
    (HASH, [SET, ("write", ["f", "2"], "1"), ("remove", "f", "1")], {"f": "2"}, {}, "missing"),
    (HASH, [SET, ("clear", None, {"f": "1"})], {}, {"f": "1"}, "overwritten or deleted"),
    (HASH, [SET, ("remove", "f", UNKNOWN)], {}, {"f": "9"}, "no client had written"),
    (HASH, [("add", ["n", 2], None), ("add", ["n", 3], UNKNOWN)], {"n": "5"}, {}, "allow 2 to 5"),
]


def checked(model, steps, path):
    """Record sequential operations, load the saved history, and return the result of checking it."""
    recorder = Recorder(path)
    for process, (action, argument, reply) in enumerate(steps):
        call = recorder.invoke(process, model, action, "k", argument)
        if reply is UNKNOWN:
            call.info("timeout")
        else:
            call.ok(reply)
    recorder.close()
    (finding,) = check_history(load(path))
    return finding


@pytest.mark.parametrize(("model", "operations", "valid", "invalid", "reason"), CASES)
def test_a_saved_history_is_checked(model, operations, valid, invalid, reason, tmp_path):
    def check(*finals):
        return checked(model, [*operations, *(("read", None, final) for final in finals)], tmp_path / "history.jsonl")

    assert check(valid, valid).answer == "ok"
    assert reason in check(invalid, invalid).violations[0].reason
    assert "replicas differ" in check(valid, invalid).violations[0].reason
    assert check().answer == "unknown"
    assert check(valid, UNKNOWN).answer == "unknown"


@pytest.mark.parametrize(
    ("model", "operations", "final", "answer"),
    [
        # No replica, however stale, can send these replies.
        (LIST, [PUSH, ("observe", None, ["a", "z"])], ["a", "b"], "refuted"),
        (LIST, [PUSH, ("observe", None, ["a", "a"])], ["a", "b"], "refuted"),
        (LIST, [PUSH, ("pop", None, "z")], ["a", "b"], "refuted"),
        (LIST, [("pop", None, "a"), PUSH], ["b"], "refuted"),
        (LIST, [PUSH, ("read", None, ["b", "a"]), ("pop", None, None)], ["a", "b"], "refuted"),
        (HASH, [("write", ["f", "1"], "9")], {"f": "1"}, "refuted"),
        (HASH, [("clear", None, {"g": "1"})], {}, "refuted"),
        (HASH, [("add", ["n", 2], None), ("clear", None, {"n": "x"})], {}, "refuted"),
        (TTL, [EDIT, ("expire", 50, 77)], 50, "refuted"),
        # These are outside the models, so neither verdict can be given.
        (LIST, [PUSH, PUSH], ["a", "b", "a", "b"], "unknown"),
        (LIST, [PUSH, PUSH], ["a", "b"], "unknown"),
        (HASH, [("add", ["n", -2], None)], {"n": "-2"}, "unknown"),
        (HASH, [SET, ("add", ["f", 2], None)], {"f": "2"}, "unknown"),
        (TTL, [EDIT, ("expire", -5, -1)], -2, "unknown"),
        (TTL, [("write", 1000, None), EDIT], -1, "unknown"),
    ],
)
def test_every_reply_counts_and_the_limits_of_a_model_are_checked(model, operations, final, answer, tmp_path):
    assert checked(model, [*operations, ("read", None, final)], tmp_path / "history.jsonl").answer == answer
