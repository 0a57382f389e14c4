"""Code that ran before the guards of arithmetic existed still runs."""

from __future__ import annotations

import pytest

from raftkv.access.scripts import ALL_RULES
from raftkv.commands.scripts.function_index import get_function_index
from raftkv.commands.scripts.runtime import get_runtime
from raftkv.scripting import layout
from raftkv.versions import LATEST, V10
from tests.unit.scripting.arithmetic_programs import KINDS
from tests.unit.scripting.other_machine import programs
from tests.unit.scripting.script_replica import Replica

BODY = "s = s + t[1] % t[2] " * 5000


@pytest.mark.parametrize(
    "code",
    [
        f"for i = 1, 3 do {BODY} end",
        f"for _, v in ipairs(t) do if v == 2 then {BODY} else s = s + 1 end end",
        f"while true do if s > 1e4 then break end {BODY} if s > 2e4 then break end end",
        f"repeat if s == 0 then {BODY} elseif s < 1e4 then s = s * 2 else {BODY} end until s > 2e4",
    ],
    ids=["for", "ipairs", "while", "repeat"],
)
def test_a_jump_reaches_across_many_guards(code):
    script = f"local s, t = 0, {{1.5, 2}} {code} return s"
    expected = Replica(V10).eval(script)
    assert expected > 0
    assert Replica(LATEST).eval(script) == expected


def test_relays_change_no_result(monkeypatch):
    scripts = [script for kind in KINDS for script in programs(kind, 2)]
    plain, relayed = Replica(LATEST), Replica(LATEST)
    expected = [repr(plain.eval(script)) for script in scripts]
    monkeypatch.setattr(layout, "NO_JUMP", 0)
    monkeypatch.setattr(layout, "_SPACING", 5)
    assert [repr(relayed.eval(script)) for script in scripts] == expected


def test_a_stored_library_without_registers_for_guards_keeps_its_interpreter():
    replica = Replica(V10)
    wide = f"local function wide(t) math.max({'t, ' * 245}t + t) end"
    code = f"#!lua name=old\n{wide} redis.register_function('f', function() return redis.call('INCR', 'n') end)"
    assert replica.run("FUNCTION", "LOAD", code) == b"old"
    assert replica.run("RAFT.AS", ALL_RULES, "", "HOOK.ADD", "count", "key", "AFTER", "f") == "OK"
    replica.version = LATEST
    assert replica.run("FCALL", "f", 0) == 1
    replica.run("SET", "key", 1)
    assert replica.run("GET", "n") == b"2"
    library = replica.machine.keyspace.library
    assert get_function_index(library, LATEST).find(b"f").runtime is get_runtime(library, V10)


def test_a_script_may_use_the_word_unfolded():
    script = "local function f(a, b) do local s = '(unfolded)' end local m = b + 0 return a % m end return f(17, 5)"
    assert Replica(LATEST).eval(script) == 2
