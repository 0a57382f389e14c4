"""A watchdog can stop any Lua code, and changes nothing about a script that it lets run."""

from __future__ import annotations

import math
from random import Random
from unittest import mock

import pytest

from raftkv.access.scripts import as_unrestricted
from raftkv.errors import ApplyFailedError, LimitError, Position, ScriptInterruptedError, is_definite
from raftkv.machine.batch import TXN, Group, encode_group, header, plain
from raftkv.protocol.encoder import encode_command
from raftkv.scripting import engine
from raftkv.scripting.values import watched
from raftkv.versions import LATEST, V10
from tests.unit.scripting.script_replica import Replica

LOOP = "while true do end"
ENDLESS = [
    LOOP,
    f"while true do pcall(function() {LOOP} end) end",
    f"while true do xpcall(function() {LOOP} end, function() {LOOP} end) end",
    f"while true do coroutine.resume(coroutine.create(function() {LOOP} end)) end",
    f"table.sort({{2, 1}}, function() {LOOP} end)",
    "while true do cjson.decode(cjson.encode({1, 2, 3})) redis.pcall('GET', 'k') end",
    f"local t = {{}} for i = 1, 30 do t[i] = string.rep('x', 2^20 + i) end {LOOP}",
]


def set_lua_clock(monkeypatch, function):
    """``os.clock`` makes nearly every call of the step hook ask the host. ``coroutine.running`` makes only the first."""
    new_lua = engine.new_lua

    def with_clock():
        lua = new_lua()
        lua.execute(f"os.time = {function}")
        return lua

    monkeypatch.setattr(engine, "new_lua", with_clock)


@pytest.fixture
def replica(monkeypatch):
    set_lua_clock(monkeypatch, "os.clock")
    return Replica(LATEST)


def interrupting():
    def check(steps):
        if steps > 8_000_000:
            raise ScriptInterruptedError
        return False

    return check


@pytest.mark.parametrize("script", ENDLESS)
def test_a_logged_script_cannot_catch_its_interruption(replica, script):
    replica.machine.watchdog = interrupting
    with pytest.raises(ApplyFailedError) as caught:
        replica.apply([["SET", "k", 1], ["EVAL", script, 0]])
    assert caught.value.is_interruption
    assert caught.value.position == Position(0, 1)


def test_the_top_level_of_a_library_is_interrupted(replica):
    replica.machine.watchdog = interrupting
    with pytest.raises(ApplyFailedError) as caught:
        replica.run("FUNCTION", "LOAD", f"#!lua name=slow\n{LOOP}")
    assert caught.value.is_interruption


@pytest.mark.parametrize("script", ENDLESS)
def test_a_read_only_script_gets_an_error(replica, script):
    machine = replica.machine
    machine.local_watchdog = lambda: lambda steps: steps > 8_000_000
    stopped, after = machine.read(0, [[b"EVAL_RO", text.encode(), b"0"] for text in (script, "return 1")], 0, Random(0))
    assert isinstance(stopped, LimitError)
    assert "at the time limit" in stopped.message
    assert after == 1


def counting(calls, limit):
    """Return a watchdog whose time is the number of checks, which it appends to ``calls``."""

    def start():
        began = len(calls)

        def check(_steps):
            calls.append(None)
            return len(calls) - began > limit

        return check

    return start


def read_without_step_hook(monkeypatch, script, *arguments, limit):
    set_lua_clock(monkeypatch, "function() return 0 end")
    replica = Replica(LATEST)
    words = [b"%0100d" % number for number in range(10_000)]  # more than the extension converts by itself
    replica.run("RPUSH", "list", *words)
    replica.run("HSET", "hash", *words)
    replica.apply([["XADD", "stream", number, *range(50)] for number in range(1, 101)])
    replica.machine.local_watchdog = counting([], limit)
    calls = [[b"EVAL_RO", script.encode(), b"0", *arguments], [b"EVAL_RO", b"return 1", b"0"]]
    first, after = replica.machine.read(0, calls, 0, Random(0))
    assert after == 1
    return first


@pytest.mark.parametrize(
    "call", ["'LRANGE', 'list', 0, -1", "'HGETALL', 'hash'", "'XRANGE', 'stream', '-', '+'", "'HKEYS', 'hash'"]
)
@pytest.mark.parametrize("protocol", [2, 3])
def test_a_script_is_stopped_while_a_long_reply_enters_lua(monkeypatch, call, protocol):
    script = f"redis.setresp({protocol}) pcall(redis.pcall, {call}) return 1"
    assert read_without_step_hook(monkeypatch, script, limit=100) == 1
    assert "at the time limit" in read_without_step_hook(monkeypatch, script, limit=10).message


def test_a_script_is_stopped_while_its_arguments_enter_lua(monkeypatch):
    arguments = [b"%d" % number for number in range(5000)]
    assert read_without_step_hook(monkeypatch, "return #ARGV", *arguments, limit=100) == 5000
    assert "at the time limit" in read_without_step_hook(monkeypatch, "return #ARGV", *arguments, limit=10).message


