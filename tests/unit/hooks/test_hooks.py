"""What hooks do in each phase, and how they meet the other features."""

from __future__ import annotations

import pytest

from raftkv.errors import CommandError
from raftkv.fast import FORM
from raftkv.hooks import limits
from raftkv.hooks.failures import FAILURES_MAX
from raftkv.machine import blocked_clients
from raftkv.machine.batch import TXN
from raftkv.machine.changes import ChangeCollector, Interest, InterestIndex
from raftkv.machine.events import KeyspaceNotifier
from raftkv.machine.memory import ceiling_group, full_group, settings_group
from raftkv.scripting import engine
from raftkv.versions import V2, V8, V10
from raftkv.work import COMMAND_HOOKS
from tests.unit.commands.json_nodes import to_argv
from tests.unit.history.command_node import error_of
from tests.unit.hooks.hook_node import CALL, ROUTES, Node


def block(node, command, client=1):
    node.apply_group(blocked_clients.block_group(b"n1/a", client, 1, 0, 0, to_argv(command)))
    return node.machine.blocked.by_origin[b"n1/a"][client]


def disconnect_before_reply(node, **entry):
    node.apply_group(blocked_clients.leave_group(b"n1/a", 1, 0), **entry)


# ------------------------------------------------------------------ all phases
@pytest.mark.parametrize("route", ROUTES)
def test_each_route_runs_all_three_phases(route):
    node = Node("HOOK.ADD a k:* BEFORE upper", "HOOK.ADD b k:* CHECK short", "HOOK.ADD c k:* AFTER log", "SET x 1")
    for command in ("SET k:1 ab", "APPEND k:1 cd", "MSET other long k:2 e k:3 f", "MSET x 2 k:1 long"):
        node.send(route, command)
    assert node.read("MGET k:1 k:2 k:3 other x") == [b"AB", b"E", b"F", b"long", b"1"]
    assert node.log() == ["k:1: SET k:1 AB", "k:2: MSET k:2 E", "k:3: MSET k:3 F"]


def test_a_hook_applies_from_the_next_command_to_its_removal():
    node = Node()
    commands = ["SET k long", "HOOK.ADD a k CHECK short", "SET k long", "HOOK.DEL a", "SET k longer"]
    assert "refused key 'k'" in error_of(node.apply(*commands, kind=TXN))
    assert (node.read("EXISTS k"), node.read("HOOK.LIST")) == (0, [])
    for options in ({}, {"kind": TXN, "version": V10}):
        codes = [getattr(reply, "code", reply) for reply in node.apply(*commands, **options)]
        assert codes == ["OK", "OK", "REJECTED", 1, "OK"]
    assert node.machine.keyspace.write_gate is node.machine.keyspace.databases[0].key_filter is None


@pytest.mark.skipif(FORM != "c", reason="only the C extension runs commands itself")
def test_other_keys_and_databases_keep_the_fast_path(monkeypatch):
    node = Node("HOOK.ADD a k:* CHECK refuse", "SET x 1", ["SCRIPT", "LOAD", CALL])
    monkeypatch.setattr(node.machine.keyspace.write_gate, "run", None)
    for route in ("fast path", "transaction", "session"):
        node.send(route, "INCR x")
        node.send(route, "INCR k:1", database=1)
    monkeypatch.undo()
    assert (node.read("GET x"), node.read("GET k:1", database=1)) == (b"4", b"3")


def test_hooks_run_in_the_order_of_their_names_and_only_on_their_commands():
    add = "args[3] = args[3] .. '%s' return args"
    node = Node(
        "HOOK.ADD 2 k BEFORE b ON set",
        "HOOK.ADD 1 k BEFORE a",
        "HOOK.ADD 3 k AFTER log ON DEL",
        a=add % "a",
        b=add % "b",
    )
    assert node.apply("SET k 0", "APPEND k 1", "GET k") == ["OK", 5, b"0ab1a"]
    node.apply("HOOK.DEL 1", "DELETE k other")
    assert node.log() == ["k: DELETE k"]


