"""Hooks see the client's command and use any key, exactly as on one machine."""

import pytest

from raftkv.errors import NEEDS_OTHER_SLOTS
from raftkv.hooks.table import HookTable
from raftkv.server.shards.transactions.values import SMALL_ELEMENTS_MAX
from tests.unit.server.shards.twin_world import (
    TwinWorld,
    direct,
    finish,
    forget_version,
    hear_of_replay,
    hear_without_version,
    key_on,
    miss_upgrade,
    run,
    start,
)

LIBRARY = """#!lua name=hooks
redis.register_function('no', function() return redis.error_reply('no') end)
redis.register_function('audit', function(keys, args)
  redis.call('RPUSH', 'audit', keys[1] .. ' ' .. table.concat(args, ' '))
  redis.call('INCR', 'count:' .. keys[1] .. '{' .. args[1] .. '}')
end)
redis.register_function('prefix', function(keys, args)
  local found = redis.pcall('GET', 'setting')
  args[3] = (type(found) == 'string' and found or 'none') .. args[3]
  return args
end)
redis.register_function('if_open', function()
  if redis.call('LLEN', 'closed') > 0 then return redis.error_reply('closed') end
end)
redis.register_function('fail', function() redis.call('INCR', 'before') error('broken') end)
redis.register_function('short', function(keys) return redis.call('STRLEN', keys[1]) < 3 or 'too long' end)
redis.register_function('no_x', function(keys) return redis.call('LINDEX', keys[1], -1) ~= 'x' or 'an x' end)
redis.register_function('mirror', function(keys, args) redis.call('SET', 'checked', args[3]) end)
redis.register_function('again', function(keys) redis.call('INCR', keys[1] .. 'x') end)
redis.register_function('size', function() redis.call('SET', 'size', redis.call('DBSIZE')) end)
"""
LARGE = [b"%d" % number for number in range(SMALL_ELEMENTS_MAX + 1)]


@pytest.fixture
def world():
    world = TwinWorld()
    world.define(["FUNCTION", "LOAD", LIBRARY])
    yield world
    world.assert_idle()


def hook(world, pattern, phase, function, *commands):
    world.define(["HOOK.ADD", function, pattern, phase, function, *(["ON", *commands] if commands else [])])


def keys_on_each(world, prefix="key"):
    return [key_on(world, shard, prefix) for shard in range(3)]


def failures(*machines):
    logs = [HookTable.find(machine.keyspace).failures for machine in machines]
    return sorted((item.hook, item.key, item.command, item.error) for log in logs for item in log.latest)


@pytest.mark.parametrize("command", ["RENAME", "COPY", "RPOPLPUSH"])
@pytest.mark.parametrize("items", [["a"], LARGE])
def test_a_hook_refuses_a_command_across_shards_by_its_name(world, command, items):
    source, target, _ = keys_on_each(world)
    world.load(["RPUSH", source, *items])
    hook(world, "key*", "BEFORE", "no", command)
    assert world.compare([command, source, target]).code == "REJECTED"


@pytest.mark.parametrize("items", [["a", "b", "c", "d"], LARGE])
def test_an_after_hook_gets_each_command_once_and_only_for_changes(world, items):
    first, second, third = keys_on_each(world)
    world.load(["RPUSH", first, *items], ["RPUSH", "audit", *items])
    hook(world, "key*", "AFTER", "audit")
    for argv in (
        ["LREM", first, 0, "absent"],
        ["LPOP", first],
        ["INCR", first],
        ["LMOVE", first, second, "LEFT", "RIGHT"],
        ["BLPOP", third, first, 0],
        ["RENAME", first, third],
        ["DEL", first, second, third],
        ["MSET", first, 1, second, 2, third, 3],
        ["BITOP", "OR", first, second, third],
        ["EVAL", "return redis.call('INCR', ARGV[1]) + redis.call('LLEN', 'audit')", 0, second],
        ["EVAL", "redis.pcall('INCR', KEYS[1]) return 1", 1, third],
    ):
        world.compare(argv)
    world.compare(["SET", first, 1], ["LLEN", "audit"], ["MSET", second, 1, third, 1], ["LINDEX", "audit", -1])


@pytest.mark.parametrize(("pattern", "code"), [("key*", "REJECTED"), ("other", "ERR")])
def test_a_before_hook_sees_a_malformed_call_first(world, pattern, code):
    first, second, third = keys_on_each(world)
    hook(world, pattern, "BEFORE", "no")
    text = "return redis.pcall('MSET', unpack(ARGV))"
    assert world.compare(["EVAL", text, 2, first, second, first, 1, second, 2, third]).code == code


def test_a_before_hook_reads_any_key_and_rewrites_once(world):
    hook(world, "key*", "BEFORE", "prefix", "SET")
    hook(world, "key*", "BEFORE", "if_open")
    world.load(["SET", "setting", "new:"])
    for key in keys_on_each(world):
        world.compare(["SET", key, "value"])
        assert direct(world, "GET", key) == b"new:value"
    world.load(["RPUSH", "closed", *LARGE])
    assert "closed" in str(world.compare(["SET", key, "other"]))


