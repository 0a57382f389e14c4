"""How queries are read. Unless a test says otherwise, Redis Stack 7.4 gave the expected plans and errors."""

from __future__ import annotations

import struct
import sys
from random import Random

import pytest

from raftkv.commands.search.query_scanner import Syntax
from raftkv.commands.search.query_syntax import parse_query
from raftkv.errors import CommandError
from raftkv.versions import V9
from tests.repetition import soak_after
from tests.unit.commands.json_nodes import Node

SCHEMA = "t TEXT u TEXT g TAG INDEXEMPTY INDEXMISSING n NUMERIC v VECTOR HNSW 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2"
PARAMS = {"v": struct.pack("<2f", 0, 0), "p": "Foo-Bar baz", "two": 2, "km": "km", "w": "f?o*", "at": "POINT(1 1)"}


@pytest.fixture(scope="module")
def node():
    node = Node()
    assert node.apply(f"FT.CREATE old SCHEMA {SCHEMA}", version=V9) == ["OK"]
    assert node(f"FT.CREATE idx SCHEMA {SCHEMA} geo GEO s GEOSHAPE FLAT") == "OK"
    assert node("FT.SYNUPDATE idx g1 boy child") == "OK"
    node(
        "HSET",
        "a",
        "t",
        "foo bar 19",
        "u",
        "a foo",
        "g",
        "foo",
        "n",
        1,
        "v",
        PARAMS["v"],
        "geo",
        "1,1",
        "s",
        "POINT(1 1)",
    )
    return node


def run(node, command, index, query, dialect, *options):
    params = [part for pair in PARAMS.items() for part in pair]
    return node(command, index, query, "DIALECT", dialect, "PARAMS", len(params), *params, *options)


def plan(node, query, dialect, options="VERBATIM", index="idx"):
    reply = run(node, "FT.EXPLAIN", index, query, dialect, *options.split())
    text = " ".join(reply.decode().split()) if isinstance(reply, bytes) else str(reply)
    return text.replace("INTERSECT ", "AND").replace("UNION ", "OR")


@pytest.mark.parametrize("dialect", [1, 2, 3, 4])
@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("covid-19", "AND{ covid -19 }"),
        ("covid - 19", "AND{ covid NOT{ 19 } }"),
        ("covid-19*", "AND{ covid PREFIX{-19*} }"),
        ("3.5x", "AND{ 3.5 x }"),
        ("1,000", "AND{ 1 000 }"),
        ("don't stop", "AND{ don t stop }"),
        ("x <= y != z", "AND{ x y z }"),
        ("x @ y $ z\\w", "AND{ x y z w }"),
        ('"foo\\-bar baz"', "EXACT { foo-bar baz }"),
        ("%%Fo\\-o%% ", "FUZZY{fo-o}"),
        ("%the%", "FUZZY{the}"),
        ("*f*o", "AND{ INFIX{*f*} o }"),
        ("-the", "<empty>"),
        ("", "<empty>"),
        ("@t | u : foo", "@t|u:foo"),
        ("@t:foo the bar", "AND{ @t:foo bar }"),
        ("@t:the foo", "foo"),
        ("@t:foo 5", "@t:AND{ @t:foo @t:5 }"),
        ("-foo* 5", "NOT{ AND{ PREFIX{foo*} 5 } }"),
        ("foo bar | baz qux", "OR{ AND{ foo bar } AND{ baz qux } }"),
        ("(foo bar) (baz qux)", "AND{ foo bar AND{ baz qux } }"),
        ("foo|bar=>{$weight:2}", "OR{ foo bar => {$weight: 2;} }"),
        ("foo=>{$weight:2}=>{$weight:3; $slop:1; $phonetic:false}", "foo => {$weight: 3;}"),
        ("(foo bar)=>{$slop:2;$inorder:true} baz", "AND{ foo bar baz } => { $slop: 2; $inorder: true; }"),
        ("@g:{foo | -3 | q*}", "TAG:@g { foo -3 PREFIX{q*} }"),
        ("@g:{c++}", "TAG:@g { c }"),
        ("@n:[( 1,+inf]", "NUMERIC {1.000000 < @n <= inf}"),
        ("@geo:[1 2 3 KM]", "GEO geo:{1.000000,2.000000 --> 3.000000 km}"),
        ("x : y", "Syntax error at offset 2 near x"),
        ("50%", "Syntax error at offset 2 near 50"),
        ("%foo bar%", "Syntax error at offset 5 near bar"),
        ("foo ()", "Syntax error at offset 5 near foo"),
        ("foo=>{$weight:-1}", "Invalid value (-1) for `weight`"),
        ("foo=>{$slop:1.5}", "Invalid value (1.5) for `slop`"),
        ("foo=>{$x:1}", "Invalid attribute x"),
        ("@geo:[1 2 0 km]", "Invalid GeoFilter radius"),
    ],
)
def test_plans_in_every_dialect(node, query, expected, dialect):
    assert plan(node, query, dialect) == expected


