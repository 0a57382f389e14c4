"""Jepsen histories in EDN are parsed and checked like raftkv's own."""

from __future__ import annotations

import json
import re
from random import Random
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chaos import edn, jepsen, json_stream
from chaos.checkers.models import check_history, overall_validity


def history(*lines):
    """Return the EDN history of sequential operations, each given as (f, argument, type, result)."""
    text = ""
    for number, (f, argument, outcome, answer) in enumerate(lines):
        for kind, value in (("invoke", argument), (outcome, answer)):
            text += f"{{:type :{kind}, :f :{f}, :value {value}, :process {number}, :time {len(text)}}}\n"
    return text


def operations(text):
    return jepsen.operations(edn.entries(text))


def verdict(text):
    return overall_validity(check_history(operations(text)))


@pytest.mark.parametrize(
    ("true", "lie"),
    [
        (("read", "nil", "ok", "2"), ("read", "nil", "ok", "1")),
        (("cas", "[2 3]", "ok", "[2 3]"), ("cas", "[1 3]", "ok", "[1 3]")),
        (("cas", "[1 3]", "fail", "[1 3]"), ("read", "nil", "ok", "nil")),
    ],
)
def test_registers(true, lie):
    before = (("write", "1", "ok", "1"), ("cas", "[1 2]", "ok", "[1 2]"), ("write", "7", "info", "7"))
    assert verdict(history(*before, true)) == "ok"
    assert verdict(history(*before, lie)) == "refuted"


def test_each_independent_key_is_a_register():
    before = (("write", '["a" 1]', "ok", '["a" 1]'), ("write", '["b" 2]', "ok", '["b" 2]'))
    assert verdict(history(*before, ("read", '["a" nil]', "ok", '["a" 1]'))) == "ok"
    assert verdict(history(*before, ("read", '["a" nil]', "ok", '["a" 2]'))) == "refuted"


def test_sets_queues_and_lists():
    added = (("add", "1", "ok", "1"), ("add", "2", "info", "2"))
    assert verdict(history(*added, ("read", "nil", "ok", "#{1}"))) == "ok"
    assert verdict(history(*added, ("read", "nil", "ok", "#{2}"))) == "refuted"
    pushed = (("enqueue", "1", "ok", "1"), ("enqueue", "2", "ok", "2"), ("dequeue", "nil", "ok", "1"))
    assert verdict(history(*pushed, ("drain", "nil", "ok", "[2]"))) == "ok"
    assert verdict(history(*pushed, ("drain", "nil", "ok", "[1 2]"))) == "refuted"
    appended = (("txn", "[[:append 5 1]]", "ok", "[[:append 5 1]]"), ("txn", "[[:r 6 nil]]", "ok", "[[:r 6 nil]]"))
    assert verdict(history(*appended, ("txn", "[[:r 5 nil]]", "ok", "[[:r 5 [1]]]"))) == "ok"
    assert verdict(history(*appended, ("txn", "[[:r 5 nil]]", "ok", "[[:r 5 []]]"))) == "refuted"


def test_all_layouts_of_a_history_file_are_read():
    lines = history(("write", "1", "ok", "1"), ("read", "nil", "ok", "1"))
    nemesis = '{:type :info, :f :start, :process :nemesis, :value #{"n1" \\"}}\n'.replace('\\"', "")
    tagged = lines.replace("{:type", "#jepsen.history.Op{:type")
    for text in (lines, f"[{lines}]", f"({lines})", f"; from a test\n{nemesis}{lines}", tagged):
        assert len(operations(text)) == 2
        assert verdict(text) == "ok"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "missing"),
        ("[1 2]", "line 1: expected a map"),
        ("{:type :invoke", "ends too early"),
        ("{:type}", "line 1: a map has a key"),
        ("\n]", "line 2: unmatched ']'"),
        ('"abc', "unterminated string"),
        (history(("insert", "1", "ok", "1")), "line 1: field f is :insert"),
        (history(("add", "1", "ok", "1"), ("write", "1", "ok", "1")), "line 3: field f is :write"),
        (history(("txn", "[[:r 1 nil] [:r 2 nil]]", "ok", "nil")), "line 2: field value is None"),
        ("{:type :ok, :f :read, :process 1, :value 1}", "has not invoked"),
    ],
)
def test_unsupported_history_is_rejected_with_a_reason(text, message):
    with pytest.raises(ValueError, match=message):
        operations(text)


def written(value):
    if isinstance(value, dict):
        return "{" + ", ".join(f"{written(key)} {written(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list):
        return "(" + " ".join(map(written, value)) + ")"
    return "nil" if value is None else json.dumps(value)


ATOMS = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text()


@pytest.mark.extended
@given(st.recursive(ATOMS, lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner)))
def test_edn_is_read_as_it_was_written(value):
    assert list(edn.values(written(value))) == [value]


def test_the_fast_path_for_lines_reads_what_the_parser_reads():
    def read(text):
        try:
            return repr(list(edn.entries(text)))
        except ValueError as error:
            return str(error)

    fields = [
        ":a 1",
        ":b :ok",
        ":c [1 2]",
        ":time 7000",
        ':d "x, :e 1"',
        ":f nil",
        ":g {:h 1, :i 2}",
        ":j #{1}",
        ":k 007",
    ]
    junk = [*'{}[]",; \\\n', "#_", "#_ ", "#t", "#", ", ", ":", "1", "} {", "\u0663", "\t"]
    rng, accepted = Random(1), 0
    for _ in range(1500):
        text = "".join(f"{{{', '.join(rng.choices(fields, k=2))}}}\n" for _ in range(3))
        for _ in range(rng.randrange(3)):
            place = rng.randrange(len(text))
            text = text[:place] + rng.choice(junk) + text[place:]
        text = rng.choice(["{}", "[{}]", "[\n{}]", "#_\n{}", "[[\n{}]]"]).format(text)
        found = read(text)
        with mock.patch.object(edn, "_SIMPLE_MAP", re.compile("(?!)")):
            assert read(text) == found, text
        accepted += not found.startswith("line")
    assert 300 < accepted < 1200


@pytest.mark.parametrize(
    "text", ["[1 2]", "[[1 2] 3]", "#_ [1 2] [3 4]", "[1 2 :a]", f"{{:a [0 {10**30}], :b [007 8]}}"]
)
def test_a_vector_of_integers_is_read_as_with_any_other_spacing(text):
    assert list(edn.entries(text)) == list(edn.entries(text.replace("[", "[ ")))


@pytest.mark.parametrize(
    ("entries", "text"), [(edn.entries, "[[1 1000] [2 1000]]"), (json_stream.entries, "[[1,1000],[2,1000]]")]
)
def test_reads_share_their_elements(entries, text):
    (_, first), (_, second) = entries(text)
    assert first[1] is second[1]


def test_repeated_fields_are_not_parsed_again():
    text = history(*[("write", "1", "ok", "1"), ("cas", "[1 2]", "ok", "[1 2]")] * 200)
    with mock.patch.object(edn, "_TOKEN", wraps=edn._TOKEN) as tokens:
        assert len(operations(text)) == 400
    assert tokens.findall.call_count < 20
