"""What raftkv refuses midway changes nothing: limits of memory and replies, other slots, and parts of transactions."""

from __future__ import annotations

import tracemalloc

import pytest

from raftkv.access.scripts import as_unrestricted
from raftkv.errors import CommandError, LimitError
from raftkv.machine import idempotency, machine
from raftkv.machine.batch import OPEN, PLAIN, TXN, Group, SessionRequest
from raftkv.machine.catalog import Run, catalog_group
from raftkv.machine.memory import full_group, jobs_group
from raftkv.machine.shards import transactions
from raftkv.machine.shards.transaction_orders import Commit, Decide, Part, Prepare, TransactionId, transaction_group
from raftkv.protocol.encoder import encode_commands
from raftkv.scripting import engine
from raftkv.server.shards.transactions.parts import PartsBuilder
from raftkv.store.jobs import JobLimits
from raftkv.versions import LATEST, V10
from tests.unit.commands.json_nodes import to_argv
from tests.unit.history.command_node import error_of
from tests.unit.hooks.hook_node import Node, library
from tests.unit.machine.shard_machines import ShardMachine
from tests.unit.machine.test_shard_transactions import Participant, attempt

KIB = 1024


def script(text, *keys):
    return to_argv(["EVAL", text, len(keys), *keys])


# ------------------------------------------------------------------ scripts
def test_a_stopped_script_is_rolled_back_and_publishes_nothing(monkeypatch):
    monkeypatch.setattr(engine, "LIMITS", engine.Limits(steps=100_000))
    node, messages = Node("RPUSH jobs a b"), []
    node.machine.publish = lambda *message: messages.append(message)
    start = "redis.call('SET', 'job', redis.call('LPOP', 'jobs')) redis.call('PUBLISH', 'c', 'm') "
    assert "has written nothing" in error_of(node.write(script(start + "while true do end")))
    assert (node.read("LRANGE jobs 0 -1"), node.read("DBSIZE"), messages) == ([b"a", b"b"], 1, [])
    assert error_of(node.write(script(start + "error('mine')"))).startswith("ERR user_script:1: mine")
    assert (node.read("GET job"), messages) == (b"a", [(b"PUBLISH", b"c", b"m")])


@pytest.mark.parametrize("call", ["call", "pcall"])
@pytest.mark.parametrize(("version", "left"), [(V10, 1), (LATEST, 2)])
def test_a_script_that_uses_another_slot_loses_no_job(call, version, left):
    shard = ShardMachine(0)
    shard.version = version
    shard.run("RPUSH jobs 1 2")
    (reply,) = shard.run(f"""EVAL "redis.{call}('SET', 'running:' .. redis.call('LPOP', KEYS[1]), 1)" 1 jobs""")
    assert reply == (None if (call, version) == ("pcall", V10) else "ERR")
    assert shard.read("LLEN jobs") == left


@pytest.mark.parametrize(
    "ending",
    [
        "redis.call('SET', 'k', 'a\\0b')",
        "local first = redis.pcall('SET', 'k', 1) redis.pcall('SET', 'k', 2) return first",
        "error('wrapped: ' .. redis.pcall('SET', 'k', 1).err)",
        "local first = redis.pcall('INFO') redis.pcall('SET', 'k', 2) return first",
        "redis.call('MEMORY', 'STATS')",
        "redis.set_repl(redis.REPL_NONE)",
        "string.dump(function() end)",
    ],
)
def test_a_script_that_passes_on_a_refusal_is_rolled_back(ending):
    node = Node("HOOK.ADD h k CHECK echo", echo="return 'bad: ' .. redis.call('GET', keys[1])")
    assert isinstance(node.write(script(f"redis.call('SET', 'earlier', 1) {ending}")), CommandError)
    assert node.read("DBSIZE") == 0


