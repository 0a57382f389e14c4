"""Each model's checker accepts the history of a correct store and detects that model's anomalies."""

from __future__ import annotations

import time
from random import Random

import pytest

from chaos.checkers.models import CHECKERS, check_history, overall_validity
from chaos.checkers.signatures import SIGNATURES
from chaos.history import Recorder
from chaos.workloads import ACCOUNTS, FINAL_READS, FUNDS


class HistoryBuilder:
    """Builds a history of sequential operations."""

    def __init__(self):
        self.now = 0.0
        self.recorder = Recorder(monotonic=lambda: self.now)
        self.process = 0

    def add(self, model, action, argument=None, result=None, *, outcome="ok", key="k", process=None):
        self.process += 1
        call = self.recorder.invoke(self.process if process is None else process, model, action, key, argument)
        self.now += 1.0
        getattr(call, outcome)(result)
        self.now += 1.0

    def check(self):
        return check_history(self.recorder.operations())


VALID = {
    "set": [("add", 1), ("add", 2), ("read", None, [1, 2]), ("add", 3), ("read", None, [1, 2, 3])],
    "queue": [("push", "a"), ("push", "b"), ("pop", None, "a"), ("read", None, ["b"])],
    "ids": [("take", None, 1), ("take", None, 2), ("take", None, 5)],
    "bank": [("transfer", ["x", "y", 5]), ("read", None, [FUNDS] * ACCOUNTS)],
    "fenced": [("enter", 3, True), ("enter", 2, False), ("enter", 7, True), ("read", None, [3, 7])],
    "block": [("write", "a"), ("read", None, "a"), ("write", "b"), ("read", None, "b")],
    "register": [("write", "a"), ("change", ["a", "b"], True), ("change", ["a", "c"], False), ("read", None, "b")],
    "tally": [("add", 2), ("add", 3), ("read", None, 5), ("read", None, 5)],
    "cart": [("add", "x"), ("add", "y"), ("remove", "y"), ("read", None, ["x"]), ("read", None, ["x"])],
    "latest": [("write", "x"), ("write", "y"), ("read", None, "y"), ("read", None, "y")],
}
ANOMALIES = [
    ("set", [("add", 1), ("read", None, [])], "acknowledged, and is missing"),
    ("set", [("read", None, [1])], "no client added it"),
    ("queue", [("push", "a"), ("pop", None, "a"), ("pop", None, "a")], "delivered to two clients"),
    ("queue", [("push", "a"), ("read", None, [])], "1 acknowledged jobs are missing"),
    ("queue", [("push", "a"), ("pop", None, "a"), ("read", None, ["a"])], "in the queue again"),
    ("queue", [("push", "a"), ("push", "b"), ("pop", None, "b"), ("pop", None, "a")], "'b' was popped before 'a'"),
    ("queue", [("pop", None, "a")], "no client had pushed it"),
    ("queue", [("push", "a"), ("pop", None, None), ("read", None, ["a"])], "found empty"),
    ("ids", [("take", None, 4), ("read", None, 3)], "3 was read after 4"),
    ("ids", [("take", None, 4), ("take", None, 4)], "issued twice"),
    ("ids", [("take", None, 4), ("take", None, 3)], "3 was issued after 4"),
    ("bank", [("read", None, [FUNDS] * (ACCOUNTS - 1) + [FUNDS + 1])], "sum to 801, not"),
    (
        "fenced",
        [("enter", 7, True), ("enter", 3, True), ("read", None, [7, 3])],
        "token 3 was accepted after the one with token 7",
    ),
    ("fenced", [("enter", 7, True), ("read", None, [])], "was accepted, but is missing"),
    ("block", [("write", "a"), ("read", None, ["a", None])], "partial transaction"),
    ("block", [("write", "a"), ("write", "b"), ("read", None, "a")], "no order"),
    ("register", [("write", "a"), ("change", ["x", "b"], True)], "no order"),
    ("register", [("write", "a"), ("change", ["a", "b"], True), ("read", None, "a")], "no order"),
    ("tally", [("add", 2), ("read", None, 1)], "the counter is 1; acknowledged increments sum to 2"),
    ("tally", [("add", 2), ("read", None, 2), ("read", None, 4)], "two nodes have different values"),
    ("cart", [("add", "x"), ("read", None, [])], "never removed, but it is missing"),
    ("latest", [("write", "x"), ("read", None, "z")], "no client wrote it"),
    ("latest", [("write", "x"), ("read", None, None)], "None, which no client wrote"),
]


