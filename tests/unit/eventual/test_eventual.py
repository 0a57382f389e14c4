"""Eventual databases converge, whichever node runs a command and in whatever order operations are delivered."""

from __future__ import annotations

from itertools import permutations
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.commands.registry import Context
from raftkv.eventual.contents import TEXT
from raftkv.eventual.operations import Change, Operation, Part, TtlChange, encode
from raftkv.fast import FORM
from raftkv.machine.runner import Runner
from raftkv.store.keyspace import Keyspace
from tests.repetition import for_all, scaled
from tests.unit.eventual.eventual_nodes import DATABASE, Node, WallClock, assert_digests_are_current, plain

KEYS = ("a", "b", "{a}c")
WORDS = ("x", "y", "z")
NUMBERS = ("1", "2", "-3", "10")

key, word, number = st.sampled_from(KEYS), st.sampled_from(WORDS), st.sampled_from(NUMBERS)
deadline = st.sampled_from(("1", "5", "100"))
index = st.sampled_from(("0", "1", "-1", "-2"))
commands = st.one_of(
    st.tuples(st.just("SET"), key, st.one_of(word, number)),
    st.tuples(st.just("SET"), key, word, st.just("EX"), deadline),
    st.tuples(st.just("SET"), key, word, st.just("KEEPTTL")),
    st.tuples(st.sampled_from(("INCR", "DECR", "DEL", "GETDEL", "PERSIST", "LPOP", "RPOP", "SPOP", "ZPOPMIN")), key),
    st.tuples(st.sampled_from(("INCRBY", "DECRBY", "INCRBYFLOAT")), key, number),
    st.tuples(st.just("INCRBYFLOAT"), key, st.sampled_from(("0.1", "-2.5", "1e2"))),
    st.tuples(st.just("APPEND"), key, number),
    st.tuples(st.just("SETRANGE"), key, st.just("1"), number),
    st.tuples(st.sampled_from(("EXPIRE", "GETEX")), key, deadline).map(
        lambda c: c if c[0] == "EXPIRE" else (c[0], c[1], "EX", c[2])
    ),
    st.tuples(st.sampled_from(("LPUSH", "RPUSH", "SADD", "SREM", "HDEL", "ZREM")), key, word, word),
    st.tuples(st.just("LSET"), key, index, word),
    st.tuples(st.just("LINSERT"), key, st.sampled_from(("BEFORE", "AFTER")), word, word),
    st.tuples(st.just("LREM"), key, index, word),
    st.tuples(st.just("LTRIM"), key, index, index),
    st.tuples(st.sampled_from(("RENAME", "LMOVE_", "SUNIONSTORE")), key, key).map(
        lambda c: ("LMOVE", c[1], c[2], "LEFT", "RIGHT") if c[0] == "LMOVE_" else c
    ),
    st.tuples(st.just("COPY"), key, key, st.just("REPLACE")),
    st.tuples(st.just("HSET"), key, word, number),
    st.tuples(st.just("HINCRBY"), key, word, number),
    st.tuples(st.just("HINCRBYFLOAT"), key, word, st.just("0.25")),
    st.tuples(st.just("ZADD"), key, number, word),
    st.tuples(st.just("ZADD"), key, st.just("INCR"), number, word),
    st.tuples(st.just("ZINCRBY"), key, st.sampled_from(("0.1", "-0.3", "inf")), word),
    st.tuples(st.just("ZREMRANGEBYRANK"), key, st.just("0"), index),
    st.tuples(st.just("ZUNIONSTORE"), key, st.just("2"), key, key),
    st.tuples(st.just("MSET"), key, word, key, word),
    st.just(("FLUSHDB",)),
)


def remove_skew(nodes):
    nodes[0].wall.ms += 3000  # later than any clock was
    for node in nodes:
        node.skew_ms = 0


def assert_converged(nodes):
    remove_skew(nodes)
    contents = [node.content() for node in nodes]
    assert all(content == contents[0] for content in contents)
    assert len({tuple(node.digests()) for node in nodes}) == 1
    for node in nodes:
        assert_digests_are_current(node)


# ------------------------------------------------------------------ one node
@for_all(st.lists(commands, max_size=30), examples=35, soak=scaled(150))
def test_single_node_replies_like_a_plain_database(row):
    wall = WallClock()
    node, keyspace, runner = Node(wall), Keyspace(), Runner()
    for number, item in enumerate(row, 1):
        wall.ms += 300
        got = node.run(*item)
        keyspace.now_ms = node.store.keyspace.now_ms
        argv = [part.encode() for part in item]
        wanted = runner.run(Context(keyspace, DATABASE, number, Random(number)), [argv])[0]
        assert str(got) == str(wanted), item
    database = keyspace.databases[DATABASE]
    assert node.content() == {key: (plain(database.get(key)), database.expire_at(key)) for key in list(database.keys())}