def test_a_shard_alone_refuses_a_hook_that_leaves_its_slot_even_if_it_catches_the_error(world):
    hook(world, "key*", "BEFORE", "prefix", "SET")
    assert direct(world, "SET", "key", "value").message.endswith(NEEDS_OTHER_SLOTS)
    assert direct(world, "EXISTS", "key") == 0


def test_the_failure_of_a_hook_is_recorded_once(world):
    hook(world, "key*", "AFTER", "fail")
    for key in keys_on_each(world):
        assert world.compare(["SET", key, 1]) == b"OK"
    assert failures(*(group.machine for group in world.groups)) == failures(world.twin) != []


def test_a_check_refuses_the_write_of_a_hook_on_another_shard(world):
    hook(world, "key*", "AFTER", "mirror")
    hook(world, "checked", "CHECK", "short")
    for key in keys_on_each(world):
        assert world.compare(["SET", key, "ok"]) == b"OK"
        assert "too long" in str(world.compare(["SET", key, "long"]))
        text = "redis.call('INCR', 'runs') local found = redis.pcall('SET', ARGV[1], 'long') return {redis.call('GET', ARGV[1]), found}"
        assert world.compare(["EVAL", text, 0, key])[0] == b"ok"


@pytest.mark.parametrize("call", ["call", "pcall"])
def test_a_script_gets_the_refusal_of_a_check_on_a_large_value(world, call):
    keys = keys_on_each(world)
    world.load(*(["RPUSH", key, *LARGE] for key in keys))
    hook(world, "key*", "CHECK", "no_x")
    text = f"for _, key in ipairs(ARGV) do redis.{call}('RPUSH', key, 'x') end return redis.call('INCR', 'runs')"
    reply = world.compare(["EVAL", text, 0, *keys])
    assert reply == 1 if call == "pcall" else "The script was rolled back" in str(reply)


@pytest.mark.parametrize("items", [["a"], LARGE])
def test_a_refusal_that_a_script_catches_takes_back_the_writes_of_its_hooks(items):
    world = TwinWorld()
    world.define(["FUNCTION", "LOAD", LIBRARY])
    world.load(["RPUSH", "audit", *items])
    for pattern, phase, function in (
        ("key*", "AFTER", "audit"),
        ("key*", "AFTER", "mirror"),
        ("checked", "CHECK", "short"),
    ):
        hook(world, pattern, phase, function)
    assert world.compare(["EVAL", "redis.pcall('SET', 'key', 'long') return redis.call('INCR', 'runs')", 0]) == 1


def test_hooks_that_set_each_other_off_meet_the_same_limit(world):
    hook(world, "key*", "AFTER", "again")
    assert "set each other off" in str(world.compare(["SET", "key", 1]))


def test_a_hook_sees_the_keys_of_all_shards(world):
    world.load(*(["SET", key, 1] for key in keys_on_each(world, "other")))
    hook(world, "key*", "AFTER", "size")
    world.compare(["SET", "key", 1])


@pytest.mark.parametrize("count", [3, 300])
def test_a_stream_hook_gets_the_entries_that_arrive_from_another_shard(world, count):
    source, target = key_on(world, 0, "other"), key_on(world, 1)
    world.load(*(["XADD", source, number, "a", "b"] for number in range(1, count + 1)))
    hook(world, "key*", "AFTER", "audit", "XADD")
    world.compare(["RENAME", source, target])
    assert direct(world, "LLEN", "audit") == count


def test_concurrent_writes_each_run_their_hook_once(world):
    hook(world, "key*", "AFTER", "audit")
    outcomes = [start(world, ["INCR", f"key{at % 7}"], via=at % 3) for at in range(42)]
    assert sorted(finish(world, outcomes)) == sorted([*range(1, 7)] * 7)
    assert direct(world, "LLEN", "audit") == 42


def test_a_shard_with_other_hooks_than_the_coordinator_takes_no_part(world):
    source, target, _ = keys_on_each(world)
    world.load(["RPUSH", source, "a"])
    world.define(["HOOK.ADD", "no", "key*", "BEFORE", "no", "ON", "RENAME"], shards=[1])
    assert run(world, ["RENAME", source, target], timeout_s=0.2).code == "TRYAGAIN"
    world.assert_idle()
    assert direct(world, "LLEN", source) == 1


@pytest.mark.parametrize("others", [["b"], LARGE])
def test_moving_a_member_to_a_set_that_has_it_runs_no_hook_there(world, others):
    source, target, _ = keys_on_each(world)
    world.load(["SADD", source, "a", *others], ["SADD", target, "a", *others])
    hook(world, "key*", "AFTER", "audit")
    assert world.compare(["SMOVE", source, target, "a"]) == 1


@pytest.mark.parametrize("lose_version", [forget_version, hear_without_version, hear_of_replay, miss_upgrade])
@pytest.mark.parametrize("shard", [0, 1, 2])
def test_a_hook_sees_the_whole_command_whatever_the_coordinator_has_heard_of_versions(world, lose_version, shard):
    first, second, _ = keys_on_each(world)
    world.load(["SET", first, 1])
    hook(world, "key*", "BEFORE", "no", "RENAME")
    lose_version(world, shard)
    assert world.compare(["RENAME", first, second]).code == "REJECTED"
