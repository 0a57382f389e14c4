"""The checker of transactions names each anomaly, explains cycles, and prohibits what each level prohibits."""

from __future__ import annotations

from dataclasses import replace
from itertools import count

import pytest

from chaos.checkers.models import check_history
from chaos.checkers.transactions import LEVELS, check_transactions, cycles
from chaos.checkers.transactions.graph import Edge
from chaos.history import NEVER, Operation


def history_of(text):
    """Parse transactions such as ``x+1 y=2,3``: append 1 to x, and read [2, 3] from y. Those separated by ``|`` are
    concurrent, and ``;`` waits for the ones before. A transaction may begin with ``fail`` or ``info``.
    """
    history = []
    for time, concurrent in enumerate(text.split(";")):
        for words in map(str.split, concurrent.split("|")):
            outcome = words.pop(0) if words[0] in {"fail", "info"} else "ok"
            result = [
                ["append", word[0], int(word[2:])]
                if word[1] == "+"
                else ["r", word[0], [int(item) for item in word[2:].split(",") if item]]
                for word in words
            ]
            request = [[function, key, None if function == "r" else value] for function, key, value in result]
            end = NEVER if outcome == "info" else time + 0.5
            reply = result if outcome == "ok" else "error"
            action = "txn" if any(word[1] == "+" for word in words) else "read"
            history.append(Operation(len(history), "txn", action, "lists", request, outcome, reply, time, end))
    return history


def names(text, level="strict-serializable"):
    return sorted(violation.anomaly for violation in check_transactions("lists", history_of(text), level))


ALL = set(LEVELS)
SNAPSHOT = ALL - {"read-committed"}
SERIAL = SNAPSHOT - {"snapshot-isolation", "strong-snapshot-isolation"}
STRONG = {"strict-serializable", "strong-snapshot-isolation"}
ANOMALIES = [
    ("G0", ALL, "x+1 y+1 | x+2 y+2; x=1,2 y=2,1"),
    ("G0", ALL, "x+1 x+3 | x+2; x=1,2,3"),
    ("G1a", ALL, "fail x+1 | x=1"),
    ("G1a", ALL, "fail x+1 | x+2; x=1,2"),
    ("G1b", ALL, "x+1 x+2 | x=1; x=1,2"),
    ("G1b", ALL, "info x+1 x+2 | x=1"),
    ("G1c", ALL, "x+1 y=1 | y+1 x=1"),
    ("G1c", ALL, "x+1 y=1 | x+2 y+1; x=1,2"),
    ("G-single", SNAPSHOT, "x= y=1 | x+1 y+1; x=1"),
    ("G-single", SNAPSHOT, "x= x=1 | x+1"),
    ("G-single", SNAPSHOT, "x= y=1 | info x+1 y+1"),
    ("G-nonadjacent", SNAPSHOT, "x+1 | y+1 | x=1 y= | x= y=1"),
    ("G2-item", SERIAL, "x= y+1 | y= x+1; x=1 y=1"),
    ("G2-item", SERIAL, "x= y+1 | y= x+1"),
    ("G0-realtime", STRONG, "x+1; x+2; x=2,1"),
    ("G1c-realtime", STRONG, "x=1; x+1"),
    ("G1c-realtime", STRONG, "x=1; info x+1"),
    ("G-single-realtime", STRONG, "x+1; x=; x=1"),
    ("G-single-realtime", STRONG, "info x+1; x=1; x="),
    ("G-single-realtime", STRONG, "x+1; x=1; x=; y+1"),
    ("duplicate-elements", ALL, "x+1; x=1,1"),
    ("incompatible-order", ALL, "x+1 | x+2 | x=1 | x=2"),
    ("incompatible-order", ALL, "x+1 x+2 | x+3 | x=2,1,3"),
    ("lost-update", SNAPSHOT, "x= x+1 | x= x+2"),
    ("internal", ALL, "x+1 x="),
    ("future-read", ALL, "x=1 x+1"),
    ("garbage-read", ALL, "x=7"),
]


@pytest.mark.parametrize(("anomaly", "levels", "text"), ANOMALIES)
def test_an_anomaly_gets_its_name_at_exactly_the_levels_that_prohibit_it(anomaly, levels, text):
    assert {level: names(text, level) for level in ALL} == {level: [anomaly] * (level in levels) for level in ALL}


def stretched(text, long):
    """Return a history in which the transactions numbered ``long`` overlap all others."""
    history = history_of(text)
    return [replace(one, invoked=-1, completed=99) if one.process in long else one for one in history]


def test_the_real_time_forms_with_several_anti_dependencies():
    history = stretched("y= x+1 | y+1; x=; x=1 y=1", long={0})
    assert [found.anomaly for found in check_transactions("lists", history)] == ["G2-item-realtime"]
    assert not list(check_transactions("lists", history, "strong-snapshot-isolation"))
    history = stretched("y+1 | y=1 x= | x+1; y=; x=1 y=1", long={0, 1})
    assert [found.anomaly for found in check_transactions("lists", history)] == ["G-nonadjacent-realtime"]


