"""``raftkv chaos check``: exit codes, messages for bad files, and files as editors save them."""

from __future__ import annotations

import json
import re
from random import Random

import pytest
from typer.testing import CliRunner

from chaos import edn
from chaos.run.check import CheckOptions, check_file
from chaos.run.command import app

VALID, INVALID, UNREADABLE, UNKNOWN = range(4)


def as_edn(*operations):
    """Each operation is 'function argument outcome reply', with commas inside of collections."""
    lines = []
    for process, operation in enumerate(operations):
        f, argument, outcome, reply = operation.split()
        for kind, value in (("invoke", argument), (outcome, reply)):
            lines.append(f"{{:process {process}, :type :{kind}, :f :{f}, :value {value}}}\n")
    return "".join(lines)


def as_json(reply=1, times=(0, 1, 2, 3), **last):
    steps = [("invoke", "write", 1), ("ok", "write", None), ("invoke", "read", None), ("ok", "read", reply)]
    events = [
        {"time": at, "process": 0, "type": kind, "model": "register", "action": action, "key": "ké", "value": value}
        for at, (kind, action, value) in zip(times, steps, strict=True)
    ]
    events[-1] |= last
    return "".join(json.dumps(event, ensure_ascii=False) + "\n" for event in events)


def run(folder, content, name="history"):
    (folder / name).write_bytes(content if isinstance(content, bytes) else content.encode())
    done = CliRunner().invoke(app, ["check", str(folder / name)], catch_exceptions=False)
    return done.exit_code, done.output


JOBS = ("enqueue 1 ok 1", "enqueue 2 ok 2")
WRITE_READ = as_edn("write 1 ok 1", "read nil ok 1")
CASES = {
    "unknown cas": (
        as_edn("write 1 ok 1", "cas [2,3] info nil", "cas [1,3] info nil", "read nil ok 3"),
        VALID,
        "\nVALID: ",
    ),
    "job missing": (as_edn(*JOBS, "drain nil ok [1]"), INVALID, "1 acknowledged jobs are missing"),
    "drain reordered": (as_edn(*JOBS, "drain nil ok [2,1]"), INVALID, "which was pushed first"),
    "drain as a set": (as_edn(*JOBS, "drain nil ok #{2,1}"), VALID, "\nVALID: "),
    "job missing in a set": (as_edn(*JOBS, "drain nil ok #{1}"), INVALID, "jobs are missing"),
    "no drain": (as_edn(*JOBS, "dequeue nil ok 1"), UNKNOWN, "no final read or drain"),
    "crashed drain": (as_edn(*JOBS, "drain nil info nil", "drain nil ok []"), UNKNOWN, "drain of unknown outcome"),
    "only failures": (as_edn("write 1 fail 1", "read nil info nil"), UNKNOWN, "nothing to check"),
    "true is not 1": (as_edn("write 1 ok 1", "read nil ok true"), INVALID, "\nINVALID: "),
    "keyword is not string": (as_edn("write :a ok :a", 'read nil ok "a"'), INVALID, "\nINVALID: "),
    "keys differ in type": (as_edn("write [1,5] ok [1,5]", 'read ["1",nil] ok ["1",nil]'), VALID, "\nVALID: "),
    "maps as values": (as_edn("write {:a,#{1,2}} ok nil", "read nil ok {:a,#{2,1}}"), VALID, "\nVALID: "),
    "discarded": ("#_ {:process 9 :type :ok}\n" + WRITE_READ, VALID, "\nVALID: "),
    "edn type": (WRITE_READ.replace(":ok", ":OK"), UNREADABLE, "line 2: field type"),
    "edn process": (WRITE_READ.replace(":process 1", ':process "1"'), UNREADABLE, "line 3: field process"),
    "edn function": (WRITE_READ.replace(":ok, :f :read", ":ok, :f :write"), UNREADABLE, "line 4: field f"),
    "edn cas": (as_edn("cas 1 ok 1"), UNREADABLE, "line 1: field value"),
    "edn key": (as_edn("read [1,nil] ok [2,nil]"), UNREADABLE, "line 2: field value"),
    "edn index": (WRITE_READ.replace("{", "{:index 1, ").replace("1, ", "2, ", 1), UNREADABLE, "line 2: field index"),
    "edn key field": (
        WRITE_READ.replace(":f :write", ":key 1, :f :write").replace(":f :read", ":key 2, :f :read"),
        UNREADABLE,
        "line 3: field key",
    ),
    "nil in a drained set": (as_edn("enqueue 1 ok 1", "drain nil ok #{1,nil}"), UNREADABLE, "line 4: field value"),
    "not a number": (as_json(float("nan")).replace('"value": 1}', '"value": NaN}'), VALID, "\nVALID: "),
    "edn depth": (";\n" + "[" * 10_000, UNREADABLE, "line 2: nested"),
    "empty": ("\n", UNREADABLE, "no events"),
    "json type": (as_json(type="OK"), UNREADABLE, "line 4: field type"),
    "json action": (as_json(action="get"), UNREADABLE, "line 4: field action"),
    "json key": (as_json(key="other"), UNREADABLE, "line 4: field key"),
    "json process": (as_json(process=1), UNREADABLE, "line 4: process 1 completed"),
    "json time": (as_json(time=float("nan")), UNREADABLE, "line 4: field time"),
    "json time goes back": (as_json(time=0), UNREADABLE, "line 4: field time"),
    "json depth": ("[" * 100_000, UNREADABLE, "line 1: nested"),
    "cut off": (as_json()[:-9], UNREADABLE, "line 4, column"),
    "latin-1": (as_json().encode("latin-1"), UNREADABLE, "line 1: not UTF-8"),
    "coarse clock": (as_json(times=(5, 5, 5, 5)), VALID, "\nVALID: "),
    "coarse clock, stale": (as_json(None, times=(5, 5, 5, 5)), UNKNOWN, "equal timestamps"),
}


