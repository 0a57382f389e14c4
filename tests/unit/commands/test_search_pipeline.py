"""FT.AGGREGATE, FT.HYBRID, FT.PROFILE and the replies of FT.SEARCH, on one node and across shards."""

from __future__ import annotations

import json
import struct
from random import Random
from types import SimpleNamespace

import pytest

from raftkv.commands.search.aggregate import Aggregation
from raftkv.commands.search.hybrid import Hybrid
from raftkv.commands.search.pipeline.execution import SHARD_ROWS, Run, add_tallies, for_shards, merge
from raftkv.commands.search.query import Search
from raftkv.commands.search.statistics import Tally
from raftkv.errors import CommandError
from raftkv.legacy.version9.search import request as version9_request
from raftkv.legacy.version9.search import results as version9_results
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode
from raftkv.versions import LATEST, V9, V10
from tests.repetition import soak_after
from tests.unit.commands.aggregation_cases import AGGREGATIONS, DOCUMENT, ERRORS, SEARCHES, SETUP, written
from tests.unit.commands.json_nodes import Node, to_argv
from tests.unit.work_budgets import metered

PARSERS = {b"FT.SEARCH": Search, b"FT.AGGREGATE": Aggregation, b"FT.HYBRID": Hybrid}
VECTOR = "v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2"


def decoded(reply, proto=2):
    return ReplyParser().feed(encode(reply, proto))[0]


def text_of(error):
    return f"{error.code} {error.message}"


def across(shards, command):
    """Return the reply that the proxy gives."""
    argv, run = to_argv(command), Run(None, "")
    try:
        request = PARSERS[argv[0]](argv, run.work)
        known, parts = Tally() if request.needs_statistics else None, None
        while parts is None or add_tallies(known, parts):
            parts = [shard(*for_shards(argv, known)) for shard in shards]
        return next((part for part in parts if isinstance(part, CommandError)), None) or merge(request, parts, run)
    except CommandError as error:
        return error


def read(node, line, **abilities):
    """Run a command outside the log, on a node with these abilities."""
    context = node.machine.read_context(0, Random(1))
    context.node = SimpleNamespace(**{"reply_bytes_max": 2**28, "monotonic": lambda: 0.0} | abilities)
    return node.machine.run(context, 0, [to_argv(line)])[0]


@pytest.fixture(scope="module")
def node():
    node = Node()
    assert not any(isinstance(reply, Exception) for reply in node.apply(*SETUP))
    return node


# ------------------------------------------------------------------ replies
def test_replies_are_those_of_redis(node):
    assert {line: written(decoded(node(f"FT.AGGREGATE {line}"))[1:]) for line in AGGREGATIONS} == AGGREGATIONS
    assert {line: written(decoded(node(f"FT.SEARCH {line}"))) for line in SEARCHES} == SEARCHES
    assert {options: text_of(node(f"FT.AGGREGATE h * {options}")) for options in ERRORS} == ERRORS


STATISTICS = (
    "REDUCE SUM 1 @n AS sum REDUCE AVG 1 @n AS avg REDUCE MIN 1 @n AS min REDUCE MAX 1 @n AS max "
    "REDUCE QUANTILE 2 @n 0.5 AS median REDUCE STDDEV 1 @n AS deviation"
)
WITHOUT_NUMBERS = "sum nan avg nan min inf max -inf median nan deviation 0"


def test_a_group_without_numbers(node):
    """As in the source and tests of RediSearch 8.4. Redis Stack 7.4 differs."""
    line = f"FT.AGGREGATE h zed GROUPBY 0 {STATISTICS}"
    assert written(decoded(node(line))) == f"1 [{WITHOUT_NUMBERS}]"
    assert written(decoded(node.apply(line, version=V10)[0])) == "1 [sum 0 avg 0 min 0 max 0 median 0 deviation 0]"


def test_a_shard_without_numbers_does_not_change_those_of_another():
    shards = [Node(), Node()]
    for shard in shards:
        shard.apply("FT.CREATE idx SCHEMA c TAG n NUMERIC", "HSET a c none", "HSET b c some")
    shards[1]("HSET b n 3")
    assert written(decoded(across(shards, f"FT.AGGREGATE idx * GROUPBY 1 @c {STATISTICS}"))) == (
        f"2 [c none {WITHOUT_NUMBERS}] [c some sum 3 avg 3 min 3 max 3 median 3 deviation 0]"
    )