@pytest.mark.parametrize(
    ("query", "first", "second"),
    [
        ('"covid-19"', "EXACT { covid -19 }", "EXACT { covid 19 }"),
        ("x+5", "AND{ x 5 }", "AND{ x +5 }"),
        ("w'f?o*'", "AND{ w f PREFIX{o*} }", "WILDCARD{f?o*}"),
        ("@t:foo bar", "@t:AND{ @t:foo @t:bar }", "AND{ @t:foo bar }"),
        ("@t:foo bar*", "AND{ @t:foo PREFIX{bar*} }", "@t:AND{ @t:foo @t:PREFIX{bar*} }"),
        ("-foo bar -baz", "AND{ NOT{ AND{ foo bar } } NOT{ baz } }", "AND{ NOT{ foo } bar NOT{ baz } }"),
        ("~foo -bar", "OPTIONAL{ AND{ foo NOT{ bar } } }", "AND{ OPTIONAL{ foo } NOT{ bar } }"),
        ("-foo | bar", "NOT{ OR{ foo bar } }", "OR{ NOT{ foo } bar }"),
        ("foo the | bar", "AND{ foo bar }", "OR{ foo bar }"),
        ("x y z* v w", "AND{ x y PREFIX{z*} AND{ v w } }", "AND{ x AND{ y PREFIX{z*} } v w }"),
        ("@g:{foo} | bar", "TAG:@g { foo bar }", "OR{ TAG:@g { foo } bar }"),
        # The next two are as in Redis 8: 7.4 has no single quotes, and checks no fields.
        ("'foo bar'", "AND{ foo bar }", "EXACT { foo bar }"),
        ("x @zz:foo", "AND{ x @NULL:foo }", "Unknown field at offset 2 near zz"),
    ],
)
def test_the_dialects_differ(node, query, first, second):
    assert [plan(node, query, dialect) for dialect in (1, 2)] == [first, second]


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("$p", "foo-bar baz"),
        ("%$p%", "FUZZY{foo-bar baz}"),
        ("w'$w'", "WILDCARD{f?o*}"),
        ("$nope", "No such parameter `nope`"),
        ("@g:{$p | $p* | w'$w'}", "TAG:@g { Foo-Bar baz PREFIX{Foo-Bar baz*} WILDCARD{f?o*} }"),
        ("ismissing(@g)", "ISMISSING{g}"),
        ("@n!=$two", "NOT{ NUMERIC {2.000000 <= @n <= 2.000000} }"),
        ("@geo:[$two -$two $two $km]", "GEO geo:{2.000000,-2.000000 --> 2.000000 km}"),
        ("@s:[contains $at]", "GEOSHAPE{1 POINT(1 1)}"),
        (
            "the=>[KNN $two @v $v EF_RUNTIME 5 AS d]",
            (
                "VECTOR {K=2 nearest vectors to `$v` in vector index associated with field @v, EF_RUNTIME = 5, "
                "yields distance as `d`}"
            ),
        ),
        (
            "@v:[VECTOR_RANGE 0.5 $v]=>{$yield_distance_as: d; $epsilon: 0.1}",
            (
                "VECTOR {Vectors that are within 0.5 distance radius from `$v` in vector index associated with field @v, "
                "epsilon = 0.1, yields distance as `d`}"
            ),
        ),
    ],
)
def test_what_needs_dialect_2(node, query, expected):
    assert plan(node, query, 2) == expected
    assert plan(node, query, 1).startswith("Syntax error at offset")


def test_a_plan_shows_stems_and_synonyms(node):
    lines = ["INTERSECT {", "  UNION {", "    cats", "    +cat(expanded)", "    cat(expanded)", "  }", "  UNION {"]
    lines += ["    boy", "    ~g1(expanded)", "    +boy(expanded)", "  }", "}", ""]
    assert node("FT.EXPLAIN idx 'cats boy'") == "\n".join(lines).encode()
    assert node("FT.EXPLAINCLI idx 'cats boy'") == lines
    assert plan(node, "cats boy", 2, "EXPANDER SYNONYM") == "AND{ cats OR{ boy ~g1(expanded) } }"
    assert plan(node, "the", 2, "NOSTOPWORDS LANGUAGE German") == "OR{ the +the(expanded) }"


@pytest.mark.parametrize(("query", "dialect"), [("(*)", 1), ("@t:(@n:[0 10])", 2)])
def test_only_a_plan_is_refused_where_a_release_accepted_the_search(node, query, dialect):
    assert plan(node, query, dialect).startswith("Syntax error")
    assert run(node, "FT.SEARCH", "idx", query, dialect, "NOCONTENT").resp2 == [1, b"a"]


