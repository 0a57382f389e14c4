"""``raftkv chaos check`` on Jepsen's list-append, bank and counter histories, in every format and with its options."""

from __future__ import annotations

import html
import json
import re
from itertools import combinations
from random import Random

import pytest
from typer.testing import CliRunner

from benchmarks import histories
from chaos import jepsen
from chaos.checkers.counters import check_bounds
from chaos.checkers.models import check_history
from chaos.history import NEVER, Operation
from chaos.run.command import app
from chaos.run.results import checks_of, counts_of, violations_of
from chaos.run.verdict import print_verdict

VALID, INVALID, UNREADABLE, UNKNOWN = range(4)
FORMATS = ("edn", "array", "indented array", "lines")


def steps(*operations):
    """Return the events of sequential operations, each given as (f, argument, outcome, reply)."""
    return [
        {"type": kind, "process": process, "f": f, "value": value}
        for process, (f, argument, outcome, reply) in enumerate(operations)
        for kind, value in (("invoke", argument), (outcome, reply))
    ]


def read(value):
    return ("read", None, "ok", value)


def add(amount, outcome="ok"):
    return ("add", amount, outcome, amount)


def transfer(source, target, amount):
    value = {"from": source, "to": target, "amount": amount}
    return ("transfer", value, "ok", value)


def txn(*parts, outcome="ok"):
    request = [[f, key, value if f == "append" else None] for f, key, value in parts]
    return ("txn", request, outcome, [list(part) for part in parts] if outcome == "ok" else request)


def without(field, events):
    return [{name: value for name, value in event.items() if name != field} for event in events]


