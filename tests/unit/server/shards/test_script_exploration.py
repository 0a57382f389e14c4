"""Scripts use any key, of any size, through the real coordinator. The shards run in memory, on a virtual clock."""

import gc
from dataclasses import replace
from itertools import pairwise

import pytest

from raftkv.commands.registry import TABLE
from raftkv.commands.scripts.script_slot import ScriptSlot
from raftkv.errors import NEEDS_OTHER_SLOTS, LimitError
from raftkv.server.shards import control
from raftkv.server.shards.messages import VERSION
from raftkv.server.shards.transactions import evaluation, exploration
from raftkv.server.shards.transactions.calls import Call
from raftkv.server.shards.transactions.coordinator import TransactionCoordinator
from raftkv.server.shards.transactions.values import SMALL_ELEMENTS_MAX, VALUE_BYTES_MAX, Value
from raftkv.store.slots import key_slot
from tests.unit.server.shards import harness
from tests.unit.server.shards.harness import World
from tests.unit.server.shards.twin_world import (
    TwinWorld,
    direct,
    finish,
    forget_version,
    hear_without_version,
    key_on,
    owner,
    run,
    start,
)

START_JOB = """
local id = redis.call('LPOP', KEYS[1])
redis.call('HSET', 'job:' .. id, 'state', 'started')
redis.call('RPUSH', 'started', id)
return {id, redis.call('HGET', 'job:' .. id, 'state')}
"""
LEAVES_ITS_SLOT = "redis.call('INCR', KEYS[1]) return redis.call('INCR', ARGV[1])"
BACKLOG = [b"%d" % number for number in range(60_000)]
"""More than can be copied."""


@pytest.fixture
def world():
    world = World(shards=3)
    world.wait(2)
    yield world
    world.wait(0.5)
    assert not any(group.machine.transactions.prepared for group in world.groups)


def entries(world):
    return sum(group.machine.index for group in world.groups)


def test_a_script_uses_keys_that_it_derives_from_data(world):
    direct(world, "RPUSH", "queue", *range(9))
    for number in range(9):
        assert run(world, ["EVAL", START_JOB, 1, "queue"]) == [b"%d" % number, b"started"]
        assert direct(world, "HGET", f"job:{number}", "state") == b"started"


def test_workers_that_compete_for_a_queue_each_get_another_job(world):
    direct(world, "RPUSH", "queue", *range(60))
    replies = finish(world, [start(world, ["EVAL", START_JOB, 1, "queue"], via=at % 3) for at in range(60)])
    assert sorted(int(job) for job, _ in replies) == [*range(60)]
    assert direct(world, "LRANGE", "started", 0, -1) == BACKLOG[:60]


def test_scripts_that_lock_in_opposite_orders_all_commit(world):
    """Each finds its second key only under the lock of its first, and the next attempt finds another."""
    keys = [key_on(world, at % 3, f"{at}:") for at in range(6)]
    text = "return redis.call('INCR', ARGV[redis.call('INCR', KEYS[1]) % #ARGV + 1])"
    replies = finish(world, [start(world, ["EVAL", text, 1, keys[at % 6], *keys], via=at % 3) for at in range(60)])
    assert all(isinstance(reply, int) for reply in replies), replies
    assert sum(int(direct(world, "GET", key)) for key in keys) == 120


def test_a_backlog_stays_on_its_shard(world):
    direct(world, "RPUSH", "queue", *BACKLOG)
    direct(world, "RPUSH", "started", *BACKLOG)
    before = world.bytes
    assert run(world, ["EVAL", START_JOB, 1, "queue"]) == [b"0", b"started"]
    assert world.bytes - before < 10_000
    assert (direct(world, "LLEN", "queue"), direct(world, "LLEN", "started")) == (len(BACKLOG) - 1, len(BACKLOG) + 1)


def test_a_command_across_shards_sees_the_scripts_writes_to_a_large_value(world):
    source, target = key_on(world, 0), key_on(world, 1)
    direct(world, "RPUSH", source, *BACKLOG)
    text = """
        redis.call('RPUSH', ARGV[1], 'last')
        local moved, popped = redis.call('RPOPLPUSH', ARGV[1], ARGV[2]), redis.call('LMPOP', 2, ARGV[1], ARGV[2], 'LEFT')
        return {moved, popped[2][1], redis.call('LLEN', ARGV[1]), redis.call('EXISTS', unpack(ARGV))}
    """
    assert run(world, ["EVAL", text, 0, source, target]) == [b"last", b"0", len(BACKLOG) - 1, 2]
    assert run(world, ["EVAL", "return redis.call('UNLINK', unpack(ARGV))", 0, source, target]) == 2


