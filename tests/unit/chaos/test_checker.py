"""The linearizability checker accepts valid histories and detects each kind of anomaly."""

from __future__ import annotations

import json
from itertools import count
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chaos.checkers import linearizability
from chaos.checkers.linearizability import check
from chaos.history import NEVER, Operation, Recorder, load, pair
from tests.unit.examples import examples


class HistoryBuilder:
    """Builds a history from operations with explicit start and end times in seconds."""

    def __init__(self, model: str, key: str = "k") -> None:
        self.model = model
        self.key = key
        self.operations: list[Operation] = []

    def ok(self, start: float, end: float, action: str, argument: Any, result: Any = None) -> HistoryBuilder:
        return self._add(start, end, action, argument, "ok", result)

    def info(self, start: float, action: str, argument: Any) -> HistoryBuilder:
        return self._add(start, NEVER, action, argument, "info", "timed out")

    def fail(self, start: float, end: float, action: str, argument: Any) -> HistoryBuilder:
        return self._add(start, end, action, argument, "fail", "refused")

    def read(self, start: float, end: float, result: Any) -> HistoryBuilder:
        return self.ok(start, end, "read", None, result)

    def _add(self, start: float, end: float, action: str, argument: Any, outcome: str, result: Any) -> HistoryBuilder:
        number = len(self.operations)
        self.operations.append(Operation(number, self.model, action, self.key, argument, outcome, result, start, end))
        return self

    @property
    def linearizable(self) -> bool:
        return check(self.operations).linearizable

    @property
    def reasons(self) -> str:
        return str(check(self.operations))


# ------------------------------------------------------------------ registers
def test_register_sequence():
    assert HistoryBuilder("register").read(0, 1, None).ok(2, 3, "write", "a").read(4, 5, "a").linearizable


def test_register_stale_read():
    history = HistoryBuilder("register").ok(0, 1, "write", "a").ok(2, 3, "write", "b").read(4, 5, "a")
    assert not history.linearizable
    assert "read -> ok 'a'" in history.reasons


def test_register_concurrent_write_may_be_seen_or_not():
    history = HistoryBuilder("register").ok(0, 1, "write", "a").ok(2, 9, "write", "b")
    assert history.read(3, 4, "a").read(5, 6, "b").linearizable


def test_register_read_does_not_go_back_during_a_write():
    history = HistoryBuilder("register").ok(0, 1, "write", "a").ok(2, 9, "write", "b")
    assert not history.read(3, 4, "b").read(5, 6, "a").linearizable


def test_register_lost_write():
    assert not HistoryBuilder("register").ok(0, 1, "write", "a").read(2, 3, None).linearizable


def test_register_unknown_write_takes_effect_late():
    history = HistoryBuilder("register").info(0, "write", "a").read(1, 2, None).ok(3, 4, "write", "b").read(5, 6, "b")
    assert history.read(7, 8, "a").linearizable
    assert not history.read(9, 10, "b").linearizable, "it cannot take effect twice, nor be undone"


def test_register_unknown_write_not_before_its_invocation():
    assert not HistoryBuilder("register").read(0, 1, "a").info(2, "write", "a").linearizable


def test_register_refused_write_is_seen():
    assert not HistoryBuilder("register").fail(0, 1, "write", "a").read(2, 3, "a").linearizable


def test_register_unread_unknown_writes_cost_nothing():
    history = HistoryBuilder("register")
    for number in range(200):
        history.info(number, "write", f"lost{number}")
    assert history.ok(300, 301, "write", "a").read(302, 303, "a").linearizable


# ------------------------------------------------------------------- counters
def test_counter_sequence_and_unknown():
    history = (
        HistoryBuilder("counter").ok(0, 1, "add", 1, 1).info(2, "add", 1).ok(3, 4, "add", 1, 2).ok(5, 6, "add", 1, 4)
    )
    assert history.read(7, 8, 4).linearizable
    assert not history.read(9, 10, 5).linearizable