@pytest.mark.parametrize(
    "ending",
    [
        "redis.pcall('SET', 'k', 1) error('mine')",
        "return redis.error_reply('OOM mine')",
        "error('so only redis.REPL_ALL is possible')",
    ],
)
def test_the_error_of_a_script_itself_keeps_its_transaction(ending):
    node = Node("HOOK.ADD h k CHECK refuse")
    assert node.apply("INCR n", script(f"redis.call('INCR', 'n') {ending}"), kind=TXN)[0] == 1
    assert node.read("GET n") == b"2"


def test_a_script_that_only_reads_can_catch_a_limit():
    (caught,) = ShardMachine(0).run("""EVAL_RO "return redis.pcall('FT.SEARCH', 'index', '*').err" 1 jobs""")
    assert b"needs every shard" in caught


@pytest.mark.parametrize(("version", "reply"), [(V10, 7), (LATEST, "ERR")])
def test_a_script_that_only_reads_cannot_take_a_key_of_another_slot_for_missing(version, reply):
    shard = ShardMachine(0)
    shard.version = version
    assert shard.run("""EVAL_RO "redis.pcall('GET', 'elsewhere') return 7" 1 jobs""") == [reply]


def test_on_a_full_disk_the_hook_of_a_deletion_can_write():
    node = Node("MSET k 1 other 1", "HOOK.ADD h k AFTER log")
    node.machine.alarms.raise_("n1", "NOSPACE", "full", 0)
    node.machine._alarms_changed()
    refused = error_of(node.write(script("redis.call('DEL', 'k') redis.call('SET', 'other', 2)")))
    assert (refused.split()[0], refused.endswith("The script was rolled back.")) == ("NOSPACE", True)
    assert (node.write("DEL k"), node.log()) == (1, ["k: DEL k"])
    assert error_of(node.write("SET k 1")).startswith("NOSPACE")


# ------------------------------------------------------------------ replies that would have to be kept
@pytest.mark.parametrize("kind", [PLAIN, TXN])
def test_a_write_whose_reply_a_session_cannot_keep_is_refused(monkeypatch, kind):
    monkeypatch.setattr(machine, "SESSION_REPLY_BYTES_MAX", 100)
    node = Node(["RPUSH", "list", "x" * 60, "y" * 60])
    session = bytes.fromhex(node.apply_group(Group(OPEN, 0, 0, b"", numbers=(60_000,))).decode())
    pop = encode_commands([to_argv("LPOP list 2")])
    reply, _ = node.apply_group(Group(kind, 0, 1, pop, run=SessionRequest(session, 1, 0)))
    assert b"nothing was changed" in reply
    assert node.read("LLEN list") == 2


def test_a_write_whose_reply_an_idempotency_key_cannot_keep_is_refused(monkeypatch):
    monkeypatch.setattr(idempotency, "REPLY_BYTES_MAX", 100)
    node = Node(["SET", "k", "x" * 101])
    limits = {"database": 0, "proto": 2, "window_ms": 1000, "capacity": 1 << 30}
    reply = node.apply_group(idempotency.idempotent_group(b"", b"once", b"", [to_argv("GETDEL k")], **limits))
    assert "nothing was changed" in error_of(reply)
    assert node.read("EXISTS k") == 1


# ------------------------------------------------------------------ across shards
@pytest.fixture
def shard():
    participant = Participant(restarts=True)
    participant.version = LATEST
    return participant


def prepare(shard, *commands):
    return shard.order(Prepare(attempt(1), 0, Part(0, [*map(to_argv, commands)]), 2, 1, 1000, revision=1))


def decide(shard, *commands):
    return shard.order(Decide(attempt(1), 0, Part(0, [*map(to_argv, commands)]), 2, (1,), b""))