def test_a_small_value_that_was_popped_beside_a_large_one_can_still_be_renamed(world):
    small, large, target = key_on(world, 0), key_on(world, 1), key_on(world, 2)
    direct(world, "RPUSH", small, 1, 2)
    direct(world, "RPUSH", large, *BACKLOG[: 2 * SMALL_ELEMENTS_MAX])
    text = "redis.call('LMPOP', 2, ARGV[1], ARGV[2], 'LEFT') return redis.call('RENAME', ARGV[1], ARGV[3])"
    assert run(world, ["EVAL", text, 0, small, large, target]) == b"OK"
    assert direct(world, "LRANGE", target, 0, -1) == [b"2"]


def test_a_random_pop_of_a_large_set_commits_the_member_that_the_script_saw(world):
    direct(world, "SADD", "pool", *BACKLOG)
    text = "local id = redis.call('SPOP', 'pool') redis.call('SET', 'taken:' .. id, 1) return id"
    for _ in range(5):
        member = run(world, ["EVAL", text, 0])
        assert (direct(world, "SISMEMBER", "pool", member), direct(world, "GET", b"taken:" + member)) == (0, b"1")
    assert direct(world, "SCARD", "pool") == len(BACKLOG) - 5


@pytest.mark.parametrize(
    "name", ["table.concat(redis.call('TIME'))", "redis.call('XADD', 'log', '*', 'f', 'v')", "math.random(1e9)"]
)
def test_a_key_may_be_named_after_the_time_or_a_random_number(world, name):
    direct(world, "XADD", "log", 1, "f", bytes(VALUE_BYTES_MAX))
    key = run(world, ["EVAL", f"local key = 'at:' .. {name} redis.call('SET', key, 1) return key", 1, "other"])
    assert direct(world, "GET", key) == b"1"


def test_many_independent_keys_take_one_round(world):
    before = entries(world)
    assert run(world, ["EVAL", "for at = 1, 1000 do redis.call('INCR', 'n' .. at) end return 1", 0]) == 1
    assert entries(world) - before < 15


@pytest.mark.parametrize(
    ("write", "term"),
    [
        (["SET", "7"], "redis.call('GET', key)"),
        (["SET", '{"n":7}'], "cjson.decode(redis.call('GETDEL', key)).n"),
        (["HSET", "n", "7"], "redis.call('HGETALL', key)[2]"),
    ],
)
def test_keys_share_a_round_although_the_script_fails_on_a_missing_one(write, term):
    world = TwinWorld()
    world.load(*([write[0], f"n{at}", *write[1:]] for at in range(1, 301)))
    before, script = (
        entries(world),
        f"local s = 0 for at = 1, ARGV[1] do local key = 'n' .. at s = s + {term} end return s",
    )
    assert world.compare(["EVAL", script, 0, 200]) == 1400
    assert entries(world) - before < 25
    assert isinstance(world.compare(["EVAL", script, 0, 301]), Exception)


def test_a_loop_on_a_large_value_that_fits_copies_it_after_a_few_rounds(world):
    direct(world, "RPUSH", "queue", *BACKLOG[: 2 * SMALL_ELEMENTS_MAX])
    text = "local at = 0 while at < 500 do at = redis.call('LINDEX', 'queue', at) + 1 end return at"
    before = entries(world)
    assert run(world, ["EVAL", text, 0]) == 500
    assert entries(world) - before < 30


def test_a_loop_with_many_independent_reads_of_a_large_value_copies_it_at_once(world, monkeypatch):
    monkeypatch.setattr(exploration, "GUESSED_CALLS_MAX", exploration.GUESSES_MAX)
    direct(world, "SADD", "set", *BACKLOG[: 2 * SMALL_ELEMENTS_MAX])
    text = "local sum = 0 for at = 1, 4000 do sum = sum + redis.call('SISMEMBER', 'set', at) end return sum"
    calls, call = [], evaluation.Evaluation.call
    monkeypatch.setattr(evaluation.Evaluation, "call", lambda *args: (calls.append(1), call(*args))[1])
    assert run(world, ["EVAL", text, 1, "other"]) == 2 * SMALL_ELEMENTS_MAX - 1
    assert len(calls) < 7000