@pytest.mark.extended
@for_all(st.lists(st.lists(commands, min_size=1, max_size=12), max_size=6), examples=35, soak=scaled(150))
def test_pipelines_are_captured_together(pipelines):
    wall = WallClock()
    node, other, keyspace, runner = Node(wall), Node(wall, 1), Keyspace(), Runner()
    for pipeline in pipelines:
        wall.ms += 300
        mine, plains = node.run_on_both(keyspace, runner, pipeline)
        assert mine.replies == plains.replies
        other.replicate_from(node)
    database = keyspace.databases[DATABASE]
    assert node.content() == {key: (plain(database.get(key)), database.expire_at(key)) for key in list(database.keys())}
    assert_converged([node, other])


texts = st.binary(max_size=300) | st.just(b"long" * 20_000)


@given(texts, st.lists(st.tuples(texts, st.sampled_from((b"", b"PX"))), min_size=1, max_size=4))
def test_fast_path_encodes_plain_strings_like_python(key, values):
    """If the C extension is built, it produces the records, and they must match the Python encoding."""
    wall = WallClock()
    node = Node(wall)
    former = []
    for value, px in values:
        node.run("SET", key, value, *((px, 5000) if px else ()))
        operation = node.log[-1]
        stamp = operation.stamp
        ttl = TtlChange([], wall.ms + 5000, [(b"", stamp)]) if px else None
        if FORM == "c":
            change = Change(b"", value, former)
            assert operation == Operation(stamp, DATABASE, key, [Part(TEXT, [change])], ttl)
            assert node.raws[-1] == encode(operation)
        former = [stamp]
    assert node.content() == {key: (("string", value), ttl and ttl.at_ms)}


# ------------------------------------------------------------------ several nodes
steps = st.lists(
    st.one_of(
        st.tuples(st.integers(0, 2), commands),
        st.tuples(st.integers(0, 2), st.tuples(st.just("hear"), st.integers(0, 2), st.integers(1, 5))),
        st.tuples(st.integers(0, 2), st.tuples(st.just("copy"), st.integers(0, 2))),
        st.tuples(st.integers(0, 2), st.tuples(st.just("wait"), st.sampled_from((1, 900, 6000)))),
    ),
    max_size=40,
)


def play(nodes, events):
    for at, what in events:
        node = nodes[at]
        match what:
            case ("hear", other, most):
                node.replicate_from(nodes[other], most)
            case ("copy", other):
                node.copy_stripes(nodes[other])
            case ("wait", ms):
                node.wall.ms += ms
            case _:
                node.run(*what)


def settle(nodes, deliver):
    """Deliver everything. Skewed clocks can disagree on whether a concurrent value has expired, so the nodes also
    exchange their decisions: first with the skew, and then without it.
    """
    for _ in range(3):
        for node, other in permutations(nodes, 2):
            deliver(node, other)
    resolve(nodes, deliver)
    remove_skew(nodes)
    resolve(nodes, deliver)


def resolve(nodes, deliver):
    slowest_ms = min(node.store.clock.now_ms for node in nodes)
    while sum(node.resolve_lifetimes(slowest_ms) for node in nodes):
        for node, other in permutations(nodes, 2):
            deliver(node, other)


def skewed_nodes():
    wall = WallClock()
    return [Node(wall, name, skew_ms) for name, skew_ms in enumerate((0, -3000, 2000))]


@pytest.mark.parametrize("deliver", [Node.copy_stripes, Node.replicate_from], ids=["states", "operations"])
def test_replicas_converge_if_a_value_has_expired_on_the_fastest_clock_only(deliver):
    nodes = skewed_nodes()
    play(nodes, [(0, ("HSET", "a", "x", "1")), (1, ("SET", "a", "x", "EX", "5")), (0, ("wait", 1))])
    settle(nodes, deliver)
    assert_converged(nodes)


@pytest.mark.extended
@for_all(steps, examples=35, soak=scaled(150))
def test_replicas_converge(happens):
    nodes = skewed_nodes()
    for node in nodes:
        node.partial = any(what[0] == "copy" for _, what in happens)
    play(nodes, happens)
    settle(nodes, Node.copy_stripes)
    assert_converged(nodes)


@for_all(steps, examples=35, soak=scaled(150))
def test_replicas_converge_by_operations_alone(happens):
    nodes = skewed_nodes()
    play(nodes, [happen for happen in happens if happen[1][0] != "copy"])
    settle(nodes, Node.replicate_from)
    assert_converged(nodes)