HYBRID = "FT.HYBRID idx SEARCH car VSIM @v 0000 LOAD 1 @t"
REPEATED = [
    ("FT.SEARCH idx car RETURN 1 t RETURN 1 u", "1 a [u old car]", "1 a [t red car u old car]"),
    ("FT.SEARCH idx car RETURN 1 t RETURN 0", "1 a", "1 a [t red car]"),
    ("FT.SEARCH idx car RETURN 0 RETURN 1 t", "1 a [t red car]", None),
    ("FT.SEARCH idx car RETURN 6 t AS x u AS x", "1 a [x red car]", "1 a [x old car]"),
    ("FT.SEARCH idx car NOCONTENT LIMIT 1 1 LIMIT 0 1", "1 a", None),
    ("FT.SEARCH idx car NOCONTENT LIMIT 0 0 LIMIT 0 1", "1", "1 a"),
    (
        "FT.SEARCH idx car HIGHLIGHT FIELDS 1 t TAGS < > HIGHLIGHT FIELDS 1 u TAGS ( ) RETURN 2 t u",
        "1 a [t red <car> u old (car)]",
        "1 a [t red car u old (car)]",
    ),
    (
        "FT.SEARCH idx car RETURN 2 t u HIGHLIGHT FIELDS 1 u TAGS ( ) HIGHLIGHT TAGS < >",
        "1 a [u old (car) t red <car>]",
        "1 a [t red <car> u old <car>]",
    ),
    (
        "FT.SEARCH idx car HIGHLIGHT TAGS < > TAGS ( ) RETURN 1 t",
        "1 a [t red (car)]",
        "Unknown argument `TAGS` at position 5 for <main>",
    ),
    (
        "FT.SEARCH idx car SUMMARIZE FIELDS 1 t LEN 0 SEPARATOR ! SUMMARIZE FIELDS 1 u LEN 0 SEPARATOR ? RETURN 2 t u",
        "1 a [t car! u car?]",
        "1 a [t red car u car?]",
    ),
    *[
        (
            f"{command} idx $w PARAMS 2 w bus PARAMS 2 w car DIALECT 2 LIMIT 0 0",
            "Multiple PARAMS are not allowed. Parameters can be defined only once",
            "1",
        )
        for command in ("FT.SEARCH", "FT.AGGREGATE")
    ],
    ("FT.AGGREGATE idx car LOAD 1 t LIMIT 0 0 LIMIT 0 1", "1", "1 [t red car]"),
    ("FT.AGGREGATE idx car LIMIT 0 0 SORTBY 1 @t MAX 1", "1", "1 [t red car]"),
    *[
        (f"{HYBRID} {option} {option}", f"{option.split()[0]}: Argument specified multiple times", "[t red car]")
        for option in ("LIMIT 0 1", "TIMEOUT 0", "PARAMS 2 w car", "NOSORT", "FORMAT STRING")
    ],
    (f"{HYBRID} LOAD 1 @t FILTER 1 FILTER 1", "[t red car]", None),
]
"""Commands with their reply by the source of RediSearch 8.4, and that of cluster version 10 if it differs."""


@pytest.mark.parametrize(("line", "expected", "in_version_10"), REPEATED)
def test_repeated_options(line, expected, in_version_10):
    def shown(reply):
        if isinstance(reply, CommandError):
            return str(reply)
        return written(decoded(reply[b"results"] if isinstance(reply, dict) else reply))

    node = Node()
    node.apply(f"FT.CREATE idx SCHEMA t TEXT u TEXT {VECTOR}", "HSET a t 'red car' u 'old car' v 0000")
    assert shown(node(line)) == shown(across([node], line)) == expected
    assert shown(node.apply(line, version=V10)[0]) == (in_version_10 or expected)


def test_a_repeated_withcursor_keeps_the_earlier_settings(node):
    opened = []
    line = "FT.AGGREGATE b * WITHCURSOR COUNT 2 WITHCURSOR MAXIDLE 5"
    run = Run(SimpleNamespace(monotonic=lambda: 0.0, open_cursor=lambda *args: opened.append(args[3:])), "user")
    merge(Aggregation(to_argv(line), run.work), [node(*to_argv(line), SHARD_ROWS)], run)
    assert opened == [(2, 5)]


