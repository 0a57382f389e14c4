"""Work inside a single Lua instruction or command is charged, and the charge is the same on every replica."""

from __future__ import annotations

import time

import pytest

from raftkv.commands.scripts.runtime import ScriptRuntime, get_runtime
from raftkv.errors import CommandError
from raftkv.scripting import Program, engine
from raftkv.versions import LATEST, V4, V5, V6, V10
from tests.unit.scripting.script_replica import Replica

STEPS = 5_000_000
LIST = "local t = {} for i = 1, 30000 do t[i] = i end "
MAP = "local t = {} for i = 1, 30000 do t[-i] = i end "
EMPTIED = "for k in pairs(t) do t[k] = nil end "
SORTED_TRAVERSALS = MAP.replace("30000", "10000") + "t[{}] = 1 " + EMPTIED + "for i = 1, 5000 do next(t) end"


@pytest.fixture(autouse=True)
def small_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine, "LIMITS", engine.Limits(steps=STEPS))


def is_stopped(reply: object) -> bool:
    return isinstance(reply, CommandError) and f"stopped after {STEPS} steps" in str(reply)


@pytest.mark.parametrize(
    "script",
    [
        LIST + EMPTIED + "for i = 1, 5000 do next(t) end",
        MAP + EMPTIED + "for i = 1, 5000 do for k in pairs(t) do end end",
        MAP + EMPTIED + "for i = 1, 5000 do cjson.encode(t) end",
        LIST + "while table.remove(t) do end for i = 1, 5000 do next(t) end",
        MAP + "for i = 1, 30000 do rawset(t, -i, nil) end for i = 1, 5000 do next(t) end",
        MAP + "for i = 2, 30000 do t[-i] = nil end for i = 1, 5000 do next(t) end",
        LIST + "for i = 1, 25000 do t[i] = nil end for i = 1, 5000 do next(t) end",
        MAP + "while next(t) do t[next(t)] = nil end",
        SORTED_TRAVERSALS,
        LIST + "local function f(...) for i = 1, 3e4 do select('#', ...) end end f(unpack(t, 1, 7000))",
        "local function f(n) if n > 0 then return n, f(n - 1) end end for i = 1, 60 do f(4000) end",
        "local s = string.rep('1', 10000) for i = 1, 5e4 do tonumber(s) end",
        "local s = string.rep(' ', 10000) .. 1 for i = 1, 5e4 do math.floor(s) end",
        *[
            f"{head} local s = string.rep('0', 1e5) for i = 1, 1000 do {use} end"
            for head in ("", "pcall(type, 1)", "setmetatable({}, {})")
            for use in ("local n = s + 0", "local n = -s", "local n = i % s", "local n = s ^ 2", "for j = 1, s do end")
        ],
        "local n, s = 0, string.rep('0', 1e5) for i = 1, 1000 do local m = n * 2 n = s end",
        "local s = string.rep('0', 1e5) for i = 1, 1000 do local n = i > 0 and s or 0 for j = 1, 1 do n = n * 2 end end",
        MAP + "local none for k in pairs(t) do t[k] = none end for i = 1, 5000 do next(t) end",
        "local s = string.rep('1', 1e4) for i = 1, 1000 do coroutine.wrap(function() for j = 1, 99 do tonumber(s) end end)() end",
        "local s = string.rep('1', 1e5) .. 'x' for i = 1, 1000 do pcall(function() return s + 0 end) end",
        "for i = 1, 1e5 do math.exp(i / 1e5) end",
        "local s = string.rep('a', 40) for i = 1, 1e4 do s:find('a*b') end",
        "local s = string.rep('a', 1e5) for i = 1, 200 do s:find('ab', 1, true) end",
        "local s = string.rep('a', 1e5) for i = 1, 5000 do s:find('b', 2, true) end",
        "local s = string.rep('z', 10000) for i = 1, 5e4 do tonumber(s, 36) end",
        "local s, t = string.rep('1', 1e5), {} for i = 1, 1000 do t[i] = s end return math.max(unpack(t))",
        pytest.param(
            f"local a, b = '{'x' * 10**5}', '{'x' * 10**5}y' for i = 1, 1e4 do local c = a < b end", id="constants"
        ),
    ],
)
def test_work_within_an_instruction_is_charged(script: str) -> None:
    assert is_stopped(Replica(LATEST).eval(script))