@pytest.mark.parametrize("step", [prepare, decide])
@pytest.mark.parametrize("cause", ["full memory", "another slot", "large reply"])
def test_a_part_is_refused_before_the_decision(monkeypatch, shard, step, cause):
    monkeypatch.setattr(transactions, "REPLY_BYTES_MAX", 100)
    shard.run("RPUSH jobs 1 2", "SET big " + "x" * 101)
    shard.apply(full_group(full=cause == "full memory"))
    last = {
        "full memory": script("return redis.call('INCR', KEYS[1])", "a"),
        "another slot": script("return redis.call('INCR', 'b')", "a"),
        "large reply": "GETDEL big",
    }[cause]
    with pytest.raises(CommandError, match="EXECABORT"):
        step(shard, "LPOP jobs", last)
    assert (shard.read("LLEN jobs"), shard.read("DBSIZE")) == (2, 2)
    assert not shard.machine.transactions.prepared
    assert not shard.machine.transactions.decisions
    assert step(shard, "LPOP jobs", last).state == "aborted"


def test_a_part_that_only_reads_is_tried_if_another_writes(monkeypatch, shard):
    monkeypatch.setattr(transactions, "REPLY_BYTES_MAX", 100)
    shard.run("SET big " + "x" * 101)
    builder = PartsBuilder(0, (0, 1))
    builder.add(0, 0, to_argv("GET big"))
    assert not builder.parts()[0].all_or_nothing
    builder.add(1, 0, to_argv("LPOP jobs"))
    with pytest.raises(CommandError, match="the reply would exceed"):
        shard.order(Prepare(attempt(1), 0, builder.parts()[0], 2, 1, 1000, revision=1))


def test_a_part_draws_the_same_random_values_when_it_commits(shard):
    shard.run("SADD s " + " ".join(map(str, range(1000))))
    text = "local n = redis.call('SPOP', KEYS[1]) redis.log(redis.LOG_WARNING, n) return n"
    logged = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raftkv.commands.scripts.runtime._log_from_script", lambda _level, line: logged.append(line))
        prepare(shard, script(text, "s"))
        shard.order(Commit(attempt(1)))
    assert logged == [logged[0]] * 2
    assert shard.read("SCARD s") == 999


def test_a_limit_that_comes_after_prepare_does_not_refuse_commit(shard):
    shard.run("HSET h f " + "x" * 1000)
    prepare(shard, "INCR a", "HEXPIRE h 100 FIELDS 1 f")
    shard.apply(jobs_group(JobLimits(True, (), 0, 1000)))
    shard.run("HSET other f " + "x" * 1000)
    assert isinstance(shard.run("HEXPIRE other 100 FIELDS 1 f")[0], LimitError)
    assert shard.order(Commit(attempt(1))).replies == [b":1\r\n", b"*1\r\n:1\r\n"]


def test_a_hook_does_not_refuse_the_commit_of_a_part_from_before_an_upgrade():
    shard = ShardMachine(0)
    shard.version = V10
    guard = "if redis.call('DBSIZE') > 0 then return redis.error_reply('closed') end"
    shard.apply(catalog_group(Run(0, to_argv(library(guard=guard)))))
    shard.apply(catalog_group(Run(0, as_unrestricted(to_argv("HOOK.ADD h a BEFORE guard"), LATEST))))
    name = TransactionId(b"origin", 1, shard.now_ms)
    shard.apply(transaction_group(Prepare(name, 0, Part(0, [to_argv("SET a 1")]), 2, 1, 1000, revision=1)))
    shard.version = LATEST
    assert shard.run("SET other 1") == ["OK"]
    shard.apply(transaction_group(Commit(name)))
    assert shard.read("GET a") == b"1"
    assert b"has committed although hook 'h' refused" in shard.read("HOOK.ERRORS")[0][b"error"]


def test_the_undo_of_a_flush_takes_memory_only_for_the_slots_in_use():
    node, flushes = Node(), 200
    tracemalloc.start()
    try:
        node.apply(*[[b"SET", b"a", b"1"], [b"FLUSHDB"]] * flushes, kind=TXN)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < flushes * 16 * KIB
