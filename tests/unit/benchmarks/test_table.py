import io
import json
import shutil

import pytest
from rich.console import Console

from benchmarks import compare, lineup, report, scaling, table, tools, workloads
from benchmarks.goals import Target
from benchmarks.ratios import Ratio, Series, WriteCost, write_costs_table
from benchmarks.report import Results
from benchmarks.tools import BenchError, Sample
from benchmarks.turns import alternate


def printed(action) -> str:
    console = Console(file=io.StringIO(), width=200)
    action(console)
    return console.file.getvalue()


def cells(text: str, first: str) -> list[list[str]]:
    rows = [[cell.strip() for cell in line.split("│")[1:-1]] for line in text.splitlines()]
    return [row for row in rows if row[:1] == [first]]


def throughput(*rates: float) -> Series:
    return Series.of_throughput([Sample(rate, 1.0, 1000 / rate, 0, 100) for rate in rates])


def test_a_row_has_the_median_and_range_of_the_ratios_within_each_round():
    results = Results()
    results.ratios.append(Ratio("SET : peer", throughput(100, 400, 200), throughput(50, 100, 400), Target(2.5)))
    text = printed(lambda console: report.show(results, console))
    assert cells(text, "SET : peer") == [
        ["SET : peer", "200/s", "5.00", "100/s", "10.00", "2.00 (0.50 to 4.00)", ">= 2.5", "NO"]
    ]
    assert json.loads(json.dumps(results.as_dict()))["table"][0]["ratio"] == 2.0


def test_what_was_not_measured_has_no_row():
    results = Results()
    assert "│" not in printed(lambda console: report.show(results, console))
    results.figures["raftkv/failover s"] = [0.5]
    text = printed(lambda console: report.show(results, console))
    assert "first ack again" in text
    assert "not measured" not in text
    assert "etcd put" not in text


def test_the_check_fails_on_a_missed_target_an_error_reply_or_a_failed_measurement():
    met, missed, refused, failed = Results(), Results(), Results(), Results()
    met.ratios.append(Ratio("", throughput(1), throughput(2), Target(0.5, at_most=True)))
    met.ratios.append(Ratio("", throughput(1), throughput(2), None))
    missed.ratios.append(Ratio("", throughput(1), throughput(2), Target(0.4, at_most=True)))
    refused.add("raftkv", "set 1x1", Sample(1.0, 1.0, 1.0, 1, 1))
    failed.problems.append("cjson: NOSCRIPT")
    assert [results.passed() for results in (met, missed, refused, failed)] == [True, False, False, False]


def test_write_costs_include_background_work_and_are_relative_to_the_smallest_database():
    costs = [
        WriteCost("SET", 5000, 10.0, 1.0, 9.0, 2.0, 1.0, 70, is_whole_cycle=False),
        WriteCost("SET", 10, 10.0, 1.0, 7.0, 0.5, 0.5, 90, is_whole_cycle=True),
    ]
    small, large = cells(printed(lambda console: console.print(write_costs_table(costs))), "SET")
    assert (small[4], *small[-2:]) == ("90", "8.00", "1.00")
    assert (large[4], *large[-2:]) == ("over 70", "12.00", "1.50")


def test_digests_are_charged_at_the_interval_that_nodes_keep():
    assert [scaling.digest_interval_s(cpu_s) for cpu_s in (0.001, 1.0, 6.0)] == [1.0, 200.0, 480.0]


def test_every_other_round_is_reversed():
    clock = iter(range(6))
    assert alternate({"a": clock.__next__, "b": clock.__next__}, 3) == {"a": [0, 3, 4], "b": [1, 2, 5]}


def test_the_document_has_its_documented_size():
    assert len(workloads.DOCUMENT) == 377


@pytest.mark.parametrize(
    ("words", "parts", "rows"),
    [
        (
            "",
            {"table", "scaling", "latency", "values", "recovery", "commands", "stalls", "applications", "capacity"},
            set(table.ROWS),
        ),
        ("--all", set(compare.PARTS), set(table.ROWS)),
        ("--only failover,memory", {"failover", "memory"}, set(table.ROWS)),
        ("--rows cjson,idle", {"table"}, {"cjson", "idle"}),
        ("--rows cjson --only scaling", {"table", "scaling"}, {"cjson"}),
    ],
)
def test_options_select_parts_and_rows(words, parts, rows):
    arguments = compare.parse_arguments(words.split())
    assert (set(arguments.only), set(arguments.rows)) == (parts, rows)


@pytest.mark.parametrize(
    "words", ["--rows none", "--rounds 0", "--key-counts 1,x", "--round-trips 0", "--rate 0", "--other missing"]
)
def test_bad_options_are_rejected(words):
    with pytest.raises(SystemExit):
        compare.parse_arguments(words.split())


def test_a_peer_that_cannot_be_set_up_is_skipped_with_one_line(monkeypatch, tmp_path):
    def no_compiler():
        raise BenchError("go:\nnot found")

    for name in ("install_packages", "build_loadgen"):
        monkeypatch.setattr(tools, name, lambda: None)
    monkeypatch.setattr(tools, "version", lambda _program: "1.0.0")
    monkeypatch.setattr(tools, "build_etcdbench", no_compiler)
    monkeypatch.setattr(tools, "EXTRA_PEERS", tmp_path)
    monkeypatch.setattr(shutil, "which", lambda _program: None)
    wanted = ["raftkv", "redis", "etcd", "valkey", "valkey-wait"]
    for extra in (False, True):
        console = Console(file=io.StringIO())
        assert lineup.prepare(wanted, console, extra=extra) == ["raftkv", "redis"]
        etcd, *valkey = console.file.getvalue().splitlines()[1:]
        assert etcd == "skipping etcd: go: not found"
        assert [line.startswith("skipping valkey, valkey-wait: install micromamba") for line in valkey] == [
            True
        ] * extra
