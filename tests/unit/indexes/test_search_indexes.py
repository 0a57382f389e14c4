"""FT.CREATE, FT.INFO, FT.DROPINDEX and FT._LIST, and what a search index holds after each kind of write."""

from __future__ import annotations

import struct
import sys
from random import Random

import pytest

from chaos.fuzz.indexes import advance_builds, contents
from chaos.tier import MemoryEngine
from raftkv.commands.search.lookup import open_index
from raftkv.errors import CommandError
from raftkv.indexes.fields.terms import GAP, TEXT_BYTES_MAX
from raftkv.indexes.tokens import DEFAULT_STOPWORDS, fold, tokenize, word_spans
from raftkv.machine.batch import TXN
from raftkv.protocol.encoder import encode_command
from raftkv.store.cold import ColdStore, is_cold
from raftkv.store.index_builds import unfinished
from raftkv.store.rdb.rebuild import index_commands
from raftkv.versions import V7, V9
from tests.unit.commands.json_nodes import Node, to_argv

VECTOR = "VECTOR HNSW 8 TYPE FLOAT32 DIM 2 DISTANCE_METRIC COSINE M 8"
HASHES = f"FT.CREATE h PREFIX 2 a: b: SCHEMA n NUMERIC g TAG SEPARATOR | SORTABLE t TEXT WEIGHT 2 v {VECTOR}"
DOCUMENTS = f"FT.CREATE j ON JSON SCHEMA $.n AS n NUMERIC $.g AS g TAG $.t[*] AS t TEXT INDEXEMPTY $.v AS v {VECTOR}"
EVERYTHING = (float("-inf"), float("inf"))


def index_of(node, name=b"h", database=0):
    context = node.machine.read_context(0, Random(0))
    context.db_index = database
    with open_index(context, name) as index:
        return index


def test_words_are_split_at_ascii_punctuation_and_folded():
    text = "The Quick_fox, ÉTÉ—Привет e\\-mail ΟΔΟΣ".encode() + b" \xffA"
    words = ["quick_fox", "été—привет", "e-mail", "οδοσ"]
    assert tokenize(text, DEFAULT_STOPWORDS) == [*map(str.encode, words), b"\xffa"]


def test_format_2_drops_control_characters_as_redis_does():
    text = b"One\ntwo\tthree a\x7fb c\\-d e\\f ~ g\0h"
    words = [b"onetwo", b"three", b"ab", b"c-d", b"ef", b"g"]
    assert tokenize(text, index_format=2) == words
    assert tokenize(text.replace(b"\\", b""), index_format=2) == [*words[:3], b"c", b"d", *words[4:]]
    assert [*word_spans(text, 2)][:2] == [(0, 7, b"onetwo"), (8, 13, b"three")]


def test_the_folding_table_agrees_with_unicode():
    letters = [chr(code) for code in range(min(sys.maxunicode, 0x2000))]
    changed = {letter: folded for letter in letters if (folded := fold(letter.encode()).decode()) != letter}
    assert {letter: folded for letter, folded in changed.items() if folded != letter.lower()} == {"İ": "i", "ς": "σ"}  # noqa: RUF001 -- Greek on purpose
    assert len(changed) > 400


def test_the_fields_of_a_hash_are_indexed():
    node, vector = Node(), struct.pack("<2f", 1, 2)
    node("HSET", "a:1", "n", "1.5", "g", " Red | blue|red|", "t", "To be a cat, a CAT", "v", vector)
    assert node.apply(HASHES, "HSET b:1 n -inf", "HSET c:1 n 3", "JSON.SET a:2 $ 1")[0] == "OK"
    index = index_of(node)
    n, g, t, v = index.fields.values()
    assert [*index.keys] == [b"a:1", b"b:1"]
    assert ([*n.between(*EVERYTHING)], n.count_between(1.6, 2)) == ([b"b:1", b"a:1"], 0)
    assert (g.terms_of(b"a:1"), g.has(b"b:1"), [*g.terms_with_prefix(b"b")]) == ((b"red", b"blue"), False, [b"blue"])
    assert (t.count(b"cat"), t.total_length, v.vector_of(b"a:1")) == (1, 2, vector)
    assert t.sort_value(b"a:1", node.machine.keyspace[0].get) == b"To be a cat, a CAT"