def test_resp3(node):
    assert decoded(node("FT.AGGREGATE h * SORTBY 1 @n MAX 1"), 3) == {
        b"attributes": [],
        b"format": b"STRING",
        b"results": [{b"extra_attributes": {b"n": b"1"}, b"values": []}],
        b"total_results": 4,
        b"warning": [],
    }


@pytest.mark.parametrize(
    ("options", "total"),
    [("LIMIT 0 0", 14), ("FILTER @n>4 LIMIT 0 1", 10), ("APPLY @n%3 AS k GROUPBY 1 @k LIMIT 0 0", 3)],
)
def test_the_total_counts_the_rows_before_the_limit(node, options, total):
    assert decoded(node(f"FT.AGGREGATE b * {options}"))[0] == total


def test_scores_are_those_of_a_search(node):
    _, key, score = node("FT.SEARCH h bye WITHSCORES NOCONTENT").resp2
    assert decoded(node("FT.AGGREGATE h bye LOAD 1 __key ADDSCORES")) == [
        1,
        [b"__score", b"%.12g" % score, b"__key", key],
    ]


def test_an_index_of_version_9_returns_what_it_did():
    node = Node()
    node.apply(*[line.replace(" PAYLOAD_FIELD pl", "") for line in SETUP[:7]], version=V9)
    assert written(decoded(node("FT.SEARCH h * RETURN 2 n m LIMIT 0 1"))) == "4 h:1 [n 1.0 m 1.50]"
    assert written(decoded(node("FT.SEARCH j * RETURN 2 m $.z"))) == "1 j:1 [m 1.23456789012345]"
    assert written(decoded(node("FT.SEARCH j * SORTBY n"))) == f"1 j:1 [$ {DOCUMENT}]"


def test_a_proxy_of_version_9_gets_its_own_protocol(node):
    argv = to_argv("FT.SEARCH b '@n:[3 9]' SORTBY n DESC LIMIT 1 2 RETURN 1 n")
    reply = version9_results.merge([decoded(node(*argv, "_PARTIAL"), 3)], *version9_request.parse_request(argv))
    assert written(decoded(reply)) == "7 b:18 [n 8] b:17 [n 7]"


def test_profile_has_a_clock_only_outside_the_log(node):
    line = "FT.PROFILE b AGGREGATE LIMITED QUERY * FILTER @n>4 GROUPBY 0 REDUCE COUNT 0 AS k"
    results, profile = node(line).resp2
    assert written(decoded(results)) == "1 [k 10]"
    stages = profile["Shards"][0]["Result processors profile"]
    assert [(stage["Type"], stage["Counter"]) for stage in stages] == [
        ("Index", 14),
        ("Loader", 14),
        ("Filter", 10),
        ("Grouper", 1),
    ]
    assert b"ime" not in encode(node(line), 3)
    timed = read(node, line, monotonic=iter(range(100)).__next__).resp3["Profile"]
    assert timed["Shards"][0]["Total profile time"] == 4000