@pytest.mark.parametrize(("version", "rounds"), [(V4, b"973"), (V5, b"973"), (V6, b"1565")])
@pytest.mark.usefixtures("without_rollback")
def test_the_costs_of_a_cluster_version_never_change(version: int, rounds: bytes) -> None:
    script = """while true do
          local n = redis.call('INCR', 'n')
          redis.call('HSET', 'h', n % 7, cjson.encode({n, name = 'x' .. n}))
          cmsgpack.unpack(cmsgpack.pack(cjson.decode(redis.call('HMGET', 'h', n % 7, 'none')[1])))
        end"""
    replica = Replica(version)
    assert is_stopped(replica.eval(script))
    assert replica.run("GET", "n") == rounds


def test_version_4_still_leaves_sorted_traversals_of_an_emptied_table_uncharged() -> None:
    assert Replica(V4).eval(SORTED_TRAVERSALS + " return 1") == 1


@pytest.mark.parametrize(
    "script",
    [
        MAP + "local i = 0 while next(t) do i = i + 1 t[-(i * 7919 % 30000 + 1)] = nil end",
        LIST + "while next(t) do table.remove(t) end",
        LIST + "while table.remove(t) do end t[1] = 1 for i = 1, 20000 do next(t) end",
        MAP + EMPTIED + "local small = {} for i = 1, 20000 do next(small) end",
        "local t = {} for i = 1, 30000 do t[-i] = i t[-i] = nil next(t) end",
        "local s = string.rep('a', 10000) for i = 1, 5e4 do tonumber(s) end",
        "string.rep('a', 1e6):find(string.rep('a', 3e4), 1, true)",
        "local s, n = string.rep('0', 1e5), 0 for i = 1, 2e5 do n = (n + #s * i) % 1000 end",
        "for i = 1, 2e4 do local n = 2 ^ (i % 60) + i ^ 2 + i ^ 0.5 + 10 ^ (i % 9) end",
    ],
)
def test_similar_but_cheap_work_is_not_charged(script: str) -> None:
    assert Replica(LATEST).eval(script + " return 1") == 1


@pytest.mark.parametrize(
    "command",
    [
        "'LINSERT', 'list', 'AFTER', 'last', 'x'",
        "'LREM', 'list', 1, 'last'",
        "'LREM', 'list', 2, 'first'",
        "'GEOSEARCH', 'geo', 'FROMLONLAT', 0, 0, 'BYRADIUS', 5000, 'km', 'COUNT', 1",
    ],
)
def test_a_command_is_charged_for_what_it_examined(command: str) -> None:
    replica = Replica(LATEST)
    replica.run("RPUSH", "list", *["first"] * 200, *range(50_000), *["last"] * 200)
    replica.run("GEOADD", "geo", *[word for number in range(500) for word in (str(number / 100), 1, number)])
    assert is_stopped(replica.eval(f"for i = 1, 100 do redis.call({command}) end"))


def test_an_edit_near_the_head_of_a_long_list_is_cheap() -> None:
    replica = Replica(LATEST)
    replica.run("RPUSH", "list", *range(50_000))
    script = "for i = 1, 500 do redis.call('LINSERT', 'list', 'AFTER', 0, 'x') redis.call('LREM', 'list', 1, 'x') end"
    assert replica.eval(script + " return 1") == 1


@pytest.mark.usefixtures("without_rollback")
def test_charges_do_not_depend_on_earlier_scripts_or_on_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    script = """
        local function count(...) return select('#', ...) end
        local step = coroutine.wrap(function() while true do coroutine.yield(math.floor(tonumber('1.5'))) end end)
        while true do
          local t = {}
          for i = 1, 600 do t[i] = step() end
          count(unpack(t))
          for i = 1, 600 do t[i] = nil next(t) end
          local garbage = string.rep('x', 60000) .. 'y' .. redis.call('INCR', 'rounds')
          for i = 1, 20 do redis.call('INCR', 'n') end
        end"""
    stopped_at = set()
    for shared_kib in (3072, 24 * 1024):
        monkeypatch.setattr(engine, "LIMITS", engine.Limits(steps=STEPS, shared_kib=shared_kib))
        replica = Replica(LATEST)
        for _ in range(2):
            assert is_stopped(replica.eval(script))
            stopped_at.add(replica.run("GETDEL", "n"))
            replica.run("DEL", "rounds")
    assert len(stopped_at) == 1


