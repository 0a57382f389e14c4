"""The commands that define and describe search indexes, and how their definitions are stored."""

from __future__ import annotations

from itertools import chain
from random import Random

import pytest

from raftkv.commands.search.aliases import ALIASES_MAX, SYNONYMS_MAX
from raftkv.commands.search.info import merge_info, merge_tag_values
from raftkv.indexes.definitions import definitions_of
from raftkv.machine.batch import TXN
from raftkv.protocol.encoder import encode
from raftkv.store.index_builds import unfinished
from raftkv.store.rdb.rebuild import index_commands
from raftkv.versions import V9, V10
from tests.repetition import soak_after
from tests.unit.commands.index_definitions import ERRORS, FULL, SETUP
from tests.unit.commands.json_nodes import Node
from tests.unit.server.test_background_jobs import COUNT, HASHES, LIMIT, Pair, code

VECTOR = "v VECTOR {} TYPE {} DIM 2 DISTANCE_METRIC L2"
CHANGES = ("FT.ALTER idx SCHEMA ADD place GEO", "FT.ALIASADD third idx", "FT.SYNUPDATE idx young boy child")


def node_with(*lines, **entry):
    node = Node()
    assert not [reply for reply in node.apply(*lines, **entry) if isinstance(reply, Exception)]
    return node


def found(node, query, index="idx"):
    return sorted(node("FT.SEARCH", index, query, "NOCONTENT").resp2[1:])


def info_of(node, index="idx"):
    """Return FT.INFO as a client of RESP3 gets it."""
    info = node("FT.INFO", index)
    return {**info, b"attributes": [attribute.resp3 for attribute in info[b"attributes"]]}


@pytest.mark.parametrize(
    ("line", "error"),
    [
        *ERRORS.items(),
        ("FT.INFO x", "x: no such index"),
        ("FT.DROPINDEX x", "x: no such index"),
        ("FT.INFO 'MOVED 1'", "ERR MOVED 1: no such index"),
        ("FT.ALIASADD idx idx", "Alias conflicts with an existing index name"),
    ],
)
def test_errors_have_the_texts_of_redis_and_change_nothing(line, error):
    node = node_with(*SETUP)
    before = definitions_of(node.machine.keyspace[0].collections)
    assert encode(node(line), 2) == f"-{error}\r\n".encode()
    assert definitions_of(node.machine.keyspace[0].collections) == before


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("FT.CREATE x TEMPORARY 5 SCHEMA a TAG", "TEMPORARY"),
        ("FT.CREATE x LANGUAGE Chinese SCHEMA a TEXT", "chinese"),
        ("FT.CREATE x SCHEMA a TEXT PHONETIC dm:en", "PHONETIC"),
        ("FT.CREATE x SCHEMA a TEXT WEIGHT inf", "acceptable bounds"),
        ("FT.CREATE x ON JSON SCHEMA $..a..b TAG", "'$..a..b' is not supported"),
        ("FT.CREATE x ON JSON SCHEMA $[*,*] TAG", "'$[*,*]' is not supported"),
        ("FT.CREATE x ON JSON SCORE_FIELD $[?(@.a)] SCHEMA $.a TAG", "'$[?(@.a)]' is not supported"),
        ("FT.CREATE x SCHEMA " + VECTOR.format("SVS-VAMANA 6", "INT8"), "`TYPE`"),
        ("FT.CREATE x SCHEMA a VECTOR FLAT 2 DIM 32769", "at most 32768"),
        ("FT.DROP idx DD", "KEEPDOCS"),
        pytest.param("FT.ALTER idx SCHEMA ADD " + " ".join(f"f{n} TAG" for n in range(254)), "256 fields", id="fields"),
        pytest.param(f"FT.ALTER idx SCHEMA ADD {'f' * 65_520} TAG", "65536 bytes", id="definition"),
        pytest.param(f"FT.ALIASADD {'a' * 257} idx", "256 bytes", id="alias"),
        pytest.param(f"FT.SYNUPDATE idx group {'a' * 129}", "128 bytes", id="synonym"),
    ],
)
def test_what_is_unsupported_or_too_large_is_refused_by_name(line, cause):
    assert cause in str(node_with(*SETUP)(*line.split()))