def test_counter_applied_twice():
    assert not HistoryBuilder("counter").ok(0, 1, "add", 1, 1).ok(2, 3, "add", 1, 3).linearizable


def test_counter_lost_add():
    assert not HistoryBuilder("counter").ok(0, 1, "add", 1, 1).ok(2, 3, "add", 1, 2).read(4, 5, 1).linearizable


def test_counter_same_reply_twice():
    assert not HistoryBuilder("counter").ok(0, 5, "add", 1, 1).ok(0, 5, "add", 1, 1).linearizable


def test_counter_refused_add_counts():
    assert not HistoryBuilder("counter").fail(0, 1, "add", 1).read(2, 3, 1).linearizable


def test_counter_many_unknown_adds():
    history = HistoryBuilder("counter")
    for number in range(150):
        history.info(number, "add", 1)
    assert history.ok(200, 201, "add", 1, 76).read(202, 203, 120).linearizable
    assert not history.read(204, 205, 152).linearizable


# ---------------------------------------------------------------------- lists
def test_list_sequence():
    history = HistoryBuilder("list").ok(0, 1, "append", "a", 1).ok(0, 9, "append", "b", 2)
    assert history.read(2, 3, ["a"]).read(4, 5, ["a", "b"]).linearizable


@pytest.mark.parametrize(
    ("final", "reason"),
    [
        (["a", "c"], "the append returned length 2, but its value is read nowhere"),
        (["a", "b", "c", "b"], "'b' was applied twice"),
        (["a", "c", "b"], "the append returned length 2, but its value is read at 3"),
        (["a", "b", "c", "x"], "'x' was read, but no client appended it"),
        (["a", "b", "c", "refused"], "'refused' is present, although its write definitely failed"),
        (["a", "b"], "no order of the operations"),  # no position is wrong, but the read is too late to miss "c"
    ],
    ids=["lost", "duplicate", "reordered", "invented", "error but committed", "lost at the end"],
)
def test_list_final_read_shows(final: list[str], reason: str):
    history = HistoryBuilder("list").ok(0, 1, "append", "a", 1).ok(2, 3, "append", "b", 2).ok(4, 5, "append", "c", 3)
    history.fail(6, 7, "append", "refused").read(8, 9, final)
    assert not history.linearizable
    assert reason in history.reasons


def test_list_stale_read():
    history = HistoryBuilder("list").ok(0, 1, "append", "a", 1).ok(2, 3, "append", "b", 2).read(4, 5, ["a"])
    assert not history.read(6, 7, ["a", "b"]).linearizable


def test_list_reads_that_disagree():
    history = HistoryBuilder("list").ok(0, 9, "append", "a").ok(0, 9, "append", "b").read(1, 2, ["a"])
    assert "not a prefix of another" in history.read(3, 4, ["b", "a"]).reasons


def test_list_order_must_respect_real_time():
    history = HistoryBuilder("list").ok(0, 1, "append", "a").ok(2, 3, "append", "b").read(4, 5, ["b", "a"])
    assert not history.linearizable


def test_list_unknown_append():
    history = HistoryBuilder("list").info(0, "append", "a").ok(1, 2, "append", "b", 1).read(3, 4, ["b"])
    assert history.linearizable
    assert history.read(5, 6, ["b", "a"]).linearizable
    assert not history.read(7, 8, ["b"]).linearizable


def test_list_unknown_append_fills_a_gap_beyond_the_last_read():
    history = HistoryBuilder("list").info(0, "append", "a").read(1, 2, [])
    assert history.ok(3, 4, "append", "b", 2).linearizable
    assert not history.ok(5, 6, "append", "c", 4).linearizable