def test_a_logged_script_is_interrupted_while_its_arguments_enter_lua(replica):
    replica.machine.watchdog = lambda: mock.Mock(side_effect=ScriptInterruptedError)
    with pytest.raises(ApplyFailedError) as caught:
        replica.eval("return 1", *range(1000))
    assert caught.value.is_interruption


@pytest.mark.parametrize("count", [255, 256, 257, 1000])
def test_watched_tables_have_the_layout_of_others(count):
    lua = engine.new_lua()
    describe = lua.eval("""function(t)
        local keys = {}
        for key in pairs(t) do keys[#keys + 1] = key end
        t[#t + 2], t[2] = 1, nil
        return #t, table.concat(keys, ' ')
    end""")
    items = [None if number % 7 == 6 else b"%d" % number for number in range(count)]
    for value in (items, {b"k%d" % number: item for number, item in enumerate(items)}):
        assert describe(watched(lua.table_from, lambda: None)(value)) == describe(lua.table_from(value))


@pytest.mark.parametrize(
    ("fill", "before", "is_watched"),
    [
        ("for i = 1, 2^15 do t[i] = i end", "", False),
        ("for i = 1, 2^15 + 1 do t[i] = i end", "", True),
        ("local s = ('x'):rep(3e4) for i = 1, 5e4 do t[i] = s end", "", True),
        ("local s = ('x'):rep(1e3) for i = 1, 3e3 do t[i] = s end", "", False),
        ("local s = ('x'):rep(1e3) .. '\\0' for i = 1, 3e3 do t[i] = s end", "", True),
        ("for i = 1, 1e4 do t[i] = i end", ", rawequal", True),
    ],
)
def test_a_sort_that_could_take_very_long_is_watched(replica, fill, before, is_watched):
    checks = []
    replica.machine.watchdog = counting(checks, math.inf)
    count = replica.eval(f"local t = {{}} {fill} table.sort(t{before}) return #t")
    instructions_per_item = 1000 * len(checks) / count
    assert (instructions_per_item > 40) == is_watched


def test_a_sort_of_huge_strings_is_stopped_between_two_comparisons(monkeypatch):
    script = "local s, t = ('x'):rep(1e6) .. '\\0', {} for i = 1, 50 do t[i] = s end table.sort(t) return 1"
    assert read_without_step_hook(monkeypatch, script, limit=1000) == 1
    assert "at the time limit" in read_without_step_hook(monkeypatch, script, limit=10).message


def test_the_keys_of_a_sorted_traversal_are_sorted_under_the_watchdog(monkeypatch):
    script = "local s, t = ('x'):rep(1e5), {[{}] = 1} for i = 1, 150 do t[i .. '\\0' .. s] = 1 end next(t) return 1"
    assert read_without_step_hook(monkeypatch, script, limit=10_000) == 1
    assert "at the time limit" in read_without_step_hook(monkeypatch, script, limit=100).message


WORK = "for i = 1, 2e4 do end"
"""Takes about twenty checks."""


def interrupting_after(limit):
    start = counting([], limit)

    def raising():
        is_overdue = start()

        def check(steps):
            if is_overdue(steps):
                raise ScriptInterruptedError
            return False

        return check

    return raising


def test_the_scripts_of_a_transaction_share_their_time_but_not_those_of_a_pipeline(replica):
    replica.machine.watchdog = interrupting_after(100)
    assert replica.apply([["EVAL", WORK, 0]] * 30) == [None] * 30

    def transaction(count):
        group = Group(TXN, 0, count, encode_command([b"EVAL", WORK.encode(), b"0"]) * count)
        return replica.machine.apply(replica.machine.index + 1, header(1, LATEST) + encode_group(group) * 5)

    assert transaction(2) == [[None] * 2] * 5
    with pytest.raises(ApplyFailedError) as caught:
        transaction(30)
    assert caught.value.is_interruption


@pytest.mark.parametrize(("phase", "result"), [("BEFORE", "nil"), ("CHECK", "true"), ("AFTER", "nil")])
@pytest.mark.parametrize(
    "command", [("MSET", *range(60)), ("EVAL", "for i = 1, 30 do redis.call('SET', i, 1) end", 0)], ids=["MSET", "EVAL"]
)
def test_the_hooks_of_a_command_share_their_time(replica, phase, result, command):
    replica.run(
        "FUNCTION", "LOAD", f"#!lua name=lib\nredis.register_function('f', function() {WORK} return {result} end)"
    )
    replica.run(*as_unrestricted([b"HOOK.ADD", b"slow", b"*", phase.encode(), b"f"]))
    replica.machine.watchdog = interrupting_after(100)
    assert replica.apply([["SET", number, 1] for number in range(30)]) == ["OK"] * 30
    with pytest.raises(ApplyFailedError) as caught:
        replica.run(*command)
    assert caught.value.is_interruption