@pytest.mark.parametrize("phase", ["BEFORE", "CHECK"])
def test_a_runaway_function_refuses_the_write(phase):
    node = Node("SET k old", f"HOOK.ADD h k {phase} spin")
    stopped = "REJECTED hook 'h' refused key 'k': the function was stopped after 1000000 steps, the most for a hook"
    assert [*map(str, node.apply("SET k new", "GET k"))] == [stopped, "b'old'"]


@pytest.mark.parametrize("phase", ["BEFORE", "CHECK"])
def test_only_after_hooks_can_write(phase):
    node = Node(f"HOOK.ADD h k {phase} write", write="redis.call('SET', keys[1], 'x') return true")
    assert "Write commands are not allowed" in error_of(node.write("SET k v"))
    assert node.read("DBSIZE") == 0


# ------------------------------------------------------------------ BEFORE
def test_before_can_read_other_keys_add_options_and_forbid_deletion():
    node = Node(
        "SET ttl 50",
        "HOOK.ADD a k BEFORE ttl ON SET",
        "HOOK.ADD b k BEFORE keep ON DEL RENAME",
        ttl="return {'set', keys[1], args[3], 'EX', tonumber(redis.call('GET', 'ttl'))}",
        keep="return redis.error_reply('it is permanent')",
    )
    assert node.apply("SET k v", "TTL k", "COPY k copy") == ["OK", 50, 1]
    for command in ("DEL ttl k", "RENAME k other"):
        assert error_of(node.write(command)) == "REJECTED hook 'b' refused key 'k': it is permanent"
    assert node.read("EXISTS ttl k") == 2


@pytest.mark.parametrize(
    ("command", "body", "reason"),
    [
        ("SET k v", "return {'APPEND', 'k', 'v'}", "cannot change the name or the keys"),
        ("SET k v", "return {'SET', 'other', 'v'}", "cannot change the name or the keys"),
        ("XGROUP CREATE k g 0", "return {'XGROUP', 'DESTROY', 'k', 'g'}", "cannot change the name or the keys"),
        ("SET k v", "return {'SET', 'k'}", "wrong number of arguments"),
        ("SET k v", "return {'SET', 'k', {}}", "must return nil, an error, or the command"),
        ("SET k v", "return true", "must return nil, an error, or the command"),
        ("MSET k v x y", "return {'MSET', 'k'}", "wrong number of arguments"),
        ("BLMOVE k x LEFT LEFT 0", "args[4] = 'RIGHT' return args", "cannot change a blocking command"),
    ],
)
def test_before_cannot_turn_a_command_into_another(command, body, reason):
    node = Node("HOOK.ADD h k BEFORE f", f=body)
    assert reason in error_of(node.write(command))
    assert node.read("DBSIZE") == 0


# ------------------------------------------------------------------ CHECK
@pytest.mark.parametrize(
    ("body", "reason"),
    [
        ("return", "the function did not return true"),
        ("return 0", "the function did not return true"),
        ("return 'not a ' .. args[1]", "not a string"),
        ("return redis.error_reply('RANGE too high')", "RANGE too high"),
        ("error('broken')", "user_function:"),
        ("return redis.call('GET', 'other')", "can read only the key that it checks"),
        ("return redis.call('KEYS', '*')", "can read only the key that it checks"),
        ("return redis.call('SORT_RO', keys[1], 'GET', '*')", "can read only the key that it checks"),
    ],
)
def test_check_refuses_unless_it_returns_true(body, reason):
    assert reason in error_of(Node("HOOK.ADD h * CHECK f", f=body).write("SET '' v"))


def test_a_value_that_is_too_large_or_invalid_can_still_be_repaired():
    many = ["RPUSH", "list", *range(limits.ELEMENTS_MAX + 5)]
    node = Node(many, "SET text long", "HOOK.ADD a list CHECK accept", "HOOK.ADD b text CHECK short")
    assert error_of(node.write("LPOP list")).endswith("a checked key can hold at most 10000 elements")
    assert error_of(node.write("SETRANGE text 2000000 x")).endswith("a checked key can hold at most 1048576 bytes")
    assert node.apply("LTRIM list 0 1", "SET text ok", "DEL list") == ["OK", "OK", 1]


