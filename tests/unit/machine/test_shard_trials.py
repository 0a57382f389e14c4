"""A prepared part commits what its trial has found, whatever changes outside its locks."""

from __future__ import annotations

from unittest.mock import Mock

import msgspec
import pytest

from raftkv.access.scripts import as_unrestricted, mark_proxied
from raftkv.commands.scripts.runtime import digest_of
from raftkv.errors import CommandError, Position
from raftkv.machine.batch import PLAIN, Group, encode_group, header
from raftkv.machine.catalog import Run, catalog_group
from raftkv.machine.database_use import count_group
from raftkv.machine.memory import ceiling_group, jobs_group
from raftkv.machine.shards.transaction_orders import Commit, Outcome, Part, Prepare, transaction_group
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.scripting import Engine
from raftkv.store.jobs import JobLimits
from raftkv.versions import LATEST, V10
from tests.unit.commands.json_nodes import to_argv
from tests.unit.hooks.hook_node import library
from tests.unit.machine.test_shard_transactions import Participant, attempt, is_refused

MIB = 1 << 20
INCR = "return(redis.call('INCR','a'))"


@pytest.fixture(params=[False, True], ids=["running", "restarting"])
def shard(request):
    shard = Participant(request.param)
    shard.version = LATEST
    return shard


def argv_of(command):
    return to_argv(command.split() if isinstance(command, str) else command)


def prepare(shard, *commands, round_=1):
    part = Part(0, [mark_proxied(argv_of(command)) for command in commands], all_or_nothing=True)
    assert shard.order(Prepare(attempt(1), 0, part, 2, 1, 1000, round_, revision=1)).state == "prepared"


def commit(shard):
    return b"".join(shard.order(Commit(attempt(1))).replies)


def define(shard, command):
    return shard.apply(catalog_group(Run(0, as_unrestricted(argv_of(command), LATEST))))


def limit(shard, request_bytes):
    shard.apply(ceiling_group(0, MIB), jobs_group(JobLimits(False, (), MIB, 0, request_bytes)))


@pytest.mark.parametrize(
    "condition",
    [
        "redis.call('DBSIZE') > 0",
        "#redis.call('KEYS', '*') > 0",
        "#redis.call('SCAN', 0, 'COUNT', 99999)[2] > 0",
        "redis.call('RANDOMKEY')",
        "redis.call('TIME')[2] ~= '0'",
        "#redis.call('TS.QUERYINDEX', 'l=v') > 0",
    ],
)
def test_a_script_takes_the_branch_of_its_trial(shard, condition):
    prepare(shard, ["EVAL", f"if {condition} then redis.call('GET', 'foreign') end {INCR}", "1", "a"])
    shard.run("TS.CREATE other LABELS l v", "EVAL redis.call('TIME') 0")
    assert commit(shard) == b":1\r\n"


@pytest.mark.parametrize("proto", [2, 3])
@pytest.mark.parametrize(
    "call",
    [
        "SCAN x",
        "FT.INFO i",
        "FT.EXPLAIN i *",
        "FT._LIST",
        "FT.TAGVALS i t",
        "FT.GET i a",
        "TS.MRANGE - + WITHLABELS FILTER l=v",
        "HISTORY.LIST a",
        "HISTORY.AT TIME 1000001 HGETALL a",
        "HISTORY.AT TIME 1000001 ZRANGE {a}z 0 -1 WITHSCORES",
        "HISTORY.AT TIME 1000001 GEOPOS {a}z m absent",
    ],
)
def test_a_recorded_reply_looks_like_any_other(call, proto):
    shard = Participant(restarts=False)
    shard.version = LATEST
    for line in ("FT.CREATE i SCHEMA t TAG", "HISTORY.KEEP a", "HISTORY.KEEP {a}"):
        define(shard, line)
    shard.run("HSET a t x", "TS.ADD s 1 1.5 LABELS l v", "GEOADD {a}z 1.1 2.2 m")
    shard.tick(10)
    line = f"EVAL redis.setresp({proto});return(cjson.encode(redis.pcall(unpack(ARGV)))) 1 a {call}"
    (expected,) = shard.run(line)
    prepare(shard, line)
    assert commit(shard) == encode(expected, 2)


def test_no_other_script_gets_the_time_of_a_prepared_one(shard):
    prepare(shard, "EVAL return(redis.call('TIME')[2]) 1 a")
    assert shard.run("EVAL return(redis.call('TIME')[2]) 0") == [b"1"]
    assert commit(shard) == b"$1\r\n0\r\n"


def test_a_script_without_keys_locks_the_slot_that_it_uses(shard):
    for round_ in (1, 2):
        prepare(shard, f"EVAL {INCR} 0", round_=round_)
        assert is_refused(shard.run("SET a text")[0])
    assert commit(shard) == b":1\r\n"
    assert shard.run("INCR a") == [2]