@pytest.mark.parametrize("case", CASES)
def test_exit_code_and_message(case, tmp_path):
    content, expected, message = CASES[case]
    code, output = run(tmp_path, content)
    assert (code, message in output) == (expected, True), output
    assert code != UNREADABLE or str(tmp_path / "history") in output


def test_the_suffix_may_be_in_upper_case(tmp_path):
    assert run(tmp_path, WRITE_READ.replace("{", '{"node" 1 '), "HISTORY.EDN")[0] == VALID


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_files_as_editors_save_them(encoding, tmp_path):
    for text, expected in ((as_json(), VALID), (as_json(2), INVALID), ("; comment\n" + WRITE_READ, VALID)):
        for ending in ("\r\n", "\r", " \n\n\t\n"):
            assert run(tmp_path, text.replace("\n", ending).encode(encoding))[0] == expected


@pytest.mark.extended
def test_a_damaged_file_gets_a_verdict_or_a_message_with_its_line(tmp_path):
    samples = [
        as_json(),
        *(as_json([1]).replace("register", model).replace("write", "add") for model in ("set", "cart", "tally")),
        as_edn("write [1,2] ok [1,2]", "cas [1,[2,3]] ok [1,[2,3]]", "read [1,nil] ok [1,3]"),
        as_edn(*JOBS, "dequeue nil ok 1", "drain nil ok [2]"),
        as_edn("txn [[:append,1,2]] ok [[:append,1,2]]", "txn [[:r,1,nil]] ok [[:r,1,[2]]]"),
        as_edn("txn [[:append,1,2],[:r,1,nil]] ok [[:append,1,2],[:r,1,[2]]]"),
        as_edn("transfer {:from,0,:to,1,:amount,2} ok nil", "read nil ok {0,3,1,2}"),
        as_edn("add 1 ok 1", "read nil ok 1"),
        '[{"type":"ok","value":[["append",1,2],["r",1,[2]]]},\n{"type":"ok","value":[["r",1,null]]}]',
    ]
    junk = ["", "null", "nil", "[]", "{}", "[[1]]", "true", "1e999", "9" * 5000, '"x"', '"', "\\", "#_", "#{1}", ":a"]
    rng, path, messages = Random(1), tmp_path / "history", []
    for _ in range(3000):
        words = re.findall(r'"[^"]*"|[:\w]+|.', rng.choice(samples), re.DOTALL)
        for _ in range(rng.randint(1, 2)):
            place = rng.choice([at for at, word in enumerate(words) if word not in {" ", ",", ":"}])
            words[place] = rng.choice(rng.choice([junk, words]))
        path.write_text("".join(words), encoding="utf-8")
        try:
            check_file(path, CheckOptions())
        except ValueError as error:
            messages.append(str(error))
    assert 1000 < len(messages) < 3000
    assert [message for message in messages if not re.match(r"line \d+", message) or len(message) > 300] == []


def test_reading_edn_scans_the_text_once():
    """Counting the lines from the start of the file for each event made it quadratic."""

    class Text(str):
        __slots__ = ()

        def count(self, *_arguments):
            raise AssertionError("the whole text was scanned again")

    assert [line for line, _ in edn.entries(Text('[{:a "x\ny"}\n\n{:b \\"}]'))] == [1, 4]