def test_checks_apply_whatever_the_order_of_their_prefixes():
    patterns = ["z*", "mm*", "m*", "a*"]
    node = Node(*(f"HOOK.ADD {number} {pattern} CHECK refuse" for number, pattern in enumerate(patterns)))
    assert {reply.code for reply in node.apply("SET a v", "SET mm v", "SET mz v", "SET z v")} == {"REJECTED"}


def test_field_expiry_cannot_change_a_checked_hash():
    node = Node("HOOK.ADD h k CHECK accept", "HSET k a 1")
    assert "cannot have a TTL" in error_of(node.write("HEXPIRE k 5 FIELDS 1 a"))


def test_a_check_that_draws_random_numbers_does_not_change_what_the_command_draws():
    seen = "math.random() return redis.call('SISMEMBER', keys[1], 'kept') == 1"
    node = Node("HOOK.ADD h s CHECK f", f=seen)
    refused = 0
    for _ in range(20):
        refused += isinstance(node.apply("SADD t a b", "SPOP t", "SADD s kept a", "SPOP s")[-1], CommandError)
        assert node.read("SISMEMBER s kept")
    assert 0 < refused < 20


def test_a_blocked_move_is_checked_when_it_is_served():
    node = Node("HOOK.ADD h done CHECK few", "HOOK.ADD l * AFTER log ON BLMOVE")
    first, second = (block(node, "BLMOVE jobs done LEFT LEFT 0", client) for client in (1, 2))
    node.write("RPUSH jobs a b")
    assert (first.reply[0], second.reply[0][:9]) == (b"$1\r\na\r\n", b"-REJECTED")
    assert [node.read(f"LRANGE {key} 0 -1") for key in ("jobs", "done")] == [[b"b"], [b"a"]]
    assert sorted(node.log()) == [f"{key}: BLMOVE jobs done LEFT LEFT 0" for key in ("done", "jobs")]


def test_an_undelivered_element_is_put_back_without_being_transformed_again():
    twice = "args[3] = args[3] .. args[3] return args"
    node = Node("HOOK.ADD a q BEFORE f ON LPUSH", "HOOK.ADD b q CHECK few", "LPUSH q a", f=twice)
    block(node, "BLPOP q 0")
    disconnect_before_reply(node, version=V2)
    assert node.read("LRANGE q 0 -1") == [b"aa"]


@pytest.mark.parametrize("command", ["BLPOP q 0", "BLMOVE q taken LEFT LEFT 0"])
def test_a_check_reports_an_undelivered_element_but_cannot_lose_it(command):
    node = Node("HOOK.ADD h q CHECK few", "LPUSH q a")
    block(node, command)
    node.write("LPUSH q b")
    disconnect_before_reply(node)
    assert [node.read(f"LRANGE {key} 0 -1") for key in ("q", "taken")] == [[b"a", b"b"], []]
    assert node.read("HOOK.ERRORS")[0][b"command"] == [b"LPUSH", b"q", b"a"]
    assert "was put back although hook 'h' refused key 'q'" in node.errors()[0]


def test_a_refused_merge_changes_nothing_and_can_be_repeated():
    node = Node("HOOK.ADD a k:* CHECK short", "HOOK.ADD b k:* AFTER log", "BRANCH.CREATE fix DB 3")
    assert node.write("MSET k:1 ok k:2 long", database=3) == "OK"
    assert error_of(node.write("BRANCH.MERGE fix")).startswith("REJECTED hook 'a' refused key 'k:2'")
    assert node.read("DBSIZE") == 0
    node.write("SET k:2 ok", database=3)
    assert node.write("BRANCH.MERGE fix", database=3)[b"added"] == 2
    assert sorted(node.log()) == ["k:1: BRANCH.MERGE fix", "k:2: BRANCH.MERGE fix"]


