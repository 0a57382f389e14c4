"""After any sequence of writes, an indexed query returns the same documents as a full scan."""

from __future__ import annotations

import json
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.documents.document import Document
from raftkv.documents.evaluator import PathEvaluator
from raftkv.documents.paths import parse_condition
from raftkv.machine.batch import TXN
from raftkv.protocol.encoder import encode_command
from raftkv.versions import LATEST
from raftkv.work import JSON_COMMAND, WorkBudget
from tests.repetition import in_soak, scaled
from tests.unit.commands.json_nodes import SCALARS, Node, to_argv

KEYS = ("u:1", "u:2", "u:3", "u:4", "other")
INDEXES = ("JSON.INDEX ADD u $.a", "JSON.INDEX ADD u $.b[*]")
LITERALS = SCALARS.map(json.dumps)
DOCUMENTS = st.fixed_dictionaries(
    {"a": SCALARS, "b": st.lists(SCALARS, max_size=3)}, optional={"long": st.just("x" * 1100)}
)
FORMS = (
    "JSON.SET {0} $ '{{\"a\":{2}}}'", "JSON.SET {0} $.a '{2}'", "JSON.NUMMULTBY {0} $..* 1.0", "JSON.ARRAPPEND {0} $.b '{2}'",
    "JSON.ARRPOP {0} $.b", "JSON.DEL {0} $.a", "JSON.DEL {0}", "JSON.MERGE {0} $ '{{\"a\":[]}}'", "SET {0} 1", "DEL {0} {1}",
    "MSET {0} 1 {1} 2", "PEXPIRE {0} 2", "RENAME {0} {1}", "COPY {0} {1} REPLACE", "COPY {0} {1} DB 1", "MOVE {0} 1",
    "SWAPDB 0 1", "FLUSHDB", "SUNIONSTORE {0} none", "JSON.INDEX DEL u $.a", "JSON.MSET {0} a '{2}' {1} b[1] '{2}'",
)  # fmt: skip
COMMANDS = st.builds(str.format, st.sampled_from(FORMS), st.sampled_from(KEYS), st.sampled_from(KEYS), LITERALS)
COMPARISONS = st.builds(
    str.format,
    st.sampled_from(["{0} {1} {2}", "{2} {1} {0}", "{0} in [{2}, 2]"]),
    st.sampled_from(["$.a", "@.a", "$.b[*]", "$.b[0]"]),
    st.sampled_from(["==", "<", "<=", ">", ">=", "!="]),
    LITERALS,
)
QUERIES = st.recursive(
    COMPARISONS,
    lambda inner: st.builds(str.format, st.sampled_from(["({} && {})", "({} || {})"]), inner, inner),
    max_leaves=4,
)


def scanned(node, query, keys):
    found = []
    for key in sorted(key.encode() for key in keys if key.startswith("u:")):
        value = node.machine.keyspace[0].get(key)
        if isinstance(value, Document):
            walk = PathEvaluator([json.loads(value.text())], WorkBudget(JSON_COMMAND, None))
            found += [key] * walk.satisfies(parse_condition(query.encode(), LATEST), walk.root)
    return found


@pytest.mark.parametrize("examples", [20, in_soak(scaled(150))])
def test_an_index_equals_a_scan_after_every_write_and_after_a_snapshot(examples):
    @settings(max_examples=examples, deadline=None, derandomize=True)
    @given(st.tuples(*[DOCUMENTS] * len(KEYS)), st.lists(COMMANDS, min_size=4, max_size=12), st.tuples(*[QUERIES] * 3))
    def check(documents, commands, queries):
        node = Node()
        node(INDEXES[0])
        for key, document in zip(KEYS, documents, strict=True):
            node.store(key, document)
        for command in commands:
            if not node.machine.keyspace[0].run(encode_command(to_argv(command)), 0, 1, 2, writes=True)[1]:
                node(command)  # not handled by the fast path
            node.apply(*INDEXES)
            for query in queries:
                assert node("JSON.FIND", "u", query, "NOCONTENT") == scanned(node, query, KEYS)
        other, asked = (
            node.restarted(),
            ["JSON.INDEX LIST", *(["JSON.FIND", "u", query, "EXPLAIN"] for query in queries)],
        )
        assert other.apply(*asked) == node.apply(*asked), "the index holds stale entries"

    check()


