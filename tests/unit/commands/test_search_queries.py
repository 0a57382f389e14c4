"""FT.SEARCH: the query language, options, replies and limits."""

from __future__ import annotations

import math
import struct

import pytest

from raftkv.commands.search import query_syntax
from raftkv.errors import CommandError
from tests.unit.commands.json_nodes import Node

SCHEMA = (
    "title TEXT body TEXT WEIGHT 2 tags TAG INDEXMISSING INDEXEMPTY code TAG CASESENSITIVE n AS year NUMERIC "
    "hidden NUMERIC SORTABLE NOINDEX v VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2"
)
ORIGIN = struct.pack("<2f", 0, 0)


def filled() -> Node:
    node = Node()
    assert node(f"FT.CREATE idx SCHEMA {SCHEMA}") == "OK"
    node("HSET a title 'Red apple pie' body sweet tags 'fruit,New York' code Ab n 1 hidden 3")
    node("HSET b title 'apple of the red tree' body 'Émile' tags a@b.c code ab n 2.5 hidden 2")
    node("HSET c title 'green pear' body 'red red' tags '' n -3")
    node("HSET d title plum")
    for at, key in enumerate("cba"):
        node("HSET", key, "v", struct.pack("<2f", at, 0))
    return node


@pytest.fixture(scope="module")
def node():
    return filled()


def search(node, query, options="", dialect=2, index="idx"):
    params = [
        "PARAMS",
        10,
        "v",
        ORIGIN,
        "nan",
        struct.pack("<2f", 0, math.nan),
        "two",
        "2",
        "city",
        "new york",
        "word",
        "Pear",
    ]
    return node("FT.SEARCH", index, query, *params, "DIALECT", dialect, *options.split())


def keys(node, query, options="", dialect=2):
    reply = search(node, query, f"NOCONTENT {options}", dialect)
    assert not isinstance(reply, Exception), reply
    return b"".join(reply.resp2[1:]).decode()


@pytest.mark.parametrize(
    ("query", "found"),
    [
        ("*", "abcd"),
        ("", ""),
        ("RED, apple!", "ab"),
        ("émile", "b"),
        ("the", ""),
        ("the plum -of", "d"),
        ('"red apple"', "a"),
        ('"apple of the red"', "b"),
        ("'red tree'", "b"),
        ("@body:red", "c"),
        ("@title|body:(plum | sweet)", "ad"),
        ("p*", ""),
        ("pi* | pe*", "ac"),
        ("*ee | *lu*", "bd"),
        ("$word", "c"),
        ("%aple%", "ab"),
        ("w'p?u*'", "d"),
        ("@tags:{w'n*k'}", "a"),
        ("(red pie)=>{$slop: 0}", ""),
        ("(red pie)=>{$slop: 1}", "a"),
        ("the=>[KNN 1 @v $v]", "c"),
        ("plum ~red", "d"),
        ("@tags:{ FRUIT | a\\@b\\.c }", "ab"),
        ("@tags:{new york} @tags:{new\\ y*} @tags:{$city}", "a"),
        ('@tags:{"a@b.c"}', "b"),
        ('@tags:{""}', "c"),
        ("@tags:{*rui*}", "a"),
        ("@tags:{fruit\\*}", ""),
        ("@code:{Ab}", "a"),
        ("ismissing(@tags)", "d"),
        ("@year:[1 2.5]", "ab"),
        ("@year:[(1 +inf]", "b"),
        ("@year:[-inf, ($two]", "ac"),
        ("@year:[-$two $two]", "a"),
        ("@year:[3 1]", ""),
        ("@hidden:[1 2]", ""),
        ("@year:[-3]", "c"),
        ("@year>1 | @year<=-3e0", "bc"),
        ("@year != 1", "bcd"),
        ("@year==1", "a"),
        ("@v:[VECTOR_RANGE 1 $v]=>{$epsilon: 0.1}", "bc"),
        ("*=>[KNN $two @v $v EF_RUNTIME 5]", "bc"),
        ("*=>[KNN 0 @v $v]", ""),
        ("(apple)=>[KNN 1 @v $v]", "b"),
    ],
)
def test_matches(node, query, found):
    assert "".join(sorted(keys(node, query))) == found


@pytest.mark.parametrize(
    ("query", "first", "second"),
    [
        ("-red apple", "cd", ""),
        ("@title:green red", "", "c"),
        ("@body:sweet | plum", "a", "ad"),
        ("(plum) | (red) (pie)", "a", "ad"),
        ("red pie | plum", "ad", "ad"),
        ("-(pie) -(plum)", "bc", "bc"),
        ("(red) -(pie)", "bc", "bc"),
    ],
)
def test_the_dialects_differ_in_precedence(node, query, first, second):
    assert ["".join(sorted(keys(node, query, dialect=dialect))) for dialect in (1, 2)] == [first, second]


