"""One budget bounds all the memory of a script or transaction, and every replica refuses alike."""

from __future__ import annotations

import tracemalloc
from random import Random

import pytest

from chaos.fuzz.calls import Generator
from raftkv.commands.registry import TABLE, Context
from raftkv.errors import CommandError, RefusedError
from raftkv.machine import idempotency
from raftkv.machine.batch import OPEN, PLAIN, TXN, WATCH, Group, SessionRequest
from raftkv.machine.memory import ceiling_group, jobs_group
from raftkv.machine.sessions import IDLE_MS
from raftkv.machine.transactions import PLAIN_COMMANDS, may_be_refused
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.scripting import compiler_bytes
from raftkv.store.jobs import JobLimits
from raftkv.versions import V10
from tests.unit.commands.json_nodes import to_argv
from tests.unit.history.command_node import error_of
from tests.unit.hooks.hook_node import Node, library
from tests.unit.machine.test_command_memory import peak_of
from tests.unit.machine.test_refusals import script

KIB, MIB = 1024, 1024 * 1024


def limited(*commands, tiers=False):
    node = Node(*commands)
    node.apply_group(ceiling_group(0, 20 * KIB))
    node.apply_group(jobs_group(JobLimits(False, (), 20 * KIB, 100 * KIB * tiers, 80 * KIB)))
    return node


def loop(call, count=200, size=1000):
    return script(f"local v = string.rep('x', {size}) for n = 1, {count} do {call} end")


@pytest.mark.parametrize(
    "call", ["redis.call('SET', n, v)", "redis.pcall('RPUSH', 'list', v)", "redis.call('COPY', 'template', n)"]
)
def test_a_script_cannot_outgrow_its_budget(call):
    node = limited(["SET", "template", "x" * 1000])
    assert error_of(node.write(loop(call))).startswith("OOM this request needs more than 102400 bytes")
    assert (node.read("KEYS *"), node.machine.runner.growth.grown, node.machine.runner.full) == (
        [b"template"],
        0,
        False,
    )
    node.restart()
    assert node.machine.keyspace.job_limits.request_bytes_max == 80 * KIB
    assert node.write(loop(call, 70)) is None


@pytest.mark.parametrize(
    "call",
    [
        "redis.call('SET', 'k', v)",
        "redis.call('SET', n, v) redis.call('DEL', n)",
        "redis.call('SUNIONSTORE', 'temporary', 'set')",
    ],
)
def test_what_a_script_has_removed_again_does_not_count(call):
    assert limited(["SADD", "set", "x" * 20_000]).write(loop(call, 100, 20_000)) is None


def test_what_the_tier_can_take_does_not_count():
    assert limited(tiers=True).write(loop("redis.call('SET', n, v)", 200, 2000)) is None
    assert error_of(limited(tiers=True).write(loop("redis.call('SET', n, v:sub(800))", 400))).startswith("OOM")


def test_a_transaction_cannot_outgrow_its_budget():
    node = limited(["SET", "template", "x" * 1000])
    reply = node.apply(*(f"COPY template {number}" for number in range(200)), kind=TXN)
    assert error_of(reply).startswith("EXECABORT Transaction discarded because of: OOM this request")
    assert node.read("DBSIZE") == 1


@pytest.mark.parametrize(
    ("write", "call"), [("SADD {} {}", "'SUNION', 0, 1, 2"), ("JSON.SET {} $ '\"{}\"'", "'JSON.MGET', 0, 1, 2, '$.a'")]
)
def test_with_tiering_a_script_counts_the_real_size_of_the_values_that_it_holds(write, call):
    node = limited(*(write.format(number, "x" * 40 * KIB) for number in range(3)), tiers=True)
    assert "needs more than 81920 bytes" in error_of(node.write(script(f"redis.call({call})")))
    assert node.write(script(f"redis.call({call})"), version=V10) is None
    node.write("DEL 2")
    assert node.write(script(f"redis.call({call})")) is None


def test_with_tiering_the_replies_of_a_transaction_are_bounded():
    node = limited(*(["SET", number, "x" * 30 * KIB] for number in range(3)), tiers=True)
    commands = [line for number in range(3) for line in (f"RENAME {number} new{number}", f"GET new{number}")]
    assert "needs more than 81920 bytes" in error_of(node.apply(*commands, kind=TXN))
    assert node.read("EXISTS 0 1 2") == 3
    assert len(node.apply(*commands[:4], kind=TXN)) == 4


