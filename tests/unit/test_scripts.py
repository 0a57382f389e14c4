"""What only our scripts have to keep: the same on every replica, an end to each, no way out, nothing that stays."""

from __future__ import annotations

from hashlib import sha1
from typing import Any

import pytest
from redis.lock import Lock

import raftkv.commands  # noqa: F401 -- fills the table
from raftkv.commands.lock_scripts import LOCK_SCRIPTS
from raftkv.commands.registry import Context, lookup
from raftkv.errors import CommandError
from raftkv.machine.batch import header, plain
from raftkv.machine.events import Events
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_command
from raftkv.scripting.v3 import engine
from raftkv.server.commands.connection import REDIS_VERSION
from raftkv.store.keyspace import Keyspace
from raftkv.store.library import PASSING_MAX

TEXTS = (Lock.LUA_RELEASE_SCRIPT, Lock.LUA_EXTEND_SCRIPT, Lock.LUA_REACQUIRE_SCRIPT)
LIBRARY = """#!lua name=lib
local calls = 0
redis.register_function('count', function(keys) calls = calls + 1 redis.call('INCR', keys[1]) return calls end)"""


class Replica:
    """A state machine that is sent commands, an entry each."""

    def __init__(self) -> None:
        self.machine = StateMachine()

    def run(self, *words: str | int | bytes, version: int = 2) -> Any:
        argv = [word if isinstance(word, bytes) else str(word).encode() for word in words]
        entry = header(1_000_000, version) + b"".join(plain(0, 1, [encode_command(argv)]))
        return self.machine.apply(self.machine.index + 1, entry)[0][0]

    def eval(self, script: str, *arguments: str) -> Any:
        return self.run("EVAL", script, 0, *arguments)


@pytest.fixture
def replica() -> Replica:
    return Replica()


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


def call(ctx: Context, *words: str | int) -> Any:
    argv = [str(word).encode() for word in words]
    return lookup(argv).function(ctx, argv)


def test_the_scripts_of_the_installed_client_are_known_to_old_logs() -> None:
    assert {sha1(text.encode()).hexdigest().encode() for text in TEXTS} <= LOCK_SCRIPTS.keys()


@pytest.mark.parametrize("text", TEXTS, ids=["release", "extend", "reacquire"])
@pytest.mark.parametrize("key", ["lock", "missing", "for ever"])
@pytest.mark.parametrize(
    "arguments", [("token", 5000, 0), ("token", 5000, 1), ("token", -20_000, 0), ("other", 5000, 0)]
)
def test_what_stands_for_a_lock_script_does_the_same(text: str, key: str, arguments: tuple[str | int, ...]) -> None:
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


def test_an_entry_of_the_first_version_loads_nothing(replica: Replica) -> None:
    digest = replica.run("SCRIPT", "LOAD", TEXTS[0], version=1)
    assert replica.run("SCRIPT", "EXISTS", digest) == [0]
    assert replica.run("SCRIPT", "LOAD", TEXTS[0]) == digest
    assert replica.run("SCRIPT", "EXISTS", digest) == [1]


# ------------------------------------------------------------------ an end to each
STEPS = engine.Limits(steps=200_000)
MEMORY = engine.Limits(shared_kib=2048, own_kib=6 * 1024)
"""Smaller: tests of them need not take seconds."""


def with_a_past() -> Replica:
    replica = Replica()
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
        "setmetatable({}, {__index = function(t, k) while true do end end}).x = nil return setmetatable({}, {__index = function() while true do end end}).y",
    ],
)
def test_a_script_that_never_ends_is_stopped_at_the_same_step(monkeypatch: pytest.MonkeyPatch, script: str) -> None:
    monkeypatch.setattr(engine, "LIMITS", STEPS)
    fresh, used = Replica(), with_a_past()
    answers = [one.eval("redis.call('SET', 'before', 1) " + script) for one in (fresh, used)]
    assert "stopped after 500000000 steps" in message(answers[0]) == message(answers[1])
    assert fresh.run("MGET", "before", "n") == used.run("MGET", "before", "n")
    assert fresh.run("GET", "before") == b"1"  # as in Redis: what it wrote stays


