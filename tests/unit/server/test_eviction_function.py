"""The policy ``function:NAME``, on a leader's budget and state machine."""

from __future__ import annotations

import shlex

import pytest

from raftkv.config import ConfigError, Settings
from raftkv.errors import OutOfMemoryError
from raftkv.machine.memory import full_group, settings_group
from raftkv.machine.required_versions import group_requirement
from raftkv.server.memory.eviction_function import RETRY_MS
from raftkv.versions import V10, V11
from tests.unit.machine.shard_machines import ShardMachine
from tests.unit.server.test_memory import Node, commands, sets

KEEP_LOCKS = "return name:sub(1, 4) ~= 'lock' and idle"


def library(body):
    head = "#!lua name=eviction\nredis.register_function{function_name='Keep', callback="
    return f"{head}function(name, kind, size, ttl, idle, frequency, db) {body} end}} -- the end"


def load(body):
    return commands([b"FUNCTION", b"LOAD", b"REPLACE", library(body).encode()])


def leader(body, policy="function:keep"):
    node = Node(quick=False, maxmemory="100kb", maxmemory_policy=policy)
    node.apply(load(body) if body else commands("DEL none"))
    node.lead(sets("lock", 100))
    return node


def fill(node, prefix="page", **more):
    for turn in range(20):
        node.lead(sets(f"{prefix}{turn}:", 50), **more)


def test_protected_keys_stay_and_apply_never_runs_the_function():
    node, follower = leader(f"math.random() {KEEP_LOCKS}"), Node()
    follower.apply(load(f"math.random() {KEEP_LOCKS}"))
    follower.apply(sets("lock", 100))
    node.machine.keyspace.library.runtimes.clear()
    fill(node, followers=[follower])
    assert (node.holds("lock"), node.holds("page19:")) == (100, 50)
    assert node.holds("page") == follower.holds("page") < 500
    assert not node.machine.keyspace.library.runtimes
    assert not node.budget.function_failures


def test_the_arguments_and_fractional_scores():
    node = leader(
        "return name == 'q' and kind == 'list' and size > 500 and ttl == 9000 and idle >= 5000 and frequency >= 5 "
        "and db == 3 and 0.5 or kind == 'string' and ttl == -1 and -math.huge"
    )
    node.lead(commands(f"RPUSH q {'v' * 500}", "EXPIRE q 9", "SET s v", "SADD t v", database=3))
    node.budget.refresh(node.now + 5000)
    ranked = node.budget.function.rank(3, node.budget.usages[3], [b"q", b"s", b"t"])
    assert [(score, key) for score, _, key in ranked] == [(0.5, b"q"), (float("-inf"), b"s")]


def test_a_burst_within_an_entry_is_refused_instead_of_evicting_blindly():
    node = leader(KEEP_LOCKS)
    (replies,) = node.lead(commands(*(f"SETRANGE wide{n} 90000 x" for n in range(20))))
    assert isinstance(replies[-1], OutOfMemoryError)
    fill(node)
    assert (node.holds("lock"), node.holds("page19:")) == (100, 50)


def test_writes_are_refused_while_everything_is_protected():
    node = leader("return ttl >= 0 and 1")
    fill(node)
    assert node.machine.memory.full
    assert (node.machine.memory.evicted_keys, node.budget.is_due) == (0, False)
    node.lead(commands(*(f"EXPIRE lock{n} 1000" for n in range(100))))
    for _ in range(12):
        node.lead(commands("DEL none"))
    assert not node.machine.memory.full


def test_victims_are_not_chosen_while_an_entry_is_in_flight():
    assert not leader(KEEP_LOCKS).budget.allows(1)
    assert leader(KEEP_LOCKS, "allkeys-lru").budget.allows(1)


@pytest.mark.parametrize("fallback", ["", ":allkeys-lru"])
@pytest.mark.parametrize(
    ("body", "error"),
    [
        (None, "no such function"),
        ("error('a\\r\\n\\255')", ":2: a"),
        ("while true do pcall(function() while true do end end) end", "stopped after 250000 steps"),
        ("return #string.rep('x', 1e9)", "of memory"),
        ("return 'high'", "must return a number"),
        ("return true", "must return a number"),
        ("return 0/0", "must return a number"),
        ("return redis.call('DEL', name)", "cannot call commands"),
    ],
)
def test_a_bad_function_falls_back_until_it_is_replaced(body, error, fallback):
    node = leader(body, f"function:keep{fallback}")
    fill(node)
    assert error in node.budget.function_error
    assert node.budget.function_error.isprintable()
    assert node.budget.function_failures == 1
    if fallback:
        assert node.read("DBSIZE") + node.machine.memory.evicted_keys == 1100
    else:
        assert (node.machine.memory.full, node.machine.memory.evicted_keys) == (True, 0)
    node.lead(commands("FLUSHALL"))
    node.lead(load(KEEP_LOCKS))
    assert not node.budget.function_error


def test_a_function_that_failed_is_tried_again():
    node = leader("error('broken')")
    fill(node)
    node.budget.refresh(node.now + RETRY_MS)
    assert node.budget.is_due


@pytest.mark.parametrize("policy", ["function:", "function:a b", "function:a:tier", "function:a:function:b"])
def test_a_malformed_policy_is_refused(policy):
    with pytest.raises(ConfigError, match="write function:NAME"):
        Settings(maxmemory_policy=policy)


def test_older_members_are_never_sent_the_policy():
    assert group_requirement(settings_group({"maxmemory_policy": "function:keep"})).version == V11


@pytest.mark.parametrize(("version", "expected"), [(V10, "OOM"), (V11, b"eviction")])
def test_a_full_node_replaces_a_library_from_version_11(version, expected):
    node = ShardMachine()
    node.version = version
    node.apply(full_group(full=True))
    code = shlex.quote(library(KEEP_LOCKS))
    assert node.run(f"FUNCTION LOAD {code}", f"FUNCTION LOAD REPLACE {code}") == ["OOM", expected]