def test_the_fields_of_a_document_are_indexed():
    node = Node()
    node(DOCUMENTS)
    node.store("k", {"n": [3, None, 1.0], "g": ["a,B", True], "t": ["one two", "", "two"], "v": [1, 2.5]})
    node.store("nulls", {"n": None, "g": [], "v": None})
    index = index_of(node, b"j")
    n, g, t, v = index.fields.values()
    assert (n.values_of(b"k"), g.terms_of(b"k")) == ((3, 1), (b"a,b", b"true"))
    assert (t.terms_of(b"k"), t.length_of(b"k")) == ((b"one", b"two", GAP, b"", GAP, b"two"), 4)
    assert v.vector_of(b"k") == struct.pack("<2f", 1, 2.5)
    assert b"nulls" in index
    assert not any(field.has(b"nulls") for field in index.fields.values())


@pytest.mark.parametrize(
    ("name", "write"),
    [
        *((b"h", ["HSET", "a:1", "n", text]) for text in ("", "nan", "1_0", " 1", "0x1")),
        (b"h", ["HSET", "a:1", "v", b"short"]),
        (b"h", ["HSET", "a:1", "v", struct.pack("<2f", 1, float("nan"))]),
        (b"h", ["HSET", "a:1", "t", b"x" * (TEXT_BYTES_MAX + 1)]),
        *((b"j", ["JSON.SET", "a:1", "$.n", text]) for text in ('"1"', "true", "{}", "[[1]]")),
        *((b"j", ["JSON.SET", "a:1", "$.v", text]) for text in ("[1]", "[1,1e300]", '[1,"2"]', "7")),
        (b"j", ["JSON.SET", "a:1", "$.g", "1"]),
    ],
    ids=lambda value: str(value)[:50],
)
def test_a_document_with_an_invalid_field_is_left_out_and_counted(name, write):
    node, valid = Node(), "HSET a:1 g x" if name == b"h" else 'JSON.SET a:1 $ \'{"g":"x"}\''
    node.apply(HASHES, DOCUMENTS, valid)
    assert not isinstance(node(*write), CommandError)
    info = node("FT.INFO", name)
    assert (info[b"num_docs"], info[b"hash_indexing_failures"]) == (0, 1)
    assert info[b"Index Errors"][b"last indexing error key"] == b"a:1"
    assert not index_of(node, name).fields[b"g"].terms
    node.apply("DEL a:1", valid)
    info = node("FT.INFO", name)
    assert (info[b"num_docs"], info[b"hash_indexing_failures"]) == (1, 0)


WRITES = (
    "HSET {0} n {2} t 'w{2} x'",
    "HSET {0} g 'p|q{2}'",
    "HINCRBY {0} n 1",
    "HDEL {0} n t",
    "HSET {0} n bad",
    "DEL {0}",
    "SET {0} 1",
    "RENAME {0} {1}",
    "COPY {0} {1} REPLACE",
    "MOVE {0} 1",
    "PEXPIRE {0} 2",
    "PERSIST {0}",
    "HPEXPIRE {0} 2 FIELDS 2 n g",
    "EVAL \"redis.call('HSET', KEYS[1], 'n', {2})\" 1 {0}",
    'JSON.SET {0} $ \'{{"n":[{2},1],"t":["w{2}"]}}\'',
    "JSON.ARRPOP {0} $.n 0",
)