def test_a_long_sort_costs_no_more_than_in_version_10() -> None:
    program = Program(b"sort", b"local t = {} for i = 1, 3e5 do t[i] = i * 7919 % 1000003 end table.sort(t) return 1")
    old, new = (ScriptRuntime(version, 10**9).engine for version in (V10, LATEST))
    assert old.run(program, [], 0) == new.run(program, [], 0) == 1
    assert 0.8 * old.steps_spent < new.steps_spent <= old.steps_spent


@pytest.mark.parametrize("start", ["", "for i = 1, 1 do end"], ids=["without guards", "with guards"])
def test_a_long_constant_counts_as_a_long_string(start: str) -> None:
    """Otherwise the arguments of a wide call would be copied without asking the memory budget."""
    replica = Replica(LATEST)
    for size, is_long in ((1024, False), (1025, True)):
        assert replica.eval(f"{start} return #'{'x' * size}'") == size
        core = get_runtime(replica.machine.keyspace.library, LATEST).engine._shared.core
        assert bool(core[b"environment"][b"(compare)"]) == is_long


@pytest.mark.parametrize("at", [-100, -2, 0, 1, 1.9, 2, 4, 5, 5.5, 6, 100, "'2'", "nil", "0/0"])
def test_the_search_for_one_byte_agrees_with_the_general_one(at: object) -> None:
    script = (
        f"return {{{{string.find('a,b,.', ARGV[1], {at}, true)}}, select('#', string.find('a,b,.', ARGV[1], {at}, 1))}}"
    )
    new, old = Replica(LATEST), Replica(V10)
    for needle in ",.x":
        assert new.eval(script, needle) == old.eval(script, needle)


@pytest.mark.parametrize(
    "script",
    [
        "('a'):rep(4e6):find(('a'):rep(3e4) .. 'b', 1, true)",
        "('b'):rep(2e5):find('[' .. ('a'):rep(2e4) .. 'b]*')",
    ],
)
def test_a_search_does_not_first_do_work_that_it_cannot_pay_for(script: str) -> None:
    """In C, each takes several seconds, and grows with the product of the two lengths."""
    replica, began = Replica(LATEST), time.process_time()
    reply = replica.eval(f"return {script}")
    assert reply is None or is_stopped(reply)
    assert time.process_time() - began < 1


@pytest.mark.parametrize(
    "search",
    [
        *[f"text:find(needle, {at}, true)" for at in (1, 11, 12, -(10**6))],
        "text:find(needle .. 'z')",
        "text:find(needle .. 'y')",
        *[f"text:find('^x*[' .. ('b'):rep(2e3) .. 'a]{quantifier}(.)')" for quantifier in "*+-?"],
    ],
)
def test_the_searches_with_a_long_worst_case_agree_with_version_10(search: str) -> None:
    start = (
        "local needle = 'a' .. ('c'):rep(2e4) local text = ('x'):rep(10) .. needle .. ('z'):rep(1e6) .. needle .. 'y'"
    )
    new, old = (Replica(version).eval(f"{start} return {{{search}}}") for version in (LATEST, V10))
    assert new == old != []
    assert isinstance(new, list)


@pytest.mark.parametrize("call", ["SORT big", "SORT_RO big BY x", "LPOS big a", "SUNION none big", "ZDIFF 1 big"])
def test_a_value_of_the_wrong_type_is_not_charged_by_its_size(call: str) -> None:
    script = "local reply = redis.pcall(unpack(ARGV)) redis.call('PING') return reply.err"
    new, old = Replica(LATEST), Replica(V10)
    for replica in (new, old):
        replica.run("SETRANGE", "big", 2_000_000, "x")
    assert is_stopped(old.eval(script, *call.split()))
    assert new.eval(script, *call.split()) == b"WRONGTYPE Operation against a key holding the wrong kind of value"
