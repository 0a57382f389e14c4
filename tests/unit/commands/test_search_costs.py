"""The work of searches and index updates follows what they need, and is charged or refused."""

from __future__ import annotations

from random import Random

import pytest

from raftkv.commands.index_costs import IndexCost
from raftkv.commands.search import matching, proximity
from raftkv.commands.search.query import ft_search
from raftkv.errors import CommandError
from raftkv.indexes.fields import terms as fields
from raftkv.indexes.search_index import STEMMED_BYTES_MAX, SearchIndex
from raftkv.protocol.decoder import ResponseError
from raftkv.store.index_builds import advance_build, estimated_bytes, finish_builds, unfinished
from tests.unit.commands.json_nodes import Node, to_argv
from tests.unit.work_budgets import metered

LONG = " ".join(f"w{number}" for number in range(200))
ARTICLE = " ".join(f"w{number}" for number in range(5000))


def steps(node, *words):
    with metered() as budgets:
        reply = node(*words)
    assert not isinstance(reply, CommandError), reply
    return sum(budget.spent for budget in budgets)


def found(node, query):
    return node("FT.SEARCH", "idx", query, "NOCONTENT").resp2[1:]


@pytest.mark.parametrize("query", ["$p " * 20, "@g:{" + "|".join(["$p"] * 20) + "}"], ids=["words", "tags"])
def test_a_long_parameter_cannot_be_repeated_without_limit(query):
    node = Node()
    node("FT.CREATE idx SCHEMA t TEXT g TAG")
    params = ("PARAMS", 2, "p", "x" * 100_000, "DIALECT", 2)
    assert "bytes of parameters" in str(node("FT.SEARCH", "idx", query, *params))
    assert steps(node, "FT.SEARCH", "idx", "$p $p", *params) > 200_000 // 32


def test_sorting_is_charged_for_the_texts_that_it_reads():
    node = Node()
    node("FT.CREATE idx SCHEMA t TEXT")
    node("HSET", "a", "t", "x" * 320_000)
    assert steps(node, "FT.SEARCH idx * SORTBY t NOCONTENT") > 10_000


def test_the_length_of_a_text_is_known_without_reading_its_words():
    node = Node()
    node("FT.CREATE idx ON JSON SCHEMA $.t AS t TEXT")
    node.store("a", {"t": ["one two", "three"]})
    text = node.machine.keyspace[0].collections.search_indexes[b"idx"].fields[b"t"]
    text.terms_of = None
    assert text.length_of(b"a") == 3
    node.store("a", {"t": "one"})
    assert text.length_of(b"a") == 1


def test_a_long_text_is_split_again_only_when_it_changes(monkeypatch):
    node, split, tokenize = Node(), [], fields.tokenize
    monkeypatch.setattr(fields, "tokenize", lambda text, *rest: split.append(text) or tokenize(text, *rest))
    node("FT.CREATE idx SCHEMA t TEXT")
    node("HSET", "a", "t", LONG)
    node.apply("HINCRBY a views 1", "EXPIRE a 100")
    assert len(split) == 1
    for text in (LONG.replace("w", "v"), LONG, "short", LONG):
        node("HSET", "a", "t", text)
        assert found(node, "w7") == [b"a"] * (text == LONG)
    node.apply("DEL a", ("HSET", "a", "t", LONG))
    assert found(node, "w7") == [b"a"]
    node("DEL a")
    assert node.machine.keyspace[0].collections.memory == 0


def test_the_same_long_text_split_into_other_values_is_a_change():
    node = Node()
    node("FT.CREATE idx ON JSON SCHEMA $.t AS t TEXT")
    node.store("a", {"t": [LONG + " x", "y"]})
    node.store("a", {"t": [LONG + " ", "xy"]})
    assert found(node, "xy") == [b"a"]


def test_an_expired_key_outside_the_index_does_not_make_a_search_scan_it():
    node = Node()
    node("FT.CREATE idx PREFIX 1 d SCHEMA n NUMERIC")
    node.apply(*[("HSET", f"d{key}", "n", key) for key in range(2000)], "SET other 1 PX 5000", "PEXPIRE d0 9000")

    def search(now_ms):
        context = node.machine.read_context(now_ms, Random(0))
        with metered() as budgets:
            reply = ft_search(context, to_argv("FT.SEARCH idx * NOCONTENT LIMIT 0 1"))
        return reply.resp2, budgets[0].spent < 100

    assert search(6000) == ([2000, b"d0"], True)
    assert search(10_000)[0] == [1999, b"d1"]