@pytest.mark.parametrize("seed", range(4))
def test_writes_during_a_build_leave_the_index_that_a_restart_builds(seed):
    rng, node, store = Random(seed), Node(), ColdStore(MemoryEngine())
    keys = [f"{prefix}:{number}" for prefix in "abc" for number in range(8)]
    database = node.machine.keyspace[0]
    node.apply(*(f"HSET {key} n 1 g p t x" for key in keys))
    for _ in range(3):
        node.apply("FT.DROPINDEX h", "FT.DROPINDEX j", HASHES, DOCUMENTS)
        assert len(unfinished(database)) == 2
        for _ in range(60):
            line = rng.choice(WRITES).format(rng.choice(keys), rng.choice(keys), rng.randrange(3))
            if not database.run(encode_command(to_argv(line)), 0, 1, 2, writes=True)[1]:
                node(line)  # not handled by the fast path
            database.spill(store, [key.encode() for key in rng.sample(keys, 4)])
            advance_builds(node.machine, 1)
        assert not unfinished(database)
        other = node.restarted()
        for name in (b"h", b"j"):
            assert contents(index_of(node, name)) == contents(index_of(other, name))


def test_a_query_does_not_see_expired_fields_that_are_not_yet_removed():
    node = Node()
    node.apply(HASHES, "HSET a:1 n 1 g x", "HSET a:2 n 2", *(f"HPEXPIREAT a:{n} 50 FIELDS 1 n" for n in (1, 2)))
    before = contents(index_of(node))
    with open_index(node.machine.read_context(60, Random(0)), b"h") as index:
        assert ([*index.keys], index.fields[b"n"].count_between(*EVERYTHING)) == ([b"a:1"], 0)
    assert node.machine.keyspace.observed_expiry_ms == 50
    assert contents(index_of(node)) == before
    assert index.fields[b"n"].count_between(*EVERYTHING) == 2


def test_a_build_leaves_cold_values_on_disk():
    node = Node()
    node.apply("HSET a:1 n 1", HASHES)
    database = node.machine.keyspace[0]
    assert database.spill(ColdStore(MemoryEngine()), [b"a:1"]) == 1
    assert node("FT.INFO h")[b"num_docs"] == 1
    assert is_cold(database.stored(b"a:1"))


def test_a_logged_command_sees_a_complete_index():
    node = Node()
    node.apply(*(f"HSET a:{number} n 1" for number in range(300)), "JSON.SET u:1 $ 1")
    lines = (HASHES, "FT.INFO h", "JSON.INDEX ADD u $", "JSON.FIND u $==1 COUNT")
    _, info, _, found = node.apply(*lines, kind=TXN)
    assert (info[b"num_docs"], info[b"indexing"], info[b"percent_indexed"], found) == (300, 0, 1, 1)


def test_entries_before_version_8_build_at_once():
    node = Node()
    node.apply("JSON.SET u:1 $ 1", "JSON.INDEX ADD u $", version=V7)
    assert not unfinished(node.machine.keyspace[0])
    node("JSON.INDEX ADD u $.a")
    assert unfinished(node.machine.keyspace[0])


def test_definitions_are_in_digests_snapshots_and_exports():
    node, plain = Node(), Node()
    node.apply(HASHES, "JSON.INDEX ADD h $", version=V9)
    plain.apply(HASHES.replace("WEIGHT 2", "WEIGHT 3"), "JSON.INDEX ADD h $", version=V9)
    restarted = node.restarted()
    assert plain.machine.digest() != node.machine.digest() == restarted.machine.digest()
    assert restarted.machine.keyspace.snapshot_version == 5
    assert to_argv(HASHES) in index_commands(restarted.machine.keyspace[0])
    assert restarted.apply("JSON.INDEX DEL h", "FT._LIST") == [1, [b"h"]]


def test_swapdb_moves_an_index_and_a_flush_drops_it():
    node = Node()
    assert node.apply("HSET a:1 n 1", HASHES, "SWAPDB 0 1", "FT._LIST")[-1] == []
    assert [*index_of(node, database=1).keys] == [b"a:1"]
    assert node.apply("SWAPDB 0 1", "FLUSHDB", "FT._LIST", HASHES, "FLUSHALL", "FT._LIST")[2::3] == [[], []]
    assert node.machine.keyspace[0].collections is None