def test_aliases_and_synonyms_are_limited_and_synonyms_count_as_memory():
    node = node_with(SETUP[0], *(f"FT.ALIASADD a{number} idx" for number in range(ALIASES_MAX)))
    assert "at most 64 aliases" in str(node("FT.ALIASADD more idx"))
    assert node("FT.ALIASUPDATE a0 idx") == node("FT.SYNUPDATE", "idx", "one", *range(SYNONYMS_MAX)) == "OK"
    assert "at most 16384 synonyms" in str(node("FT.SYNUPDATE idx two 1"))
    assert node.machine.keyspace[0].collections.memory > 100 * SYNONYMS_MAX


@pytest.mark.parametrize(
    "line",
    [
        "FT.CREATE x PREFIX 1 a: SKIPINITIALSCAN SCHEMA t TEXT",
        "FT.ALTER idx SKIPINITIALSCAN SCHEMA ADD g TAG",
        "FT.SYNUPDATE idx group SKIPINITIALSCAN boy",
    ],
)
def test_skipping_the_scan_is_accepted_only_if_there_is_nothing_to_skip(line):
    node = node_with("FT.CREATE idx PREFIX 1 a: SCHEMA t TEXT", "HSET a:1 t boy", "HSET b:1 t boy")
    assert "SKIPINITIALSCAN is not supported" in str(node(line))
    assert node.apply("DEL a:1", line) == [1, "OK"]


def test_json_paths_may_descend_and_slice():
    node = node_with(
        "FT.CREATE idx ON JSON SCHEMA $..name AS name TAG $.n[1:3] AS n NUMERIC",
        """JSON.SET d $ '{"name":"a","child":{"name":"b"},"n":[0,1,2,3]}'""",
    )
    assert node("FT.TAGVALS idx name") == [b"a", b"b"]
    assert [len(found(node, f"@n:[{n} {n}]")) for n in range(4)] == [0, 1, 1, 0]


def test_alter_indexes_the_existing_documents_in_the_background():
    node = node_with(*SETUP, "HSET a t word SORTABLE x", "FT.SYNUPDATE idx group word term")
    assert node("FT.ALTER other SCHEMA ADD SORTABLE TAG") == "OK"
    assert unfinished(node.machine.keyspace[0])
    assert found(node, "term @SORTABLE:{x}", "other") == found(node.restarted(), "@SORTABLE:{x}") == [b"a"]


def test_the_build_after_alter_pauses_at_maxmemory():
    pair = Pair(maxmemory=LIMIT)
    assert code(pair.run(*HASHES, "FT.CREATE i SCHEMA id NUMERIC", "FT.INFO i")) is None
    alter = "FT.ALTER i SCHEMA ADD " + " ".join(f"t AS t{number} TEXT" for number in range(4))
    assert code(pair.run(alter, COUNT)) == "OOM"
    assert pair.leader.budget.used < 1.5 * LIMIT


def test_an_alias_names_one_index_until_that_is_dropped():
    node = node_with(*SETUP, "FT.CREATE new PREFIX 1 b SCHEMA t TEXT", "HSET a t word", "HSET b t word")
    assert found(node, "word", "other") == [b"a", b"b"]
    assert node.apply("FT.ALIASUPDATE other new", "FT.ALIASADD third idx", "FT.ALIASDEL third") == ["OK"] * 3
    assert not unfinished(node.machine.keyspace[0])
    assert (found(node, "word", "other"), info_of(node, "other")[b"index_name"]) == ([b"b"], b"new")
    assert node.apply("FT.DROPINDEX other DD", "FT._LIST", "KEYS *") == ["OK", [b"idx"], [b"a"]]
    assert [str(node("FT.ALIASDEL", alias)) for alias in ("other", "third")] == ["Alias does not exist"] * 2


def test_synonyms_apply_to_existing_documents_without_a_rebuild():
    node = node_with(*SETUP, "HSET a t boy", "HSET b t baby", "FT.SYNUPDATE idx one Boy child boy")
    assert node("FT.SYNUPDATE other two child baby") == "OK"
    assert not unfinished(node.machine.keyspace[0])
    assert node("FT.SYNDUMP idx") == {b"baby": [b"two"], b"boy": [b"one"], b"child": [b"one", b"two"]}
    assert [found(node, word) for word in ("child", "boy")] == [[b"a", b"b"], [b"a"]]