def test_whole_databases_cannot_replace_one_with_hooks():
    node = Node("SET k long")
    node.write("HOOK.ADD h k CHECK short", database=15)
    assert error_of(node.write("SWAPDB 0 15")).startswith("ERR database 15 cannot be swapped: it has the hook 'h'")
    assert "it has the hook 'h'" in error_of(node.write("BRANCH.CREATE b DB 15"))
    assert node.apply("BRANCH.CREATE b", "FLUSHALL") == [14, "OK"]
    assert error_of(node.write("SET k long", database=15)).startswith("REJECTED")


# ------------------------------------------------------------------ AFTER
def test_each_stream_entry_is_processed_once_with_its_id_and_fields():
    node = Node("XGROUP CREATE s g $ MKSTREAM", "HOOK.ADD h s AFTER log ON XADD")
    script = "for n = 1, 2 do redis.call('xadd', 's', '*', 'n', n) end return redis.call('LLEN', 'log')"
    assert node.apply("XADD s MAXLEN 0 * a 1 b 2", ["EVAL", script, 0])[1] == 3
    node.restart()
    node.apply("XADD s 1-1 too old", "XREADGROUP GROUP g c STREAMS s >", "XTRIM s MAXLEN 0")
    assert node.log() == ["s: XADD s 1040-0 a 1 b 2", "s: XADD s 1040-1 n 1", "s: XADD s 1040-2 n 2"]


def test_the_next_stage_processes_every_entry_of_a_split_batch():
    split = "for n = 1, 500 do redis.call('XADD', 'items', '*', 'n', n) end"
    node = Node("HOOK.ADD a batches AFTER split ON XADD", "HOOK.ADD b items AFTER log ON XADD", split=split)
    node.write("XADD batches * size 500")
    assert (node.read("XLEN items"), len(node.log()), node.errors()) == (500, 500, [])


def test_a_script_that_restarts_for_its_memory_does_not_repeat_hooks(monkeypatch):
    monkeypatch.setattr(engine, "LIMITS", engine.Limits(shared_kib=2048))
    grow = "redis.call('%s', '%s') local text = string.rep('x', 1500000)"
    node = Node("HOOK.ADD h k AFTER f", f=grow % ("INCR", "runs"))
    node.write(["EVAL", grow % ("INCR", "k"), 0])
    assert (node.read("MGET k runs"), node.errors()) == ([b"1", b"1"], [])


def test_after_runs_only_for_keys_that_a_command_changed():
    node = Node("HOOK.ADD h k* AFTER log", "SET k1 v PX 50", "SET k2 v")
    node.apply("SET k2 w NX", "DEL k3", "INCR k2", "COPY k2 other", "RENAME other k4")
    node.apply("GET k1", after_ms=100)
    assert node.log() == ["k1: SET k1 v PX 50", "k2: SET k2 v", "k4: RENAME other k4"]
    node.write("FLUSHDB")
    assert node.read("DBSIZE") == 0


def test_after_does_not_run_for_deleting_a_key_that_has_expired():
    node = Node()
    backlog = [f"SET other{n} v PX 50" for n in range(2000)]
    node.apply(*backlog, "SET k1 v PX 60", "SET k2 v PX 60", "SET k3 v PX 60", "HOOK.ADD h k* AFTER log")
    assert node.apply("DEL k1", "SUNIONSTORE k2 none", "SET k3 w", after_ms=100) == [0, 0, "OK"]
    assert node.log() == ["k3: SET k3 w"]


def test_after_runs_for_the_destination_of_a_compaction_rule():
    rule = "TS.CREATERULE raw sum AGGREGATION sum 10"
    node = Node("TS.CREATE raw", "TS.CREATE sum", rule, "HOOK.ADD h sum AFTER log", "TS.ADD raw 1 1", "TS.ADD raw 11 1")
    assert node.log() == ["sum: TS.ADD raw 11 1"]


