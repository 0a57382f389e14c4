"""Entries below cluster version 4 run scripts exactly as release 412f4ba did, and their scripts still work after the
upgrade.
"""

from __future__ import annotations

import json
from hashlib import sha256
from pathlib import Path

import pytest

from raftkv.errors import CommandError
from raftkv.legacy.version3.interpreter import engine
from raftkv.machine.machine import StateMachine
from raftkv.versions import V3, V4
from tests.unit.scripting.record_scripts_v3 import RECORDING, replay
from tests.unit.scripting.script_replica import Replica

CASES = json.loads(RECORDING.read_text())


def test_the_lua_library_is_the_released_one() -> None:
    files = sorted(Path(engine.__file__).with_name("lua").glob("*.lua"))
    assert sha256(b"".join(path.read_bytes() for path in files)).hexdigest() == (
        "675a5a865cf2cbd44298cbc04e106a2d417d13ae07a92512e8b72924c6735da6"
    )


@pytest.mark.parametrize("name", CASES)
def test_entries_replay_to_the_recorded_replies_and_state(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    case = CASES[name]
    monkeypatch.setattr(engine, "LIMITS", engine.Limits(**case.get("limits", {})))
    machine = StateMachine()
    assert replay(case, machine) == (case["replies"], case["digest"])
    assert not any(
        part.packed() for part in machine.components.values()
    )  # the old release could not read such a snapshot


def test_the_check_of_unpack_does_not_change_how_the_heap_grows(monkeypatch: pytest.MonkeyPatch) -> None:
    def growth() -> bytes:
        return engine._State(print, print, private=True).lua.execute("""
            local base, sizes = collectgarbage("count"), {}
            local function descend(depth)
              sizes[#sizes + 1] = collectgarbage("count") - base .. " "
              if depth > 0 then descend(depth - 1) end
            end
            for _ = 1, 3 do descend(3000) collectgarbage() collectgarbage("stop") end
            return table.concat(sizes)""")

    checked = growth()
    monkeypatch.setattr(engine, "replace_unpack", lambda *_: None)
    assert checked.split() == growth().split()


def library(name: str, *functions: str) -> str:
    lines = [
        f"redis.register_function('{function}', function() return '{name}.{function}' end)" for function in functions
    ]
    return "\n".join([f"#!lua name={name}", *lines])


def test_a_script_loaded_before_the_upgrade_runs_with_the_new_library() -> None:
    replica = Replica(V3)
    digest = replica.run("SCRIPT", "LOAD", "return server.call('INCR', 'n')")
    assert "nonexistent global variable 'server'" in str(replica.run("EVALSHA", digest, 0))
    replica.version = V4
    assert replica.run("EVALSHA", digest, 0) == 1


@pytest.mark.parametrize("restored", [False, True])
def test_names_that_differ_only_in_case_survive_the_upgrade(*, restored: bool) -> None:
    replica = Replica(V3)
    replica.run("FUNCTION", "LOAD", library("a", "get"))
    replica.run("FUNCTION", "LOAD", library("b", "GET"))
    if restored:
        replica.machine.load(list(replica.machine.dump()))
    replica.version = V4
    assert [replica.run("FCALL", name, 0) for name in ("get", "GET", "Get")] == [b"a.get", b"b.GET", b"a.get"]
    assert replica.run("FUNCTION", "LOAD", library("c", "other")) == b"c"
    assert str(replica.run("FUNCTION", "LOAD", library("d", "OTHER"))) == "ERR Function OTHER already exists"
    replica.run("FUNCTION", "DELETE", "a")
    assert replica.run("FCALL", "get", 0) == b"b.GET"


def test_a_library_that_only_the_old_interpreter_loads_keeps_working() -> None:
    code = library("old", "f") + "\ncollectgarbage('nothing')"
    assert isinstance(Replica(V4).run("FUNCTION", "LOAD", code), CommandError)
    replica = Replica(V3)
    assert replica.run("FUNCTION", "LOAD", code) == b"old"
    replica.version = V4
    assert replica.run("FUNCTION", "LOAD", library("new", "g")) == b"new"
    assert [replica.run("FCALL", name, 0) for name in "FG"] == [b"old.f", b"new.g"]
