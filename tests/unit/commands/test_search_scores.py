"""Stems, scores and the other results in which an index of format 2 follows Redis, and one of format 1 does not."""

from __future__ import annotations

import math
from fnmatch import fnmatchcase
from random import Random

import pytest

from raftkv.commands.search import scoring
from raftkv.versions import LATEST, V9
from tests.unit.commands.json_nodes import Node


def node_with(*commands, version=LATEST):
    node = Node()
    assert not any(isinstance(reply, Exception) for reply in node.apply(*commands, version=version))
    return node


def found(node, query, options=""):
    return b" ".join(node("FT.SEARCH", "idx", query, "NOCONTENT", *options.split()).resp2[1:]).decode()


def scores(node, query, options=""):
    reply = node("FT.SEARCH", "idx", query, "NOCONTENT", "WITHSCORES", "DIALECT", 2, *options.split()).resp2
    return {key.decode(): float(score) for key, score in zip(reply[1::2], reply[2::2], strict=True)}


@pytest.fixture(scope="module")
def pets():
    return node_with(
        "FT.CREATE idx SCORE_FIELD s SCHEMA t TEXT u TEXT WEIGHT 2.5 g TAG n NUMERIC",
        "HSET a t 'running runs run fast the dog' u 'dog cat' g aa,bb n 1",
        "HSET b t 'cat ran running' g aa n 2 s 0.3",
        "HSET c t bird g cc n 3",
    )


@pytest.mark.parametrize(
    ("query", "scorer", "expected"),
    [
        ("running", "BM25STD", {"a": 1.6591387374348425, "b": 0.307834460587395}),
        ("@t:dog", "BM25STD", {"a": 1.335795957848044}),
        ("*", "BM25STD", {"c": 1.26548673173201, "a": 0.772972969803347, "b": 0.3274809295852856}),
        ("@g:{aa|bb}", "BM25STD", {"a": 1.121454567132314, "b": 0.1539172302936975}),
        ("cat ~fast", "BM25STD", {"a": 1.2958386248002203, "b": 0.1539172302936975}),
        ("ru*", "BM25STD", {"a": 0.7581544544976917, "b": 0.1539172302936975}),
        ("running", "TFIDF", {"a": 1.6666666666666667, "b": 0.6000000238418579}),
        ("cat ~fast", "TFIDF", {"a": 0.4444444444444444, "b": 0.30000001192092896}),
        ("cat=>{$weight:3}", "TFIDF", {"a": 2.0, "b": 0.9000000357627869}),
        ("@n:[1 2]", "TFIDF", {"a": 0.3333333333333333, "b": 0.30000001192092896}),
        ("cat -fast", "TFIDF.DOCNORM", {"b": 0.10000000397364299}),
        ("run dog", "BM25", {"a": 0.9142738763101376}),
        ("(fast|cat)=>{$weight:3}", "DISMAX", {"a": 6.0, "b": 3.0}),
        ("cat", "DOCSCORE", {"a": 1.0, "b": 0.30000001192092896}),
    ],
)
def test_scores_are_those_of_redis_stack(pets, monkeypatch, query, scorer, expected):
    monkeypatch.setattr(scoring, "B", 0.5)  # as in 7.4
    assert scores(pets, query, f"SCORER {scorer}") == pytest.approx(expected, rel=1e-14)


def test_the_default_scorer_and_its_normalized_forms(pets):
    rarity, mean_length = math.log(1 + 2.5 / 1.5), 13 / 3
    assert scores(pets, "bird")["c"] == pytest.approx(rarity * 2.2 / (1 + 1.2 * (0.25 + 0.75 / mean_length)), rel=1e-6)
    plain = scores(pets, "running")
    assert scores(pets, "running", "SCORER BM25STD.NORM") == {"a": 1, "b": plain["b"] / plain["a"]}
    expected = {key: math.tanh(score / 4) for key, score in plain.items()}
    assert scores(pets, "running", "SCORER BM25STD.TANH") == pytest.approx(expected, rel=1e-14)