def test_a_transaction_that_opens_no_savepoint_meets_no_refusal():
    node, generator = limited(tiers=True), Generator(Random(0))
    node.apply_group(jobs_group(JobLimits(True, (), 0, 1, 1)))
    context = Context(node.machine.keyspace)
    calls = [generator.call(TABLE[name]) for _ in range(40) for name in sorted(PLAIN_COMMANDS) if name.isupper()]
    calls = [argv for argv in calls if sum(map(len, argv)) < 100 * KIB]
    for argv, reply in zip(calls, node.apply(*calls), strict=True):
        assert not isinstance(reply, RefusedError), argv
        assert may_be_refused(context, [argv], 1) or not isinstance(reply, bytes | list), argv


@pytest.mark.parametrize(
    "call",
    [
        "redis.call('RPUSH', 'list', v) redis.call('RPOP', 'list')",
        "redis.call('LSET', 'list', 0, v)",
        "redis.call('SET', 'k', v) redis.call('FLUSHDB')",
        "redis.call('SET', 'k', v) redis.call('RENAME', 'k', n)",
        "redis.call('SET', 'k', v) redis.call('MOVE', 'k', 1) redis.call('FLUSHALL')",
        "redis.call('SET', v .. n, 1) redis.call('DEL', v .. n)",
        "redis.call('COPY', 'old1', 'old' .. n + 1, 'REPLACE')",
        "redis.call('LTRIM', 'list', 20, -1)",
        "redis.call('PUBLISH', 'channel', v)",
    ],
)
def test_what_a_script_leaves_for_its_rollback_or_commit_counts(call):
    node = limited(["RPUSH", "list", *range(5000)], *(["SET", f"old{number}", "x" * 1000] for number in range(202)))
    node.write(["SCRIPT", "LOAD", loop(call)[1]])
    before = node.machine.digest()[0]
    assert error_of(node.write(loop(call))).startswith("OOM this request needs more than")
    assert node.machine.digest()[0] == before
    assert node.write(loop(call), version=V10) is None


def test_a_loop_of_hooked_writes_keeps_one_copy_of_a_small_collection():
    node = Node(
        ["HSET", "h", *(part for number in range(60) for part in (number, "x" * 200))], "HOOK.ADD h h CHECK accept"
    )
    text = "for n = 1, 200 do redis.call('HINCRBY', 'h', 'n', 1) end redis.call('INFO')"
    node.write(script(text))
    reply, peak = peak_of(node, script(text))
    assert (error_of(reply).endswith("rolled back."), node.read("HLEN h")) == (True, 60)
    assert peak < MIB


def test_with_tiering_one_value_cannot_outgrow_the_budget():
    assert error_of(limited(tiers=True).write(loop("redis.call('RPUSH', 'list', v)"))).startswith("OOM")
    assert error_of(limited(tiers=True).write(loop("redis.call('RPUSH', n % 10, v)"))).startswith("OOM")
    assert limited(tiers=True).write(loop("redis.call('RPUSH', n % 25, v)")) is None


@pytest.mark.parametrize("commands", [["GETRANGE k 1 -1"], ["APPEND k x", "GET k"], ["LRANGE list 0 -1"]])
def test_the_replies_of_a_transaction_count(commands):
    node = limited("SETRANGE k 10000 x", ["RPUSH", "list", *range(200)])
    assert "because of: OOM this request" in error_of(node.apply("INCR n", *commands * 20, kind=TXN))
    assert node.apply("INCR n", *commands * 5, kind=TXN)[0] == 1


def test_replies_count_even_if_they_share_the_memory_of_their_values():
    node = limited("SETRANGE k 10000 x")  # a reply that has to wait is copied
    assert "because of: OOM this request" in error_of(node.apply("INCR n", *["GET k"] * 20, kind=TXN))
    assert node.read("EXISTS n") == 0


def test_a_pop_that_does_not_fit_discards_its_transaction():
    node = limited(["RPUSH", "list", *range(5000)])
    assert "because of: OOM this request" in error_of(node.apply("INCR n", "LPOP list 5000", kind=TXN))
    assert node.read("EXISTS n") == 0


@pytest.mark.parametrize(
    "command", ["LRANGE list 20000 -1", "RPOP list 20000", "SORT list BY nosort DESC LIMIT 0 20000"]
)
def test_long_elements_count_wherever_they_are(command):
    node = Node(["RPUSH", "list", *range(20_000), *["x" * 250] * 20_000])
    node.apply_group(jobs_group(JobLimits(False, (), 0, 0, 6 * MIB)))
    assert error_of(node.write(command)).startswith("OOM this request")
    node.write("LTRIM list 0 19999")
    assert not isinstance(node.write(command), CommandError)


def test_elements_can_be_removed_from_a_list_that_exceeds_the_budget():
    node = limited(["RPUSH", "list", *range(5000), 7])
    assert node.apply("LREM list 0 7", "LINDEX list 7", "LINDEX list -1", kind=TXN) == [2, b"8", b"4999"]
    node.send("session", "LTRIM list 0 9")
    assert node.read("LLEN list") == 10


