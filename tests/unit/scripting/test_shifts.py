"""``table.insert`` and ``table.remove`` can be stopped while they shift missing elements, and give Lua's results."""

from __future__ import annotations

import math

import pytest

from raftkv.commands.scripts.runtime import ScriptRuntime
from raftkv.scripting import Program
from raftkv.versions import LATEST, V10
from tests.unit.scripting.script_replica import Replica
from tests.unit.scripting.test_watchdog import counting, set_lua_clock

SPARSE = "local t = {" + ", ".join(f"[{2**power}] = {power}" for power in range(12)) + "} t[3] = 0 "
"""With so few elements, the length is 2,048."""
LIST = "local t = {} for i = 1, 1000 do t[i] = i end "


@pytest.mark.parametrize(
    "script",
    [
        "table.insert({}, -2048, 1)",
        SPARSE + "table.insert(t, 1, 1)",
        SPARSE + "table.insert(t, '1', nil)",
        SPARSE + "table.remove(t, 1)",
    ],
    ids=["negative", "insert", "insert nil", "remove"],
)
def test_a_shift_of_missing_elements_is_watched(monkeypatch, script):
    set_lua_clock(monkeypatch, "os.clock")
    replica, checks = Replica(LATEST), []
    replica.machine.watchdog = counting(checks, math.inf)
    assert replica.eval(script + " return 1") == 1
    assert len(checks) > 2048 / 200


@pytest.mark.parametrize(
    "start",
    [
        SPARSE,
        LIST,
        LIST + "for i = 300, 600 do t[i] = nil end t.name = 1",
        LIST + "for i = 300, 600 do t[i] = false end",
        LIST + "for i = 300, 600 do t[i] = nil end setmetatable(t, {__index = error, __newindex = error})",
    ],
    ids=["sparse", "list", "gap", "false", "metatable"],
)
def test_a_shift_agrees_with_that_of_lua(start):
    new, old = Replica(LATEST), Replica(V10)
    for call in (
        *[f"table.insert, t, {at}, 'new'" for at in (-300, "-(#'')", 1, 1.5, 950, 70000, "'x'")],
        *[f"table.remove, t, {at}" for at in (-300, 0, 1, "'2'", 400, 950, 70000, "nil", "'x'")],
        "table.insert, t, 1, nil",
        "table.insert, t, 1, 'new', 'extra'",
    ):
        script = f"""{start} local function all(...) return {{select('#', ...), ...}} end
            local found = {{all(pcall({call})), #t}}
            for key, value in pairs(t) do found[#found + 1] = key .. '=' .. tostring(value) end
            return found"""
        found = new.eval(script)
        assert isinstance(found, list)
        assert found == old.eval(script), call


def test_the_shifts_of_a_list_cost_no_more_than_in_version_10():
    program = Program(
        b"queue",
        f"{LIST.replace('1000', '5000')} for i = 1, 200 do table.insert(t, 1, table.remove(t, 1)) end".encode(),
    )
    old, new = (ScriptRuntime(version, 10**9).engine for version in (V10, LATEST))
    assert old.run(program, [], 0) is new.run(program, [], 0) is None
    assert 0.9 * old.steps_spent < new.steps_spent <= old.steps_spent
