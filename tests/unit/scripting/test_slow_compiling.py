"""Compiling obeys the watchdog, and source code has a size limit."""

from __future__ import annotations

import math
from random import Random
from unittest import mock

import pytest

from raftkv.commands.scripts.runtime import digest_of
from raftkv.errors import ApplyFailedError, CommandError, LimitError
from raftkv.scripting import engine
from raftkv.versions import LATEST, V10
from tests.unit.scripting.script_replica import Replica
from tests.unit.scripting.test_watchdog import counting, interrupting_after, set_lua_clock

BRANCHES = "local a if a then " + "elseif a then " * 3000 + " " * 200_000
"""Lua's compiler takes quadratic time for these. It finds that ``end`` is missing only after the last of them."""
SLOW = {
    "parsing": BRANCHES,
    "analysis": "local a = 1 if not a then " + "a=a+a " * 2500 + "end",
    "guards": "local t, k if t then " + "t[k]=k " * 2300 + "end",
    "functions": "local f " + "f=function()return f<f end " * 500,
    "loading": "local t, k if t then " + "t[k]=k " * 1200 + "end",
}
"""Code that needs more than five checks, by the phase that has most of them."""


@pytest.fixture
def replica(monkeypatch):
    set_lua_clock(monkeypatch, "function() return 0 end")  # the step hook never asks the host
    return Replica(LATEST)


def assert_interrupted(replica, *command):
    replica.machine.watchdog = interrupting_after(5)
    with pytest.raises(ApplyFailedError) as caught:
        replica.run(*command)
    assert caught.value.is_interruption


@pytest.mark.parametrize("code", SLOW.values(), ids=SLOW)
def test_compiling_is_interrupted(replica, code):
    assert_interrupted(replica, "SCRIPT", "LOAD", code)


@pytest.mark.parametrize("code", SLOW.values(), ids=SLOW)
def test_a_script_cannot_catch_the_interruption_of_loadstring(replica, code):
    assert_interrupted(replica, "EVAL", "pcall(loadstring, ARGV[1]) redis.call('SET', 'k', 1)", 0, code)
    assert replica.machine.keyspace[0].size == 0


@pytest.mark.parametrize(
    "command", [("EVAL", BRANCHES, 0), ("FUNCTION", "LOAD", f"#!lua name=a\n{BRANCHES}")], ids=["EVAL", "FUNCTION"]
)
def test_other_commands_are_interrupted(replica, command):
    assert_interrupted(replica, *command)


def test_a_stored_script_is_interrupted_when_it_is_compiled_again(replica):
    digest = replica.run("SCRIPT", "LOAD", BRANCHES + "end")
    replica.machine.keyspace.library.runtimes.clear()
    assert_interrupted(replica, "EVALSHA", digest, 0)


@pytest.mark.parametrize("code", SLOW.values(), ids=SLOW)
def test_a_read_only_script_gets_an_error_that_is_not_cached(replica, code):
    def read(limit):
        replica.machine.local_watchdog = counting([], limit)
        return replica.machine.read(0, [[b"EVAL_RO", code.encode(), b"0"]], 0, Random(0))[0]

    stopped = read(5)
    assert isinstance(stopped, LimitError)
    assert "at the time limit, and has written nothing" in stopped.message
    assert repr(read(math.inf)) == repr(Replica(V10).eval(code))


def test_compiling_reports_steps_so_that_ordinary_code_does_not_count_as_slow(replica):
    check = mock.Mock(return_value=False)
    replica.machine.watchdog = lambda: check
    replica.run("SCRIPT", "LOAD", SLOW["guards"])
    assert {call.args[0] for call in check.call_args_list} == {100 * len(SLOW["guards"])}


@pytest.mark.parametrize("end", ["return #s + 7 % 4", "return s.x.y", "return return", "return 'open"])
def test_tokens_may_span_the_pieces_of_long_code(end):
    new, old = Replica(LATEST), Replica(V10)
    for padding in range(2**14 - 40, 2**14, 3):
        code = f"--{'-' * padding}\r\nlocal s = [==[a\r\nb]==] {end}"
        for script in (code, "local f, message = loadstring(ARGV[1], 'name') return message or f()"):
            assert repr(new.eval(script, code)) == repr(old.eval(script, code))


def test_an_error_between_two_pieces_leaves_the_step_hook_on(monkeypatch):
    """At the deepest nesting that Lua's compiler accepts, no room is left to call for the next piece."""
    monkeypatch.setattr(engine, "LIMITS", engine.Limits(steps=100_000_000))
    script = """for depth = 185, 200 do loadstring(('do '):rep(depth) .. (' '):rep(2e4) .. ('end '):rep(depth)) end
        for i = 1, 8e7 do end"""
    assert "stopped after" in Replica(LATEST).eval(script).message


def test_code_beyond_the_size_limit_is_refused(monkeypatch):
    monkeypatch.setattr(engine, "CODE_BYTES_MAX", 2**20)
    code = "return 1".ljust(2**20)
    library = f"#!lua name=a\nredis.register_function('f', function() return 1 end) --{code}"
    replica = Replica(LATEST)
    assert replica.eval(code) == 1
    for command in (("EVAL", code + " ", 0), ("SCRIPT", "LOAD", code + " "), ("FUNCTION", "LOAD", library)):
        refusal = replica.run(*command)
        assert isinstance(refusal, LimitError)
        assert "exceeds 1 MiB. Pass data as arguments" in refusal.message
    assert isinstance(replica.run("EVALSHA", digest_of(f"{code} ".encode()), 0), CommandError)

    replica = Replica(V10)
    assert replica.eval(code + " ") == 1
    assert replica.run("FUNCTION", "LOAD", library) == b"a"
    replica.version = LATEST
    assert replica.run("FCALL", "f", 0) == 1