def test_the_large_replies_of_all_sessions_share_a_limit():
    node = with_spare(1)
    node.apply(*(["RPUSH", "jobs", "x" * 200 * KIB] for _ in range(4)))
    sessions = [bytes.fromhex(node.apply_group(Group(OPEN, 0, 0, b"", numbers=(600_000,))).decode()) for _ in range(3)]

    def run(number, sequence, command):
        request = SessionRequest(sessions[number], sequence, sequence - 1)
        return node.apply_group(Group(PLAIN, 0, 1, encode_commands([to_argv(command)]), run=request))[0][:4]

    assert [run(number, 1, "LPOP jobs") for number in range(3)] == [b"$204", b"$204", b"-ERR"]
    node.restart()
    assert (run(2, 2, "LPOP jobs"), run(0, 1, "LPOP jobs")) == (b"-ERR", b"$204")
    assert run(0, 2, "LLEN jobs") == b":2\r\n"  # acknowledges a reply, on the fast path
    assert run(2, 3, "LPOP jobs") == b"$204"
    node.now_ms += IDLE_MS
    assert (run(2, 3, "LPOP jobs"), run(0, 3, "LPOP jobs"), run(1, 1, "LPOP jobs")) == (b"$204", b"$204", b"-UNK")


# ------------------------------------------------------------------ Lua
LONG = "local v, t = string.rep('x', 2 ^ 20), {} "
REPEATED = LONG + "for n = 1, 30 do t[n] = v end "


def with_spare(mib):
    node = Node()
    node.apply_group(ceiling_group(0, 0))
    node.apply_group(jobs_group(JobLimits(False, (), 0, 0, mib * MIB)))
    return node


@pytest.mark.parametrize(
    "text",
    [
        LONG + "for n = 1, 30 do t[n] = v .. n end",
        LONG + "pcall(function() for n = 1, 5 do v = v .. v end end)",
        REPEATED + "return t",
        REPEATED + "redis.call('EXISTS', unpack(t))",
        REPEATED + "redis.acl_check_cmd('EXISTS', unpack(t))",
        "--" + "x" * 2 * MIB,
        "loadstring(string.rep(' ', 2 ^ 21))",
    ],
    ids=["heap", "caught", "reply", "arguments", "permission", "source", "loadstring"],
)
def test_the_memory_of_lua_counts(text):
    node, writing = with_spare(24), script(f"redis.call('SET', 'k', 1) {text}")
    assert error_of(node.write(writing)).startswith("OOM this request needs more than")
    assert error_of(node.read(["EVAL_RO", text, 0])).startswith("OOM this request needs more than")
    assert node.read("DBSIZE") == 0
    assert not isinstance(with_spare(180).write(writing), CommandError)


SUM = "local a = ARGV[1] if false then a = a" + "+a" * 40_000 + " end "
"""Compiling these 80 KB takes over 50 MB."""


@pytest.mark.parametrize(
    "command",
    [
        script(SUM),
        ["SCRIPT", "LOAD", SUM],
        library("sum", f=SUM),
        ["EVAL", "pcall(loadstring, ARGV[1])", 0, SUM],
    ],
    ids=["EVAL", "SCRIPT LOAD", "FUNCTION LOAD", "loadstring"],
)
def test_compiling_counts_each_token(command):
    assert "OOM this request needs more than" in error_of(with_spare(24).write(command))


@pytest.mark.parametrize("literal", ["'{}'", '"{}"', "[=[{}]=]", "1 --[[{}]]", "1 --{}"])
def test_a_string_or_comment_is_one_token(literal):
    assert not isinstance(with_spare(24).write(script("local text = " + literal.format(SUM))), CommandError)


@pytest.mark.parametrize(
    "code", ["local a = ARGV[1] a = a" + "+-a" * 1000, "local a = ARGV " + "for a in a do end " * 300]
)
def test_the_estimate_covers_what_compiling_allocates(code):
    node, loading = Node(), ["EVAL", "return type(assert(loadstring(ARGV[1])))", 0]
    node.write([*loading, "return 1"])
    tracemalloc.start()
    try:
        assert node.write([*loading, code]) == b"function"
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert compiler_bytes(code.encode()) / 4 < peak < compiler_bytes(code.encode())


def test_the_heap_and_the_writes_of_a_script_share_the_budget():
    heap, writes = "for n = 1, 20 do t[n] = v .. n end ", "for n = 1, 20 do redis.call('SET', n, v) end "
    assert with_spare(45).apply(script(LONG + heap), script(LONG + writes), kind=TXN) == [None, None]
    for both in (heap + writes, writes + heap):
        assert error_of(with_spare(45).write(script(LONG + both))).startswith("OOM")