def test_overflowing_weights_give_no_nan(pets):
    query = "((cat=>{$weight:1e308})=>{$weight:1e308} | bird)=>{$weight:0}"
    assert scores(pets, query) == {"a": 0, "b": 0, "c": 0}


def test_a_vector_does_not_count_as_a_word_in_tfidf():
    """It does in Redis Stack 7.4, but not in Redis 8.4."""
    vector = "VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2"
    node = node_with(f"FT.CREATE idx SCHEMA t TEXT v {vector}", "HSET a t aa v aaaa", "HSET b t aa")
    assert scores(node, "aa", "SCORER TFIDF") == {"a": 1, "b": 1}


def test_hamming_compares_payloads():
    node = node_with(
        "FT.CREATE idx PAYLOAD_FIELD p SCHEMA g TAG", "HSET a g x p ab", "HSET b g x p aa", "HSET c g x p a"
    )
    assert scores(node, "*", "SCORER HAMMING PAYLOAD aa") == {"a": 1 / 3, "b": 1, "c": 0}


def test_tags_order_an_index_without_text():
    node = node_with("FT.CREATE idx SCHEMA g TAG", "HSET a g plain", "HSET b g plain,sale")
    assert found(node, "@g:{plain} ~@g:{sale}", "DIALECT 2") == "b a"


def test_tags_do_not_score_in_a_hybrid_search():
    node = node_with("FT.CREATE idx SCHEMA g TAG v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2")
    node.apply("HSET a g x v aaaa", "HSET b g x,y v aaab")
    reply = node("FT.HYBRID idx SEARCH @g:{x|y} VSIM @v $v COMBINE LINEAR 4 ALPHA 1 BETA 0 PARAMS 2 v aaaa")
    assert [float(row[b"__score"]) for row in getattr(reply, "resp3", reply)[b"results"]] == [0, 0]


def test_words_match_by_stem_and_synonym():
    node = node_with(
        "FT.CREATE idx SCHEMA t TEXT plain TEXT NOSTEM",
        *("HSET a t invoices", "HSET b t invoiced", "HSET c plain invoices", "HSET d t bill", "HSET e t ads"),
        "FT.SYNUPDATE idx money bill invoiced",
    )
    assert found(node, "invoice") == "a b"
    assert found(node, "invoice", "VERBATIM") == found(node, '"invoice"') == found(node, "@plain:invoice") == ""
    assert found(node, "bill") == "d b"
    assert found(node, "ad") == ""  # a word of three bytes is not stemmed
    node.apply("DEL a", "HSET b t other")
    assert found(node, "invoice") == ""


def test_a_field_chooses_the_language_of_a_document():
    node = node_with("FT.CREATE idx LANGUAGE_FIELD l SCHEMA t TEXT", "HSET a t kinder l German", "HSET b t kinder l x")
    assert (found(node, "kindern", "LANGUAGE german"), found(node, "kindern")) == ("a", "")
    node.apply("HDEL a l", "HSET b l german")
    assert found(node, "kindern", "LANGUAGE german") == "b"


def test_special_fields_of_json_documents_are_paths():
    node = node_with("FT.CREATE idx ON JSON LANGUAGE_FIELD $.l SCORE_FIELD $.s SCHEMA $.t AS t TEXT")
    node.store("a", {"t": "kinder", "l": "german", "s": 0.5})
    node.store("b", {"t": "kind", "l": [], "s": {}})
    assert scores(node, "kind", "SCORER DOCSCORE") == {"a": 0.5, "b": 1}


def test_documents_enter_and_leave_through_the_filter():
    node = node_with("FT.CREATE idx FILTER @n>1 SCHEMA n NUMERIC", "HSET a n 1", "HSET b n 2")
    assert found(node, "*") == "b"
    node.apply("HINCRBY a n 1", "HINCRBY b n -1")
    assert found(node, "*") == "a"


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        *(("%hello%", "a"), ("%kidn%", "a"), ("%abdcefg%", ""), ("%%abdcefg%%", "a"), ("w'h?llo'", "a")),
        *(("k*", ""), ("ki*", "a"), ("(bb cc)=>{$slop:98}", ""), ("(bb cc)=>{$slop:99}", "b"), ('"bb cc"', "")),
        *(("@n:[4 6]", "b"), ("@n:[0 9]", "a b"), ("@n:[2 2]", "")),
    ],
)
def test_patterns_and_arrays(query, expected):
    node = node_with("FT.CREATE idx ON JSON SCHEMA $.t AS t TEXT $.n AS n NUMERIC")
    node.store("a", {"t": "kind abcdefg héllo", "n": 3})
    node.store("b", {"t": ["zed bb", "cc dd"], "n": [1, 5]})
    assert found(node, query, "DIALECT 2") == expected