# ------------------------------------------------------------------ keys that expire
def test_value_observed_as_expired_stays_expired():
    history = HistoryBuilder("expiring").ok(0, 1, "write", ["a", 5000]).read(5.5, 6, None)
    assert history.linearizable
    assert history.ok(5.2, 7, "keep", None, False).linearizable
    assert not history.read(8, 9, "a").linearizable


@pytest.mark.parametrize(("action", "argument"), [("keep", None), ("prolong", 60_000), ("replace", ["b", 0])])
def test_write_that_finds_an_expired_value_is_a_violation(action, argument):
    history = HistoryBuilder("expiring").ok(0, 1, "write", ["a", 5000]).read(6, 7, None)
    assert not history.ok(8, 9, action, argument, True).linearizable


@pytest.mark.parametrize(
    ("action", "argument", "value"), [("keep", None, "a"), ("prolong", 60_000, "a"), ("replace", ["b", 0], "b")]
)
def test_value_whose_ttl_was_extended_in_time_survives(action, argument, value):
    history = HistoryBuilder("expiring").ok(0, 1, "write", ["a", 5000]).ok(4, 7, action, argument, True)
    assert history.read(30, 31, value).linearizable
    assert not history.read(32, 33, None).linearizable


def test_expiry_may_be_early_or_late_within_the_clock_tolerance():
    def with_ttl() -> HistoryBuilder:
        return HistoryBuilder("expiring").ok(0, 1, "write", ["a", 5000])

    assert with_ttl().read(4, 5, "a").read(5, 5.2, None).linearizable
    assert not with_ttl().read(4, 5 - linearizability.EARLY_S - 0.1, None).linearizable
    assert with_ttl().read(6 + linearizability.LATE_S - 1, 30, "a").linearizable
    assert not with_ttl().read(6 + linearizability.LATE_S + 1, 30, "a").linearizable


def test_ttl_commands_on_a_missing_or_persistent_key():
    assert not HistoryBuilder("expiring").ok(0, 1, "prolong", 100, True).linearizable
    assert (
        HistoryBuilder("expiring")
        .ok(0, 1, "write", ["a", 0])
        .ok(2, 3, "keep", None, False)
        .read(4, 5, "a")
        .linearizable
    )
    assert not HistoryBuilder("expiring").ok(0, 1, "write", ["a", 0]).ok(2, 3, "prolong", 9, False).linearizable


def test_irrelevant_unknown_operations_do_not_blow_up_the_search():
    history = HistoryBuilder("expiring")
    for number in range(12):
        history.info(number, "write", [f"v{number}", 100]).info(number, "prolong", 100)
    assert history.ok(20, 21, "write", ["a", 0]).read(22, 23, "v3").read(24, 25, None).linearizable
    assert "no order" in history.read(26, 27, "v3").reasons


def test_unknown_write_may_have_changed_the_ttl():
    history = HistoryBuilder("expiring").ok(0, 1, "write", ["a", 5000]).info(2, "keep", None)
    assert history.read(30, 31, "a").linearizable
    assert history.info(32, "write", ["b", 1000]).read(40, 41, None).linearizable


def test_unknown_persist_does_not_resurrect_an_expired_value():
    history = HistoryBuilder("expiring").ok(0, 1, "write", ["a", 5000]).info(2, "keep", None).read(30, 31, None)
    assert history.linearizable
    assert not history.read(32, 33, "a").linearizable


# ------------------------------------------------------------- legal histories
_SPAN = st.integers(0, 40)