def test_drop_deletes_the_documents_unless_told_to_keep_them():
    node = node_with(SETUP[0], "HSET a t word", "SET b 1")
    assert node.apply("FT.DROP idx KEEPDOCS", "DBSIZE", SETUP[0], "FT.DROP idx ''", "KEYS *")[1::3] == [2, [b"b"]]


@pytest.mark.parametrize("change", CHANGES)
def test_each_change_is_in_digests_and_snapshots_and_keeps_the_format(change):
    node, unchanged = (node_with(SETUP[0], "HSET a t running", version=V9) for _ in range(2))
    assert (node(change), unchanged("FT._LIST")) == ("OK", [b"idx"])
    restarted = node.restarted()
    assert unchanged.machine.digest() != node.machine.digest() == restarted.machine.digest()
    assert [item.restarted().machine.keyspace.snapshot_version for item in (unchanged, node)] == [5, 7]
    assert restarted.apply("BRANCH.CREATE one", "SWAPDB 0 1", "SWAPDB 0 1")[0] == 15
    keyspace = restarted.restarted().machine.keyspace
    expected = definitions_of(node.machine.keyspace[0].collections)
    assert definitions_of(keyspace[0].collections) == definitions_of(keyspace[15].collections) == expected
    assert (info_of(restarted)[b"index_format"], found(restarted, "run")) == (1, [])


def test_an_export_recreates_the_whole_definition():
    database = node_with(*SETUP, *CHANGES, FULL).machine.keyspace[0]
    copy = node_with(*index_commands(database)).machine.keyspace[0]
    assert definitions_of(copy.collections) == definitions_of(database.collections)


def test_entries_of_version_9_keep_their_errors_and_replies():
    node = node_with(SETUP[0], version=V9)
    lines = (SETUP[0], "FT.INFO x", "FT.CREATE x SCHEMA a GEO", "FT.CREATE x SCHEMA " + VECTOR.format("FLAT 6", "INT8"))
    assert [*map(str, node.apply(*lines, version=V9))] == [
        "ERR Index already exists",
        "ERR x: no such index",
        "ERR type GEO of field 'a' is not supported; use one of TAG, TEXT, NUMERIC, VECTOR",
        "ERR vector type INT8 is not supported; use one of FLOAT32, FLOAT64",
    ]
    (info,) = node.apply("FT.INFO idx", version=V9)
    assert b" ".join(info) == (
        b"index_name index_options index_definition attributes num_docs num_terms total_index_memory_sz_mb "
        b"hash_indexing_failures indexing percent_indexed Index Errors"
    )


def test_info_describes_the_definition_as_redis_does():
    tuned = VECTOR.format("SVS-VAMANA 10 COMPRESSION lvq8 GRAPH_MAX_DEGREE 40", "FLOAT32").replace("v", "v AS w", 1)
    info = node_with(FULL, f"FT.ALTER full SCHEMA ADD {tuned}")("FT.INFO full")
    assert info[b"index_options"] == [b"NOFREQS", b"NOOFFSETS", b"NOHL", b"MAXTEXTFIELDS"]
    assert [*info[b"index_definition"].values()] == [
        b"HASH",
        [b"a:"],
        b"1==1",
        b"german",
        b"l",
        0.5,
        b"s",
        b"p",
        b"false",
    ]
    shown = [
        " ".join(w.decode() if type(w) is bytes else str(w) for w in item.resp2[5:]) for item in info[b"attributes"]
    ]
    assert shown == [
        "TEXT WEIGHT 1.0 SORTABLE UNF NOSTEM WITHSUFFIXTRIE INDEXEMPTY INDEXMISSING",
        "TAG SEPARATOR , CASESENSITIVE SORTABLE UNF",
        "NUMERIC SORTABLE UNF NOINDEX",
        "GEO",
        "GEOSHAPE coord_system FLAT",
        "VECTOR algorithm HNSW data_type FLOAT16 dim 2 distance_metric L2 M 8 ef_construction 200 ef_runtime 10",
        (
            "VECTOR algorithm SVS-VAMANA data_type FLOAT32 dim 2 distance_metric L2 graph_max_degree 40 "
            "construction_window_size 200 compression LVQ8 training_threshold 10240"
        ),
    ]
    assert [[*info].index(name) for name in (b"num_docs", b"percent_indexed", b"gc_stats")] == [4, 26, 29]


