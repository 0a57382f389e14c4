"""The hash of an entry's computed writes covers what was stored, and is the same on every code path."""

from __future__ import annotations

import pytest

from raftkv.access.scripts import ALL_RULES, AS
from raftkv.commands.registry import TABLE
from raftkv.commands.scripts.runtime import FAST_COMMANDS
from raftkv.versions import LATEST
from tests.unit.scripting.native.pair import Pair, needs_extension
from tests.unit.scripting.script_replica import Replica

ADD_HOOK = (AS, ALL_RULES, "user", "HOOK.ADD")
HOOKS = """#!lua name=hooks
redis.register_function('rewrite', function(keys, args) return {args[1], args[2], redis.call('GET', 'setting')} end)
redis.register_function('before', function() if redis.call('GET', 'setting') == 'b' then error('no') end end)
redis.register_function('check', function() return true end)
redis.register_function('refuse', function() return false end)
redis.register_function('after', function() redis.call('SET', 'copy', redis.call('GET', 'setting')) end)"""


def hash_after(*commands):
    replica = Replica(LATEST)
    replica.run("SET", "not", "empty")
    for command in commands:
        replica.run(*command)
    return replica.machine.keyspace.write_hash


def hash_of(script):
    return hash_after(("EVAL", script.replace("(", "redis.pcall("), 0))


def test_the_hash_is_part_of_the_peer_protocol():
    assert hash_of("('SET', 'key', 0.5) ('LPUSH', 'list', 'a', '') ('ZPOPMIN', 'zset')") == 2519473232


def test_keys_values_order_and_database_all_count():
    scripts = [
        "('RPUSH', 'k', 'a') ('RPUSH', 'k', 'b')",
        "('RPUSH', 'k', 'b') ('RPUSH', 'k', 'a')",
        "('RPUSH', 'l', 'a') ('RPUSH', 'k', 'b')",
        "('SELECT', 1) ('RPUSH', 'k', 'a') ('RPUSH', 'k', 'b')",
        "('RPUSH', 'k', 'a', 'b')",
        "('RPUSH', 'k', 'ab')",
        "('RPUSH', 'k', 'ab', '')",
        "('RPUSH', 'k', '', 'ab')",
        "('GET', 'k')",
    ]
    assert len(set(map(hash_of, scripts))) == len(scripts)


def test_reads_plain_writes_and_scripts_that_were_rolled_back_do_not_count():
    script = ("EVAL", "redis.call('SET', 'k', 1)", 0)
    assert hash_of("('GET', 'k') ('LRANGE', 'k', 0, 1)") == hash_after(script, ("SET", "k", 1)) == 0
    assert hash_after(("EVAL", "redis.call('SET', 'k', 1) redis.call('INFO')", 0)) == 0


@pytest.mark.parametrize(("phase", "function"), [("BEFORE", "rewrite"), ("BEFORE", "before"), ("AFTER", "after")])
def test_what_a_hook_decides_counts(phase, function):
    setup = ("FUNCTION", "LOAD", HOOKS), (*ADD_HOOK, "hook", "k*", phase, function)
    assert len({hash_after(*setup, ("SET", "setting", value), ("SET", "key", 1)) for value in "ab"}) == 2


def test_the_verdict_of_a_check_counts():
    hooks = [(*ADD_HOOK, "hook", "k*", "CHECK", function) for function in ("check", "refuse")]
    assert len({hash_after(("FUNCTION", "LOAD", HOOKS), hook, ("SET", "key", 1)) for hook in hooks}) == 2


def test_the_stored_result_of_a_geospatial_search_counts():
    search = ("GEOSEARCHSTORE", "near", "places", "FROMLONLAT", 1, 1, "BYRADIUS", 500, "km", "STOREDIST")
    assert len({hash_after(("GEOADD", "places", longitude, 1, "buoy"), search) for longitude in (2, 3, 50)}) == 3


@needs_extension
def test_c_and_python_agree_on_which_commands_write():
    pair = Pair()  # which compares the hashes
    pair.run("SET", "not", "empty")
    forms = {b"XADD": ["*", "field", 1], b"SETEX": [9, 1]}
    for name in FAST_COMMANDS:
        pair.eval("return redis.pcall(unpack(ARGV))", name, name, *forms.get(name, [1] * (abs(TABLE[name].arity) - 2)))
        assert bool(pair.fast.machine.keyspace.write_hash) == TABLE[name].write, name
    assert len(pair.fast.python_commands) < len(FAST_COMMANDS) // 4