@pytest.mark.parametrize(
    ("query", "options", "found"),
    [
        ("*", "LIMIT 1 2 SORTBY year", "ab"),
        ("*", "SORTBY year", "cabd"),
        ("*", "SORTBY year DESC", "bacd"),
        ("*", "SORTBY title", "abcd"),
        ("*", "SORTBY hidden ASC", "bacd"),
        ("*", "SORTBY year LIMIT 2 1000000 TIMEOUT 5000 WITHOUTCOUNT FORMAT STRING DIALECT 4", "bd"),
        ("@body:red", "INFIELDS 1 title", ""),
        ("@title:(apple red)", "SLOP 0 INORDER", "b"),
        ("(apple red)=>{$inorder: true} apple", "SORTBY title", ""),
        ("apple (apple red)=>{$inorder: true}", "SORTBY title", "b"),
        ("*", "INKEYS 3 d x a SORTBY year", "ad"),
        ("*", "FILTER year (1 5", "b"),
        ("red", "INFIELDS 1 title", "ab"),
        ("the plum", "NOSTOPWORDS", ""),
        ("red", "", "cab"),
        ("red ~tree=>{$weight: 10}", "", "bca"),
        ("*=>[KNN 3 @v $v]", "", "cba"),
        ("*=>[KNN 2 @v $v]", "SORTBY year DESC", "bc"),
        ("*=>[KNN 3 @v $v]=>{$yield_distance_as: far}", "SORTBY far DESC LIMIT 0 2", "ab"),
    ],
)
def test_options_and_order(node, query, options, found):
    assert keys(node, query, options) == found


@pytest.mark.parametrize("query", ["", "the", "-the"])
def test_a_filter_adds_no_matches_to_a_query_without_words(node, query):
    assert keys(node, query) == keys(node, query, "FILTER year 0 5") == ""


def test_an_infinite_bound_can_be_exclusive():
    node = Node()
    node.apply("FT.CREATE idx SCHEMA n NUMERIC", "HSET a n -inf", "HSET b n 0", "HSET c n inf")
    queries = ("@n:[(inf inf]", "@n:[-inf (-inf]", "@n:[(-inf (inf]", "@n:[inf inf]")
    assert [keys(node, query) for query in queries] == ["", "", "b", "c"]


@pytest.mark.parametrize(
    ("tag", "found"), [(r"new\ *", "a"), (r"*\ ark", "c"), (r"*w\ *", "a"), (r"\ new*", "ab"), (r"newark\ ", "b")]
)
def test_a_blank_next_to_the_star_of_a_tag_counts(tag, found):
    node = Node()
    node.apply("FT.CREATE idx SCHEMA g TAG", "HSET a g 'New York'", "HSET b g Newark", "HSET c g 'an ark'")
    assert keys(node, f"@g:{{{tag}}}") == found


def test_replies(node):
    reply = search(node, "(pie)=>[KNN 1 @v $v AS far]", "RETURN 6 far year code AS c absent WITHSORTKEYS SORTBY year")
    fields = {b"far": b"4", b"year": b"1", b"c": b"Ab"}
    assert reply.resp2 == [1, b"a", b"#1", fields]
    assert reply.resp3[b"results"] == [{b"id": b"a", b"sortkey": b"#1", b"extra_attributes": fields, b"values": []}]
    assert reply.resp3[b"total_results"] == 1
    assert search(node, "plum").resp2 == [1, b"d", {b"title": b"plum"}]
    assert search(node, "plum", "RETURN 0").resp2 == [1, b"d"]
    assert search(node, "*", "LIMIT 0 0").resp2 == [4]
    assert search(node, "*=>[KNN 1 @v $v]").resp2[2][b"__v_score"] == b"0"


def test_the_score_is_bm25(node):
    """The documents have 17 words, counting those of ``body`` twice."""
    expected = math.log(1 + 3.5 / 1.5) * 2.2 / (1 + 1.2 * (0.25 + 0.75 * 1 / (17 / 4)))
    assert search(node, "plum", "WITHSCORES NOCONTENT").resp2 == [1, b"d", pytest.approx(expected)]


def test_fields_of_json_documents():
    node = Node()
    node("FT.CREATE idx ON JSON SCHEMA $.a.name AS name TAG $.n[*] AS n NUMERIC")
    node.store("k", {"a": {"name": "é"}, "n": [1, 5], "t": True, "z": None})
    assert search(node, "@n:[4 6]").resp2 == [1, b"k", {b"$": node("JSON.GET k")}]
    assert search(node, "@n:[2 4]").resp2 == [0]
    assert search(node, "*", "RETURN 7 name $.n AS all $.t $.z t").resp2[2] == {
        b"name": "é".encode(),
        b"all": b"[1,5]",
        b"$.t": b"1",
        b"$.z": None,
    }