def edn(value):
    if isinstance(value, dict):
        return "{" + ", ".join(f"{edn(key)} {edn(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list):
        return "[" + " ".join(map(edn, value)) + "]"
    return "nil" if value is None else f":{value}" if isinstance(value, str) else str(value)


def written(events, form):
    if form.endswith("array"):
        return json.dumps(events, indent=None if form == "array" else 2)
    return "".join((edn if form == "edn" else json.dumps)(event) + "\n" for event in events)


def check(path, *options):
    done = CliRunner().invoke(app, ["check", str(path), *options], catch_exceptions=False)
    return done.exit_code, done.output


def run(folder, text, *options):
    (folder / "history").write_text(text, encoding="utf-8")
    return check(folder / "history", *options)


WRITE_SKEW = steps(txn(("r", "x", None), ("append", "y", 1)), txn(("r", "y", []), ("append", "x", 1)))
STALE = steps(txn(("append", 1, 1)), txn(("r", 1, [])), txn(("r", 1, [1])))
SERIAL = steps(txn(("append", 1, 1), ("r", 2, None)), txn(("r", 1, [1]), ("append", 2, 1)))
BANK = (read({0: 10, 1: 0}), transfer(0, 1, 3))
TWICE = (txn(("append", 1, 7)), txn(("append", 1, 7)))
NEMESIS = {"type": "info", "process": "nemesis", "f": "kill", "value": None}
OWN = {"time": 0, "process": 0, "type": "invoke", "model": "register", "action": "read", "key": "k", "value": None}
CASES = {
    "serial": (SERIAL, "", VALID, "strictly serializable"),
    "nemesis": ([NEMESIS, *SERIAL], "--model list-append", VALID, "2 operations"),
    "no f": (without("f", WRITE_SKEW), "", INVALID, "1 G2-item"),
    "another f": ([event | {"f": "read"} for event in WRITE_SKEW], "", INVALID, "1 G2-item"),
    "write skew, snapshots": (WRITE_SKEW, "--consistency snapshot-isolation", VALID, "snapshot isolation"),
    "stale": (STALE, "--consistency strong-serializable", INVALID, "1 G-single-realtime"),
    "stale, serializable": (STALE, "--consistency PL-3", VALID, "are serializable"),
    "completions": (without("process", STALE[1::2]), "", VALID, "all count as concurrent"),
    "completions with a cycle": (WRITE_SKEW[1::2], "", INVALID, "1 G2-item"),
    "an invocation is missing": (SERIAL[1:], "", UNREADABLE, "has not invoked"),
    "no process": (without("process", SERIAL), "", UNREADABLE, "field process is missing"),
    "read without nil": (steps(("txn", [["r", 1]], "ok", [["r", 1, [5]]])), "", INVALID, "garbage-read"),
    "reply without result": (steps(("txn", [["r", 1]], "ok", [["r", 1]])), "", UNREADABLE, "expected [:r key list]"),
    "another reply": (steps(("txn", [["r", 1, None]], "ok", [["r", 2, []]])), "", UNREADABLE, "but the invocation"),
    "aborted read": (steps(txn(("append", 1, 1), outcome="fail"), txn(("r", 1, [1]))), "", INVALID, "1 G1a"),
    "unknown outcome": (steps(txn(("append", 1, 1), outcome="info"), txn(("r", 1, [1]))), "", VALID, "1 indeterminate"),
    "repeated element": (steps(*TWICE, txn(("r", 1, [7, 7]))), "", VALID, "list:"),
    "retried element": (
        steps(txn(("append", 1, 7), outcome="fail"), TWICE[0], txn(("r", 1, [7]))),
        "--consistency serializable",
        VALID,
        "are serializable",
    ),
    "repeated element is lost": (steps(*TWICE, txn(("r", 1, [7]))), "", INVALID, "list:"),
    "bank": (steps(*BANK, read({0: 7, 1: 3})), "", VALID, "the total never changes"),
    "bank of vectors": (steps(transfer(0, 1, 3), read([7, 3]), read([7, 4])), "", INVALID, "1 wrong-total"),
    "empty account omitted": (steps(read({0: 10}), transfer(0, 1, 10), read({1: 10})), "", VALID, ""),
    "first read is wrong": (steps(read({0: 9}), *BANK, read({0: 7, 1: 3})), "", INVALID, "sum to 9, not 10"),
    "given total": (steps(*BANK), "--total 100", INVALID, "sum to 10, not 100"),
    "total of zero": (steps(*BANK), "--total 0", INVALID, "sum to 10, not 0"),
    "nil read": (steps(*BANK, read(None)), "", INVALID, "sum to 0, not 10"),
    "nil balance": (steps(*BANK, read({0: 10, 1: None})), "", INVALID, "1 nil-balance"),
    "new account": (steps(*BANK, read({0: 7, 2: 3})), "", INVALID, "1 unexpected-key"),
    "empty account is listed later": (steps(*BANK, read({0: 7, 1: 3, 2: 0})), "", VALID, ""),
    "empty account is not given": (steps(*BANK, read({0: 10, 2: 0})), "--accounts 0,1", INVALID, "unexpected-key"),
    "only empty reads": (steps(read(None), BANK[1], read({})), "", UNKNOWN, "give --total"),
    "mostly empty reads": (steps(*BANK, read(None), read({})), "", INVALID, "sum to 0, not 10"),
    "given accounts": (steps(*BANK, read({0: 7, 2: 3})), "--accounts 0,1,2", VALID, ""),
    "too few accounts": (steps(*BANK), "--accounts 0", INVALID, "unknown account '1'"),
    "overdraft": (steps(*BANK, read({0: 11, 1: -1})), "", INVALID, "add --allow-negative-balances"),
    "allowed overdraft": (steps(*BANK, read({0: 11, 1: -1})), "--allow-negative-balances", VALID, ""),
    "bank without reads": (steps(transfer(0, 1, 1)), "", UNKNOWN, "nothing to check"),
    "malformed transfer": (steps(("transfer", 1, "ok", 1)), "", UNREADABLE, ":from, :to and :amount"),
    "malformed balance": (steps(*BANK, read({0: "x"})), "", UNREADABLE, "balances"),
    "one read of a bank": (steps(BANK[0]), "", UNREADABLE, "--model register or --model bank"),
    "one read as a bank": (steps(BANK[0]), "--model bank", UNKNOWN, "give --total"),
    "one read with its total": (steps(BANK[0]), "--model bank --total 10", VALID, "bank"),
    "one read with an overdraft": (steps(read({0: -1})), "--model bank", INVALID, "negative-value"),
    "one read as a register": (steps(BANK[0]), "--model cas-register", INVALID, "register"),
    "counter": (steps(add(2), add(5, "fail"), add(-1), read(1), add(1)), "", VALID, "counter"),
    "lost increment": (steps(add(2), read(0)), "", INVALID, "1 below-lower-bound"),
    "failed increment": (steps(add(2, "fail"), read(2)), "", INVALID, "1 above-upper-bound"),
    "unknown increments": (steps(add(2, "info"), add(-3, "info"), read(2), read(-3)), "", VALID, ""),
    "beyond unknown increments": (steps(add(2, "info"), add(-3, "info"), read(3)), "", INVALID, "between -3 and 2"),
    "independent counters": (steps(add([1, 2]), ("read", [2, None], "ok", [2, 2])), "", INVALID, "must be 0"),
    "set": (steps(add(2), read(None), read([2])), "", INVALID, "set:"),
    "set of words": (steps(add("a"), read(None)), "", INVALID, "set:"),
    "set or counter": (steps(add(2), read(None)), "", UNREADABLE, "--model set or --model counter"),
    "set as a counter": (steps(add(2), read([2])), "--model counter", UNREADABLE, "must be an integer"),
    "adds without reads": (steps(add(2)), "", UNREADABLE, "--model set or --model counter"),
    "counter without reads": (steps(add(2)), "--model counter", UNKNOWN, "nothing to check"),
    "another model": (SERIAL, "--model bank", UNREADABLE, "--model bank has read, transfer"),
    "no transactions": (steps(*BANK), "--model list-append", UNREADABLE, "--model list-append has txn"),
    "rw-register": (steps(txn(("w", 1, 1))), "", UNREADABLE, "rw-register and long-fork are not supported"),
    "reads of an rw-register": (steps(txn(("r", 1, 1))), "", UNREADABLE, "rw-register is not supported"),
    "mutex": (steps(("acquire", None, "ok", None)), "", UNREADABLE, "mutex is not supported"),
    "unsupported model": (SERIAL, "--model long-fork", UNREADABLE, "'long-fork' is not supported"),
    "unsupported level": (SERIAL, "--consistency causal", UNREADABLE, "expected one of strict-serializable"),
    "level of a bank": (steps(*BANK), "--consistency serializable", UNREADABLE, "--consistency applies only"),
    "total of lists": (SERIAL, "--total 0", UNREADABLE, "--total applies only"),
    "accounts of lists": (SERIAL, "--accounts 1", UNREADABLE, "--accounts applies only"),
    "overdraft of lists": (SERIAL, "--allow-negative-balances", UNREADABLE, "balances applies only"),
}


@pytest.mark.parametrize("case", CASES)
def test_exit_code_and_message_are_the_same_in_every_format(case, tmp_path):
    events, options, expected, message = CASES[case]
    for form in FORMATS:
        code, output = run(tmp_path, written(events, form), *options.split())
        assert (code, message in output) == (expected, True), f"{form}: {output}"


def test_our_own_history_takes_no_model(tmp_path):
    code, output = run(tmp_path, json.dumps(OWN), "--model", "register")
    assert (code, "applies only to Jepsen's histories" in output) == (UNREADABLE, True)


def test_a_completion_may_repeat_the_index_of_its_invocation(tmp_path):
    first, second = ([event | {"index": event["process"]} for event in WRITE_SKEW[at : at + 2]] for at in (0, 2))
    assert run(tmp_path, written([first[0], second[0], first[1], second[1]], "edn"))[0] == INVALID


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda text: text[:-1], "line 4, column"),
        (lambda text: text[:-9], "line 4, column"),
        (lambda text: text.replace("},\n", "}\n", 1), "line 1, column"),
        (lambda text: text.replace('"ok"', '"done"'), "line 2: field type"),
        (lambda text: text.replace('"ok"', '"ok", "type": "ok"'), "line 2: field 'type' appears twice"),
        (lambda text: text.replace("\n", "").replace('"ok"', '"done"'), "line 1 (event 2): field type"),
        (lambda _: "[]", "no events"),
    ],
)
def test_a_damaged_array_is_reported_with_its_line(damage, message, tmp_path):
    code, output = run(tmp_path, damage("[" + ",\n".join(map(json.dumps, SERIAL)) + "]"))
    assert (code, message in output) == (UNREADABLE, True), output