@pytest.mark.parametrize(
    "script",
    [
        "local t = {} while true do t[#t + 1] = redis.call('INCR', 'n') .. 'some text' end",
        "local t = {} while true do redis.call('INCR', 'n') t[#t + 1] = {} end",
        "local s = 'x' while true do redis.call('INCR', 'n') s = s .. s end",
        "local s = 'x' while true do s = string.format('%s%s', s, s) end",
        "local s = 'x' while true do s = table.concat({s, s, s}) end",
        "return string.rep('x', 1e9)",
        "return string.gsub(string.rep('x', 10000), '', string.rep('y', 10000))",
        "return #string.gsub(string.rep('x', 4000), 'x', function() return string.rep('y', 50000) end)",
    ],
)
def test_a_script_that_takes_all_memory_is_stopped_at_the_same_command(
    monkeypatch: pytest.MonkeyPatch, script: str
) -> None:
    monkeypatch.setattr(engine, "LIMITS", MEMORY)
    fresh, used = Replica(), with_a_past()
    answers = [one.eval(script) for one in (fresh, used)]
    assert "256 MiB of memory" in message(answers[0]) == message(answers[1])
    assert fresh.run("GET", "n") == used.run("GET", "n")


def test_a_script_that_begins_again_does_nothing_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine, "LIMITS", engine.Limits(shared_kib=2048))
    replica = Replica()
    script = """
        local t = {}
        for i = 1, 60000 do
          if i % 1000 == 0 then redis.call('RPUSH', 'seen', redis.call('INCR', 'n')) end
          t[i] = {i}
        end
        return {redis.call('LLEN', 'seen'), redis.pcall('LPUSH', 'n', 1).err, math.random(1000000) == tonumber(ARGV[1])}"""
    assert replica.eval(script)[:2] == [60, b"WRONGTYPE Operation against a key holding the wrong kind of value"]
    assert replica.run("LRANGE", "seen", 0, -1) == [b"%d" % number for number in range(1, 61)]


def test_patterns_that_are_matched_step_by_step_find_the_same(monkeypatch: pytest.MonkeyPatch) -> None:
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
    native = Replica().eval(script)
    texts = {name: engine._text(name) for name in ("core", *engine._PARTS)}
    texts["strings"] = texts["strings"].replace(b"CHEAP = 100000", b"CHEAP = -1")
    monkeypatch.setattr(engine, "_text", texts.__getitem__)
    stepwise = Replica().eval(script)
    different = [(one, other) for one, other in zip(native, stepwise, strict=True) if one != other]
    assert not different, different[:3]


# ------------------------------------------------------------------ the same everywhere
def test_replicas_with_another_past_come_to_the_same() -> None:
    script = """
        local t = {}
        for i = 1, 200 do t['key' .. i * 7 % 200] = i end
        local row = {}
        for k, v in pairs(t) do row[#row + 1] = k .. v end
        return {table.concat(row), tostring({}), tostring(print), math.random(1000000), redis.call('TIME')[1]}""".replace(
        "print", "redis.call"
    )
    one, other = Replica(), Replica()
    for number in range(100):
        other.run("EVAL", f"local x = {{}} x[{{}}] = {number} return math.random()", 0)
    other.machine.index = one.machine.index = 500
    other.machine.watches.index = 500
    assert one.eval(script) == other.eval(script)


def test_tables_with_addresses_as_keys_have_no_order(replica: Replica) -> None:
    for loop in (
        "for k in pairs(t) do end",
        "next(t)",
        "table.foreach(t, print)".replace("print", "type"),
        "cjson.encode({t = t})",
    ):
        assert "key" in message(replica.eval(f"local t = {{a = 1}} t[{{}}] = 1 {loop}"))


# ------------------------------------------------------------------ no way out, nothing that stays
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
def test_there_is_no_way_out(replica: Replica, name: str) -> None:
    assert "nonexistent global variable" in message(replica.eval(f"return {name}"))


