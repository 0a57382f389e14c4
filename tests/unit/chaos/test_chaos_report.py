"""The report of a chaos run: its text, its choice of operations, and the escaping of user data."""

from __future__ import annotations

import json
import math
from html.parser import HTMLParser
from random import Random

import pytest

from chaos.checkers.linearizability import check
from chaos.history import NEVER, Operation
from chaos.report import write
from chaos.report.evidence import add_writers, choose
from chaos.report.formatting import format_duration, format_value
from chaos.report.markup import element, html
from chaos.report.page import page
from chaos.report.results import Check, Fault, OperationRecord, Results, Violation
from chaos.report.script import SCRIPT
from chaos.report.series import summarize, ticks
from chaos.report.verdict import sentence

HOSTILE = "</script></title><img src=x onerror=alert(1)>\"'&amp;\u202eback\x00\ud800"


def operation(action, argument, result, invoked, completed, outcome="ok", process=0, key="k"):
    return Operation(process, "register", action, key, argument, outcome, result, invoked, completed)


def write_run(directory, events, **results):
    (directory / "history.jsonl").write_text("".join(json.dumps(event) + "\n" for event in events))
    (directory / "results.json").write_text(json.dumps({"verdict": "ok"} | results))
    return write(directory).read_text(encoding="utf-8")


class Reader(HTMLParser):
    """Collects the tags, attributes and text of a page as a browser would parse them."""

    def __init__(self, text):
        super().__init__()
        self.tags, self.attributes, self.scripts, self.text = set(), [], [], ""
        self._inside = ""
        self.feed(text)

    def handle_starttag(self, tag, attrs):
        self._inside = tag
        self.tags.add(tag)
        self.attributes += attrs

    def handle_endtag(self, tag):
        self._inside = ""

    def handle_data(self, data):
        if self._inside == "script":
            self.scripts.append(data)
        self.text += data


# ------------------------------------------------------------------ text
def test_user_data_is_escaped_everywhere(tmp_path):
    fields = {"process": 0, "model": HOSTILE, "action": HOSTILE, "key": HOSTILE}
    deed = fields | {"argument": HOSTILE, "outcome": "ok", "result": [HOSTILE], "invoked": 0.1, "completed": None}
    found = Reader(
        write_run(
            tmp_path,
            [
                {"time": 0.1, "type": "invoke", "value": HOSTILE} | fields,
                {"time": 0.2, "type": "info", "value": HOSTILE} | fields,
            ],
            verdict="refuted",
            id=HOSTILE,
            started=HOSTILE,
            seed=HOSTILE,
            command=HOSTILE,
            versions={HOSTILE: HOSTILE},
            cluster={"kind": HOSTILE, "nodes": [HOSTILE], "settings": {HOSTILE: [HOSTILE]}},
            workloads=[HOSTILE],
            nemeses=[HOSTILE],
            findings=[HOSTILE],
            logs={HOSTILE: "javascript:alert(1)", "n2": HOSTILE},
            checks=[{"name": HOSTILE, "verdict": "refuted", "about": HOSTILE, "note": HOSTILE}],
            violations=[{"key": HOSTILE, "reason": HOSTILE, "witnesses": [deed], "context": [deed]}],
            faults=[{"name": HOSTILE, "what": HOSTILE, "begin": 0.1}],
            availability=[{"name": HOSTILE}],
            roles={HOSTILE: [[0, HOSTILE, 1], [0.1, "leader", 2]]},
        )
    )
    assert "img" not in found.tags
    assert found.scripts == [SCRIPT]
    assert not [name for name, _ in found.attributes if name.startswith("on")]
    assert all(value.startswith(("./", "#")) for name, value in found.attributes if name == "href")
    assert found.text.count("<img src=x onerror=alert(1)>\"'&amp;\\u202eback\\x00\\ud800") > 15


def test_invisible_characters_are_escaped_and_joiners_are_kept():
    assert html(element("p", "a\x1b\u2066b\u200dc\n")) == "<!DOCTYPE html>\n<p>a\\x1b\\u2066b\u200dc\n</p>\n"


@pytest.mark.parametrize(
    ("value", "at", "text"),
    [
        (None, None, "nothing"),
        ("", None, '""'),
        ("x" * 1000, None, '"' + "x" * 47 + "… (1,000 characters)"),
        ([1, 2], None, "[1, 2]"),
        (list(range(10)), None, "[…, 7, 8, 9] (10 values)"),
        (list(range(10)), 4, "[…, 3, 4, 5, …] (10 values)"),
        ({"a": 1}, None, '{"a": 1}'),
    ],
)
def test_long_values_are_truncated(value, at, text):
    assert format_value(value, at) == text


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0, "0 s"),
        (0.0000014, "1.40 µs"),
        (0.0123, "12.3 ms"),
        (1, "1 s"),
        (61.24, "61.2 s"),
        (3725, "1 h 2 min"),
        (math.inf, "unbounded"),
        (None, "not measured"),
    ],
)
def test_durations_are_formatted_with_significant_digits(seconds, text):
    assert format_duration(seconds) == text


# --------------------------------------------------------------- verdict
SERIES = summarize([operation("write", 1, None, 0.0, 0.1), operation("write", 2, "?", 0.2, NEVER, "info")])
KILLS = (Fault("kill", 3.0, 4.0, "n1"), Fault("kill", 7.0, 8.0, "n2"))
ROLES = {"n1": ((0.0, "leader", 1), (3.0, "down", 1)), "n2": ((0.0, "follower", 1), (4.0, "leader", 2))}