@st.composite
def valid_histories(draw: st.DrawFn, model: str) -> list[Operation]:
    """Generate a valid history: operations take effect one at a time, each at a point within its interval."""
    register: str | None = None
    total = 0
    values: list[str] = []
    history = HistoryBuilder(model)
    for moment in range(draw(st.integers(0, 40))):
        at = float(moment * 10)
        start, end = at - draw(_SPAN), at + draw(_SPAN) + 1
        outcome = draw(st.sampled_from(["ok", "ok", "ok", "info", "lost", "fail"]))
        applied = outcome in {"ok", "info"}
        if draw(st.booleans()):
            current: Any = {"register": register, "counter": total, "list": list(values)}[model]
            history.read(start, end, current)
            continue
        argument: Any = f"v{moment}" if model != "counter" else 1
        result: Any = None
        if applied and model == "register":
            register = argument
        elif applied and model == "counter":
            total += 1
            result = total
        elif applied:
            values.append(argument)
            result = len(values)
        action = {"register": "write", "counter": "add", "list": "append"}[model]
        if outcome == "ok":
            history.ok(start, end, action, argument, result)
        elif outcome == "fail":
            history.fail(start, end, action, argument)
        else:
            history.info(start, action, argument)
    return history.read(500, 501, {"register": register, "counter": total, "list": values}[model]).operations


@pytest.mark.parametrize("model", ["register", "counter", "list"])
@settings(max_examples=examples(60), deadline=None)
@given(data=st.data())
def test_history_of_a_correct_store_is_accepted(model: str, data: st.DataObject):
    verdict = check(data.draw(valid_histories(model)))
    assert verdict.linearizable, str(verdict)


@pytest.mark.parametrize("model", ["counter", "list"])
@settings(max_examples=examples(60), deadline=None)
@given(data=st.data())
def test_an_acknowledged_write_that_the_last_read_misses_is_caught(model: str, data: st.DataObject):
    operations = data.draw(valid_histories(model))
    acknowledged = [operation for operation in operations if operation.outcome == "ok" and operation.action != "read"]
    if not acknowledged:
        return
    end = 1000.0 + max(operation.invoked for operation in operations)
    newest = max(operation.result for operation in acknowledged)
    history = HistoryBuilder(model)
    history.operations = operations
    if model == "counter":
        history.read(end, end + 1, newest - 1)
    else:
        reads = [operation.result for operation in operations if operation.action == "read"]
        history.read(end, end + 1, max(reads, key=len, default=[])[: newest - 1])
    assert not history.linearizable


@st.composite
def ttl_histories(draw: st.DrawFn) -> list[Operation]:
    """Generate a valid history of a key with a TTL, on an exact clock."""
    history, value, due = HistoryBuilder("expiring"), None, float("inf")
    for moment in range(draw(st.integers(0, 40))):
        at = float(moment)
        if at >= due:
            value, due = None, float("inf")
        start, end = at - draw(st.integers(0, 3)), at + draw(st.integers(0, 3)) + 0.5
        action = draw(st.sampled_from(["read", "read", "write", "replace", "prolong", "keep"]))
        ttl = draw(st.integers(1, 6))
        if action == "read":
            history.read(start, end, value)
            continue
        argument = {"keep": None, "prolong": 1000 * ttl}.get(action, [f"v{moment}", 1000 * ttl])
        found = action == "write" or (value is not None and (action != "keep" or due != float("inf")))
        if found:
            value = argument[0] if action in {"write", "replace"} else value
            due = float("inf") if action == "keep" else at + ttl
        if draw(st.integers(0, 5)):
            history.ok(start, end, action, argument, found)
        else:
            history.info(start, action, argument)
    return history.read(100, 101, value if due == float("inf") else None).operations


@settings(max_examples=examples(100), deadline=None)
@given(ttl_histories())
def test_history_of_a_correct_store_with_ttls_is_accepted(operations: list[Operation]):
    verdict = check(operations)
    assert verdict.linearizable, str(verdict)


# ------------------------------------------------------------------ verdicts and recording
def test_keys_are_checked_independently():
    good = HistoryBuilder("register", "good").ok(0, 1, "write", "a").read(2, 3, "a")
    bad = HistoryBuilder("register", "bad").read(0, 1, "a")
    verdict = check(good.operations + bad.operations)
    assert [violation.key for violation in verdict.violations] == ["bad"]
    assert (verdict.keys, verdict.operations) == (2, 3)