def test_a_cycle_is_printed_with_its_transactions_and_edges(tmp_path):
    lines = run(tmp_path, written(STALE, "edn"))[1].splitlines()
    assert lines[1] == "  anomalies: 1 G-single-realtime"
    assert lines[2].startswith("  G-single-realtime in history: ")
    assert [line.split()[0] for line in lines[3:7]] == ["T1", "T2", "realtime:", "rw:"]
    assert lines[3].endswith("process 0: txn -> ok [[:append, 1, 1]]")
    assert "T2 precedes T1" in lines[6]


def test_a_long_cycle_is_shortened_in_the_terminal_and_reported_in_linear_time(tmp_path, monkeypatch):
    monkeypatch.delattr("chaos.report.evidence.first_difference")  # it compares every two witnesses
    ring = [txn(("r", key, [1]), ("append", (key + 1) % 100, 1)) for key in range(100)]
    ring[49:51] = txn(("r", 49, [1]), ("r", 50, [])), txn(("append", 50, 1), ("append", 51, 1))
    code, output = run(tmp_path, written(steps(*ring)[1::2], "edn"), "--report", str(tmp_path / "report.html"))
    assert (code, "100 transactions form a cycle" in output) == (INVALID, True)
    assert len(output.splitlines()) < 30
    assert "rw: T" in output
    assert set(re.findall(r"T\d+", output)) == set(re.findall(r"(T\d+) = ", output))