@pytest.mark.parametrize(
    ("results", "text"),
    [
        (Results("ok"), "No acknowledged write was lost or seen out of order in 2 operations."),
        (Results("ok", faults=KILLS, roles=ROLES), "in 2 operations, while the leader was killed twice."),
        (Results("ok", faults=KILLS), "while nodes were killed twice."),
        (Results("ok", faults=(*KILLS, Fault("flood", 1.0))), "killed twice and the fault “flood” was injected once."),
        (Results("ok", faults=tuple(Fault(name, 1.0) for name in "abcd")), "while 4 faults of 4 kinds were injected."),
        (Results("ok", checks=(Check("converged", "ok"),)), "All checked properties held in 2 operations."),
        (
            Results("refuted", checks=(Check("linearizable", "ok"), Check("total", "refuted"))),
            "a property was violated once",
        ),
        (Results("refuted"), "INVALID: data was lost, duplicated or seen out of order once in 2 operations."),
        (
            Results("unknown", checks=(Check("linearizable", "unknown", workload="set"),)),
            "UNKNOWN: set could not be checked in time.",
        ),
    ],
)
def test_the_verdict_is_a_sentence(results, text):
    assert text in sentence(results, SERIES.outcomes)


def test_run_without_acknowledged_operations_is_not_reported_as_a_success():
    assert "this run proves nothing" in sentence(Results("ok"), summarize([]).outcomes)


# --------------------------------------------------------------- figures
def test_rates_latencies_and_reasons():
    series = summarize(
        [
            *(operation("read", None, 1, 0.1, 0.1 + latency / 1000) for latency in range(1, 101)),
            operation("write", 1, "port 7379 closed", 6.5, NEVER, "info"),
            operation("write", 1, "port 7380 closed", 8.5, NEVER, "info"),
            operation("write", 1, "no leader", 8.5, 8.6, "fail"),
        ],
        until=12.0,
    )
    assert (series.width, len(series.slices)) == (0.1, 120)
    first = next(item for item in series.slices if item.acknowledged)
    assert first.begin == pytest.approx(0.1)
    assert first.median_s == pytest.approx(0.05, rel=0.05)
    assert sum(item.acknowledged for item in series.slices) == 100
    assert [place for place, item in enumerate(series.slices) if item.unknown] == [65, 85]
    [reason] = series.reasons["info"]
    assert (reason.operations, reason.texts, reason.first, reason.last) == (2, 2, 6.5, 8.5)
    assert series.p99_s == pytest.approx(0.099)


@pytest.mark.parametrize("until", [0.0003, 0.9, 7, 61, 600, 86400, 1e7])
def test_axis_has_between_four_and_nine_ticks(until):
    assert 4 <= len(ticks(until)) <= 9
    assert ticks(until)[-1] <= until * (1 + 1e-9)


@pytest.mark.extended
def test_page_size_is_bounded_for_a_long_history():
    random = Random(1)
    operations = [
        operation("write", number, None, number / 100, number / 100 + 10 ** random.uniform(-5, 1))
        for number in range(100_000)
    ]
    faults = tuple(Fault("kill", moment / 10, moment / 10 + 0.05, "n1") for moment in range(10_000))
    roles = {f"n{node}": tuple((moment / 10, "leader", moment) for moment in range(10_000)) for node in range(5)}
    text = html(page(Results("ok", faults=faults, roles=roles | {"n6": ()}), summarize(operations)))
    assert len(text) < 1_500_000


# -------------------------------------------------------------- evidence
def test_a_stale_read_is_shown_with_its_writer_and_what_replaced_it():
    operations = [operation("write", "old", None, 0.0, 0.1, process=1)]
    operations += [operation("write", f"new{at}", None, at, at + 0.5, process=2) for at in range(1, 100)]
    stale = operation("read", None, "old", 99.6, 99.7, process=3)
    later = operation("write", "later", None, 99.8, 99.9, process=2)
    [found] = check([*operations, stale, later]).violations
    assert found.operations == (stale,)

    def deed(one):
        return OperationRecord(
            one.process,
            one.action,
            one.key,
            one.model,
            one.argument,
            one.outcome,
            one.result,
            one.invoked,
            one.completed,
        )

    near = tuple(deed(item) for item in [*operations[-5:], later])
    [whole] = add_writers([Violation(found.reason, key="k", witnesses=(deed(stale),), context=near)], operations)
    assert [record.argument for record in choose(whole)] == ["old", "new95", "new96", "new97", "new98", "new99", None]


def test_conflicting_lists_are_shown_at_their_first_difference(tmp_path):
    read = {"process": 1, "action": "read", "key": "l", "outcome": "ok", "invoked": 1, "completed": 2}
    lists = [list(range(50)), [*range(20), 21, 20, *range(22, 50)]]
    text = write_run(
        tmp_path,
        [],
        verdict="refuted",
        violations=[{"reason": "r", "witnesses": [read | {"result": item} for item in lists]}],
    )
    assert "[…, 19, 20, 21, …] (50 values)" in text
    assert "[…, 19, 21, 20, …] (50 values)" in text


# ----------------------------------------------------------------- files
@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("results.json", "{", "results.json does not hold the results"),
        ("results.json", '{"verdict": "ok", "faults": [{"name": "kill", "begin": "soon"}]}', r"faults\[0\].begin"),
        ("results.json", '{"verdict": "ok", "format": 2}', "use a newer raftkv"),
        ("history.jsonl", '{"time": 1', "history.jsonl is not a valid history"),
        ("history.jsonl", "[]", "history.jsonl is not a valid history"),
    ],
)
def test_malformed_input_file_is_named_in_the_error(tmp_path, name, text, message):
    write_run(tmp_path, [])
    (tmp_path / name).write_text(text)
    with pytest.raises(ValueError, match=message):
        write(tmp_path)