@pytest.mark.parametrize(
    ("ending", "whole_runs"), [("0", 1), ("#redis.call('KEYS', 'x*') + redis.call('DEL', 'y')", 2)]
)
def test_a_long_script_runs_to_its_end_as_seldom_as_it_can(world, monkeypatch, ending, whole_runs):
    """It is dramatiq's requeue. The messages do not fit into an answer, and KEYS needs another attempt."""
    monkeypatch.setattr(exploration, "GUESSES_MAX", 20)
    monkeypatch.setattr(exploration, "GUESSED_CALLS_MAX", 100)
    ids, source, target = BACKLOG[:1500], key_on(world, 0), key_on(world, 1)
    direct(world, "SADD", source, *ids)
    direct(world, "HSET", "messages", *(word for name in ids for word in (name, bytes(VALUE_BYTES_MAX // len(ids)))))
    text = f"""
        for _, id in ipairs(redis.call('SMEMBERS', ARGV[1])) do
            if redis.call('HEXISTS', 'messages', id) > 0 then redis.call('RPUSH', ARGV[2], id) end
        end
        return {ending}
    """
    calls, call = [], evaluation.Evaluation.call
    monkeypatch.setattr(evaluation.Evaluation, "call", lambda *args: (calls.append(1), call(*args))[1])
    assert run(world, ["EVAL", text, 0, source, target]) == 0
    assert sorted(direct(world, "LRANGE", target, 0, -1)) == sorted(ids)
    assert len(calls) < whole_runs * 2 * len(ids) + 500


@pytest.mark.parametrize("pop", ["'LPOP', KEYS[1]", "'LMOVE', KEYS[1], KEYS[2], 'LEFT', 'RIGHT'"])
def test_a_loop_that_pops_from_a_backlog_takes_few_rounds(world, pop):
    source, target = key_on(world, 0), key_on(world, 1)
    direct(world, "RPUSH", source, *BACKLOG)
    before, text = entries(world), f"for _ = 1, 500 do redis.call('SET', redis.call({pop}), 1) end return 1"
    assert run(world, ["EVAL", text, 2, source, target]) == 1
    assert entries(world) - before < 60
    assert (direct(world, "GET", "499"), direct(world, "GET", "500")) == (b"1", None)


@pytest.mark.parametrize("refused", [0, 20, 450, 599])
def test_a_command_that_a_shard_refuses_is_found_in_few_rounds(monkeypatch, refused):
    def lrem(ctx, argv):
        if ctx.keyspace.slot_states is not None and int(argv[3]) == refused:  # not in the coordinator's guess
            raise LimitError("not this one")
        return 0

    monkeypatch.setitem(TABLE, b"LREM", replace(TABLE[b"LREM"], function=lrem))
    (world := World(shards=2)).wait(2)
    direct(world, "RPUSH", key := key_on(world, 0), bytes(2 * VALUE_BYTES_MAX), *BACKLOG)
    before, text = entries(world), "for at = 0, 599 do redis.call('LREM', KEYS[1], 1, at) end"
    assert "not this one" in run(world, ["EVAL", text, 2, key, key_on(world, 1)]).message
    assert entries(world) - before < 100


@pytest.mark.parametrize(
    "ending",
    ["", "error('no')", "redis.call('FT.CREATE', 'i', 'SCHEMA', 'v', 'TAG')", "redis.call('LREM', KEYS[1], 1, 'x')"],
    ids=["success", "error", "refused by the coordinator", "refused by a shard"],
)
def test_the_copies_of_a_script_do_not_wait_for_the_garbage_collector(monkeypatch, ending):
    def lrem(ctx, _argv):
        if ctx.keyspace.slot_states is not None:
            raise LimitError("not this one")
        return 0

    monkeypatch.setitem(TABLE, b"LREM", replace(TABLE[b"LREM"], function=lrem))
    (world := World(shards=2)).wait(2)
    direct(world, "RPUSH", key := key_on(world, 0), bytes(2 * VALUE_BYTES_MAX), *BACKLOG)
    for number in range(100):
        direct(world, "HSET", f"h:{number}", "v", bytes(10_000))
    text = f"for at = 0, 99 do redis.call('HINCRBY', 'h:' .. at, 'n', 1) end {ending}"
    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        run(world, ["EVAL", text, 2, key, key_on(world, 1)])
        world.wait(1)
        gc.collect()
        assert not {type(item) for item in gc.garbage} & {Value, Call, exploration.Exploration}
    finally:
        gc.set_debug(0)
        gc.garbage.clear()


def test_a_guess_that_loops_or_fails_does_not_count(world):
    direct(world, "SET", "ready", 1)
    direct(world, "RPUSH", "queue", *BACKLOG)
    assert run(world, ["EVAL", "while not redis.call('GET', 'ready') do end return 1", 1, "other"]) == 1
    refused = "if not redis.call('LINDEX', 'queue', 0) then redis.call('FLUSHALL') end return 1"
    assert run(world, ["EVAL", refused, 1, "other"]) == 1


def test_a_guess_that_loops_without_commands_does_not_count(world):
    direct(world, "SET", "step", 10)
    text = "local step, sum = redis.call('GET', 'step') or 0, 0 while sum < 100 do sum = sum + step end return sum"
    assert run(world, ["EVAL", text, 1, "other"]) == 100


def test_a_loop_does_not_take_the_error_for_another_slot_as_a_reply(world, monkeypatch):
    direct(world, "RPUSH", "queue", 1, 2, 3)
    check, calls = ScriptSlot.check, []
    monkeypatch.setattr(ScriptSlot, "check", lambda *args: (calls.append(1), check(*args))[1])
    text = "for count = 0, 99 do if not redis.pcall('LPOP', 'queue') then return count end end"
    assert (run(world, ["EVAL", text, 1, "other"]), len(calls)) == (3, 1)


def test_commands_that_split_by_shard_need_no_copies(world):
    one, other, large = key_on(world, 0), key_on(world, 1), bytes(VALUE_BYTES_MAX + 1)
    call = ["EVAL", "return redis.call(unpack(ARGV))", 0]
    direct(world, "SET", one, large)
    assert run(world, [*call, "MGET", other, one]) == [None, large]
    direct(world, "DEL", one)
    for key, entry in (one, 1), (other, 1), (one, 2):
        direct(world, "XADD", key, entry, "f", large if entry == 2 else "v")
        owner(world, key).run(["XGROUP", "CREATE", key, "g", 0])
    expected = [[key.encode(), [[b"1-0", [b"f", b"v"]]]] for key in (one, other)]
    assert run(world, [*call, "XREAD", "COUNT", 1, "STREAMS", one, other, 0, 0]) == expected
    assert run(world, [*call, "XREADGROUP", "GROUP", "g", "c", "COUNT", 1, "STREAMS", one, other, ">", ">"]) == expected
    assert run(world, [*call, "XREADGROUP", "GROUP", "h", "c", "STREAMS", one, other, ">", ">"]).code == "NOGROUP"
    direct(world, "RPUSH", "queue", *BACKLOG)
    assert run(world, ["EVAL", "return redis.call('SORT', 'queue', 'BY', 'nosort', 'LIMIT', 1, 1)", 2, one, other]) == [
        b"1"
    ]


def test_the_time_stops_for_keys_that_are_named_after_it_and_exist(world):
    for number in range(500):
        direct(world, "SET", f"ring:{number}", 0)
    text = "return redis.call('INCR', 'ring:' .. math.floor(redis.call('TIME')[2] / 1000) % 500)"
    before = entries(world)
    assert run(world, ["EVAL", text, 1, "other"]) == 1
    assert entries(world) - before < 20


def test_full_memory_treats_a_script_as_on_one_node(world):
    source, target = key_on(world, 0), key_on(world, 1)
    direct(world, "RPUSH", source, 1, 2)
    for group in world.groups:
        group.machine.runner.set_full(full=True)
    add = "redis.call('RPUSH', ARGV[1], 'x')"
    assert run(world, ["EVAL", f"return {add}", 1, source, target]).code == "OOM"
    assert run(world, ["EVAL", "return type(redis.pcall('SET', ARGV[1], 1).err)", 1, source, target]) == b"string"
    assert run(world, ["EVAL", f"redis.call('LPOP', KEYS[1]) return {add}", 1, source, target]) == 1
    assert run(world, ["EVAL", f"#!lua flags=allow-oom\nreturn {add}", 1, source, target]) == 2
    assert direct(world, "RPUSH", target, "y").code == "OOM"


def test_a_script_lists_the_keys_of_all_shards_with_its_own_writes(world):
    for number in range(30):
        direct(world, "SET", f"old:{number}", 1)
    text = """
        redis.call('DEL', 'old:0') redis.call('SET', 'new', 1)
        local cursor, scanned = 0, {}
        repeat
            local page = redis.call('SCAN', cursor, 'COUNT', 3)
            for _, key in ipairs(page[2]) do scanned[#scanned + 1] = key end
            cursor = page[1]
        until cursor == '0'
        local keys, size, any = redis.call('KEYS', '*'), redis.call('DBSIZE'), redis.call('RANDOMKEY')
        return {scanned, keys, size, any, redis.call('DEL', unpack(keys)), redis.call('RANDOMKEY')}
    """
    scanned, keys, size, any_key, deleted, none = run(world, ["EVAL", text, 1, "other"])
    assert scanned == keys == sorted([b"new", *(b"old:%d" % number for number in range(1, 30))], key=key_slot)
    assert (size, any_key in keys, deleted, none) == (30, True, 30, None)


def test_listing_keys_is_atomic_with_the_rest_of_the_script(world):
    text = "return redis.call('SET', 'n:' .. #redis.call('KEYS', 'n:*'), 1, 'NX')"
    assert finish(world, [start(world, ["EVAL", text, 0], via=at % 3) for at in range(6)]) == [b"OK"] * 6


def test_locks_last_through_many_rounds_on_other_shards(world, monkeypatch):
    monkeypatch.setattr(harness, "DELAY_S", 0.05)
    first, chain = key_on(world, 0), [key_on(world, 1, f"{at}:") for at in range(60)]
    for key, following in pairwise([first, *chain]):
        direct(world, "SET", key, following)
    text = "local key, last = KEYS[1] while key do key, last = redis.call('GET', key), key end"
    text += " return redis.call('KEYS', last)"  # which begins another attempt, after the request's timeout
    assert run(world, ["EVAL", text, 1, first], timeout_s=2) == []


def test_a_script_from_before_the_first_add_may_still_use_any_slot():
    world, replies = World(shards=1, spares=1), []
    call = ["EVAL", "redis.call('INCR', KEYS[1]) return redis.call('INCR', 'b')", 1, "a"]
    world[0].after_order = lambda _order: world.later(0, lambda: replies.extend(world[0].run(call)))
    world.add(1)
    world.finish()
    assert replies[:2] == [1, 2]


def test_a_transaction_gives_its_script_the_earlier_writes(world):
    direct(world, "RPUSH", "queue", *BACKLOG)
    replies = run(world, ["LPUSH", "queue", "x"], ["EVAL", START_JOB, 1, "queue"], ["LRANGE", "started", 0, -1])
    assert replies == [len(BACKLOG) + 1, [b"x", b"started"], [b"x"]]


def test_a_flush_may_follow_a_script_that_needs_several_rounds(world):
    direct(world, "RPUSH", "queue", *BACKLOG)
    assert run(world, ["EVAL", START_JOB, 1, "queue"], ["FLUSHALL"]) == [[b"0", b"started"], b"OK"]
    assert sum(group.keys() for group in world.groups) == 0


def test_sort_patterns_reach_all_shards(world):
    direct(world, "RPUSH", "ids", *range(9))
    for number in range(9):
        direct(world, "SET", f"weight:{number}", -number)
        direct(world, "HSET", f"user:{number}", "name", f"n{number}")
    words = ["SORT", "ids", "BY", "weight:*", "LIMIT", 0, 2, "GET", "user:*->name"]
    assert (
        run(world, words) == run(world, ["EVAL", "return redis.call(unpack(ARGV))", 1, "ids", *words]) == [b"n8", b"n7"]
    )
    assert run(world, [*words, "STORE", "top"]) == 2
    assert direct(world, "LRANGE", "top", 0, -1) == [b"n8", b"n7"]


def test_a_slow_script_commits_although_the_shards_lose_patience_once(world, monkeypatch):
    run_script = evaluation.Evaluation._run_with_calls

    def slowly(self, call):
        world.wait(4)
        return run_script(self, call)

    monkeypatch.setattr(evaluation.Evaluation, "_run_with_calls", slowly)
    assert run(world, ["EVAL", "return redis.call('INCR', 'count')", 2, key_on(world, 0), key_on(world, 1)]) == 1


def test_a_shard_rolls_back_a_script_that_leaves_its_slot_even_if_it_catches_the_error(world):
    for name in "EVAL", "EVAL_RO":
        reply = owner(world, "a").run([name, "redis.pcall('SET', 'a', 1) redis.pcall('GET', 'b') return 1", 1, "a"])[0]
        assert reply.message.endswith(NEEDS_OTHER_SLOTS)
    assert direct(world, "GET", "a") is None


def test_a_script_cannot_ask_to_be_run_again(world):
    text = "redis.call('INCR', KEYS[1]) return redis.error_reply(ARGV[1])"
    for message in NEEDS_OTHER_SLOTS, f"ERR {NEEDS_OTHER_SLOTS}", f"ERR {NEEDS_OTHER_SLOTS}\r\n":
        assert not owner(world, "a").run(["EVAL", text, 1, "a", message])[0].message.endswith(NEEDS_OTHER_SLOTS)


def test_a_script_is_not_refused_if_the_last_upgrade_becomes_known_during_its_attempt(world, monkeypatch):
    answers = [[1], [1]]  # the first attempt only finds that the script leaves its slot
    monkeypatch.setattr(TransactionCoordinator, "_old_shards", lambda _self: answers.pop() if answers else [])
    assert run(world, ["EVAL", LEAVES_ITS_SLOT, 1, key_on(world, 0), key_on(world, 1)]) == 1
    assert not answers


def stop(world, shard):
    world.unreachable.add(world[shard].cluster_id)
    world[shard].nodes[0].up = False


@pytest.mark.parametrize("lose_version", [forget_version, hear_without_version])
def test_a_shard_that_is_down_is_not_taken_for_an_old_release(world, monkeypatch, lose_version):
    keys = key_on(world, 0), key_on(world, 2)
    stop(world, 1)
    lose_version(world, 1)
    monkeypatch.setattr(world.node(0).view, "learn_silence", lambda *_: None)
    assert run(world, ["EVAL", LEAVES_ITS_SLOT, 1, *keys]) == 1
    assert [direct(world, "GET", key) for key in keys] == [b"1"] * 2


@pytest.mark.parametrize("down_s", [1, 60])
def test_a_transaction_waits_for_a_shard_of_unknown_version(world, down_s):
    keys = key_on(world, 0), key_on(world, 1)
    stop(world, 1)
    forget_version(world, 1)
    world.later(down_s, lambda: (world.unreachable.clear(), setattr(world[1].nodes[0], "up", True)))
    reply = run(world, ["EVAL", LEAVES_ITS_SLOT, 1, *keys])
    assert reply == 1 if down_s == 1 else reply.code == "CLUSTERDOWN"
    assert [direct(world, "GET", key) for key in keys] == [b"1" if down_s == 1 else None] * 2


def test_an_old_release_is_recognized_by_its_own_report_and_remembered_while_it_is_down(world, monkeypatch):
    status_of = control._shard_status
    monkeypatch.setattr(
        control, "_shard_status", lambda n, status, version: status_of(n, status, 0 if n == 1 else version)
    )
    monkeypatch.delitem(world.node(1).control.rpc._handlers, VERSION.name)
    world.wait(2)
    forget_version(world, 1)
    keys = [key_on(world, shard) for shard in range(3)]
    assert run(world, ["EVAL", LEAVES_ITS_SLOT, 1, keys[0], keys[1]]).message.endswith(NEEDS_OTHER_SLOTS)
    stop(world, 1)
    world.wait(5)
    assert run(world, ["EVAL", LEAVES_ITS_SLOT, 1, keys[0], keys[2]]).message.endswith(NEEDS_OTHER_SLOTS)
    assert [direct(world, "GET", key) for key in keys] == [None] * 3