def test_wildcards_agree_with_fnmatch():
    rng = Random(0)
    words = sorted({"".join(rng.choices("xyé", k=rng.randint(1, 6))) for _ in range(60)})
    node = node_with("FT.CREATE idx SCHEMA t TEXT NOSTEM", *[("HSET", word, "t", word) for word in words])
    for _ in range(100):
        pattern = "".join(rng.choices("xyé**?", k=rng.randint(1, 7)))
        matches = found(node, f"w'{pattern}'", "DIALECT 2 LIMIT 0 60").split()
        assert sorted(matches) == [word for word in words if fnmatchcase(word, pattern)], pattern


@pytest.mark.parametrize("descending", [False, True])
@pytest.mark.parametrize("count", [1, 3, 5, 8])
def test_texts_with_a_common_prefix_sort_by_all_their_bytes(count, descending):
    texts = ["abcdefgz", "abcdef", "abcdefga", "abcdef\0", "abcde", "abcdef", "abcdefgm"]
    node = node_with("FT.CREATE idx SCHEMA g TAG", *[("HSET", key, "g", text) for key, text in enumerate(texts)])
    node.apply("HSET 7 x 1", "HSET 8 x 1")
    keys = [*sorted(range(7), key=texts.__getitem__, reverse=descending), 7, 8][:count]
    assert found(node, "*", f"SORTBY g {'DESC' if descending else 'ASC'} LIMIT 0 {count}") == " ".join(map(str, keys))


@pytest.mark.parametrize(
    ("version", "expected"), [(V9, ["a b c", "d e", "", "", "d"]), (LATEST, ["a", "e d", "d", "d", ""])]
)
def test_each_format_keeps_its_behaviour(version, expected):
    node = node_with(
        "FT.CREATE idx ON JSON SCHEMA $.g AS g TAG INDEXMISSING SORTABLE $.t AS t TEXT $.u AS u TEXT", version=version
    )
    for key, document in {"a": {}, "b": {"g": None}, "c": {"g": []}, "e": {"g": "Pear"}}.items():
        node.store(key, document)
    node.store("d", {"g": "apple", "t": "one\ntwo cats", "u": "sleep"})
    assert [
        found(node, "ismissing(@g)", "DIALECT 2"),
        found(node, "*", "SORTBY g LIMIT 0 2"),
        *(found(node, query) for query in ("cat", '"cats sleep"', "two")),
    ] == expected


@pytest.mark.parametrize("query", ["cat", "cat | dog*", "@u:cat ~dog", '"cat dog"', "(cat)=>{$weight:2} @g:{x}", "*"])
def test_format_1_keeps_its_scores(query):
    node = node_with(
        "FT.CREATE idx SCORE 0.3 SCHEMA t TEXT u TEXT WEIGHT 2.5 g TAG",
        *("HSET a t 'cat dog dogs' u cat g x", "HSET b t 'cat cat' u 'dog cat bird' g x", "HSET c t bird"),
        version=V9,
    )
    command = ("FT.SEARCH", "idx", query, "NOCONTENT", "WITHSCORES", "DIALECT", 2)
    assert node(*command).resp2 == node.apply(command, version=V9)[0].resp2


@pytest.mark.parametrize("query", ["@x:cat", "@x:{aa}", "@x:[1 2]", "@g:cat", "@t:{aa}", "@t:[1 2]"])
def test_an_unknown_field_matches_nothing_in_dialect_1(pets, query):
    assert (found(pets, f"bird | ({query})", "DIALECT 1"), found(pets, f"-{query}", "DIALECT 1")) == ("c", "a b c")