def test_a_query_reindexes_only_hashes_whose_expired_fields_matter(monkeypatch):
    node, updated, update_key = Node(), set(), SearchIndex.update_key
    node("FT.CREATE idx SCHEMA n AS number NUMERIC")
    node.apply("HSET other n 1 x 1", "HSET indexed n 1 x 1", "HSET gone x 1", "HPEXPIREAT other 9000 FIELDS 1 n")
    for key, field in (("other", "x"), ("indexed", "n"), ("gone", "x")):
        node(f"HPEXPIREAT {key} 5000 FIELDS 1 {field}")
    monkeypatch.setattr(
        SearchIndex, "update_key", lambda index, key, value: updated.add(key) or update_key(index, key, value)
    )
    context = node.machine.read_context(6000, Random(0))
    assert ft_search(context, to_argv("FT.SEARCH idx * RETURN 1 x")).resp2 == [
        2,
        b"indexed",
        {b"x": b"1"},
        b"other",
        {},
    ]
    assert ft_search(context, to_argv("FT.SEARCH idx '@number:[1 1]' NOCONTENT")).resp2 == [1, b"other"]
    assert updated == {b"indexed", b"gone"}


def test_a_step_of_a_build_ends_after_a_long_document():
    node = Node()
    node.apply(*[("HSET", key, "t", ARTICLE) for key in range(3)], "SET other 1", "FT.CREATE idx SCHEMA t TEXT")
    database = node.machine.keyspace[0]
    (index,) = unfinished(database)
    for count in (1, 2, 3, 3):
        advance_build(database, index, 16)
        assert len(index.keys) == count
    assert index.build is None


def test_the_size_of_an_index_is_estimated_from_few_long_documents(monkeypatch):
    node, split, tokenize = Node(), [], fields.tokenize
    monkeypatch.setattr(fields, "tokenize", lambda text, *rest: split.append(text) or tokenize(text, *rest))
    node.apply(*[("HSET", key, "t", ARTICLE) for key in range(10)], "FT.CREATE idx SCHEMA t TEXT")
    database = node.machine.keyspace[0]
    estimate = estimated_bytes(database)
    assert len(split) == 3
    finish_builds(database)
    assert estimate == database.collections.all[0].document_bytes


def test_one_long_document_does_not_inflate_the_estimate():
    node = Node()
    node.apply(*[("HSET", key, "t", "word") for key in range(1000)])
    database = node.machine.keyspace[0]
    node.apply(("HSET", database.stored_keys()[5], "t", ARTICLE * 10), "FT.CREATE idx SCHEMA t TEXT")
    estimate = estimated_bytes(database)
    finish_builds(database)
    assert estimate == database.collections.all[0].document_bytes


def test_the_fields_of_a_document_share_one_limit():
    node = Node()
    node("FT.CREATE idx SCHEMA t TEXT t AS again TAG n NUMERIC")
    node("HSET", "a", "t", "x" * fields.TEXT_BYTES_MAX)
    assert found(node, "*") == [b"a"]
    node("HSET a n 1")
    assert found(node, "*") == []
    assert b"all fields together" in node("FT.INFO idx")[b"Index Errors"][b"last indexing error"]


def test_an_infix_is_charged_for_the_length_of_the_terms():
    node = Node()
    node("FT.CREATE idx SCHEMA g TAG")
    node("HSET", "a", "g", "x" * 320_000)
    assert steps(node, "FT.SEARCH idx @g:{*yy*}") > 1000