@pytest.mark.parametrize("keys", ["0", "1 a"])
@pytest.mark.parametrize("call", ["FLUSHALL", "FLUSHDB", "SWAPDB 0 1"])
def test_a_script_cannot_flush_what_it_has_not_locked(shard, keys, call):
    with pytest.raises(CommandError, match=f"{call.split()[0]} cannot run .* send it alone"):
        prepare(shard, f"EVAL redis.call(unpack(ARGV)) {keys} {call}")


@pytest.mark.parametrize(
    ("before", "after", "reply"), [(f"LOAD {INCR}", "FLUSH", b":1"), ("FLUSH", f"LOAD {INCR}", b"-NOSCRIPT")]
)
def test_the_script_cache_counts_as_of_the_trial(shard, before, after, reply):
    define(shard, f"SCRIPT {before}")
    prepare(shard, f"EVALSHA {digest_of(INCR.encode()).decode()} 1 a")
    define(shard, f"SCRIPT {after}")
    assert commit(shard).startswith(reply)


@pytest.mark.parametrize("line", ["FUNCTION FLUSH", "FT.CREATE i SCHEMA t TEXT"])
def test_definitions_wait_for_a_part_that_was_tried(shard, line):
    prepare(shard, "FCALL_RO f 1 a")
    assert define(shard, line).code == "TRYAGAIN"
    commit(shard)
    assert define(shard, line) == "OK"


@pytest.mark.parametrize("phase", ["BEFORE", "AFTER"])
def test_a_hook_sees_what_it_saw_in_the_trial(monkeypatch, shard, phase):
    logged = []
    monkeypatch.setattr("raftkv.commands.scripts.runtime._log_from_script", lambda _level, line: logged.append(line))
    define(shard, library(f="redis.log(redis.LOG_WARNING, redis.call('DBSIZE') .. redis.call('SRANDMEMBER', '{a}s'))"))
    define(shard, f"HOOK.ADD h a {phase} f")
    shard.run("SADD {a}s " + " ".join(map(str, range(1000))))
    prepare(shard, "SET a 1")
    shard.run("SET other 1")
    commit(shard)
    assert logged == [logged[0]] * 2


@pytest.mark.parametrize(("before", "after", "reply"), [(MIB, 99 * MIB, b":0\r\n"), (99 * MIB, MIB, b":1\r\n")])
def test_a_part_commits_with_the_budget_of_its_trial(shard, before, after, reply):
    shard.run("RPUSH a" + " x" * 50_000)
    limit(shard, before)
    prepare(shard, ["EVAL_RO", "return redis.pcall('LRANGE', 'a', 0, -1).err and 0 or 1", "1", "a"])
    limit(shard, after)
    assert commit(shard) == reply


def test_a_transaction_that_only_reads_keeps_its_budget_at_commit(shard):
    shard.run("RPUSH a" + " x" * 50_000)
    limit(shard, MIB)
    shard.prepare(1, "LRANGE a 0 -1")
    assert commit(shard).startswith(b"-OOM")


@pytest.mark.parametrize("head", ["", "EVAL return(redis.call(unpack(ARGV))) 1 a "])
def test_history_keeps_the_point_of_a_prepared_revert(shard, head):
    assert not isinstance(define(shard, "HISTORY.KEEP a AGE 1"), CommandError)
    for value in ("old", "new"):
        shard.tick(10)
        shard.run(f"SET a {value}")
    prepare(shard, f"{head}HISTORY.REVERT TIME {shard.now_ms - 5} KEY a")
    shard.tick(30_000)
    commit(shard)
    assert shard.read("GET a") == b"old"


def test_a_database_that_is_added_meanwhile_stays_missing(shard):
    script = f"if redis.pcall('SELECT', 20).ok then redis.call('GET', 'foreign') end {INCR}"
    prepare(shard, ["EVAL", script, "1", "a"])
    shard.apply(count_group(32))
    assert commit(shard) == b":1\r\n"


@pytest.mark.parametrize("line", ["COPY a a DB 20", "MOVE a 20"])
def test_no_value_goes_to_a_database_that_is_added_meanwhile(shard, line):
    shard.run("SET a 1")
    prepare(shard, line)
    shard.apply(count_group(32))
    assert commit(shard).startswith(b"-ERR")


@pytest.mark.parametrize("line", ["HISTORY.AT TIME 1000005 HGETALL a", "HISTORY.LIST a", "FT.GET i a"])
def test_a_command_reads_the_history_and_the_indexes_of_its_trial(shard, line):
    define(shard, "HISTORY.KEEP a AGE 1")
    define(shard, "FT.CREATE i SCHEMA t TAG")
    for value in ("old", "new"):
        shard.run(f"HSET a t {value}")
        shard.tick(10)
    (expected,) = shard.run(line)
    prepare(shard, line, "INCR n")
    shard.tick(30_000)
    assert commit(shard) == encode(expected, 2) + b":1\r\n"