def test_dropping_with_dd_deletes_only_the_indexed_documents():
    node = Node()
    node.apply("HSET a:1 n 1", "HSET a:bad n x", "HSET c:1 n 1", HASHES)
    assert node.apply("FT.DROPINDEX h", "DBSIZE", HASHES, "FT.DROPINDEX h DD") == ["OK", 3, "OK", "OK"]
    assert sorted(node("KEYS *")) == [b"a:bad", b"c:1"]


def test_info_describes_the_fields_in_version_9():
    node = Node()
    _, info = node.apply(HASHES.replace("SCHEMA", "STOPWORDS 1 Foo SCHEMA"), "FT.INFO h", version=V9)
    assert info[b"index_definition"] == {b"key_type": b"HASH", b"prefixes": [b"a:", b"b:"], b"default_score": 1}
    assert info[b"stopwords_list"] == [b"foo"]
    _, tag, _, vector = info[b"attributes"]
    assert tag.resp2 == b"identifier g attribute g type TAG SEPARATOR | SORTABLE".split()
    assert (tag.resp3[b"flags"], vector.resp3[b"dim"], vector.resp3[b"algorithm"]) == ([b"SORTABLE"], 2, b"HNSW")


@pytest.mark.parametrize(
    ("line", "message"),
    [
        (HASHES, "Index already exists"),
        *((f"FT.CREATE x {word} 1 SCHEMA a TAG", word) for word in ("FILTER", "LANGUAGE", "TEMPORARY", "NOOFFSETS")),
        ("FT.CREATE x SCHEMA a GEO", "type GEO"),
        ("FT.CREATE x SCHEMA a TEXT PHONETIC dm:en", "PHONETIC"),
        ("FT.CREATE x SCHEMA a NUMERIC NOSTEM", "'NOSTEM'"),
        ("FT.CREATE x SCHEMA a TAG a TEXT", "Duplicate field"),
        ("FT.CREATE x SCHEMA a TAG SEPARATOR ab", "single character"),
        ("FT.CREATE x SCHEMA a TEXT WEIGHT nan", "WEIGHT needs a number"),
        ("FT.CREATE x ON JSON SCHEMA $..a TAG", "'$..a' is not supported"),
        (f"FT.CREATE x ON JSON SCHEMA $.a[*] {VECTOR}", "one vector"),
        (f"FT.CREATE x SCHEMA a {VECTOR.replace('FLOAT32', 'FLOAT16')}", "FLOAT16"),
        (f"FT.CREATE x SCHEMA a {VECTOR.replace('HNSW', 'SVS-VAMANA')}", "SVS-VAMANA"),
        (f"FT.CREATE x SCHEMA a {VECTOR.replace('HNSW', 'FLAT')}", "parameter M"),
        (f"FT.CREATE x SCHEMA a {VECTOR.replace('DIM 2', 'DIM 0')}", "DIM needs"),
        ("FT.CREATE x SCHEMA a VECTOR FLAT 2 DIM 2", "needs the parameters"),
        ("FT.CREATE x PREFIX 9 a SCHEMA a TAG", "ends where"),
        pytest.param("FT.CREATE x SCHEMA " + " ".join(f"f{n} TAG" for n in range(257)), "256 fields", id="fields"),
        ("FT.DROPINDEX h KEEPDOCS", "KEEPDOCS"),
        ("FT.DROPINDEX x", "x: no such index"),
        ("FT.INFO x", "x: no such index"),
    ],
)
def test_what_version_9_lacks_is_refused_by_name(line, message):
    node = Node()
    node(HASHES)
    (reply,) = node.apply(line, version=V9)
    assert isinstance(reply, CommandError)
    assert message in str(reply)
    assert node("FT._LIST") == [b"h"]