@pytest.mark.parametrize(
    ("query", "dialect", "old", "new"),
    [
        ("@g:{foo.bar}", 2, "TAG:@g { foo.bar }", "TAG:@g { foo bar }"),
        ("@g:{a-b@c.d}", 2, "TAG:@g { a-b@c.d }", "TAG:@g { a-b@c.d }"),
        ("covid-19", 2, "AND{ covid NOT{ 19 } }", "AND{ covid -19 }"),
        ("'foo bar'", 1, "EXACT { foo bar }", "AND{ foo bar }"),
        ("$p", 2, "EXACT { foo bar baz }", "foo-bar baz"),
        ("-foo bar*", 2, "AND{ NOT{ foo } PREFIX{bar*} }", "NOT{ AND{ foo PREFIX{bar*} } }"),
        ("@t:foo the bar", 1, "@t:AND{ @t:foo @t:bar }", "AND{ @t:foo bar }"),
        ("-information", 2, "NOT{ information }", "NOT{ information }"),
    ],
)
def test_readings_that_are_not_those_of_redis(node, query, dialect, old, new):
    assert [plan(node, query, dialect, index=index) for index in ("old", "idx")] == [old, new]


@pytest.mark.parametrize("query", ["foo -19", "foo-19", "19.5 | foo", "19.foo", "'bar foo'", "'foo bar'"])
@pytest.mark.parametrize("dialect", [1, 2])
def test_an_index_of_version_9_finds_what_it_did(node, query, dialect):
    search = ("FT.SEARCH", "old", query, "NOCONTENT", "DIALECT", dialect)
    assert node(*search).resp2 == node.apply(search, version=V9)[0].resp2


def test_a_syntax_error_is_reported_before_the_type_of_its_field(node):
    assert plan(node, "@g:(@n:[0 10])", 2).startswith("Syntax error")
    assert plan(node, "@g:(foo)", 2) == "Expected a TEXT field at offset 0 near g"


def test_terms_that_bind_tightly_do_not_count_as_nesting(node):
    assert run(node, "FT.SEARCH", "idx", "fo* 19 " * 100, 2, "NOCONTENT").resp2 == [1, b"a"]


PIECES = [
    *"()[]{}|-~@:*$\"'\\%=><;,. a1\0é",
    *[
        "=>",
        "@t:",
        "@g:{",
        "@n:[",
        "@geo:[",
        "@s:[",
        "@v:[",
        "$v",
        "$p",
        "$two",
        "$at",
        "w'",
        "inf",
        "foo",
        "the",
        "=>{",
        "$slop:",
        "$weight:",
        "$inorder:",
        "ismissing(",
        "@g",
    ],
    *("=>[KNN 2 @v $v", "VECTOR_RANGE 1 ", "WITHIN ", " km]", "1e999", "@n>", "@g:{foo}", "%foo%", '"foo bar"'),
]
OPTIONS = [
    "HIGHLIGHT",
    "SUMMARIZE",
    "FIELDS",
    "TAGS",
    "FRAGS",
    "LEN",
    "SLOP",
    "INORDER",
    "LIMIT",
    "RETURN",
    "AS",
    "SORTBY",
    "DESC",
    "FILTER",
    "GEOFILTER",
    "INFIELDS",
    "INKEYS",
    "SCORER",
    "TFIDF",
    "LANGUAGE",
    "WITHSCORES",
    "TIMEOUT",
    "0",
    "1",
    "1",
    "2",
    "-1",
    "t",
    "n",
    "geo",
    "km",
    "é",
]


@pytest.mark.parametrize("seed", soak_after(1, range(50)))
def test_any_bytes_get_a_reply_or_a_command_error(node, seed):
    """Any other exception would escape from apply."""
    rng, answered = Random(seed), 0
    for _ in range(1300):
        query = "".join(rng.choices(PIECES, k=rng.randint(1, 7))).encode()
        query = rng.choice([query, query, query, query[:-1], rng.randbytes(6)])
        command, options = (
            rng.choice(["FT.SEARCH", "FT.EXPLAINCLI"]),
            rng.choices(OPTIONS, k=rng.choice([0, 0, 0, 1, 3])),
        )
        reply = run(node, command, rng.choice(["old", "idx"]), query, rng.randint(1, 2), *options)
        answered += not isinstance(reply, CommandError)
    assert answered > 150


@pytest.mark.parametrize("dialect", [1, 2])
@pytest.mark.parametrize("start", [b"", b"@g:{", b"@n:[", b"x=>{", b'"', b"w'"])
def test_parsing_takes_a_few_calls_per_byte(start, dialect):
    """The command is charged by the length of its query."""
    for piece in (b" ", b"\\", b"\\'", b" '", b"1", b"1.", b"( ", b"a|", b"-", b"%", b"@", b"@a|", b"a=>{}", b"=> "):
        query, calls = start + piece * 500, 0

        def count(_frame, event, _argument):
            nonlocal calls
            calls += event == "call"

        sys.setprofile(count)
        try:
            parse_query(query, {}, Syntax(dialect, frozenset(), {}), None)
        except CommandError:
            pass
        finally:
            sys.setprofile(None)
        assert calls < 20 * len(query), piece