MANY = [f"u:{at:03}" for at in range(400)]


@pytest.fixture(scope="module")
def filled():
    node = Node()
    node.apply(*INDEXES)
    for at, key in enumerate(MANY):
        node.store(key, {"a": at, "b": [at % 10, 100 + at % 7], "c": at % 2})
    return node


@pytest.mark.parametrize(
    ("query", "indexes", "examined", "found"),
    [
        ("$.a == 7", [b"$.a"], 1, 1),
        ("$['a'] >= 10 && $.c == 1 && 20 > $.a", [b"$.a"], 10, 5),
        ("$.a > 5 && $.b[*] == 3", [b"$.b[*]"], 40, 39),
        ("$.a < 2 || $.b[*] == 1", [b"$.a", b"$.b[*]"], 41, 41),
        ("$.b[*] < 1 && $.b[*] > 99", [b"$.b[*]"], 40, 40),
        ("$.a == 0 || $.c == 1", [], 400, 201),
    ],
)
def test_the_narrowest_index_is_used(filled, query, indexes, examined, found):
    assert list(filled("JSON.FIND", "u", query, "EXPLAIN").values()) == [indexes, 400, examined, found]


@pytest.mark.parametrize("query", ["$.a > 150", "$.b[*] > 102 && $.c == 0", "$.a < 130 || $.a > 300", "$.c == 1"])
def test_pages_cover_the_full_result(filled, query):
    seen = [b""]
    while page := filled("JSON.FIND", "u", query, "NOCONTENT", "LIMIT", 7, "AFTER", seen[-1]):
        assert len(page) <= 7
        seen += page
    assert seen[1:] == scanned(filled, query, MANY)


def test_transactions_and_scripts_find_their_own_writes():
    node = Node()
    find = ["JSON.FIND", "u", "$.a == 1"]
    replies = node.apply(INDEXES[0], ["JSON.SET", "u:1", "$", '{"a":1}'], find, [*find, "RETURN", "$.a"], kind=TXN)
    assert replies[2:] == [[[b"u:1", b'{"a":1}']], [[b"u:1", b"[1]"]]]
    script = "redis.call('RENAME', 'u:1', 'u:2') return redis.call(unpack(ARGV))"
    assert node("EVAL", script, 0, *find, "NOCONTENT") == [b"u:2"]


def test_read_that_skips_an_expired_document_records_its_deadline():
    node = Node()
    node.apply("JSON.INDEX ADD u $", "JSON.SET u:1 $ 1", "PEXPIREAT u:1 50")
    assert node.machine.read(0, [to_argv("JSON.FIND u $==1")], 60, Random(0)) == [[]]
    assert node.machine.keyspace.observed_expiry_ms == 50


def test_index_definitions_are_replicated_state():
    node = Node()
    empty = node.machine.digest()[0]
    assert node.apply("JSON.INDEX ADD c $.a PREFIX p", "JSON.INDEX ADD c .a", "JSON.INDEX ADD c b", "FLUSHALL") == [
        1,
        0,
        1,
        "OK",
    ]
    assert empty != node.machine.digest()[0] == node.restarted().machine.digest()[0]
    for line, message in {
        "JSON.INDEX ADD c $.x PREFIX q": "has the prefix 'p'",
        "JSON.INDEX ADD d $..x": "only names",
        "JSON.FIND d $.a": "no collection",
        "JSON.FIND c 'age > 1'": "paths begin with $",
        "JSON.FIND c $.a][0": "one condition",
        "JSON.FIND c $.a LIMIT 0": "above 0",
    }.items():
        assert message in str(node(line))
    assert node.apply("JSON.INDEX DEL c", "JSON.INDEX LIST") == [2, []]
    assert node.machine.digest()[0] == empty