def test_info_in_the_log_does_not_depend_on_the_order_of_indexing():
    node = node_with(SETUP[0], "HSET z n bad", "HSET y n bad", "HSET a t 'one two' g x,y", "HSET b t gone", "DEL b")
    ours, theirs = (item.apply("FT.INFO idx", kind=TXN)[0] for item in (node, node.restarted()))
    assert encode(ours, 2) == encode(theirs, 2)
    assert [ours[name] for name in (b"num_docs", b"num_terms", b"num_records", b"hash_indexing_failures")] == [
        1,
        2,
        4,
        2,
    ]
    errors = [field[b"Index Errors"] for field in ours[b"field statistics"]]
    assert [(item[b"indexing failures"], item[b"last indexing error key"]) for item in errors[1:]] == [
        (0, b"N/A"),
        (2, b"y"),
    ]


def test_the_replies_of_shards_merge_to_that_of_one_node():
    parts = [("HSET a t one g x", "HSET z n bad"), ("HSET b t two g y", "HSET c t two", "HSET y n bad")]
    whole, shards = node_with(SETUP[0], *parts[0], *parts[1]), [node_with(SETUP[0], *lines) for lines in parts]
    assert encode(merge_info([], [*map(info_of, shards)]), 2) == encode(whole("FT.INFO idx"), 2)
    assert merge_tag_values([], [node("FT.TAGVALS idx g") for node in (whole, *shards)]) == [b"x", b"y"]
    (old,) = shards[0].apply("FT.INFO idx", version=V9)
    assert merge_info([], [info_of(shards[1]), {**old, b"attributes": []}])[b"num_docs"] == 3


@pytest.mark.parametrize("seed", soak_after(2, range(40)))
def test_a_mutated_definition_is_refused_or_indexes_documents_and_survives_a_restart(seed):
    rng = Random(seed)
    on_json = (
        f"FT.CREATE full ON JSON SCHEMA $..t AS t TEXT $.n[0:2] NUMERIC $.v[*] AS {VECTOR.format('FLAT 6', 'INT8')}"
    )
    lines = (FULL, on_json, "FT.ALTER idx SCHEMA ADD " + FULL.partition(" SCHEMA t ")[2].replace("TEXT", "u TEXT", 1))
    valid = [line.replace(" g ", " h ").replace(" n ", " m ").encode().split() for line in lines]
    words = [*chain(*valid), b"", b"-1", b"0", b"inf", b"9" * 30, b"\xff\r\n", b"$[", b"SVS-VAMANA", b"COMPRESSION"]
    accepted = 0
    for _ in range(60):
        node, argv = node_with(SETUP[0], version=rng.choice([V9, V10])), [*rng.choice(valid)]
        at = rng.randrange(2, len(argv))
        argv[at : at + rng.randrange(3)] = rng.choices(words, k=rng.randrange(3))
        if node(*argv) == "OK":
            accepted += 1
            node.apply("HSET a:1 u word m 1 place 1,2 v abcd", """JSON.SET a:2 $ '{"t":"x","n":[1],"v":[[1,2]]}'""")
            ours, theirs = (item("FT.INFO", argv[1]) for item in (node, node.restarted()))
            assert encode(ours, 3) == encode(theirs, 3)
    assert accepted


def test_the_deprecated_document_commands():
    node = node_with(
        "FT.CREATE idx PREFIX 1 a SCHEMA n NUMERIC", "HSET a1 n 1 u y", "HSET a2 n x", "HSET b n 1", "SET a3 s"
    )
    assert node("FT.GET", "idx", "a1") == [b"n", b"1", b"u", b"y"]
    assert node("FT.MGET", "idx", "a2", "a3", "b", "a1") == [None, None, None, [b"n", b"1", b"u", b"y"]]
    assert [node("FT.DEL", "idx", key) for key in ("a1", "b", "a1")] == [1, 1, 0]
    assert found(node, "*") == []


def test_definitions_that_only_redis_refuses_stay_accepted():
    node = node_with(
        "FT.CREATE idx SCHEMA a TAG NOINDEX INDEXMISSING v VECTOR HNSW 8 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2 M 0"
    )
    assert node.apply("HSET k v abcd") == [1]
    assert found(node, "*") == [b"k"]