def test_the_writes_of_after_pass_through_hooks():
    node = Node(
        "HOOK.ADD copy in AFTER f",
        "HOOK.ADD a out BEFORE upper",
        "HOOK.ADD b out CHECK short",
        "HOOK.ADD c out AFTER log",
        f="redis.call('INCR', 'runs') redis.call('SET', 'out', args[3])",
    )
    assert node.write("SET in ok") == "OK"
    refusal = "REJECTED hook 'copy' could not finish for key 'in', so nothing was written: hook 'b' refused key 'out'"
    assert error_of(node.write("SET in long")).startswith(refusal)
    assert (node.read("MGET in out runs"), node.errors()) == ([b"ok", b"OK", b"1"], [])
    assert node.apply("SET in long", "MGET in out runs", version=V10) == ["OK", [b"long", b"OK", b"2"]]
    assert node.log() == ["out: SET out OK"]
    (error,) = node.read("HOOK.ERRORS")
    assert error.pop(b"error").startswith(b"REJECTED hook 'b' refused key 'out'")
    command = [b"SET", b"in", b"long"]
    assert error == {b"index": node.index, b"time": node.now_ms, b"hook": b"copy", b"key": b"in", b"command": command}


def test_an_error_of_the_hook_itself_is_logged_and_keeps_all_writes():
    node = Node("HOOK.ADD h k AFTER f", f="redis.call('INCR', 'runs') redis.call('LPUSH', 'k', 1)")
    assert node.apply("SET k v", "MGET k runs") == ["OK", [b"v", b"1"]]
    assert [error.split()[0] for error in node.errors()] == ["WRONGTYPE"]


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize(
    "body",
    [
        "redis.call('INCR', 'k')",
        "for n = 1, 50 do redis.call('INCR', 'k') end",
        "redis.call('INCR', 'runs') while true do end",
        "redis.pcall('INCR', 'runs') redis.pcall('KEYS', string.rep('*', 1000000))",
    ],
    ids=["depth", "loop", "steps", "caught limit"],
)
def test_a_limit_of_an_after_hook_refuses_the_write(route, body):
    node = Node("HOOK.ADD a k AFTER log", "HOOK.ADD b k AFTER f", f=body)
    node.send(route, "SET k 0")
    assert (node.read("DBSIZE"), node.errors()) == (0, [])
    assert node.write("SET other 0") == "OK"
    assert node.read("KEYS *") == [b"other"]


def test_in_version_10_a_hook_that_sets_itself_off_stops_at_the_depth_limit():
    node = Node("HOOK.ADD h k AFTER f", f="redis.call('INCR', 'k')")
    assert node.apply("INCR k", "GET k", version=V10) == [1, b"%d" % (1 + limits.DEPTH_MAX)]
    assert ["8 hooks in a row" in error for error in node.errors()] == [True]


def test_in_version_10_a_chain_that_fans_out_stops_at_its_budget_and_the_log_is_capped():
    node = Node(
        "HOOK.ADD a k AFTER f", "HOOK.ADD b k AFTER log ON SET", f="for n = 1, 50 do redis.call('INCR', 'k') end"
    )
    node.write("SET k 0", version=V10)
    assert int(node.read("GET k")) < 2000
    assert node.log() == ["k: SET k 0"]  # the other hook has a budget of its own
    assert len(node.errors()) == FAILURES_MAX < node.read("HOOK.LIST")[0][b"failures"]
    assert "used up their 1000000 steps" in node.errors()[0]


def test_in_version_10_a_loop_through_two_hooks_ends_its_whole_chain():
    flood = "while true do redis.call('INCR', keys[1] == 'a' and 'b' or 'a') end"
    node = Node("HOOK.ADD a a AFTER f", "HOOK.ADD b b AFTER f", f=flood)
    node.write("SET a 0", version=V10)
    assert 0 < int(node.read("GET a")) <= int(node.read("GET b")) + 1
    assert "in a loop" in node.errors()[0]


