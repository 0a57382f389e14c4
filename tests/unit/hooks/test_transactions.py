"""A transaction with a refused write is discarded as a whole, and no other is."""

from __future__ import annotations

from random import Random

import pytest

from raftkv.errors import CommandError
from raftkv.machine.batch import TXN
from raftkv.machine.transactions import ALL_OR_NOTHING
from raftkv.versions import LATEST, V9, V10
from raftkv.work import COMMAND_HOOKS
from tests.unit.cold_values import spill
from tests.unit.commands.json_nodes import to_argv
from tests.unit.history.command_node import error_of
from tests.unit.hooks.hook_node import Node

DISCARDED = "EXECABORT Transaction discarded because of: REJECTED "
SCHEMA = ["SCHEMA.SET", "s", "user", '{"properties": {"age": {"type": "integer"}}, "additionalProperties": false}']


@pytest.mark.parametrize(
    "commands",
    [
        ["DEL user", "HSET user age old"],
        ["HSET user years 1", "HDEL user age"],
        ["SET other 1", "HSET draft age old", "PUBLISH channel message", "RENAME draft user"],
        ["INCR user", "DEL user", "GET other", "SET user 1x"],
        ["SELECT 1", "HSET user age old", "SELECT 0", "DEL user", "SELECT 1", "MOVE user 0"],
        ["DEL user", "DEL permanent"],
    ],
)
@pytest.mark.parametrize("version", [V10, LATEST])
def test_a_refused_write_discards_its_transaction(commands, version):
    hooks = "HOOK.ADD a user AFTER log", "HOOK.ADD b permanent BEFORE keep"
    node = Node("HSET user age 1", SCHEMA, *hooks, keep="return redis.error_reply('no')")
    assert error_of(node.apply(*commands, kind=TXN, version=version)).startswith(DISCARDED)
    assert (node.read("KEYS *"), node.read("HGETALL user")) == ([b"user"], {b"age": b"1"})
    assert node.read("DBSIZE", database=1) == 0


@pytest.mark.parametrize(
    "read",
    ["redis.call('EXISTS', 'owner') == 1", "#redis.call('KEYS', 'own*') == 1", "redis.pcall('GET', 'owner') == '1'"],
)
def test_before_sees_the_earlier_writes_of_its_transaction(read):
    node = Node("HOOK.ADD h k BEFORE f", f=f"if not ({read}) then return redis.error_reply('no owner') end")
    assert node.apply("SET owner 1", "SET k v", kind=TXN) == ["OK", "OK"]
    assert node.apply("SET k w", "DEL owner", kind=TXN) == ["OK", 1]


def test_before_can_read_history_in_a_transaction():
    node = Node("HISTORY.KEEP k", "SET k v", "HOOK.ADD h k BEFORE f", f="redis.call('HISTORY.LIST', keys[1])")
    assert node.apply("SET k w", kind=TXN) == ["OK"]


def test_checks_see_what_before_returns():
    fill = "args[3] = redis.call('GET', 'default') return args"
    node = Node("SET default ok", "HOOK.ADD a k BEFORE f ON SET", "HOOK.ADD b k CHECK short", f=fill)
    assert node.apply("DEL k", "SET k long", "SET default long", kind=TXN) == [0, "OK", "OK"]
    assert error_of(node.apply("DEL k", "SET k ok", kind=TXN)).startswith(DISCARDED)
    assert node.read("GET k") == b"ok"


def test_a_refusal_undoes_an_earlier_script_from_version_11():
    node = Node("SET k abc", "HOOK.ADD h k CHECK short")
    commands = ["EVAL", "return redis.call('DEL', 'k')", 0], "APPEND k a", "APPEND k bcd"
    assert error_of(node.apply(*commands, kind=TXN)).startswith(DISCARDED)
    assert node.read("GET k") == b"abc"
    replies = node.apply(*commands, kind=TXN, version=V10)
    assert [getattr(reply, "code", reply) for reply in replies] == [1, 1, "REJECTED"]


def test_a_script_is_rolled_back_unless_it_catches_the_refusal():
    node = Node("SET k abc", "HOOK.ADD h k CHECK short", "HOOK.ADD l k AFTER log")
    script = "redis.call('SET', 'k', 'a') local reply = redis.%s('APPEND', 'k', 'bcd') %s"
    for call, end in (("call", ""), ("pcall", "return reply")):
        assert error_of(node.write(["EVAL", script % (call, end), 0])).startswith("REJECTED hook 'h'")
        assert (node.read("GET k"), node.log()) == (b"abc", [])
    assert node.write(["EVAL", script % ("pcall", "return redis.call('APPEND', 'k', 'z')"), 0]) == 2
    assert (node.read("GET k"), node.log()) == (b"az", ["k: SET k a", "k: APPEND k z"])