# ------------------------------------------------------------------ FT.HYBRID
@pytest.fixture(scope="module")
def shop():
    node = Node()
    node(f"FT.CREATE shop SCHEMA t TEXT n NUMERIC {VECTOR}")
    for n, (key, text) in enumerate({"a": "hat", "b": "red shoe sale", "c": "shoe", "d": "hat"}.items()):
        node("HSET", key, "t", text, "n", n, "v", struct.pack("<f", n))
    return node


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("KNN 2 K 2 COMBINE RRF 2 CONSTANT 0", "[__key a __score 1] [__key b __score 1] [__key c __score 1]"),
        ("COMBINE RRF 4 WINDOW 1 YIELD_SCORE_AS s", "[__key a s 0.016393442623] [__key c s 0.016393442623]"),
        (
            "RANGE 2 RADIUS 1 YIELD_SCORE_AS w COMBINE LINEAR 4 ALPHA 0 BETA 2 LOAD 2 @n @__score",
            "[w 1 n 0 __score 2] [w 0.5 n 1 __score 1] [n 2 __score 0]",
        ),
        ("KNN 2 K 1 FILTER @n>2 LOAD 1 @n SORTBY 2 @n DESC FILTER @n!=2", "[n 3] [n 1]"),
        ("LOAD 1 @t GROUPBY 1 @t REDUCE COUNT 0 AS k LIMIT 0 1", "[t hat k 2]"),
    ],
)
def test_hybrid(shop, options, expected):
    reply = shop(*to_argv(f"FT.HYBRID shop SEARCH shoe VSIM @v $v {options} PARAMS 2 v"), bytes(4))
    assert written(decoded(reply[b"results"])) == expected


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("VSIM @t 0000", "Expected a VECTOR field"),
        ("VSIM @v $other", "No such parameter"),
        ("VSIM @v 0000 KNN 2 K 0", "Invalid K value"),
        ("VSIM @v 0000 RANGE 2 EPSILON 1", "Missing required argument RADIUS"),
        ("VSIM @v 0000 COMBINE LINEAR 2 ALPHA 1", "Missing required argument BETA"),
        ("YIELD_SCORE_AS s VSIM @v 0000 YIELD_SCORE_AS s", "name already exists"),
        ("VSIM @v 0000 WITHCURSOR", "on one node only"),
    ],
)
def test_hybrid_errors(shop, line, message):
    assert message in text_of(shop(f"FT.HYBRID shop SEARCH shoe {line}"))


# ------------------------------------------------------------------ shards
STEPS = [
    "LOAD 2 @t @__key",
    "LOAD *",
    "APPLY 'case(exists(@n), @n % 3, NULL)' AS k",
    "APPLY 'split(@c)' AS c",
    "APPLY 7 AS t",
    "FILTER 'exists(@n) && @n > -3'",
    "SORTBY 2 @n DESC",
    "SORTBY 3 @t @n ASC MAX 25",
    "LIMIT 2 7",
    "LIMIT 0 0",
    "GROUPBY 1 @c REDUCE SUM 1 @n AS n REDUCE FIRST_VALUE 1 @t AS t REDUCE AVG 1 @n REDUCE TOLIST 1 @t",
    "GROUPBY 2 @t @c REDUCE QUANTILE 2 @n 0.3 AS n REDUCE MIN 1 @n REDUCE COUNT 0 REDUCE RANDOM_SAMPLE 2 @n 2",
    "GROUPBY 0 REDUCE STDDEV 1 @n AS n REDUCE FIRST_VALUE 4 @c BY @t DESC AS c REDUCE COUNT_DISTINCT 1 @n AS t",
]
QUERIES = ["*", "red", "'@n:[0 5]'", "'red=>[KNN 9 @v $v AS d]'", "'@v:[VECTOR_RANGE 9 $v]=>{$YIELD_DISTANCE_AS:d}'"]


def random_command(rng):
    steps = " ".join(rng.choices(STEPS, k=rng.randint(0, 4)))
    search = rng.choice(["", "SORTBY n DESC WITHSORTKEYS", "SORTBY t RETURN 1 c", "WITHSCORES LIMIT 3 20"])
    method = rng.choice(["", "KNN 2 K 5 YIELD_SCORE_AS w", "RANGE 2 RADIUS 4 FILTER @n>0"])
    fusion = rng.choice(["RRF 2 WINDOW 8", "LINEAR 4 ALPHA 0.5 BETA 1"])
    line = rng.choice(
        [
            *[f"FT.AGGREGATE idx {rng.choice(QUERIES)} {steps} DIALECT 2"] * 3,
            f"FT.SEARCH idx {rng.choice(QUERIES)} {search} DIALECT 2",
            f"FT.HYBRID idx SEARCH red VSIM @v $v {method} COMBINE {fusion} {steps}",
        ]
    )
    return [*to_argv(line), b"PARAMS", b"2", b"v", bytes(4)]


