"""JSONPath evaluation matches python-jsonpath, always terminates, and fails only with an error reply."""

from __future__ import annotations

import inspect
import json
import re
import sys
from contextlib import suppress
from dataclasses import replace
from random import Random

import jsonpath
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.documents import syntax
from raftkv.documents.evaluator import PathEvaluator
from raftkv.documents.paths import parse_condition, parse_index_path
from raftkv.errors import CommandError
from raftkv.protocol.encoder import encode
from raftkv.versions import V7
from raftkv.work import JSON_COMMAND, WorkBudget
from tests.repetition import in_soak, scaled
from tests.unit.commands.json_nodes import NAMES, Node, values_of
from tests.unit.examples import examples


def found(path, value, steps=100_000):
    return [
        location.value
        for location in parse_index_path(path.encode()).find(
            [value], WorkBudget(replace(JSON_COMMAND, units=steps), None)
        )
    ]


SEGMENTS = (
    ".a", ".b", "['cd','a']", "[0]", "[-1]", "[1,0,1]", ".*", "..*", "..a", "..[0]", "[1:]", "[::-1]", "[::0]", "[?@.a]",
    "[?!@.b]", "[?@>1]", "[?@<=true]", "[?(@.a==2||@[0]!=null)]", "[?@>=2&&@<3]", "[?length(@)==2]", "[?count(@.*)>1]",
    "[?@[?@==2]]", "[?@==$.a]", "[?value(@..a)==2]",
)  # fmt: skip
STRICT = jsonpath.JSONPathEnvironment(strict=True)


@settings(max_examples=examples(100), deadline=None, derandomize=True)
@given(st.dictionaries(NAMES, values_of(st.sampled_from([None, True, 2, 2.0, 2.5, 3, ""]))), st.sampled_from(SEGMENTS))
def test_matches_agree_with_python_jsonpath(value, first):
    """The values exclude non-empty strings, which the library would slice, and 1, which it equates with true inside
    arrays.
    """
    for second in ("", *SEGMENTS):
        assert json.dumps(found(f"${first}{second}", value)) == json.dumps(STRICT.findall(f"${first}{second}", value))


@pytest.mark.parametrize("path", ["$", "$.a.b", "$.1.5", "$.-", "$._id[0][-12].in.true"])
def test_simple_path_shortcut_agrees_with_the_parser(path):
    assert parse_index_path(path.encode()).segments == syntax.parse(path, path)


ODD = {
    "@id": 1,
    "2fa": {"or": 2},
    "größe": 3,
    "a.b": 4,
    "l": [{"n": "Ada", "t": [1, 5], "p": "^A"}, {"n": "bob", "i": 2**53 + 1}],
}


@pytest.mark.parametrize(
    ("path", "values"),
    [
        ("$.@id", [1]),
        ("$..2fa..or", [2]),
        ("größe", [3]),
        ('["a.b"]', [4]),
        ("$.l.[0].n[0:1]", []),
        ('$.l[?(@.n =~ "(?i)^B")].n', ["bob"]),
        ("$.l[?(@.n =~ @.p)].n", ["Ada"]),
        ("$.l[?match(@.n, 'o')]", []),
        ("$.l[?@.t[*] > 4.5].n", ["Ada"]),
        ("$.l[?@.n in ['bob', 1] and not @.t].n", ["bob"]),
        ("$.l[?@.n < 'a'].n", ["Ada"]),
        ("$.l[?@.i == 9007199254740993].n", ["bob"]),
        ("$.l[?@.t[?@ == $.@id]].n", ["Ada"]),
        ("$.l[?@.t == [true, 5]]", []),
    ],
)
def test_names_and_filters_beyond_the_rfc(path, values):
    assert found(path, ODD) == values


def nested(depth):
    return json.loads("[" * depth + "]" * depth)


@pytest.mark.parametrize("path", ["$" + "..*" * 9, "$" + "[0,0,0]" * 50, "$" + "..[?$" * 8 + "]" * 8])
def test_explosive_path_exhausts_the_work_budget(path):
    with pytest.raises(CommandError, match="steps"):
        found(path, nested(100), 20_000)


def test_regular_expressions_do_not_backtrack_and_are_charged():
    assert found('$[?@ =~ "^(a+)+$"]', ["a" * 5000 + "!"]) == []
    with pytest.raises(CommandError, match="steps"):
        found('$[?@ =~ "a[ab]{900}c"]', ["a" * 50_000])


