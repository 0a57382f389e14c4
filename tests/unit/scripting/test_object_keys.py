"""Tables and functions work as keys as they do in Lua, and nothing depends on their addresses."""

from __future__ import annotations

from random import Random

import pytest

from raftkv.versions import LATEST, V10
from tests.unit.scripting.script_replica import Replica

SETUP = """
local out, a, b = {}, {}, {}
local function show(...) for at = 1, select('#', ...) do out[#out + 1] = tostring((select(at, ...))) end end
local k1, k2, k3, k4, k5, k6, k7, k8 = {}, show, cjson.null, coroutine.create(show), 1, 'x', false, -0.5
local c = setmetatable({}, {__index = a, __newindex = b})
local d = setmetatable({}, {__index = function(_, key) return key end, __newindex = show})
local e, f = setmetatable({}, {__index = c, __newindex = d}), setmetatable({}, {__index = 1, __newindex = false})
local g, none = {}, nil
setmetatable(g, {__index = g, __newindex = g})
show(k1, k2, k4, {[k3] = true})
"""
STEPS = [
    "T[K] = V",
    "T[K] = V",
    "show(T[K])",
    "local key = K key = T[key] show(key)",
    "T[K]()",
    "show(T[K].field)",
    "show(rawget(T, K))",
    "show(rawset(T, K, V))",
    "rawset(T, K)",
    "rawget(T)",
    "for key, value in pairs(T) do show(key, value) end",
    "for key in pairs(T) do T[key] = nil end",
    "table.foreach({[K] = V, [k1] = 2}, show)",
    "show(table.maxn(T))",
    "show(cjson.encode(T))",
    "show(cmsgpack.pack(T))",
    "local map = cmsgpack.unpack(cmsgpack.pack({[k1] = V})) show(map[next(map)])",
]


def step(rng: Random) -> str:
    text = rng.choice(STEPS).replace("T", rng.choice([*"aaabbccdefg", "bit", "none", "k6"]))
    text = text.replace("K", f"k{rng.randint(1, 8)}").replace("V", rng.choice(["nil", "none", "false", "7", "k1"]))
    return f"show(pcall(function() {text} end))\n"


def test_random_programs_agree_with_the_tables_of_lua():
    stored_by_address, replica = Replica(V10), Replica(LATEST)
    for seed in range(100):
        rng = Random(seed)
        ordered = "for _, t in ipairs({a, b, c, d, e, f, g}) do rawset(t, k1, nil) end "
        script = SETUP + ordered + "".join(step(rng) for _ in range(60)) + "return out"
        expected = stored_by_address.eval(script)
        assert len(expected) > 60
        assert replica.eval(script) == expected, seed


@pytest.mark.parametrize("read", ["t[key]", "loadstring('local t, key = ... return t[key]')(t, key)"])
def test_code_without_assignments_finds_an_object_key(read):
    assert Replica(LATEST).eval(f"local t, key = {{}}, {{}} rawset(t, key, 7) return {read}") == 7


@pytest.mark.parametrize("remove", ["t[key] = 1 t[key] = nil", "rawset(t, key, nil)", "proxy[key] = nil"])
def test_a_table_is_resized_at_the_same_moment_in_every_run(remove):
    script = f"""local lengths = {{}}
    for n = 1, 300 do
        local t = {{1, nil, nil, 4, a = 1, b = 2, c = 3, d = 4, e = 5}}
        local proxy = setmetatable({{}}, {{__newindex = t}})
        for _ = 1, 4 do local key = {{}} {remove} end
        lengths[n] = #t
    end
    return table.concat(lengths)"""
    old, new = Replica(V10), Replica(LATEST)
    assert len({old.eval(script) for _ in range(10)}) > 1
    assert len({new.eval(script) for _ in range(10)}) == 1


def test_the_caller_of_newindex_is_the_script():
    script = """local t = setmetatable({}, {__newindex = function() error('closed', 2) end})
    return select(2, pcall(function() t[{}] = 1 end))"""
    assert Replica(LATEST).eval(script) == b"user_script:2: closed"


@pytest.mark.parametrize("setup", ["", "local other = {[key] = 1}"])
def test_next_refuses_an_object_that_was_never_a_key_of_the_table(setup):
    script = f"local t, key = {{[{{}}] = 1}}, {{}} {setup} return select(2, pcall(next, t, key))"
    assert Replica(LATEST).eval(script) == b"invalid key to 'next'"


def test_a_traversal_continues_from_a_removed_key_after_another_traversal():
    script = """local t, count = {}, 0
    for n = 1, 9 do t[{}] = n end
    for key in pairs(t) do t[key], count = nil, count + 1 next(t) end
    return count"""
    assert Replica(LATEST).eval(script) == 9