def test_search_limit_gives_unknown_instead_of_valid(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(linearizability, "CONFIGURATIONS_MAX", 100)
    history = HistoryBuilder("register")
    for number in range(12):
        history.ok(0, 100, "write", number).read(0, 100, number)
    verdict = check(history.operations)
    assert verdict.undecided == ("k",)
    assert not verdict.linearizable
    assert not verdict.violations


@pytest.mark.parametrize("last", ["old", 7])
def test_many_concurrent_writes_that_nobody_reads_are_decided(last):
    history = HistoryBuilder("register").ok(0, 1, "write", "old")
    for number in range(40):
        history.ok(2 + number, 100 + number, "write", number)
    verdict = check(history.read(200, 201, last).operations)
    assert not verdict.undecided
    assert verdict.linearizable == (last != "old")


def test_a_compare_and_set_cannot_hide_a_write():
    history = HistoryBuilder("register").ok(0, 1, "write", "a").ok(2, 6, "write", "lost")
    assert check(history.ok(3, 4, "change", ["a", "b"], True).read(7, 8, "b").operations).violations


def test_history_without_observations_is_not_linearizable():
    assert not check([]).linearizable
    assert not HistoryBuilder("register").ok(0, 1, "write", "a").info(2, "read", None).linearizable
    assert not HistoryBuilder("register").ok(0, 1, "swap", "a").read(2, 3, "a").linearizable


def test_the_deadline_also_ends_the_search_of_one_key():
    with pytest.raises(linearizability.UndecidedError, match="time limit"):
        linearizability.check_key("k", HistoryBuilder("register").read(0, 1, None).operations, until=-1)


def test_key_used_with_two_models_is_an_error():
    with pytest.raises(ValueError, match="counter and list"):
        check(
            HistoryBuilder("list").ok(0, 1, "append", 1, 1).operations
            + HistoryBuilder("counter").ok(0, 1, "add", 1, 1).operations
        )


def test_recorded_history_matches_the_saved_file(tmp_path):
    ticks = count()
    path = tmp_path / "history.jsonl"
    recorder = Recorder(path, monotonic=lambda: float(next(ticks)))
    first = recorder.invoke(1, "list", "append", "k", "a")
    second = recorder.invoke(2, "list", "read", "k")
    second.ok([])
    first.ok(1)
    recorder.invoke(1, "list", "append", "k", "b").fail("refused")
    with pytest.raises(KeyError), recorder.invoke(1, "list", "append", "k", "c"):
        raise KeyError("the client broke")
    recorder.invoke(2, "list", "append", "k", "d")
    recorder.close()
    operations = recorder.operations()
    assert [(operation.argument, operation.outcome) for operation in operations] == [
        ("a", "ok"),
        (None, "ok"),
        ("b", "fail"),
        ("c", "info"),
        ("d", "info"),
    ]
    assert (operations[0].invoked, operations[0].completed) == (1.0, 4.0)
    assert [operation.completed for operation in operations[3:]] == [NEVER, NEVER]
    assert load(path) == operations
    assert json.loads(path.read_text().splitlines()[0]) == {
        "time": 1.0,
        "type": "invoke",
        "process": 1,
        "model": "list",
        "action": "append",
        "key": "k",
        "value": "a",
    }


def test_operation_completes_only_once():
    call = Recorder().invoke(1, "register", "read", "k")
    call.ok(None)
    with pytest.raises(ValueError, match="already completed"):
        call.info("again")


def test_mismatched_events_are_rejected():
    event = {"time": 0.0, "process": 1, "model": "list", "action": "read", "key": "k", "value": None}
    with pytest.raises(ValueError, match="before the previous one completed"):
        pair([event | {"type": "invoke"}, event | {"type": "invoke"}])
    with pytest.raises(ValueError, match="had not invoked"):
        pair([event | {"type": "ok"}])