@pytest.mark.parametrize(
    ("query", "options", "message"),
    [
        ("@title:*", "", "@field:*"),
        ("@tags:{f*t}", "", "Syntax error"),
        ("@year:[1 2 3 km]", "", "Expected a GEO field"),
        ("@year:[WITHIN $v]", "", "Expected a GEOSHAPE field"),
        ("red=>{$phonetic: true}", "", "phonetics"),
        ("*=>[KNN 1 @v $v SPEED 1]", "", "SPEED"),
        *[("*", option, option.split()[0]) for option in ("EXPLAINSCORE", "EXPANDER x", "FORMAT EXPAND")],
        ("*=>[KNN 1 @v $v]", "DIALECT 1", "needs DIALECT 2"),
        ("(red", "", "offset 1"),
        ("red)", "", "offset 3"),
        ("red |", "", "Syntax error"),
        ("@tags:{}", "", "Syntax error"),
        ("@year:[1 nan]", "", "not a number"),
        ("nothing @nope:{x}", "", "Unknown field at offset 8 near nope"),
        ("@year:{1}", "", "Expected a TAG field"),
        ("ismissing(@code)", "", "INDEXMISSING"),
        ('@code:{""}', "", "INDEXEMPTY"),
        ("@title:''", "", "INDEXEMPTY"),
        ("$nope", "", "No such parameter"),
        ("*=>[KNN 0 @v $two]", "", "expected size (8)"),
        ("*=>[KNN 1 @v $nan]", "", "finite"),
        ("*=>[KNN 1000001 @v $v]", "", "0 to 1000000"),
        ("nothing", "SORTBY nope", "nope"),
        pytest.param("(" * 5000 + "a" + ")" * 5000, "", "64 levels", id="parentheses"),
        pytest.param("-" * 5000 + "a", "", "64 levels", id="negations"),
        pytest.param("a " * 5000, "", "4096 terms", id="terms"),
        pytest.param("a" * 200_000, "", "131072 bytes", id="bytes"),
    ],
)
def test_refusals_name_their_cause(node, query, options, message):
    error = search(node, query, options)
    assert isinstance(error, CommandError)
    assert message in str(error)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("LIMIT 0 1000001", "LIMIT exceeds maximum of 1000000"),
        ("LIMIT 1000001 1", "OFFSET exceeds maximum of 1000000"),
        ("LIMIT -1 1", "LIMIT needs two numeric arguments"),
        ("LIMIT 0", "LIMIT requires two arguments"),
        ("LANGUAGE x", "No such language"),
        ("SCORER x", "No such scorer x"),
        ("SLOP x", "Bad arguments for SLOP: Could not convert argument to expected type"),
        ("TIMEOUT -1", "TIMEOUT requires a non negative integer"),
        ("DIALECT 5", "DIALECT requires a non negative integer >=1 and <= 4"),
        ("PARAMS 1 a", "Parameters must be specified in PARAM VALUE pairs"),
        ("PARAMS 4 a 1 a 2", "Duplicate parameter `a`"),
        ("RETURN 2 a", "Bad arguments for RETURN: Expected an argument, but none provided"),
        ("RETURN 2 a AS", "RETURN path AS name - must be accompanied with NAME"),
        ("SORTBY year SORTBY title", "Multiple SORTBY steps are not allowed"),
        ("SORTBY year foo", "Unknown argument `foo` at position 3 for <main>"),
        ("GEOFILTER place 1 100 1 km", "Invalid GeoFilter lat/lon"),
    ],
)
def test_invalid_options_get_the_whole_error_of_redis(node, options, message):
    assert str(node(f"FT.SEARCH idx red {options}")) == message


def test_the_deepest_query_runs_in_a_script(node):
    query = "(x | " * (query_syntax.DEPTH_MAX - 1) + "plum" + ")" * (query_syntax.DEPTH_MAX - 1)
    reply = node("EVAL", "return redis.call('FT.SEARCH', 'idx', ARGV[1])", 0, query)
    assert reply == [1, b"d", [b"title", b"plum"]]


@pytest.mark.extended
def test_work_is_bounded_and_scripts_are_charged_for_it():
    node = Node()
    node("FT.CREATE idx SCHEMA n NUMERIC")
    node.apply(*[("HSET", key, "n", key) for key in range(3000)])
    assert "more than 300000000 steps" in str(search(node, "|".join(["@n>0"] * 4000)))
    script = "for i = 1, 200 do redis.call('FT.SEARCH', 'idx', ARGV[1], 'LIMIT', 0, 0) end return 1"
    assert node("EVAL", script, 0, "@n:[1 1]") == 1
    assert isinstance(node("EVAL", script, 0, "|".join(["@n:[0 inf]"] * 50)), CommandError)