@pytest.mark.extended
@pytest.mark.parametrize("seed", soak_after(1, range(30)))
def test_shards_agree_with_one_node(seed):
    rng, (whole, *shards) = Random(seed), [Node() for _ in range(4)]
    for node in (whole, *shards):
        node(f"FT.CREATE idx SCHEMA t TEXT c TAG n NUMERIC {VECTOR}")
    for number in range(40):
        fields = ["t", " ".join(rng.choices(["red", "blue"], k=2)), "c", ",".join(rng.sample("xyz", rng.randint(1, 2)))]
        fields += [
            "v",
            struct.pack("<f", rng.randint(-5, 5)),
            *(["n", rng.randint(-50, 50) / 10] if number % 7 else []),
        ]
        for node in (whole, rng.choice(shards)):
            node("HSET", f"k{number}", *fields)
    answered = 0
    for _ in range(200):
        argv = random_command(rng)
        expected = whole(*argv)
        assert encode(across(shards, argv), 3) == encode(expected, 3), argv
        answered += not isinstance(expected, CommandError)
    assert answered > 130


WORDS = [
    "run",
    "runs",
    "running",
    "red",
    "redo",
    "read",
    "blue",
    "blues",
    "cat",
    "cats",
    "dog",
    "hound",
    "rare",
    "zebra",
]
SCORERS = ["BM25STD", "BM25STD", "BM25STD.NORM", "BM25STD.TANH", "BM25", "TFIDF", "TFIDF.DOCNORM", "DISMAX", "DOCSCORE"]


def random_clause(rng, depth):
    word, scope = rng.choice([*WORDS, "absent"]), rng.choice(["", "", "@t:", "@u:"])
    if not depth or rng.random() < 0.25:
        texts = [word, word, word, f"{word[:2]}*", f"*{word[-2:]}", f"%{word}%", f'"{word} {rng.choice(WORDS)}"']
        return rng.choice([*(scope + text for text in texts), f"@c:{{{word}|re*}}", f"@n:[{rng.randint(0, 20)} 20]"])
    one, two, three = (f"({random_clause(rng, depth - 1)})" for _ in range(3))
    joined = [f"{one} {two} {three}", f"{one} {two}", f"{one}|{two}", f"{one}|{two}|{three}", f"{one} ~{two}"]
    return rng.choice([*joined, f"{one} -{two}", f"{one}=>{{$weight:0.3}}"])


@pytest.mark.parametrize("version", [V9, LATEST])
@pytest.mark.parametrize("seed", soak_after(1, range(30)))
def test_shards_score_as_one_node(seed, version):
    rng, (whole, *shards) = Random(seed), [Node() for _ in range(4)]
    for node in (whole, *shards):
        node.apply(f"FT.CREATE idx SCHEMA t TEXT WEIGHT 2 u TEXT c TAG n NUMERIC {VECTOR}", version=version)
        node("FT.SYNUPDATE idx pets dog hound")
    for number in range(20):
        t, u, c = (" ".join(rng.choices(WORDS, range(len(WORDS), 0, -1), k=rng.randint(1, k))) for k in (3, 12, 1))
        for node in (whole, rng.choices(shards, [6, 3, 1])[0]):
            node("HSET", f"k{number}", "t", t, "u", u, "c", c, "n", number, "v", struct.pack("<f", number % 7))
    found = 0
    for _ in range(60):
        query = random_clause(rng, 2) if rng.random() < 0.95 else "*"
        query = f"({query})=>[KNN 3 @v $v]" if rng.random() < 0.15 else query
        options = f"{rng.choice(['', 'SLOP 3', 'SUMMARIZE FRAGS 1 LEN 2 HIGHLIGHT'])} SCORER {rng.choice(SCORERS)}"
        argv = ["FT.SEARCH", "idx", query, *f"WITHSCORES {options} DIALECT 2 PARAMS 2 v".split(), bytes(4)]
        expected = decoded(whole(*argv), 3)
        assert decoded(across(shards, argv), 3) == expected, argv
        found += bool(expected[b"results"])
    assert found > 20


@pytest.mark.parametrize(
    ("line", "rounds"),
    [
        ("FT.SEARCH idx red", 2),
        ("FT.SEARCH idx red SCORER TFIDF", 3),
        ("FT.SEARCH idx red SCORER DOCSCORE", 1),
        ("FT.SEARCH idx red SORTBY n", 1),
        ("FT.SEARCH idx red LIMIT 0 0", 1),
        ("FT.SEARCH idx '@n:[0 5] -blue' WITHSCORES", 1),
        ("FT.SEARCH idx 'red=>[KNN 1 @v $v]' PARAMS 2 v 0000 DIALECT 2", 1),
        ("FT.AGGREGATE idx red", 1),
        ("FT.AGGREGATE idx red ADDSCORES", 2),
    ],
)
def test_only_scores_cost_another_round(line, rounds):
    node, replies = Node(), []
    node.apply(f"FT.CREATE idx SCHEMA t TEXT n NUMERIC {VECTOR}", "HSET a t red n 1 v 0000")
    assert decoded(across([lambda *argv: replies.append(node(*argv)) or replies[-1]], line))[0] == 1
    assert len(replies) == rounds