def test_a_short_command_cannot_multiply_a_long_value():
    node = Node()
    node.store("k", [[] for _ in range(1000)])
    long = json.dumps("x" * 100_000)
    for name in ("SET", "MERGE", "ARRAPPEND"):
        assert "steps" in str(node(f"JSON.{name}", "k", "$[*]", long))
    assert "steps" in str(node("JSON.GET", "k", "INDENT", long))


def test_maximum_nesting_fits_on_the_stack():
    """Python allows 1000 frames, and a node uses fewer than 100 before it applies an entry."""
    node, deep = Node(), json.dumps(nested(128))
    objects = '{"a":' * 128 + "1" + "}" * 128
    tests = [
        "(" * 99 + "@==$[0]" + ")" * 99,
        "!" * 99 + "@",
        "@&&" * 99 + "@==@",
        "length(" * 99 + "@" + ")" * 99 + ">1",
    ]
    commands = [
        ["JSON.MSET", "k", "$", objects, "k", "$", deep],
        ["JSON.RESP", "k"],
        ["JSON.GET", "k", "SPACE", " "],
        ["EVAL", "return #redis.call('JSON.RESP', 'k')", 0],
        ["JSON.INDEX", "ADD", "c", "$", "PREFIX", "k"],
        *(["JSON.FIND", "c", test] for test in tests),
        *(["JSON.GET", "k", "$" + "[?@" * 7 + f"[?{test}" + "]" * 8] for test in tests),
        *[["JSON.MERGE", "k", "$", objects.replace('"a"', '"a long name"')]] * 2,
        ["JSON.DEL", "k", "$.*"],
    ]
    limit = sys.getrecursionlimit()
    sys.setrecursionlimit(len(inspect.stack(0)) + 500)
    try:
        assert b"-ERR" not in encode(node.apply(*commands), 2)
        assert "are the most" in str(node("JSON.FIND", "c", "(" * 2000 + "@" + ")" * 2000))
    finally:
        sys.setrecursionlimit(limit)


PIECES = [
    *r"""$ @ . .. * [ ] [? ( ) , : ! && || == != < >= =~ <> in contains not ~ ~? # _ ^ | & / /a/ ' " \ 0 -1 01 1e2 1e999 1.5
    :1.0 1.0e999 99999999999999999999 true null undefined a é 'a' "(" "\C" "\ud800" "\u12" [1] length( count( value( match( search(
    typeof( is( nope( @.n $.l""".split(),  # noqa: SIM905 -- quotes would hide them
    " ",
    "\0",
    "\n",
    "",
]


@pytest.mark.parametrize("count", [1500, in_soak(scaled(15_000))])
def test_malformed_paths_raise_only_command_errors(count):
    rng, accepted = Random(count), 0
    sound = (*SEGMENTS, "[?@.n=~'a']", "[?search(@.n,@.p)]", "[?@ in [1,'a']]")
    for _ in range(count):
        path = "".join(rng.choices(sound, k=rng.randint(1, 2)))
        for _ in range(rng.randint(1, 2)):
            at = rng.randrange(len(path) + 1)
            path = path[:at] + rng.choice(PIECES) + path[at + rng.choice((0, 1, 1, 3)) :]
        try:
            found(rng.choice(("$", "$.l", "")) + path, ODD)
            accepted += 1
        except CommandError as error:
            encode(error, 2)
        with suppress(CommandError):
            walk = PathEvaluator([ODD], WorkBudget(JSON_COMMAND, None))
            walk.satisfies(parse_condition(path[2:-1].encode(), V7), walk.root)
    assert accepted > count / 20


@pytest.mark.parametrize(
    ("letter", "quoted"), [("é", "trueé"), ("\U0001e4d0", "\U0001e4d0"), ("\u1c89", "\u1c89")], ids=["1.1", "15", "16"]
)
def test_an_error_does_not_depend_on_the_unicode_version(letter, quoted):
    with pytest.raises(CommandError, match=f"unexpected '{quoted}'"):
        parse_index_path(f"$[?@.a==true{letter}]".encode())


def test_every_letter_newer_than_unicode_14_is_listed():
    """If this fails on a new Python, add the letters and digits of its Unicode version to NEWER_LETTERS."""
    characters = "".join(map(chr, range(sys.maxunicode + 1)))
    assert len(re.sub(rf"[\W{syntax.NEWER_LETTERS}]+", "", characters)) == 133_548
