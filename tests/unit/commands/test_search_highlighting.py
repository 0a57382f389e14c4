"""HIGHLIGHT and SUMMARIZE. Redis Stack 7.4 gave the expected texts."""

from __future__ import annotations

from itertools import chain

import pytest

from tests.unit.commands.json_nodes import Node

BODY = (
    "One red car left the depot at dawn.  Nobody saw where it went, although many people were asked about it later "
    "that week. Two cars came back, and a rare zebra was driving the first of them through town."
)


def filled(options: str = "") -> Node:
    node = Node()
    assert node(f"FT.CREATE idx {options} SCHEMA title TEXT body TEXT tags TAG") == "OK"
    node("HSET", "a", "tags", "red,blue", "title", "Red Cars", "body", BODY)
    node.apply("HSET b body 'another car'", "HSET c body 'car park'")
    return node


@pytest.mark.parametrize(
    ("query", "options", "expected"),
    [
        ("car", "HIGHLIGHT RETURN 1 title", ["title", "Red <b>Cars</b>"]),
        ("@body:red", "HIGHLIGHT TAGS [ ] RETURN 2 title tags", ["title", "[Red] Cars", "tags", "red,blue"]),
        (
            "zeb* -nope",
            "SUMMARIZE LEN 6 HIGHLIGHT RETURN 2 title body",
            ["title", "Red Cars", "body", "back, and a rare <b>zebra</b> was driving the... "],
        ),
        ("car", "SUMMARIZE LEN 4 SEPARATOR | RETURN 1 body", ["body", "red car left the|week. Two cars came back|"]),
        (
            "car|zebra",
            "SUMMARIZE FRAGS 1 LEN 8 RETURN 1 body",
            ["body", "week. Two cars came back, and a rare zebra was driving... "],
        ),
        ("red car", "SUMMARIZE LEN 0 HIGHLIGHT RETURN 1 body", ["body", "<b>red</b> <b>car</b>... <b>cars</b>... "]),
        (
            "*",
            "SUMMARIZE FRAGS 1 LEN 7 RETURN 3 title body tags",
            ["title", "Red", "body", "One red car left the depot at dawn. Nobody saw", "tags", "red,"],
        ),
        ("red|(car nope)", "HIGHLIGHT RETURN 1 title", ["title", "<b>Red</b> Cars"]),
        (
            "car",
            "SUMMARIZE FIELDS 1 body LEN 2 HIGHLIGHT FIELDS 1 title",
            ["body", "red car left... Two cars came... ", "title", "Red <b>Cars</b>", "tags", "red,blue"],
        ),
    ],
)
def test_texts(query, options, expected):
    fields = filled()("FT.SEARCH", "idx", query, "INKEYS", 1, "a", *options.split()).resp2[2]
    assert [*map(bytes.decode, chain(*fields.items()))] == expected


@pytest.mark.parametrize("option", ["NOHL", "NOOFFSETS"])
@pytest.mark.parametrize("request_", ["HIGHLIGHT", "SUMMARIZE NOCONTENT"])
def test_an_index_without_offsets_refuses(option, request_):
    error = filled(option)(f"FT.SEARCH idx nothing {request_}")
    assert str(error) == "Cannot use highlight/summarize because NOOFSETS was specified at index level"


def test_a_null_is_left_alone():
    node = Node()
    node("FT.CREATE idx ON JSON SCHEMA $.t AS t TEXT $.u AS u TEXT")
    node.store("a", {"t": "red car", "u": None})
    assert node("FT.SEARCH idx car HIGHLIGHT RETURN 2 t u").resp2[2] == {b"t": b"red <b>car</b>", b"u": None}


def test_an_unknown_field_is_refused():
    assert str(filled()("FT.SEARCH idx car HIGHLIGHT FIELDS 1 nope")) == "No such property `nope`"


@pytest.mark.parametrize("option", [("HIGHLIGHT", "TAGS", "<"), ("SUMMARIZE", "FRAGS", 1000, "SEPARATOR")])
def test_long_tags_and_separators_are_charged_before_they_are_repeated(option):
    node = filled()
    node("HSET", "a", "body", ("car " + "x " * 9) * 1000)
    assert "steps" in str(node("FT.SEARCH", "idx", "car", *option, ">" * 100_000))