def test_no_object_of_the_host_is_in_reach(replica: Replica) -> None:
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
    assert replica.eval(script) == [b".__joinfalse", b".cjson.nullfalse"]


def test_bytecode_is_refused(replica: Replica) -> None:
    assert (
        replica.run("EVAL", b"\x1bLua", 0).code == "ERR"
        if isinstance(replica.run("EVAL", b"\x1bLua", 0), CommandError)
        else False
    )
    assert replica.eval("return {loadstring('\\27Lua')}") == []
    assert replica.eval("return select(2, loadstring('\\27Lua'))") == b"bytecode is not accepted"


def test_nothing_outlives_a_script(replica: Replica) -> None:
    attempts = [
        "x = 1", "_G.x = 1", "rawset(_G, 'x', 1)", "string.x = 1", "getmetatable('').x = 1", "getmetatable('').__index.x = 1",
        "table.insert(_G, 1)", "table.insert(string, 1)", "setmetatable(_G, {})", "redis.x = 1", "KEYS.x = 1", "math.pi = 3",
        "cjson.encode_max_depth(1)", "math.randomseed(5)", "redis.setresp(3)", "string.x = nil", "table.sort(_G)", "table.remove(redis)",
    ]  # fmt: skip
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
    other = Replica()
    other.machine.load(replica.machine.dump())
    assert other.machine.digest() == replica.machine.digest()
    assert other.run("EVALSHA", digest, 0) == b"loaded"
    assert other.run("EVALSHA", sha1(b"return 'passing'").hexdigest(), 0) == b"passing"
    assert other.run("FCALL", "count", 1, "n") == 1
    other.run("SCRIPT", "FLUSH")
    other.run("FUNCTION", "FLUSH")
    other.run("DEL", "n")
    assert other.machine.digest()[0] == empty


def test_scripts_that_only_came_with_eval_go_when_there_are_too_many() -> None:
    library = Keyspace().library
    library.load(b"%040x" % 1, b"stays")
    for number in range(2, PASSING_MAX + 12):
        library.pass_by(b"%040x" % number, b"text")
    assert len(library.scripts) == PASSING_MAX + 1
    assert b"%040x" % 1 in library.scripts
    assert b"%040x" % 2 not in library.scripts
    library.flush()
    assert (library.digest(), bool(library)) == (b"", False)


def test_a_full_disk_refuses_what_scripts_write(replica: Replica) -> None:
    replica.machine.alarms.raise_("n1", "NOSPACE", "full", 0)
    replica.machine._note_alarms()
    assert replica.eval("return redis.pcall('SET', 'a', 1).err").startswith(b"NOSPACE")
    assert replica.eval("return redis.call('DEL', 'a')") == 0


def test_commands_in_scripts_tell_of_their_keys(replica: Replica) -> None:
    told: list[tuple[bytes, bytes]] = []
    machine = replica.machine
    events = Events(lambda: machine.keyspace, lambda _kind, event, _db, key: told.append((event, key)))
    machine.observe(events, wanted=True)
    replica.eval("redis.call('SET', 'a', 1) redis.call('RPUSH', 'b', 1) redis.call('DEL', 'a')")
    assert told == [(b"set", b"a"), (b"rpush", b"b"), (b"del", b"a")]


def test_the_version_that_scripts_see_is_that_of_info(replica: Replica) -> None:
    assert replica.eval("return redis.REDIS_VERSION") == REDIS_VERSION.encode()


def test_long_rows_come_whole(replica: Replica) -> None:
    assert replica.eval("local t = {} for i = 1, 1001 do t[i] = i end return t") == list(range(1, 1002))
    words = [str(number) for number in range(500)]
    assert replica.eval("return ARGV", *words) == [word.encode() for word in words]
    assert replica.run("EVAL", "return {#KEYS, KEYS[300], #ARGV}", 300, *words) == [300, b"299", 200]


def test_a_table_that_holds_itself_has_an_end(replica: Replica) -> None:
    reply = replica.eval("local t = {} t[1] = t return t")
    while isinstance(reply, list):
        [reply] = reply
    assert "stack limit" in message(reply)