def test_a_document_with_too_many_words_to_stem_is_left_out():
    node, text = Node(), " ".join(f"w{number:063}" for number in range(STEMMED_BYTES_MAX // 64 + 1))
    node.apply("FT.CREATE idx SCHEMA t TEXT plain TEXT NOSTEM", ("HSET", "a", "t", text), ("HSET", "b", "plain", text))
    node("HSET", "d", "t", "repeated " * (STEMMED_BYTES_MAX // 8))
    assert sorted(found(node, "*")) == [b"b", b"d"]
    assert b"NOSTEM" in node("FT.INFO idx")[b"Index Errors"][b"last indexing error"]


@pytest.fixture(scope="module")
def crowd():
    node = Node()
    node("FT.CREATE idx SCHEMA t TEXT g TAG n NUMERIC")
    node.apply(*[("HSET", key, "t", f"word w{key % 50}", "g", key % 2, "n", key) for key in range(2000)])
    return node


@pytest.mark.parametrize("query", ["word", "words", "word SORTBY n DESC", "word SORTBY g", "'word @g:{1}'", "*"])
def test_the_first_page_takes_less_than_two_steps_per_match(crowd, query):
    assert steps(crowd, f"FT.SEARCH idx {query}") < 2 * 2000


def test_a_wildcard_does_not_backtrack():
    node = Node()
    node.apply("FT.CREATE idx SCHEMA g TAG", ("HSET", "a", "g", "a" * 5000))
    assert node("FT.SEARCH", "idx", "@g:{w'" + "*a" * 40 + "*b'}", "DIALECT", 2).resp2 == [0]


def test_slop_with_a_repeated_word_takes_one_round_per_position(monkeypatch):
    node, rounds = Node(), []
    node.apply("FT.CREATE idx SCHEMA t TEXT", ("HSET", "a", "t", "x " * 100 + "z " * 100 + "y"))
    monkeypatch.setattr(proximity, "max", lambda window: rounds.append(1) or max(window), raising=False)
    assert node("FT.SEARCH", "idx", "x " * 50 + "y", "SLOP", 0).resp2 == [0]
    assert 0 < len(rounds) <= 100


def test_a_deeply_nested_phrase_is_split_once(monkeypatch):
    node, split, tokenize = Node(), [], matching.tokenize
    monkeypatch.setattr(matching, "tokenize", lambda text, *rest: split.append(text) or tokenize(text, *rest))
    node("FT.CREATE idx SCHEMA t TEXT")
    node("FT.SEARCH", "idx", "(x " * 20 + '"b c"' + ")" * 20)
    assert split.count(b"b c") == 1


def test_a_wildcard_is_charged_for_trying_its_characters_at_every_place():
    node = Node()
    node.apply("FT.CREATE idx SCHEMA t TEXT", ("HSET", "a", "t", b"x" + b"\x80" * 100_000))
    assert node("FT.SEARCH", "idx", "w'*?y'", "DIALECT", 2).resp2 == [0]  # minutes, if ? reads to the end of the term
    assert "steps" in str(node("FT.SEARCH", "idx", "w'*" + "?" * 1000 + "y'", "DIALECT", 2))


def test_the_number_of_filters_is_limited():
    assert "at most 4096 filters" in str(Node()("FT.SEARCH", "idx", "*", *["FILTER", "n", 0, 1] * 4097))


def write_cost(node, *write):
    database = node.machine.keyspace[0]
    cost = IndexCost(database, [b"a"])
    node("HSET", "a", *write)
    return cost.steps(database.raw)


@pytest.mark.parametrize("option", ["FILTER '@f == \"french\"'", "LANGUAGE_FIELD f"])
def test_a_script_pays_for_a_write_that_has_other_fields_indexed_again(option):
    node = Node()
    node.apply(f"FT.CREATE idx {option} SCHEMA t TEXT", ("HSET", "a", "t", ARTICLE, "f", "german"))
    assert write_cost(node, "other", 1) < 30 * len(ARTICLE) < write_cost(node, "f", "french")


def test_a_script_pays_for_checking_values_that_turn_out_to_be_invalid():
    node = Node()
    node.apply("FT.CREATE idx SCHEMA s GEOSHAPE", ("HSET", "a", "s", "POLYGON((" + "0 0,1 1," * 500 + "0 0))"))
    assert write_cost(node, "other", 1) > 1000 * 10_000
    node.apply("DEL a", "FT.CREATE places ON JSON SCHEMA $.p GEO")
    node.store("a", {"p": ["1,1"] * 1000 + ["nowhere"]})
    database = node.machine.keyspace[0]
    assert IndexCost(database, [b"a"]).steps(database.raw) > 1000 * 100


def test_the_work_of_a_filter_follows_the_document_and_is_charged():
    node = Node()
    assert "at most 4000 tokens" in str(node("FT.CREATE", "idx", "FILTER", "1+" * 2100 + "1", "SCHEMA", "n", "NUMERIC"))
    node("FT.CREATE", "idx", "FILTER", "strlen(lower(@t))" + "+log(@n)" * 120, "SCHEMA", "n", "NUMERIC")
    assert write_cost(node, "n", 2, "t", "x") > 100 * 4000
    assert found(node, "*") == []
    node("HSET", "a", "t", "x" * 100_000)
    assert found(node, "*") == [b"a"]


def test_a_query_sees_that_the_field_of_a_filter_or_score_has_expired():
    node = Node()
    node("FT.CREATE idx FILTER exists(@live) SCORE_FIELD s SCHEMA n NUMERIC")
    node.apply("HSET a n 1 live 1", "HSET b n 1 live 1 s 0.5")
    node.apply("HPEXPIREAT a 5000 FIELDS 1 live", "HPEXPIREAT b 5000 FIELDS 1 s")
    context = node.machine.read_context(6000, Random(0))
    assert ft_search(context, to_argv("FT.SEARCH idx * NOCONTENT WITHSCORES SCORER DOCSCORE")).resp2 == [1, b"b", 1.0]


@pytest.mark.parametrize("line", ["IDX *", "42 *", "idx * TIMEOUT x", "idx * DIALECT 9", "idx * LIMIT 0", "idx * NO"])
def test_clients_find_no_error_code_but_err(line):
    assert ResponseError(str(Node()(f"FT.SEARCH {line}"))).code == "ERR"