@pytest.mark.parametrize("fill", ["for n = 1, 30 do t[{}] = v .. n end", "for n = 1, 1e6 do t[{}] = n end"])
def test_a_heap_with_object_keys_counts(fill):
    assert error_of(with_spare(24).write(script(LONG + fill))).startswith("OOM")


def test_only_a_new_library_must_load_within_the_budget():
    code = f"#!lua name=big\n{LONG} for n = 1, 60 do t[n] = v .. n end redis.register_function('f', function() end)"
    assert "OOM this request" in error_of(with_spare(24).write(["FUNCTION", "LOAD", code]))
    node = Node(["FUNCTION", "LOAD", code])
    node.apply_group(jobs_group(JobLimits(False, (), 0, 0, 24 * MIB)))
    node.restart()
    assert "Function f already exists" in error_of(node.write(library("other", f="return 1")))


# ------------------------------------------------------------------ tables outside maxmemory
def padded(number):
    return f"return {number} --" + "x" * 6000 + "\n"


@pytest.mark.parametrize("restarts", [False, True])
def test_loaded_scripts_and_functions_share_a_limit(restarts):
    node = limited(library("padded", f=padded(0)))
    name = node.write(["SCRIPT", "LOAD", padded(1)])
    node.write(["SCRIPT", "LOAD", padded(2)])
    if restarts:
        node.restart()
    for load in (["SCRIPT", "LOAD", padded(3)], library("other", g="return 1 --" + "x" * 3000 + "\n")):
        assert error_of(node.write(load)).startswith("OOM scripts and functions would exceed 20480 bytes")
    assert node.write(["SCRIPT", "LOAD", padded(1)]) == name
    node.write("SCRIPT FLUSH")
    assert node.write(["EVALSHA", node.write(["SCRIPT", "LOAD", padded(3)]), 0]) == 3


def test_the_script_cache_keeps_the_newest_that_fit():
    node = limited()
    assert [node.write(["EVAL", padded(number), 0]) for number in range(9)] == [*range(9)]
    assert [*node.machine.keyspace.library.scripts.values()] == [padded(number).encode() for number in (6, 7, 8)]


def test_long_watched_keys_evict_the_oldest_also_after_a_restart():
    node, keys = limited(), [padded(number).encode() for number in range(9)]
    for key in keys:
        node.apply_group(Group(WATCH, 0, 1, encode_commands([[key, key]])))
        if key is keys[-2]:
            node.restart()
    assert [key for _, key in node.machine.watches.by_key] == keys[-3:]


def test_a_read_of_the_past_has_the_same_budget():
    node = limited("HISTORY.KEEP k", ["RPUSH", "k", *range(900)])
    read = ["HISTORY.AT", "INDEX", node.machine.index, "SORT_RO", "k", *["GET", "#"] * 100]
    assert error_of(node.read(read)).startswith("OOM this request")


TEXTS = ["{ok = v}", "{{ok = v}}", "{err = v}", "error(v)", "{verbatim_string = {format = 'txt', string = v}}"]


@pytest.mark.parametrize("result", TEXTS)
def test_any_text_that_scripts_return_counts_for_their_transaction(result):
    node, command = limited(), script(f"local v = ('x'):rep(2000) return {result}")
    assert error_of(node.apply("SET k v", *[command] * 100, kind=TXN)).startswith("EXECABORT")
    assert node.read("KEYS *") == []
    replies, unlimited = (item.apply(*[command] * 10, kind=TXN) for item in (node, Node()))
    assert [encode(replies, proto) for proto in (2, 3)] == [encode(unlimited, proto) for proto in (2, 3)]


@pytest.mark.parametrize("result", TEXTS[:4])
def test_a_script_whose_text_is_too_long_to_decode_is_rolled_back(result):
    node = limited()
    reply = node.write(script(f"redis.call('SET', 'k', 1) local v = ('\\255'):rep(10000) return {result}"))
    assert error_of(reply).startswith("OOM")
    assert node.read("KEYS *") == []


@pytest.mark.parametrize("result", TEXTS)
def test_version_10_keeps_the_same_text_for_a_retry_with_and_without_tiering(monkeypatch, result):
    monkeypatch.setattr(idempotency, "REPLY_BYTES_MAX", 1000)
    commands = [to_argv(script(f"local v = ('x'):rep(2000) return {result}"))]
    group = idempotency.idempotent_group(b"", b"name", b"", commands, database=0, proto=3, window_ms=9, capacity=MIB)
    kept = []
    for command_bytes_max in (0, MIB):
        node = Node()
        node.apply_group(ceiling_group(0, MIB), version=V10)
        node.apply_group(jobs_group(JobLimits(False, (), MIB, command_bytes_max)), version=V10)
        kept.append(node.apply_group(group, version=V10))
    assert encode(kept[0], 3) == encode(kept[1], 3)