@pytest.mark.parametrize(
    "case", ["stale", "completions with a cycle", "nil balance", "lost increment", "set", "serial"]
)
def test_the_report_shows_what_the_terminal_shows(case, tmp_path):
    events, _, expected, _ = CASES[case]
    code, output = run(tmp_path, written(events, "edn"), "--report", str(tmp_path / "report.html"))
    page = html.unescape((tmp_path / "report.html").read_text(encoding="utf-8"))
    assert code == expected
    for text in (output.splitlines()[-1].partition(":")[0], *re.findall(r"^  (\S+) in \w+:", output, re.MULTILINE)):
        assert text in page


@pytest.mark.parametrize("target", ["history", "missing/report.html", "."])
def test_a_mistaken_path_of_the_report_is_rejected_before_the_check(target, tmp_path):
    code, output = run(tmp_path, written(SERIAL, "edn"), "--report", str(tmp_path / target))
    assert (code, "--report" in output, "VALID" in output) == (UNREADABLE, True, False)
    assert (tmp_path / "history").read_text(encoding="utf-8") == written(SERIAL, "edn")


def test_a_run_prints_a_cycle_as_check_does(tmp_path, capsys):
    checked = run(tmp_path, written(STALE, "array"))[1].splitlines()
    operations = jepsen.operations(enumerate(STALE))
    results = check_history(operations)
    found = {"verdict": "refuted", "command": "", "counts": counts_of(operations), "faults": [], "longest_gap_s": 0}
    found |= {"checks": checks_of(results), "violations": violations_of(results, operations)}
    (tmp_path / "results.json").write_text(json.dumps(found), encoding="utf-8")
    print_verdict(tmp_path)
    assert list(map(str.strip, capsys.readouterr().out.splitlines()[3:9])) == list(map(str.strip, checked[1:7]))


def test_a_frequent_anomaly_does_not_hide_a_rare_one(tmp_path):
    reads = [read({0: total}) for total in range(10, 30)]
    output = run(tmp_path, written(steps(*BANK, *reads, read({0: None})), "edn"))[1]
    assert sorted(output.splitlines()[1].removeprefix("  anomalies: ").split(", ")) == [
        "1 nil-balance",
        "19 wrong-total",
    ]
    assert (output.count("nil-balance in bank"), output.count("wrong-total in bank")) == (1, 1)


@pytest.mark.parametrize("suffix", [".edn", ".json"])
def test_the_benchmark_has_valid_and_invalid_histories(suffix, tmp_path):
    path = tmp_path / f"history{suffix}"
    for stale_share, expected in ((0, VALID), (histories.STALE_SHARE, INVALID)):
        histories.write(path, histories.transactions(1000, stale_share))
        code, output = check(path)
        assert (code, "1,000 operations" in output) == (expected, True), output


def test_the_bounds_of_a_counter_are_those_of_a_search_over_subsets():
    rng = Random(1)
    for _ in range(300):
        adds = []
        for process in range(rng.randrange(6)):
            outcome, begin = rng.choice(["ok", "ok", "fail", "info"]), rng.randrange(8)
            end = NEVER if outcome == "info" else begin + rng.randrange(4)
            adds.append(Operation(process, "jepsen-counter", "add", "c", rng.randint(-3, 3), outcome, None, begin, end))
        certain = [one for one in adds if one.outcome == "ok" and one.completed < 4]
        possible = [one for one in adds if one.outcome != "fail" and one.invoked <= 5 and one not in certain]
        sums = [
            sum(one.argument for one in (*certain, *some))
            for size in range(len(possible) + 1)
            for some in combinations(possible, size)
        ]
        reads = [Operation(9, "jepsen-counter", "read", "c", None, "ok", value, 4, 5) for value in range(-16, 17)]
        rejected = {violation.operations[0].result for violation in check_bounds("c", adds + reads)}
        assert set(range(-16, 17)) - rejected == set(range(min(sums), max(sums) + 1))