def test_an_entry_of_version_10_is_not_watched(replica):
    replica.version, replica.machine.watchdog = V10, mock.Mock()
    assert replica.eval("for i = 1, 1e5 do end return 1", *range(1000)) == 1
    replica.machine.watchdog.assert_not_called()


@pytest.mark.parametrize(
    "body",
    ["", "t[#t + 1] = string.rep('x', 2000 + n)", "deep(n % 300)", "if n == 9 then loadstring((' '):rep(2e4)) end"],
)
def test_asking_the_host_does_not_move_the_step_limit(monkeypatch, body):
    monkeypatch.setattr(engine, "LIMITS", engine.Limits(steps=3_000_000, shared_kib=256))
    script = f"""
        local t, n = {{}}, 0
        local function deep(depth) return depth > 0 and 1 + deep(depth - 1) or 0 end
        while true do n = n + 1 {body} if n % 7 == 0 then redis.log(redis.LOG_DEBUG, n) end end
    """
    found = []
    for clock in ("os.clock", "coroutine.running"):
        with monkeypatch.context() as patch, mock.patch("raftkv.commands.scripts.runtime._log") as log:
            set_lua_clock(patch, clock)
            replica, check = Replica(LATEST), mock.Mock(return_value=False)
            replica.machine.watchdog = mock.Mock(return_value=check)
            assert isinstance(replica.eval(script), LimitError)
            found.append((log.log.call_count, check.call_count > 10))
    assert found == [(found[0][0], True), (found[0][0], False)]


@pytest.mark.parametrize(
    ("version", "text"), [(V10, "internal error: the command"), (LATEST, "the script was aborted")]
)
def test_the_error_of_an_aborted_script(version, text):
    argv = [b"EVAL", b"return 1", b"0"]
    entry = header(1, version) + b"".join(plain(0, 1, [encode_command(argv)]))
    ((error,),) = Replica(version).machine.apply(1, entry, [Position(0, 0)])
    assert error.message.startswith(text)
    assert is_definite(error, argv) == (version == LATEST)


@pytest.mark.parametrize(
    ("has_hook", "argv", "text"),
    [
        (True, [b"SET", b"k", b"1"], "the command or one of its hooks was aborted by SCRIPT KILL"),
        (False, [b"FUNCTION", b"LOAD", b"code"], "the script was aborted"),
        (False, [b"EVAL", b"return 1", b"0"], "the script was aborted"),
        (False, [b"SET", b"k", b"1"], "internal error"),
    ],
)
def test_an_abort_is_an_internal_error_only_without_lua_code(replica, has_hook, argv, text):
    if has_hook:
        replica.run("FUNCTION", "LOAD", "#!lua name=lib\nredis.register_function('f', function() end)")
        replica.run(*as_unrestricted([b"HOOK.ADD", b"h", b"k*", b"AFTER", b"f"]))
    machine = replica.machine
    entry = header(machine.stamp_ms + 1, LATEST) + b"".join(plain(0, 2, [encode_command(argv)] * 2))
    ((aborted, repeated),) = machine.apply(machine.index + 1, entry, [Position(0, 0)])
    assert aborted.message.startswith(text)
    assert "RAFT.QUARANTINE" in repeated.message
    assert repeated.message.startswith("internal error") == (text == "internal error")
    assert is_definite(repeated, argv)


HUGE = 2**21
"""Four times the length from which a string is huge, if a script may use 8 MiB."""
GET_HUGE = "local s = redis.call('GET', 'huge')"


def checks_during(replica, script, *arguments):
    """Return the checks between the two log lines of a script."""
    checks, marks = [], []
    replica.machine.watchdog = counting(checks, math.inf)
    with mock.patch("raftkv.commands.scripts.runtime._log") as log:
        log.log.side_effect = lambda *_, **__: marks.append(len(checks))
        assert replica.eval(script.replace("WORK", f"redis.log(0, '') {WORK} redis.log(0, '')"), *arguments) is None
    return marks[1] - marks[0]


@pytest.mark.parametrize(
    ("script", "source"),
    [
        (f"local s = ('1'):rep({HUGE}) WORK", "script"),
        ("local s = ('1'):rep(2^15) for i = 1, 6 do s = s .. s end WORK", "script"),
        ("WORK", "argument"),
        (f"{GET_HUGE} WORK", "key"),
        (f"coroutine.wrap(function() {GET_HUGE} end)() WORK", "key"),
        (f"local f = coroutine.wrap(function() coroutine.yield() WORK end) f() {GET_HUGE} f()", "key"),
        (f"{GET_HUGE} coroutine.wrap(function() WORK end)()", "key"),
    ],
)
def test_a_script_with_a_huge_string_is_checked_more_often(monkeypatch, replica, script, source):
    monkeypatch.setattr(engine, "LIMITS", engine.Limits(private_kib=8 * 1024))
    huge = "1" * HUGE
    usual = checks_during(replica, "WORK")
    if source == "key":
        replica.run("SET", "huge", huge)
    arguments = [huge] if source == "argument" else []
    assert checks_during(replica, script, *arguments) > 3 * usual
    assert checks_during(replica, "WORK") == usual