def test_a_trial_does_not_rely_on_what_its_entry_has_pinned(shard):
    large = "f " + "x" * 600_000
    shard.run(f"HSET a {large}", f"HSET b {large}", "HSET c f " + "x" * 1000)
    shard.apply(jobs_group(JobLimits(False, (), 0, 99 * MIB, 99 * MIB)))
    pins = [argv_of(f"HEXPIRE {key} 100 FIELDS 1 f") for key in "abc"]
    before = Group(PLAIN, 0, 3, encode_commands([pins[2], argv_of("DEL c"), argv_of(f"HSET c {large}")]))
    order = Prepare(attempt(1), 0, Part(0, pins), 2, 1, 1000, revision=1)
    assert "OOM" in str(shard.apply(before, transaction_group(order)))


def commit_without_first(shard):
    """Commit a part whose first command has crashed every replica, and return the replies of the others."""
    entry = header(shard.now_ms, LATEST) + encode_group(transaction_group(Commit(attempt(1))))
    (result,) = shard.machine.apply(shard.machine.index + 1, entry, aborted=[Position(0, 0)])
    first, *rest = msgspec.msgpack.decode(result, type=Outcome).replies
    assert b"was aborted" in first
    return rest


def test_the_budget_does_not_refuse_the_rest_of_a_part_with_an_aborted_command(shard):
    shard.run("RPUSH a" + " x" * 50_000)
    limit(shard, MIB)
    shard.prepare(1, "DEL a", "INCR n", "SORT a ALPHA STORE b")
    assert commit_without_first(shard) == [b":1\r\n", b":50000\r\n"]
    assert shard.run("GET n", "LLEN b") == [b"1", 50_000]
    assert shard.run("SORT a ALPHA STORE {a}c")[0].code == "OOM"


def test_a_script_that_an_aborted_command_leads_to_a_fixed_limit_fails_alone(shard):
    script = "redis.call('INCR', 'b') if not redis.call('GET', 'a') then redis.call('GET', 'foreign') end"
    part = Part(0, [*map(argv_of, ["SET a 1", ["EVAL", script, "2", "a", "b"], "INCR n"])])
    shard.order(Prepare(attempt(1), 0, part, 2, 1, 1000))
    assert [reply[:2] for reply in commit_without_first(shard)] == [b"-E", b":1"]
    assert shard.run("GET n", "GET b") == [b"1", None]


def test_a_schema_only_reports_the_rest_of_a_part_with_an_aborted_command(shard):
    define(shard, 'SCHEMA.SET s a {"required":["name"]}')
    shard.prepare(1, "HSET a name x", "HSET a age 1")
    assert commit_without_first(shard) == [b":1\r\n"]
    assert b"has committed although" in shard.read("HOOK.ERRORS")[0][b"error"]


def test_no_command_gets_the_recorded_reply_of_an_aborted_one(shard):
    define(shard, "FT.CREATE i SCHEMA t TAG")
    define(shard, f"SCRIPT LOAD {INCR}")
    shard.run("HSET b t first", "HSET c t second")
    shard.prepare(1, "FT.GET i b", "FT.GET i c", f"EVALSHA {digest_of(INCR.encode()).decode()} 1 a")
    define(shard, "SCRIPT FLUSH")
    assert commit_without_first(shard) == [encode([b"t", b"second"], 2), b":1\r\n"]


def test_a_part_from_before_an_upgrade_commits_whole_and_may_use_the_tier(monkeypatch, shard):
    shard.version = V10
    shard.run("RPUSH a" + " x" * 50_000)
    prepare(shard, "INCR n", ["EVAL", "return #redis.call('LRANGE', 'a', 0, -1), redis.log(3, '')", "1", "a"])
    shard.version, seen = LATEST, []
    shard.apply(ceiling_group(0, MIB), jobs_group(JobLimits(True, (), 0, MIB, MIB)))
    monkeypatch.setattr(
        "raftkv.commands.scripts.runtime._log_from_script", lambda *_: seen.append(shard.machine.keyspace.job_limits)
    )
    assert commit(shard) == b":1\r\n:50000\r\n"
    assert [limits.command_bytes_max for limits in seen] == [MIB]


@pytest.mark.extended
def test_an_endless_script_from_before_an_upgrade_is_stopped():
    shard = Participant(restarts=False)
    prepare(shard, "INCR n", ["EVAL", "while true do end", "1", "a"])
    shard.version = LATEST
    assert commit(shard).startswith(b":1\r\n-")


def test_a_long_script_must_have_room_to_be_compiled_at_commit(shard):
    text = f"{INCR}--{'x' * 200_000}"
    define(shard, f"SCRIPT LOAD {text}")
    limit(shard, MIB)
    with pytest.raises(CommandError, match="OOM"):
        prepare(shard, f"EVALSHA {digest_of(text.encode()).decode()} 1 a")


def test_a_script_is_timed_in_its_trial_but_not_once_the_transaction_is_decided(monkeypatch):
    shard = Participant(False)
    shard.version = LATEST
    watchdogs, run = [], Engine.run
    monkeypatch.setattr(Engine, "run", lambda self, *args: watchdogs.append(self.watchdog) or run(self, *args))
    check = Mock(return_value=False)
    shard.machine.watchdog = lambda: check
    prepare(shard, ["EVAL", INCR, "1", "a"])
    assert watchdogs[0]() is check
    assert commit(shard) == b":1\r\n"
    assert watchdogs[-1] is None