def test_the_hooks_of_one_command_share_a_budget(monkeypatch):
    monkeypatch.setattr(COMMAND_HOOKS, "units", 50_000)
    node = Node("HOOK.ADD a a* CHECK accept", "HOOK.ADD b b* AFTER log")
    checked, logged = (["MSET", *(word for n in range(100) for word in (f"{key}{n}", n))] for key in "ab")
    assert error_of(node.write(checked)).startswith("REJECTED the hooks of this command need more than 50000 steps")
    assert "need more than 50000 steps" in error_of(node.write(logged))
    assert node.apply("DBSIZE", logged, "SET a v", version=V10) == [0, "OK", "OK"]
    assert 0 < len(node.log()) == 100 - len(node.errors()) < 100


def test_a_script_pays_for_the_hooks_of_its_commands(monkeypatch):
    monkeypatch.setattr(engine, "LIMITS", engine.Limits(steps=3_500_000))
    script = ["EVAL", "for n = 1, ARGV[1] do redis.call('INCR', 'k') end", 0]
    node = Node("HOOK.ADD h k AFTER f", f="for n = 1, 900000 do end")
    assert "stopped after 3500000 steps, and has written nothing" in error_of(node.write([*script, 5]))
    assert node.apply("GET k", [*script, 3], "GET k") == [None, None, b"3"]
    node = Node("HOOK.ADD h k AFTER spin")
    assert "stopped after 3500000 steps; what it wrote" in error_of(node.write([*script, 99], version=V10))
    assert node.read("GET k") == b"4"


def test_observers_and_blocked_clients_see_the_writes_of_hooks_as_their_own_commands():
    node = Node("HOOK.ADD a k BEFORE ttl", "HOOK.ADD b k AFTER log", ttl="return {'SET', 'k', args[3], 'EX', 9}")
    waiting, events, interests = block(node, "BLPOP log 0"), [], InterestIndex()
    interests.add(None, [Interest(0, b"", is_prefix=True)])
    changes = ChangeCollector(node.machine, interests)
    for observer in (changes, KeyspaceNotifier(lambda: node.machine.keyspace, lambda *event: events.append(event[1]))):
        node.machine.observe(observer, wanted=True)
    for route in ("fast path", "script"):
        node.send(route, "SET k v")
    assert b"k: SET k v EX 9" in waiting.reply[0]
    assert events == [b"set", b"expire", b"rpush", b"lpop", b"del", b"set", b"expire", b"rpush"]
    causes = [[change.cause for change in found] for found in changes.take().values()]
    assert causes == [[b"set", b"rpush", b"blpop"], [b"set", b"rpush"]]


def test_the_writes_of_after_count_towards_maxmemory_but_are_not_cut_short_by_it():
    node = Node("SET k v", "HOOK.ADD h k AFTER f", f="redis.call('SETRANGE', args[1], 100000, 'x')")
    node.apply_group(settings_group({"maxmemory": "100000000"}))
    node.apply_group(ceiling_group(node.machine.memory.revision, 10_000_000))
    node.write("SET k w")
    assert node.machine.runner.growth.grown > 100_000
    node.apply_group(full_group(full=True))
    assert node.apply("DEL k", "STRLEN DEL") == [1, 100_001]
    assert error_of(node.write("SET k v")).startswith("OOM")


def test_json_set_with_replace_changes_type_and_ttl_or_nothing():
    node = Node("SET k text EX 5", "HOOK.ADD h k CHECK f", f="return redis.call('JSON.GET', keys[1]) ~= '0'")
    refused = node.apply(*(f"JSON.SET k {rest}" for rest in ("$ 0 REPLACE", "$.a 1 REPLACE", "$ 1 REPLACE PX 0")))
    assert [error.code for error in refused] == ["REJECTED", "ERR", "ERR"]
    assert error_of(node.write("JSON.SET k $ 1 REPLACE", version=V8)) == "ERR syntax error"
    replaced = node.apply("GET k", "JSON.SET k $ 1 REPLACE", "TTL k", "JSON.SET k . 2 replace px 9000", "TTL k")
    assert replaced == [b"text", "OK", -1, "OK", 9]