def test_every_lost_append_is_reported_with_the_read_that_lacks_it():
    found = list(check_transactions("lists", history_of("x+1; x+2 | x+3 | info x+4; x=1")))
    assert [(one.anomaly, one.elements) for one in found] == [
        ("lost-append", (("x", 2),)),
        ("lost-append", (("x", 3),)),
        ("G-single-realtime", ()),
    ]
    assert [operation.process for operation in found[0].operations] == [1, 4]


def test_an_element_that_was_read_is_lost_if_a_final_read_lacks_it():
    assert names("x+1; x=1; y+1; x=") == ["G-single-realtime", "lost-append"]


def test_a_lost_append_is_not_taken_for_a_reordered_one():
    assert names("x+1; x+2; x=2") == ["G-single-realtime", "lost-append"]


def test_a_stale_read_is_no_loss_if_a_concurrent_read_has_the_element():
    assert names("x+1; x= | x=1") == names("x+1; x=1 | x=") == ["G-single-realtime"]


@pytest.mark.parametrize(
    "text",
    [
        "info x+1; x=",
        "info x+1; x=; x=1",
        "info x+1 y+1; x+2; x=2,1 y=1",
        "info x=5 y+1; y=1",
        "fail x+1; x+1; x=1",
        "x+1 x=1 x+2 x=1,2; x=1,2",
        "x= x+1 | x+2 | x=",
    ],
)
def test_valid(text):
    assert names(text) == []


def test_each_edge_of_a_cycle_is_explained():
    history = stretched("x+1 z+1 | x=1 y= | y+1; z+2; z=2,1 y=1", long={0, 1})
    (found,) = check_transactions("lists", history)
    assert found.anomaly == "G-single-realtime"
    assert [operation.process for operation in found.operations] == [0, 1, 2, 3]
    assert tuple(edge[:3] for edge in found.cycle) == (
        ("wr", "'x'", "T1 precedes T2, because T2 read T1's append of 1 to key 'x'."),
        ("rw", "'y'", "T2 precedes T3, because T2 read key 'y' without T3's append of 1."),
        ("realtime", "", "T3 precedes T4, because T3 completed before T4 began."),
        ("ww", "'z'", "T4 precedes T1, because T1 appended 1 to key 'z' after T4 had appended 2."),
    )


def test_independent_anomalies_are_all_reported():
    assert names("x= y+1 | y= x+1; a+1 b=1 | b+1 a=1; c+1; c=; c=1") == ["G-single-realtime", "G1c", "G2-item"]


@pytest.mark.parametrize(
    ("text", "reason"), [("x+1 | x+1; x=1", "1 is appended to key 'x' twice"), ("x+1 | fail x=", "no read")]
)
def test_unknown(text, reason):
    (result,) = check_history(history_of(text))
    assert result.answer == "unknown"
    assert reason in result.note


@pytest.mark.parametrize(("pattern", "steps"), [("{0}+1 {0}=1", 5), ("{0}= {1}+1 | {1}= {0}+1", 45)])
def test_the_time_limit_ends_the_check_of_one_group(pattern, steps, monkeypatch):
    history = history_of(";".join(pattern.format(key, key.upper()) for key in "abcdefghij"))
    monkeypatch.setattr("time.monotonic", count().__next__)
    # The first history runs out of time among its lists, and the second among its components.
    (result,) = check_history(history, steps, "snapshot-isolation")
    assert (result.answer, "time limit" in result.note) == ("unknown", True)


def test_an_append_that_nobody_read_is_not_said_to_come_later():
    (violation,) = check_transactions("lists", history_of("x+1 y=1 | x+2 y+1; x=1"), "serializable")
    assert violation.cycle[0].explanation == (
        "T1 precedes T2, because a read of key 'x' has T1's append of 1, but lacks T2's append of 2."
    )


def test_a_reply_to_another_transaction_is_unknown():
    first, second = history_of("x+1; x=1")
    (result,) = check_history([replace(first, result=second.result), second])
    assert (result.answer, "does not match" in result.note) == ("unknown", True)


def test_the_graph_stays_linear_when_many_reads_lack_many_appends(monkeypatch):
    sizes = []
    monkeypatch.setattr("chaos.checkers.transactions.find_cycles", lambda edges, *_: sizes.append(len(edges)) or ())
    names("|".join(f"x+{element}" for element in range(500)) + ";" + "|".join(["x="] * 500))
    assert sizes == [2000]


def test_a_walk_that_passes_a_transaction_twice_is_reduced_to_a_cycle():
    hops = [(0, 1, "rw"), (1, 2, "ww"), (2, 1, "ww"), (1, 0, "rw")]
    assert cycles._without_loops([Edge(*hop) for hop in hops]) == [Edge(1, 2, "ww"), Edge(2, 1, "ww")]
    hops = [(0, 1, "ww"), (1, 2, "rw"), (2, 3, "wr"), (3, 1, "rw"), (1, 0, "wr")]
    assert cycles._without_loops([Edge(*hop) for hop in hops]) == [Edge(0, 1, "ww"), Edge(1, 0, "wr")]