def test_in_version_10_a_transaction_has_one_budget_and_copies_only_what_checks_need(monkeypatch):
    monkeypatch.setattr(COMMAND_HOOKS, "units", 50_000)
    node = Node(["RPUSH", "large", *range(5000)], "HOOK.ADD a large BEFORE upper", "HOOK.ADD b k CHECK accept")
    assert node.apply("RPUSH large x", "SET k v", kind=TXN, version=V10) == [5001, "OK"]
    assert "need more than 50000 steps" in error_of(node.apply(*["APPEND k v"] * 100, kind=TXN, version=V10))
    assert node.read("GET k") == b"v"


@pytest.mark.extended
def test_a_transaction_is_discarded_exactly_if_a_pipeline_would_have_a_refusal():
    forms = "SET _ x", "APPEND _ xy", "RPUSH _ x", "LMOVE _ _ LEFT LEFT", "RENAME _ _", "COPY _ _ REPLACE", "DEL _"
    dump = "local value = redis.call('DUMP', keys[1]) return #value < 16"
    rng, discarded = Random(0), 0
    setup = "HOOK.ADD a k* CHECK small", "HOOK.ADD b *1 BEFORE upper ON SET RPUSH", "HOOK.ADD c k* AFTER log"
    node, model = Node(*setup, small=dump), Node(*setup, small=dump)
    for _ in range(150):
        commands = [
            [rng.choice([b"k1", b"k2", b"x1", b"x2"]) if word == b"_" else word for word in to_argv(form)]
            for form in rng.choices(forms, k=4)
        ]
        before = model.machine.keyspace.databases[0]
        saved = [[b"RESTORE", key, b"0", model.read([b"DUMP", key])] for key in before.keys()]  # noqa: SIM118 -- no dict
        wanted, got = model.apply(*commands), node.apply(*commands, kind=TXN)
        if any(isinstance(reply, CommandError) and reply.code == "REJECTED" for reply in wanted):
            assert error_of(got).startswith(DISCARDED), commands
            model.apply("FLUSHDB", *saved)
            discarded += 1
        else:
            assert [*map(str, got)] == [*map(str, wanted)], commands
        for key in ("k1", "k2", "x1", "x2"):
            assert node.read(f"DUMP {key}") == model.read(f"DUMP {key}"), commands
        spill(node.machine.keyspace)
    assert 10 < discarded < 140


OVERDRAFT = "if redis.call('GET', keys[1]) - args[3] < 0 then return redis.error_reply('overdrawn') end"


def test_before_refuses_a_transaction_for_what_its_earlier_writes_did():
    node = Node("SET a 50", "HOOK.ADD h a BEFORE f ON DECRBY", f=OVERDRAFT)
    commands = "DECRBY a 30", "DECRBY a 30", "INCRBY b 60"
    assert error_of(node.apply(*commands, kind=TXN)).startswith(DISCARDED)
    assert node.read("MGET a b") == [b"50", None]
    assert node.apply(*commands, kind=TXN, version=V9)[::2] == [20, 60]


@pytest.mark.parametrize(
    ("setup", "write"),
    [
        (["RPUSH l 1", "HOOK.ADD h k CHECK refuse"], "SORT l STORE k"),
        (["HISTORY.KEEP k", "SET k 1", "DEL k", "HOOK.ADD h k CHECK refuse"], "HISTORY.REVERT INDEX 3 KEY k"),
        (["HOOK.ADD h k BEFORE f"], "SET k 1"),
        (
            [
                "TS.ADD s 1 1",
                "TS.CREATE k",
                "TS.CREATERULE s k AGGREGATION sum 10",
                "TS.ADD s 2 1",
                "HOOK.ADD h k CHECK refuse",
            ],
            "TS.ADD s 20 1",
        ),
    ],
)
@pytest.mark.parametrize("version", [V10, LATEST])
def test_all_or_nothing_holds_for_writes_that_are_hard_to_try(setup, write, version):
    node = Node(*setup, f="redis.call('KEYS', '*') return redis.error_reply('no')")
    assert error_of(node.apply("SET a 1", write, "SET b 1", [ALL_OR_NOTHING], kind=TXN, version=version)).startswith(
        DISCARDED
    )
    assert node.read("EXISTS a b") == 0


def test_all_or_nothing_runs_after_hooks_last():
    hooks = "HOOK.ADD guard a BEFORE f ON DECRBY", "HOOK.ADD fee b AFTER fee"
    node = Node("SET a 50", *hooks, f=OVERDRAFT, fee="redis.call('DECR', 'a')")
    assert node.apply("INCRBY b 50", "DECRBY a 50", [ALL_OR_NOTHING], kind=TXN) == [50, 0]
    assert node.apply("GET a", "INCR b", "GET a") == [b"-1", 51, b"-2"]
