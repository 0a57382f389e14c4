"""The anomalies of transactions, from the checker through ``results.json`` to the page."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from xml.etree.ElementTree import fromstring

import pytest

from chaos.checkers.models import check_history, overall_validity
from chaos.checkers.transactions.levels import CYCLES
from chaos.history import Operation
from chaos.report import write, write_check
from chaos.report.anomalies import MEANINGS, OF_TRANSACTIONS
from chaos.run.results import VIOLATIONS_MAX, checks_of, violations_of
from tests.unit.chaos.test_chaos_report import HOSTILE, Reader


def append(key, element):
    return ["append", key, element]


def read(key, *elements):
    return ["r", key, list(elements)]


def txn(*steps, at=0.0, lasts=0.5, outcome="ok"):
    argument = [[function, key, value if function == "append" else None] for function, key, value in steps]
    result = list(steps) if outcome == "ok" else "a watched key has changed"
    return Operation(0, "txn", "txn", "g", argument, outcome, result, at, at + lasts)


def results_of(history):
    history = [replace(one, process=number) for number, one in enumerate(history)]
    found = check_history(history)
    return {"verdict": overall_validity(found), "checks": checks_of(found), "violations": violations_of(found, history)}


@pytest.fixture
def page_of(tmp_path):
    def render(results):
        (tmp_path / "history.jsonl").write_text("")
        (tmp_path / "results.json").write_text(json.dumps(results))
        return write(tmp_path).read_text(encoding="utf-8")

    return render


def drawing_in(page):
    return fromstring(re.search(r'<svg class="cycle".*?</svg>', page)[0])


def marked_in(page):
    return re.findall(r'class="element">(.*?)<', page)


def arrows_of(drawing):
    """Return each arrow as the text of the box that it leaves, its label, and the text of the box that it enters."""
    boxes = [group for group in drawing.iter("g") if group.find("rect") is not None]

    def text_at(point):
        x, y = map(float, point.split(","))
        for box in boxes:
            left, top, width, height = (float(box.find("rect").get(name)) for name in ("x", "y", "width", "height"))
            if left < x < left + width and top <= y <= top + height:
                return "".join(box.itertext())
        return None

    return [
        (
            text_at(arrow.find("path").get("d").split()[0][1:]),
            "".join(arrow.itertext()),
            text_at(arrow.find("polygon").get("points").split()[0]),
        )
        for arrow in drawing.findall("g[polygon]")
    ]


def ring(length):
    """Return a G-single cycle in which each transaction reads from the one before, except for one in the middle."""
    steps = [[read(number, 1), append((number + 1) % length, 1)] for number in range(length)]
    steps[length // 2][1], steps[length // 2 + 1][0] = read("missed"), append("missed", 1)
    return [txn(*some) for some in steps]


@pytest.mark.parametrize(
    ("history", "anomaly", "arrows"),
    [
        (
            [txn(append(1, 10), append(2, 11)), txn(read(1), read(2, 11))],
            "G-single",
            [("append 2 11", "wr on key 2", "r 2 [11]"), ("r 1 []", "rw on key 1", "append 1 10")],
        ),
        (
            [txn(append(1, 10)), txn(read(1), at=1), txn(read(1, 10), at=2)],
            "G-single-realtime",
            [("T1", "realtime", "T2"), ("r 1 []", "rw on key 1", "append 1 10")],
        ),
        (
            [txn(append(1, 10), append(1, 12)), txn(append(1, 11)), txn(read(1, 10, 11, 12))],
            "G0",
            [("append 1 10", "ww on key 1", "append 1 11"), ("append 1 11", "ww on key 1", "append 1 12")],
        ),
        (
            [txn(append(1, 10)), txn(read(1), read(1, 10))],
            "G-single",
            [("append 1 10", "wr on key 1", "r 1 [10]"), ("r 1 []", "rw on key 1", "append 1 10")],
        ),
    ],
)
def test_arrows_join_the_micro_operations_that_depend_on_each_other(page_of, history, anomaly, arrows):
    results = results_of(history)
    page = page_of(results)
    assert arrows_of(drawing_in(page)) == arrows
    text = Reader(page).text
    assert f"INVALID: 1 anomaly ({anomaly})" in text
    assert MEANINGS[anomaly] in text
    assert [edge["explanation"] in text for edge in results["violations"][0]["cycle"]] == [True, True]


def test_cycle_of_twelve_is_drawn_whole(page_of):
    arrows = arrows_of(drawing_in(page_of(results_of(ring(12)))))
    assert [label.split()[0] for _, label, _ in arrows] == ["wr"] * 6 + ["rw"] + ["wr"] * 5


def test_long_cycle_keeps_the_edge_that_names_it(page_of):
    page = page_of(results_of(ring(500)))
    labels = [label for _, label, _ in arrows_of(drawing_in(page))]
    assert len(labels) == 12
    assert [label for label in labels if label.startswith("rw")] == ["rw on key 'missed'"]
    assert sum(int(label.split()[1]) for label in labels if label.startswith("through")) == 500 - 12
    assert len(page) < 150_000


LONG = [txn(append(1, element), at=-1) for element in range(100)]


@pytest.mark.parametrize(
    ("history", "anomaly", "lines", "marked"),
    [
        (
            [txn(append(1, 100), outcome="fail"), *LONG, txn(read(1, *range(50), 100, *range(50, 100)))],
            "G1a",
            ["T1 failed", "append 1 100", "r 1 [… 49 100 50 … 98 99] (101 values)"],
            ["100", "100"],
        ),
        (
            [*LONG, txn(read(1, *range(100))), txn(read(1, *range(20), 21, 20, *range(22, 100)))],
            "incompatible-order",
            ["r 1 [… 19 20 21 22 … 98 99] (100 values)", "r 1 [… 19 21 20 22 … 98 99] (100 values)"],
            ["20", "21", "21", "20"],
        ),
        (
            [*LONG, txn(read(1, *range(10), 9, *range(10, 100)))],
            "duplicate-elements",
            ["r 1 [… 8 9 9 10 … 98 99] (101 values)"],
            ["9", "9", "9"],
        ),
        ([*LONG, txn(read(1, -7, *range(100)))], "garbage-read", ["r 1 [-7 0 … 98 99] (101 values)"], ["-7"]),
        (
            [
                txn(*(append(key, 1) for key in range(50))),
                txn(*(read(key, *[1][key == 30 :]) for key in range(50)), at=1),
            ],
            "lost-append",
            ["… 30 moreappend 30 1… 19 more", "… 30 morer 30 []… 19 more"],
            ["1"],
        ),
    ],
)
def test_anomaly_without_a_cycle_shows_the_elements_that_matter(page_of, history, anomaly, lines, marked):
    results = results_of(history)
    page = page_of(results | {"violations": [one for one in results["violations"] if one["anomaly"] == anomaly]})
    assert [line for line in lines if line not in Reader(page).text] == []
    assert marked_in(page) == marked


def test_every_anomaly_is_counted_and_keeps_an_example(page_of):
    garbage = [txn(read(f"garbage{key}", 1)) for key in range(30)]
    lost = [*(txn(append("lost", element)) for element in range(50)), txn(read("lost"), at=1)]
    results = results_of([*garbage, *lost])
    counts = {"lost-append": 50, "garbage-read": 30, "G-single-realtime": 1}
    assert list(results["checks"][0]["anomalies"].items()) == list(counts.items())
    assert [one["anomaly"] for one in results["violations"][:4]] == [*counts, "lost-append"]
    assert len(results["violations"]) == VIOLATIONS_MAX > len(OF_TRANSACTIONS)
    text = Reader(page_of(results)).text
    assert "INVALID: 81 anomalies (lost-append, garbage-read and G-single-realtime)" in text
    assert "lost-append 3 of 50" in text
    assert "74 more violations not shown" in text


def test_named_anomaly_of_another_model_shows_its_operations_and_their_context(page_of):
    transfer = Operation(0, "bank", "transfer", "b", [0, 1, 5], "ok", None, 0.0, 2.0)
    text = Reader(page_of(results_of([transfer, Operation(1, "bank", "read", "b", None, "ok", [1, 2], 0.5, 1.0)]))).text
    assert MEANINGS["wrong-total"] in text
    assert "anomalyread→ [1, 2]" in text
    assert "transfer [0, 1, 5]" in text


def test_every_class_of_cycle_has_a_meaning():
    assert {name + suffix for name in CYCLES for suffix in ("", "-realtime")} <= MEANINGS.keys()


def test_keys_and_elements_stay_text(page_of):
    results = results_of(
        [txn(append(HOSTILE, HOSTILE), append(2, HOSTILE)), txn(read(HOSTILE), read(2, HOSTILE), at=1)]
    )
    [cycle] = [one for one in results["violations"] if one["cycle"]]
    edge = dict.fromkeys(cycle["cycle"][0], HOSTILE)
    results["violations"].append(cycle | {"anomaly": HOSTILE, "key": HOSTILE, "cycle": [edge, edge]})
    found = Reader(page_of(results))
    assert "img" not in found.tags
    assert len(found.scripts) == 1
    assert not [value for _, value in found.attributes if "onerror" in value]
    assert found.text.count("</script></title><img") > 10


def test_cycle_that_does_not_fit_its_witnesses_is_refused(page_of):
    with pytest.raises(ValueError, match=r"one dependency for each witness.*violations\[0\]"):
        page_of({"verdict": "refuted", "violations": [{"reason": "r", "cycle": [{"kind": "ww"}]}]})


@pytest.mark.parametrize(
    ("seen", "headline"), [([], "INVALID: 1 anomaly (G-single)"), ([10], "All checked properties")]
)
def test_saved_history_has_a_page_without_faults_or_plots(tmp_path, seen, headline):
    history = [txn(append(1, 10), append(2, 11)), txn(read(1, *seen), read(2, 11))]
    write_check(tmp_path / "page.html", results_of(history) | {"id": "history.edn"}, history)
    found = Reader((tmp_path / "page.html").read_text(encoding="utf-8"))
    assert "History history.edn" + headline in found.text
    assert ("svg" in found.tags) == (not seen)
    assert "Faults" not in found.text
    assert not found.scripts
