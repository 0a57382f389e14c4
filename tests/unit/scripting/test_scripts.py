"""The guarantees of scripts beyond Redis compatibility: determinism, termination, sandboxing and isolation between
runs.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import sha1
from random import Random
from typing import Any

import pytest
from redis.lock import Lock

from chaos.fuzz import queries
from raftkv.commands.registry import TABLE, Context, lookup
from raftkv.commands.scripts import runtime
from raftkv.commands.scripts.locks import LOCK_SCRIPTS
from raftkv.errors import NEEDS_OTHER_SLOTS, ApplyFailedError, CommandError
from raftkv.machine.events import KeyspaceNotifier
from raftkv.protocol.encoder import encode
from raftkv.scripting import engine
from raftkv.store.keyspace import Keyspace
from raftkv.store.library import TRANSIENT_MAX
from raftkv.versions import LATEST, V1, V2, V4, V7, V9, V10, V11, redis_version
from tests.unit.scripting.script_replica import Replica

TEXTS = (Lock.LUA_RELEASE_SCRIPT, Lock.LUA_EXTEND_SCRIPT, Lock.LUA_REACQUIRE_SCRIPT)
LIBRARY = """#!lua name=lib
local calls = 0
redis.register_function('count', function(keys) calls = calls + 1 redis.call('INCR', keys[1]) return calls end)"""


@pytest.fixture
def replica() -> Replica:
    return Replica(LATEST)


def message(reply: Any) -> str:
    assert isinstance(reply, CommandError), reply
    return str(reply)


# ------------------------------------------------------------------ locks of older logs
@pytest.fixture
def ctx() -> Context:
    keyspace = Keyspace()
    keyspace.now_ms = 1_000_000
    context = Context(keyspace)
    call(context, "SET", "lock", "token", "PX", 10_000)
    return context


def call(ctx: Context, *args: str | int) -> Any:
    argv = [str(word).encode() for word in args]
    return lookup(argv).function(ctx, argv)


def test_the_scripts_of_the_installed_client_are_known_to_old_logs() -> None:
    assert {sha1(text.encode()).hexdigest().encode() for text in TEXTS} <= LOCK_SCRIPTS.keys()


@pytest.mark.parametrize("text", TEXTS, ids=["release", "extend", "reacquire"])
@pytest.mark.parametrize("key", ["lock", "missing", "for ever"])
@pytest.mark.parametrize(
    "arguments", [("token", 5000, 0), ("token", 5000, 1), ("token", -20_000, 0), ("other", 5000, 0)]
)
def test_builtin_lock_script_behaves_like_the_lua_original(
    text: str, key: str, arguments: tuple[str | int, ...]
) -> None:
    found = []
    for command in (("EVAL", text), ("EVALSHA", sha1(text.encode()).hexdigest())):
        keyspace = Keyspace()
        keyspace.now_ms = 1_000_000
        context = Context(keyspace)
        call(context, "SET", "lock", "token", "PX", 10_000)
        call(context, "SET", "for ever", "token")
        reply = call(context, *command, 1, key, *arguments)
        found.append((reply, call(context, "PTTL", key), call(context, "EXISTS", key)))
    assert found[0] == found[1]


def test_script_load_in_a_version_1_entry_stores_nothing() -> None:
    replica = Replica(V1)
    digest = replica.run("SCRIPT", "LOAD", TEXTS[0])
    replica.version = V2
    assert replica.run("SCRIPT", "EXISTS", digest) == [0]
    assert replica.run("SCRIPT", "LOAD", TEXTS[0]) == digest
    assert replica.run("SCRIPT", "EXISTS", digest) == [1]


# ------------------------------------------------------------------ step and memory limits
STEPS = engine.Limits(steps=200_000)
MEMORY = engine.Limits(shared_kib=2048, private_kib=6 * 1024)
"""Lower limits, so that the tests run quickly."""


def used_replica() -> Replica:
    replica = Replica(LATEST)
    for number in range(100):
        replica.eval(f"local t = {{}} for i = 1, 50 do t[i] = 'x' .. i * {number} end return #t")
    return replica


@pytest.mark.parametrize(
    "script",
    [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "while true do xpcall(function() while true do end end, function() return 1 end) end",
        "local function f() return f() end while true do pcall(f) end",
        "while true do coroutine.wrap(function() while true do end end)() end",
        "while true do coroutine.resume(coroutine.create(function() while true do end end)) end",
        "while true do redis.call('INCR', 'n') end",
        "return string.find(string.rep('a', 3000), '.-.-.-.-b')",
        "return string.find(string.rep('a', 200000), '.-b')",
        "return string.gsub(string.rep('a', 3000), '(a*)(a*)(a*)b', '')",
        "while true do string.rep('a', 1000000) end",
        "local t = {} for i = 1, 50000 do t[i] = i end while true do table.insert(t, 1, 0) table.remove(t, 1) end",
        "while true do loadstring('return 1') end",
        "local function f() return f() end return f()",
        "local function f() f() end xpcall(f, function() while true do end end)",
        "local function f() while true do pcall(f) end end f()",
        "local a = string.rep('a', 100000) local b = a .. 'b' while a < b do end",
        "return string.find(1, string.rep('a*', 30000) .. 'b')",
        "table.insert({}, -2000000000, 1)",
        "local t = {} for i = 1, 60 do t = {t, t} end return t",
        "setmetatable({}, {__index = function(t, k) while true do end end}).x = nil return setmetatable({}, {__index = function() while true do end end}).y",
    ],
)
@pytest.mark.usefixtures("without_rollback")
def test_endless_script_is_stopped_at_the_same_step(monkeypatch: pytest.MonkeyPatch, script: str) -> None:
    monkeypatch.setattr(engine, "LIMITS", STEPS)
    fresh, used = Replica(LATEST), used_replica()
    replies = [replica.eval("redis.call('SET', 'before', 1) " + script) for replica in (fresh, used)]
    assert "stopped after 200000 steps" in message(replies[0]) == message(replies[1])
    assert fresh.run("MGET", "before", "n") == used.run("MGET", "before", "n")
    assert fresh.run("GET", "before") == b"1"


@pytest.mark.extended
@pytest.mark.parametrize(
    "script",
    [
        "local t = {} while true do t[#t + 1] = redis.call('INCR', 'n') .. 'some text' end",
        "local t = {} while true do redis.call('INCR', 'n') t[#t + 1] = {} end",
        "local s = 'x' while true do redis.call('INCR', 'n') s = s .. s end",
        "local s = 'x' while true do s = string.format('%s%s', s, s) end",
        "local s = 'x' while true do s = table.concat({s, s, s}) end",
        "return string.rep('x', 1e9)",
        "return string.rep('x', '1000000000')",
        "local s, t = string.rep('x', 1e5), {} for i = 1, 1000 do t[i] = s end return t",
        "local s, t = string.rep('x', 1e5), {} for i = 1, 70 do t[i] = s end return #cjson.encode(t)",
        "return string.gsub(string.rep('x', 10000), '', string.rep('y', 10000))",
        "return #string.gsub(string.rep('x', 4000), 'x', function() return string.rep('y', 50000) end)",
    ],
)
@pytest.mark.usefixtures("without_rollback")
def test_script_over_the_memory_limit_is_stopped_at_the_same_command(
    monkeypatch: pytest.MonkeyPatch, script: str
) -> None:
    monkeypatch.setattr(engine, "LIMITS", MEMORY)
    fresh, used = Replica(LATEST), used_replica()
    replies = [replica.eval(script) for replica in (fresh, used)]
    assert "6 MiB of memory" in message(replies[0]) == message(replies[1])
    assert fresh.run("GET", "n") == used.run("GET", "n")


def test_restarted_script_does_not_repeat_its_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine, "LIMITS", engine.Limits(shared_kib=2048))
    replica = Replica(LATEST)
    script = """
        local t = {}
        for i = 1, 60000 do
          if i % 1000 == 0 then redis.call('RPUSH', 'seen', redis.call('INCR', 'n')) end
          t[i] = {i}
        end
        return {redis.call('LLEN', 'seen'), redis.pcall('LPUSH', 'n', 1).err, math.random(1000000) == tonumber(ARGV[1])}"""
    assert replica.eval(script)[:2] == [60, b"WRONGTYPE Operation against a key holding the wrong kind of value"]
    assert replica.run("LRANGE", "seen", 0, -1) == [b"%d" % number for number in range(1, 61)]


def test_lua_pattern_matcher_agrees_with_the_c_matcher(monkeypatch: pytest.MonkeyPatch) -> None:
    script = """
        local texts = {'key = value', 'f(a(b)c) x', 'THE (quick) fox', 'aaa', 'x=1, y=22', '2024-01-02', '', 'a]b', '%d%'}
        local patterns = {'(%w+)%s*=%s*(%w+)', '%b()', '%((%a+)%)', '^a-', 'a*$', '()a+()', '%f[%a]%a+', '(%d+)-(%d+)', '',
          '[^,%s]+', '[%a_][%w_]*', '(.)%1', '%S-%d', '.-=(.-),', '[]x]', '[a-c]+', 'a?a?a', '^(.-)%s*$', '((a)(b))', '%%', '.-$',
          '[a', '%', 'a)', '%1', '%f', '[%a-z]', '[^]]', '%w-%s', '$', '^', '^$'}
        local rows = {}
        for _, text in ipairs(texts) do
          for _, pattern in ipairs(patterns) do
            rows[#rows + 1] = {text, pattern, {pcall(string.find, text, pattern)}, {pcall(string.find, text, pattern, -3)},
              {pcall(string.match, text, pattern, 2)}, {pcall(string.gsub, text, pattern, '<%0>')},
              {pcall(string.gsub, text, pattern, '%1', 2)}, {pcall(string.gsub, text, pattern, {a = 'table'})},
              {pcall(string.gsub, text, pattern, function(a, b) return b end)},
              {pcall(function() local r = {} for a, b in string.gmatch(text, pattern) do r[#r + 1] = {a, b} end return r end)}}
          end
        end
        return rows"""
    native = Replica(LATEST).eval(script)
    source = engine._source
    monkeypatch.setattr(engine, "_source", lambda name: source(name).replace(b"PATTERN_MAX = 200", b"PATTERN_MAX = -1"))
    stepwise = Replica(LATEST).eval(script)
    different = [(one, other) for one, other in zip(native, stepwise, strict=True) if one != other]
    assert not different, different[:3]


# ------------------------------------------------------------------ determinism
def test_replicas_with_different_histories_return_the_same_reply() -> None:
    script = """
        local t = {}
        for i = 1, 200 do t['key' .. i * 7 % 200] = i end
        local row = {}
        for k, v in pairs(t) do row[#row + 1] = k .. v end
        return {table.concat(row), tostring({}), tostring(print), math.random(1000000), redis.call('TIME')[1]}""".replace(
        "print", "redis.call"
    )
    replica, other = Replica(LATEST), Replica(LATEST)
    for number in range(100):
        other.run("EVAL", f"local x = {{}} x[{{}}] = {number} return math.random()", 0)
    other.machine.index = replica.machine.index = 500
    other.machine.watches.index = 500
    assert replica.eval(script) == other.eval(script)


def with_another_heap() -> Replica:
    """Return a replica whose Lua objects have different addresses and whose stack has overflowed before."""
    replica = used_replica()
    replica.eval("local t = {} for i = 1, 3000 do t[i] = {i} end local function f() f() end pcall(f)")
    replica.run("FUNCTION", "LOAD", LIBRARY)
    replica.run("FCALL", "count", 1, "calls")
    return replica


OBJECT_KEYS = "local t = {} for i = 1, 40 do t['k' .. i] = i t[{i}] = -i end "
LISTED = "local r = {} for k, v in pairs(t) do r[#r + 1] = v end return r"


@pytest.mark.parametrize(
    "script",
    [
        "return select(2, pcall(function() return _G[{}] end))",
        "return select(2, pcall(loadstring, {}))",
        "error(function() end)",
        "return tostring(setmetatable({}, {__metatable = {__tostring = 1}}))",
        "return tostring(coroutine.create(function() end))",
        "local r = {} for k in pairs(_G) do r[#r + 1] = k end return r",
        OBJECT_KEYS + LISTED,
        OBJECT_KEYS + "for k in pairs(t) do if type(k) == 'table' then t[k] = nil end end return cjson.encode(t)",
        OBJECT_KEYS + "return cmsgpack.pack(t)",
        OBJECT_KEYS + "return {map = t}",
        OBJECT_KEYS + "local r, step = {}, pairs({}) for k, v in step, t do r[#r + 1] = v end return r",
        "local t = {} for i = 1, 40 do rawset(t, {}, i) end " + LISTED,
        "local t = {} local p = setmetatable({}, {__newindex = t}) for i = 1, 40 do p[{}] = i end " + LISTED,
        "local t = {} for i = 1, 40 do local n = i i = {} t[i] = n end " + LISTED,
        "local t = {} for i = 1, 40 do local n = i; (function() i = {} end)() t[i] = n end " + LISTED,
        "local t = {} for i = 1, 40 do t[setmetatable({}, {__add = function(a) return a end}) + 1] = i end " + LISTED,
        "local n = 0 local function f() n = n + 1 f() end pcall(f) return n",
        "local n = 0 local function f() n = n + 1 pcall(f) end f() return n",
    ],
)
def test_result_does_not_depend_on_addresses_or_earlier_scripts(script: str, used: Replica) -> None:
    fresh = Replica(LATEST)
    assert encode(fresh.eval(script), 3) == encode(used.eval(script), 3)


@pytest.fixture(scope="module")
def used() -> Replica:
    return with_another_heap()


def test_a_table_with_objects_as_keys_can_be_traversed_and_emptied(replica: Replica) -> None:
    script = (
        OBJECT_KEYS + "local sum = 0 for k, v in pairs(t) do sum = sum + math.abs(v) t[k] = nil next(t) end "
        "return {sum, next(t) == nil}"
    )
    assert replica.eval(script) == [2 * sum(range(41)), 1]


def test_a_restart_does_not_move_the_point_where_a_script_is_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    script = """
        local i = 0
        while true do
          i = i + 1
          redis.pcall('GET', {})
          redis.call('RPUSH', 'seen', redis.call('SCAN', 0)[1] .. math.random(100) .. string.match('k' .. i, '(%d+)$'))
          local garbage = string.rep('x', 250000) .. i
        end"""
    seen = []
    for shared_kib in (4096, 24 * 1024):
        monkeypatch.setattr(engine, "LIMITS", engine.Limits(steps=8_000_000, shared_kib=shared_kib))
        replica = Replica(LATEST)
        replica.run("SET", "key", 1)
        states = []
        monkeypatch.setattr(engine.Engine, "_restart", counting(engine.Engine._restart, states))
        assert "stopped after" in message(replica.eval(script))
        seen.append((len(states), replica.run("LRANGE", "seen", 0, -1)))
        monkeypatch.undo()
    assert [restarts for restarts, _ in seen] == [1, 0]
    assert seen[0][1] == seen[1][1]


def counting(method: Callable[..., Any], calls: list[Any]) -> Callable[..., Any]:
    def counted(*arguments: Any) -> Any:
        calls.append(arguments)
        return method(*arguments)

    return counted


def test_a_restarted_script_logs_each_line_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(engine, "LIMITS", engine.Limits(shared_kib=2048))
    Replica(LATEST).eval("redis.log(3, 'before') local s = string.rep('x', 3e6) redis.log(3, 'after')")
    assert [record.fields["text"] for record in caplog.records] == ["before", "after"]


def test_script_cannot_catch_an_internal_error_of_a_command(monkeypatch: pytest.MonkeyPatch, replica: Replica) -> None:
    monkeypatch.setitem(runtime._SPECIAL, b"PING", lambda *_: 1 / 0)
    with pytest.raises(ApplyFailedError, match="ZeroDivisionError"):
        replica.eval("pcall(redis.pcall, 'PING') redis.call('SET', 'after', 1)")
    assert replica.eval("return redis.call('EXISTS', 'after')") == 0


def test_a_script_cannot_pretend_that_the_node_is_out_of_memory(replica: Replica) -> None:
    raising = "function() error('not enough memory', 0) end"
    for catch in ("pcall(F)", "xpcall(F, 1)", "xpcall(F, F)", "coroutine.resume(coroutine.create(F))", "load(F)"):
        assert replica.eval(catch.replace("F", raising) + " return 1") == 1
    assert "not enough memory" in message(replica.eval(f"({raising})()"))


# ------------------------------------------------------------------ time
NOW = "local now = redis.call('TIME') return now[1] * 1000000 + now[2]"


def test_each_script_gets_a_later_time(replica: Replica) -> None:
    times = replica.apply([["EVAL", NOW, 0]] * 3) + replica.apply([["EVAL", NOW, 0]] * 2)
    assert times == list(range(1_000_000_000, 1_000_000_005))
    replica.stamp_ms += 1
    assert replica.eval(NOW) == 1_000_001_000
    assert replica.eval("return redis.call('TIME')[2] == redis.call('TIME')[2]") == 1


def test_script_time_is_saved_in_snapshots_and_not_advanced_by_reads(replica: Replica) -> None:
    replica.eval(NOW)
    reads = replica.machine.read(0, [[b"EVAL_RO", NOW.encode(), b"0"]] * 2, replica.stamp_ms, Random(1))
    assert reads == [1_000_000_001, 1_000_000_002]
    restored = Replica(LATEST)
    restored.machine.load(replica.machine.dump())
    assert restored.eval(NOW) == replica.eval(NOW) == 1_000_000_001
    assert b"".join(restored.machine.dump()) == b"".join(replica.machine.dump())


# ------------------------------------------------------------------ costs are proportional to work
@pytest.mark.extended
def test_field_deadlines_cost_more_in_a_large_hash_below_version_10() -> None:
    replica = Replica(V9)
    names = [f"f{number}" for number in range(50_000)]
    for key, fields in (("small", names[:500]), ("large", names)):
        replica.apply([["HSET", key, *(word for name in fields for word in (name, "v"))]])
    loop = "for i = 1, 1000 do redis.call('HPERSIST', KEYS[1], 'FIELDS', #ARGV, unpack(ARGV)) end return 1"
    small, large = replica.apply([["EVAL", loop, 1, key, *names[:500]] for key in ("small", "large")])
    assert small == 1
    assert "steps" in message(large)


def test_every_command_has_a_cost() -> None:
    """The default cost is a constant, which suits only a new O(1) command, or one that meters its work."""
    assert [
        command.full_name
        for top in TABLE.values()
        if top.scope == "data"
        for command in top.subcommands.values() or (top,)
        if command.scope == "data" and "noscript" not in command.flags and command.group != "json"
        if command.script_cost is None and (command.version <= V4 or command.complexity != "O(1)")
        if command.name not in (*queries.COMMANDS, "FT.GET", "FT.MGET")  # they have a work budget, like JSON commands
    ] == []


@pytest.mark.parametrize(
    "command",
    [
        "'SCAN', 0, 'MATCH', 'none', 'COUNT', 1000",
        "'KEYS', 'none*'",
        "'LREM', 'list', 0, 'none'",
        "'LRANGE', 'list', 0, -1",
        "'SORT', 'list', 'LIMIT', 0, 1",
        "'BITCOUNT', 'text'",
        "'GET', 'text'",
        "'JSON.GET', 'doc', '$..none'",
    ],
)
@pytest.mark.usefixtures("without_rollback")
def test_command_cost_grows_with_the_data_it_scans(monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    monkeypatch.setattr(engine, "LIMITS", engine.Limits(steps=1_000_000))
    replica = Replica(LATEST)
    replica.run("RPUSH", "list", *range(5000))
    replica.run("MSET", *range(4000), "text", "x" * 200_000)
    replica.run("JSON.SET", "doc", "$", str(list(range(2000))))
    assert "stopped" in message(replica.eval(f"while true do redis.call('INCR', 'n') redis.call({command}) end"))
    assert int(replica.run("GET", "n")) < 60  # a cheap command would run 700 times


@pytest.mark.parametrize(
    "script",
    [
        (
            "local at = 1 while true do local c = string.find(ARGV[1], ',', at, true) if not c then return 1 end "
            "local word = string.sub(ARGV[1], at, c - 1) at = c + 1 end"
        ),
        "local at = 1 while at < #ARGV[1] do at = select(2, string.find(ARGV[1], '^%s*%w+,', at)) + 1 end return 1",
        "for word in string.gmatch(ARGV[1], '[^,]+') do end return 1",
        "local t = {} for i = 1, 3000 do t['k' .. i] = i end while next(t) do t[next(t)] = nil end return 1",
    ],
)
def test_a_linear_script_is_charged_linearly(monkeypatch: pytest.MonkeyPatch, script: str) -> None:
    monkeypatch.setattr(engine, "LIMITS", engine.Limits(steps=5_000_000))
    assert Replica(LATEST).eval(script, ("x" * 99 + ",") * 3000) == 1


# ------------------------------------------------------------------ sandbox and isolation
@pytest.mark.parametrize(
    "name",
    [
        "os",
        "io",
        "debug",
        "require",
        "package",
        "dofile",
        "loadfile",
        "getfenv",
        "setfenv",
        "newproxy",
        "python",
        "print",
        "module",
    ],
)
def test_unsafe_globals_are_unavailable(replica: Replica, name: str) -> None:
    assert "nonexistent global variable" in message(replica.eval(f"return {name}"))


def test_no_python_object_is_reachable(replica: Replica) -> None:
    script = """
        local seen, found = {}, {}
        local function look(value, path)
          if type(value) == 'userdata' then found[#found + 1] = path .. tostring(pcall(function() return value.x end)) end
          if type(value) == 'table' and not seen[value] then
            seen[value] = true
            for k, v in pairs(value) do look(v, path .. '.' .. tostring(k)) end
          end
        end
        look(_G, '')
        local _, err = pcall(redis.call, {})
        look(err, 'error')
        table.sort(found)
        return found"""
    assert replica.eval(script) == [b".cjson.nullfalse"]


def test_bytecode_is_refused(replica: Replica) -> None:
    error = replica.run("EVAL", b"\x1bLua", 0)
    assert isinstance(error, CommandError)
    assert error.code == "ERR"
    assert "bytecode is not accepted" in error.message  # Lua itself would also fail, because the chunk is incomplete
    assert replica.eval("return {loadstring('\\27Lua')}") == []
    assert replica.eval("return select(2, loadstring('\\27Lua'))") == b"bytecode is not accepted"


def test_nothing_outlives_a_script(replica: Replica) -> None:
    attempts = [
        "x = 1",
        "_G.x = 1",
        "rawset(_G, 'x', 1)",
        "string.x = 1",
        "getmetatable('').x = 1",
        "getmetatable('').__index.x = 1",
        "table.insert(_G, 1)",
        "table.insert(string, 1)",
        "setmetatable(_G, {})",
        "redis.x = 1",
        "KEYS.x = 1",
        "math.pi = 3",
        "cjson.encode_max_depth(1)",
        "math.randomseed(5)",
        "redis.setresp(3)",
        "string.x = nil",
        "table.sort(_G)",
        "table.remove(redis)",
    ]
    probe = """
        local r = {}
        for _, t in ipairs({_G, string, redis, KEYS, math, table}) do r[#r + 1] = tostring(rawget(t, 'x')) .. tostring(rawget(t, 1)) end
        return {r, ('').x, math.pi > 3.1, cjson.encode({{{1}}}), redis.call('GET', 'missing')}"""
    before = replica.eval(probe)
    for attempt in attempts:
        replica.eval(attempt)
        assert replica.eval(probe) == before, attempt


def test_a_library_keeps_nothing_between_calls(replica: Replica) -> None:
    assert replica.run("FUNCTION", "LOAD", LIBRARY) == b"lib"
    assert [replica.run("FCALL", "count", 1, "n") for _ in range(3)] == [1, 1, 1]
    assert replica.run("GET", "n") == b"3"


# ------------------------------------------------------------------ replicated state
def test_scripts_and_functions_are_in_snapshots_and_in_the_digest(replica: Replica) -> None:
    empty = replica.machine.digest()[0]
    digest = replica.run("SCRIPT", "LOAD", "return 'loaded'")
    loaded = replica.machine.digest()[0]
    replica.eval("return 'passing'")
    replica.run("FUNCTION", "LOAD", LIBRARY)
    assert len({empty, loaded, replica.machine.digest()[0]}) == 3
    other = Replica(LATEST)
    other.machine.load(replica.machine.dump())
    assert other.machine.digest() == replica.machine.digest()
    assert other.run("EVALSHA", digest, 0) == b"loaded"
    assert other.run("EVALSHA", sha1(b"return 'passing'").hexdigest(), 0) == b"passing"
    assert other.run("FCALL", "count", 1, "n") == 1
    other.run("SCRIPT", "FLUSH")
    other.run("FUNCTION", "FLUSH")
    other.run("DEL", "n")
    assert other.machine.digest()[0] == empty


def test_eval_scripts_are_evicted_when_the_cache_is_full() -> None:
    library = Keyspace().library
    library.load(b"%040x" % 1, b"stays")
    for number in range(2, TRANSIENT_MAX + 12):
        library.cache_transient(b"%040x" % number, b"text")
    assert len(library.scripts) == TRANSIENT_MAX + 1
    assert b"%040x" % 1 in library.scripts
    assert b"%040x" % 2 not in library.scripts
    library.flush()
    assert (library.digest(), bool(library)) == (b"", False)


def test_full_disk_rejects_script_writes(replica: Replica) -> None:
    replica.machine.alarms.raise_("n1", "NOSPACE", "full", 0)
    replica.machine._alarms_changed()
    assert str(replica.eval("return redis.pcall('SET', 'a', 1).err")).startswith("NOSPACE")
    assert replica.eval("return redis.call('DEL', 'a')") == 0


def test_script_commands_emit_keyspace_events(replica: Replica) -> None:
    received: list[tuple[bytes, bytes]] = []
    machine = replica.machine
    events = KeyspaceNotifier(lambda: machine.keyspace, lambda _kind, event, _db, key: received.append((event, key)))
    machine.observe(events, wanted=True)
    replica.eval("redis.call('SET', 'a', 1) redis.call('RPUSH', 'b', 1) redis.call('DEL', 'a')")
    assert received == [(b"set", b"a"), (b"rpush", b"b"), (b"del", b"a")]


def test_the_version_that_scripts_see_is_that_of_info(replica: Replica) -> None:
    assert replica.eval("return redis.REDIS_VERSION") == redis_version(LATEST).encode()


def test_long_arrays_and_argument_lists_are_passed_completely(replica: Replica) -> None:
    assert replica.eval("local t = {} for i = 1, 1001 do t[i] = i end return t") == list(range(1, 1002))
    args = [str(number) for number in range(500)]
    assert replica.eval("return ARGV", *args) == [word.encode() for word in args]
    assert replica.run("EVAL", "return {#KEYS, KEYS[300], #ARGV}", 300, *args) == [300, b"299", 200]


def test_self_referencing_table_reply_is_cut_off(replica: Replica) -> None:
    reply = replica.eval("local t = {} t[1] = t return t")
    while isinstance(reply, list):
        [reply] = reply
    assert "stack limit" in message(reply)


def test_a_call_that_overflows_the_c_stack_leaves_no_arguments_behind() -> None:
    script = """local function dive(depth)
          if depth < 198 then pcall(dive, depth + 1) return end
          for i = 1, ARGV[1] do end -- moves the instruction at which the step hook finds no room
          for i = 1, 100 do redis.acl_check_cmd('GET', 'left over') end
        end
        dive(1)
        return ARGV[2] and {{1}} or 1"""
    replica = Replica(LATEST)
    for delay in range(120):
        assert replica.eval(script, delay) == 1
        assert replica.eval("return {{1}}") == [[1]]
        assert replica.eval(script, delay, "nested") == [[1]]


def test_entries_before_version_8_keep_their_function_errors_and_set_order():
    replica = Replica(V7)
    replica.run("SADD", "set", "c", "a", "b")
    assert replica.eval("return redis.call('SORT', 'set', 'BY', 'nosort')") == [b"c", b"a", b"b"]
    assert "Library names can only" in message(replica.run("FUNCTION", "LOAD", LIBRARY.replace("=lib", "='lib'")))
    assert "only supports SYNC|ASYNC" in message(replica.run("FUNCTION", "FLUSH", "a", "b"))
    assert "'function|restore'" in message(replica.run("FUNCTION", "RESTORE", "a", "b", "c"))


def test_a_map_with_status_keys_is_traversed_alike_on_all_replicas() -> None:
    script = """
        redis.setresp(3)
        local info = redis.call('TS.INFO', 'series').map
        for name in pairs(info) do redis.call('RPUSH', 'names', name.ok or name) end
        return info.totalSamples"""
    replicas = [Replica(LATEST) for _ in range(4)]
    for replica in replicas:
        replica.run("TS.ADD", "series", 5, 1)
    replies = [replica.eval(script) for replica in replicas]
    assert len({replica.machine.digest() for replica in replicas}) == 1
    assert replies == [1] * 4


def test_a_script_cannot_make_a_client_of_an_unsharded_cluster_run_it_again():
    script = ["EVAL", "return redis.error_reply(ARGV[1])", 0, f"ERR {NEEDS_OTHER_SLOTS}"]
    assert Replica(V11).apply([script])[0].message == f"{NEEDS_OTHER_SLOTS}."
    assert Replica(V10).apply([script])[0].message.endswith(NEEDS_OTHER_SLOTS)