def test_a_shard_sends_only_summaries_and_leading_rows(node):
    def size(options):
        return len(node(*to_argv(f"FT.AGGREGATE b * LOAD 1 n {options}"), SHARD_ROWS))

    assert max(size("GROUPBY 0 REDUCE SUM 1 @n"), size("SORTBY 1 @n MAX 1")) < size("") / 2


@pytest.mark.parametrize("seed", soak_after(1, range(30)))
def test_damaged_commands_get_a_reply(shop, seed):
    rng = Random(seed)
    for _ in range(500):
        argv = [word.replace(b"idx", b"shop").replace(b"@c", b"@t") for word in random_command(rng)]
        at = rng.randrange(2, len(argv))
        argv[at : at + rng.randint(0, 2)] = rng.choices([*argv, b"", b"-1", b"nan", b"1e999"], k=rng.randint(0, 2))
        assert encode(shop(*argv), 3)
        assert shop.machine.runner.failed is None, argv


# ------------------------------------------------------------------ limits
@pytest.mark.parametrize(
    "options",
    [
        "APPLY \"'xxxxxxxx'\" AS a " + "APPLY \"format('%s%s', @a, @a)\" AS a " * 40,
        f"APPLY \"split('{'x,' * 1000}')\" AS a GROUPBY 3 @a @a @a",
    ],
    ids=["doubling", "product"],
)
def test_growing_values_exhaust_the_budget(node, options):
    assert "more than 300000000 steps" in node(f"FT.AGGREGATE h bye {options}").message


def test_the_reply_limit_of_the_node_bounds_large_documents():
    node, line = Node(), "FT.SEARCH idx * RETURN 1 $.history LIMIT 0 10000"
    node("FT.CREATE idx ON JSON SCHEMA $.n AS n NUMERIC")
    history = ["word " * 20_000, {"é\n": [1e-7, 1e16, 0.5, None]}]
    for number in range(10):
        node.store(f"k{number}", {"history": history})
    with metered() as outside:
        reply = read(node, line).resp2
    with metered() as inside:
        node(line)
    assert [json.loads(fields[b"$.history"]) for fields in reply[2::2]] == [history] * 10
    assert sum(work.spent for work in outside) < 1000
    assert sum(work.spent for work in inside) > 7000
    assert "client_output_buffer_limit" in read(node, line, reply_bytes_max=900_000).message
    copies = " ".join(f"$.history AS c{number}" for number in range(300))
    assert "steps" in read(node, f"FT.SEARCH idx * RETURN 900 {copies}").message


def test_a_timeout_warns_only_outside_the_log_and_leaves_the_result_whole():
    node, line = Node(), "FT.AGGREGATE idx * TIMEOUT 1 GROUPBY 0 REDUCE COUNT 0 AS k"
    node.apply("FT.CREATE idx SCHEMA n NUMERIC", *[f"HSET k{number} n 1" for number in range(2500)])
    logged, late = node(line).resp3, read(node, line, monotonic=iter(range(100)).__next__).resp3
    assert (logged[b"warning"], late[b"warning"]) == ([], [b"Timeout limit was reached"])
    assert late[b"results"] == logged[b"results"] == [{b"extra_attributes": {b"k": b"2500"}, b"values": []}]
    small = read(node, "FT.AGGREGATE idx * TIMEOUT 1 LIMIT 0 1", monotonic=iter(range(100)).__next__)
    assert small.resp3[b"warning"] == []


def test_an_empty_page_has_no_offset(node):
    """Redis refuses it from 8.4 on."""
    assert "must be 0 when" in node("FT.AGGREGATE h * LIMIT 5 0").message


def test_a_cursor_is_refused_in_the_log(node):
    assert "on one node only" in node("FT.AGGREGATE h * WITHCURSOR").message