def build_history(model, operations):
    history = HistoryBuilder()
    for action, *rest in operations:
        history.add(model, action, *rest)
    return history


@pytest.mark.parametrize("model", VALID)
def test_history_of_a_correct_store_is_valid(model):
    (found,) = build_history(model, VALID[model]).check()
    assert (found.answer, found.violations, found.judged) == ("ok", [], len(VALID[model]))


@pytest.mark.parametrize(("model", "operations", "reason"), ANOMALIES)
def test_anomaly_is_detected(model, operations, reason):
    (found,) = build_history(model, operations).check()
    assert found.answer == "refuted"
    assert any(reason in violation.reason for violation in found.violations), found.violations


def test_indeterminate_operations_may_or_may_not_take_effect():
    history = HistoryBuilder()
    history.add("queue", "push", "a", key="q")
    history.add("queue", "pop", None, "connection lost", outcome="info", key="q")
    history.add("queue", "read", None, [], key="q")
    history.add("tally", "add", 3, "connection lost", outcome="info", key="t")
    history.add("tally", "read", None, 3, key="t")
    history.add("set", "add", "x", "connection lost", outcome="info", key="s")
    history.add("set", "read", None, [], key="s")
    assert overall_validity(history.check()) == "ok"


def test_reading_a_failed_add_is_a_violation():
    history = HistoryBuilder()
    history.add("set", "add", "x", "no leader", outcome="fail")
    history.add("set", "read", None, ["x"])
    assert "its write definitely failed" in history.check()[0].violations[0].reason


def test_timeout_makes_the_verdict_unknown():
    history = build_history("set", VALID["set"])
    (found,) = check_history(history.recorder.operations(), within_s=-1)
    assert (found.answer, found.undecided, found.judged) == ("unknown", ["k"], 0)


@pytest.mark.parametrize("model", ["set", "queue", "bank", "fenced", "tally", "cart", "latest"])
def test_a_write_after_the_last_read_makes_the_verdict_unknown(model):
    action, argument, *_ = VALID[model][0]
    late = (action, argument if model == "bank" else 99, True)
    (found,) = build_history(model, [*VALID[model], late]).check()
    assert found.answer == "unknown"
    assert "no final read" in found.note


def test_a_node_whose_final_read_failed_has_not_converged():
    history = build_history("tally", VALID["tally"])
    history.add("tally", "read", None, "timed out", outcome="info", process=50)
    assert overall_validity(history.check()) == "unknown"
    history.add("tally", "read", None, 5, process=50)
    assert overall_validity(history.check()) == "ok"


def test_malformed_history_is_unknown():
    assert overall_validity(check_history([])) == "unknown"
    assert overall_validity(build_history("tree", [("read", None, 1)]).check()) == "unknown"
    assert overall_validity(build_history("set", [("pop", 1), ("read", None, [])]).check()) == "unknown"
    history = build_history("register", [("read", None, None)])
    history.add("counter", "add", 1, 1)
    assert overall_validity(history.check()) == "unknown", "one key under two models"


def test_every_model_has_a_checker_a_final_read_and_signatures():
    assert CHECKERS.keys() == FINAL_READS.keys() | {"jepsen-bank", "jepsen-counter"} == SIGNATURES.keys()


@pytest.mark.extended
def test_large_history_is_checked_in_seconds():
    """The replies determine the order, so almost no search is needed. A full search would not finish."""
    history, rng = HistoryBuilder(), Random(1)
    lists, jobs = {}, 0
    for number in range(20_000):
        key = f"l{rng.randrange(8)}:{number // 1000}"
        lists.setdefault(key, []).append(number)
        history.add("list", "append", number, len(lists[key]), key=key)
        history.add("queue", "push", number, key="q")
        if rng.random() < 0.9:
            history.add("queue", "pop", None, jobs, key="q")
            jobs += 1
    history.add("queue", "read", None, list(range(jobs, 20_000)), key="q")
    began = time.process_time()
    assert overall_validity(history.check()) == "ok"
    print(f"{len(history.recorder.operations())} operations checked in {time.process_time() - began:.1f} s")
