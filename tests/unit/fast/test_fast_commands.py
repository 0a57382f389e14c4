"""Commands on the C fast path behave like the handlers in raftkv/commands/, and leak no memory."""

from __future__ import annotations

import gc
import sys
import tracemalloc
from itertools import product
from random import Random

import pytest

from raftkv import fast
from raftkv.commands.registry import TABLE, Context, lookup
from raftkv.machine.machine import StateMachine
from raftkv.machine.runner import SCALAR_COMMANDS
from raftkv.protocol.encoder import encode_commands
from raftkv.rules import CURRENT, rules_of
from raftkv.store.database.fast_path import FAST_REPLY_BYTES_MAX
from raftkv.versions import LATEST, V1
from tests.repetition import scaled, soak_after
from tests.unit.fast.fast_twins import DATA_COMMANDS, FAST_PATH_COMMANDS, NOW_MS, ROOM, SESSION, Twins, play_bytes

if fast.FORM != "c":
    pytest.skip("the Python form runs: RAFTKV_FAST_PATH says so, or no compiler was there", allow_module_level=True)

STATE = "SET s v|SET n 5|SET e v EX 60|HSET h f 1 g v|RPUSH l a b c|RPUSH one a|SADD m a b|SADD single a|ZADD z 1 a 2.5 b|ZADD alone 1 a|XADD x 1-1 f v g w|TS.ADD t 1 1"
CALLS = (
    "GET s|GET none|SET s w|SET new w|SET s w EX 9|SET e w KEEPTTL|SET s w GET|SET new w NX GET|SET s w NX|SET s w XX PX 9|SETNX s v|SETNX new v|"
    "SETEX new 9 v|PSETEX e 9 v|GETDEL e|GETEX s EX 9|GETEX e PERSIST|MGET s none h|MSET s w new v|APPEND s w|APPEND new w|STRLEN s|"
    "INCR n|INCR new|DECR n|INCRBY n 3|DECRBY n 3|EXISTS s none s|DEL s none e|UNLINK h|TYPE z|EXPIRE s 9|PEXPIRE e 9|TTL e|PTTL e|PERSIST e|"
    "HSET h f 2 x y|HSET new f v|HMSET h f 2|HGET h f|HMGET h f none|HGETALL h|HKEYS h|HVALS h|HLEN h|HEXISTS h f|HINCRBY h f 2|HINCRBY new f 2|"
    "HDEL h f|HDEL h f g|LPUSH l x y|RPUSH new x|LPOP l|RPOP one|LLEN l|LRANGE l 0 -1|SADD m b c|SADD new a b|SREM m a|SREM single a x|"
    "SISMEMBER m a|SMEMBERS m|SCARD m|SPOP none|ZADD z 3 a 4 c|ZADD new 1 a|ZINCRBY z 1.5 a|ZINCRBY new 1 a|ZREM z a|ZREM alone a|ZSCORE z b|"
    "ZCARD z|ZRANGE z 0 -1 WITHSCORES|ZREVRANGE z 0 0|ZPOPMIN none|XADD x * f v g 7|TS.ADD t 2 -0.30000000000000004"
)

EMPTY = b"DEL s n e h l one m single z alone x t new".split()


def commands_of(text):
    return [part.encode().split() for part in text.split("|")]


def test_every_fast_path_command_is_covered():
    def known(name):
        return any(fast.scan(encode_commands([[name, *[b"1"] * count]]), ROOM) for count in range(1, 5))

    assert {name for name in TABLE if name.isupper() and known(name)} == {argv[0] for argv in commands_of(CALLS)}


def test_each_command_runs_without_falling_back():
    """A fallback to the general path would be correct too, but slow."""
    for argv in commands_of(CALLS):
        machine = StateMachine()
        machine.runner.run(Context(machine.keyspace, 0, 1), commands_of(STATE))
        assert machine.keyspace[0].run(encode_commands([argv]), 0, 1, 2, writes=True)[1] == 1, argv


# ------------------------------------------------------------------ equivalence with the general path
@pytest.mark.parametrize("seed", soak_after(2, range(scaled(12))))
def test_random_commands_match_the_general_path(seed):
    Twins().play(Random(seed), 25)


@pytest.mark.parametrize("seed", soak_after(2, range(6)))
def test_damaged_pipelines_stop_where_they_are_damaged(seed):
    rng, twins = Random(seed), Twins()
    for _ in range(50):
        play_bytes(twins, rng)


@pytest.mark.parametrize("proto", [0, 2, 3])
@pytest.mark.parametrize("now_ms", [0, 2**62, 2**63 - 1, 2**64 - 1])
def test_any_entry_timestamp_matches_the_general_path(now_ms, proto):
    twins = Twins()
    for commands in (STATE, CALLS):
        twins.run(commands_of(commands), proto, now_ms - NOW_MS)


def test_long_containers_match_the_general_path():
    twins = Twins()
    members = [b"%d" % number for number in range(5000)]
    pairs = [part for member in members for part in (member, member)]
    commands = [[b"RPUSH", b"l", *members], [b"SADD", b"s", *members], [b"HSET", b"h", *pairs], [b"ZADD", b"z", *pairs]]
    asked = "LRANGE l 0 -1|LRANGE l 0 9|LRANGE l -2 -1|SMEMBERS s|HGETALL h|HKEYS h|ZRANGE z 0 -1|ZRANGE z 0 1999 WITHSCORES|ZREVRANGE z 0 9"
    for proto in (2, 3):
        twins.run([*commands, *commands_of(asked)], proto, 0)


# ------------------------------------------------------------------ stopping conditions
def test_rows_stop_at_the_first_command_that_needs_the_general_path():
    database = StateMachine().keyspace[0]
    incr, get, other = (encode_commands([[name, b"k"]]) for name in (b"INCR", b"GET", b"DUMP"))
    assert database.run_each([incr, incr * 2, other, incr], 2, writes=True) == ([b":1\r\n", b":2\r\n:3\r\n"], 0)
    assert database.run_each([incr[:-1], incr], 2, writes=True) == ([], 0)
    assert database.run_each([incr + other + incr, incr], 2, writes=True) == ([(b":4\r\n", 1, len(incr))], 0)
    assert database.run_each([get, get.replace(b"k", b"x") + other], 2, writes=False) == ([b"$1\r\n4\r\n"], 0)


def test_scalar_commands_give_the_values_of_the_general_path():
    calls = [argv for argv in commands_of(CALLS) if argv[0] in SCALAR_COMMANDS]
    assert {argv[0] for argv in calls} == {name.upper() for name in SCALAR_COMMANDS}
    for argv in calls:
        twins = Twins()
        twins.run_scalars([argv], 0)
        twins.run([EMPTY, *commands_of(STATE)], 2, 0)
        twins.run_scalars([argv], 0)


def test_watched_database_reports_every_write():
    machine = StateMachine()
    changed = []
    machine.keyspace[0].watched = changed.append
    raw = encode_commands([[b"SET", b"k", b"v"], [b"GET", b"k"], [b"DEL", b"k"]])
    result = machine.runner.run_encoded(Context(machine.keyspace, 0, 1), raw, 3, 2, ROOM)
    assert result.replies == b"+OK\r\n$1\r\nv\r\n:1\r\n"
    assert changed == [b"k", b"k"]


@pytest.mark.parametrize("size", [10, 60_000, 70_000, 200_000])
@pytest.mark.parametrize("room", [50_000, 1 << 20])
def test_replies_of_any_size_come_whole_or_are_only_counted(size, room):
    machine = StateMachine()
    context = Context(machine.keyspace, 0, 1)
    context.db.set(b"k", b"v" * size)
    result = machine.runner.run_encoded(context, encode_commands([[b"GET", b"k"]] * 5), 5, 2, room)
    expected = b"$%d\r\n%b\r\n" % (size, b"v" * size) * 5
    if len(expected) <= room:
        assert (result.replies, result.size) == (expected, len(expected))
    else:
        assert result.size > room
        assert len(result.replies) <= room + 2 * FAST_REPLY_BYTES_MAX


# ------------------------------------------------------------------ memory
def test_commands_leak_no_memory():
    machine = StateMachine()
    context = Context(machine.keyspace, 0, 1)
    words = [item for call in commands_of(CALLS) for item in (EMPTY, *commands_of(STATE), call)]
    words += [EMPTY, *commands_of(STATE)]
    raw, rows = encode_commands(words), [encode_commands([item]) for item in commands_of(CALLS)]
    grouped = encode_commands([[b"MULTI"], [b"GETSET", b"k", b"v"], [b"EXEC"], [*SESSION, b"GET", b"k"]])

    def round_of_all():
        machine.runner.run_encoded(context, raw, len(words), 2, ROOM)
        replies, _ = context.db.run_each([*rows[:3], rows[0] + raw[:9]], 2, writes=True)
        fast.decode_scalars(fast.split_replies(replies[0] * 2, [1, 1])[0])
        fast.scan(raw, ROOM, None, DATA_COMMANDS)
        for tail in (b"", b"*"):
            fast.scan_groups(grouped + tail, ROOM, None, DATA_COMMANDS)

    round_of_all()
    gc.collect()
    tracemalloc.start()
    try:
        round_of_all()
        gc.collect()
        before, _ = tracemalloc.get_traced_memory()
        for _ in range(5):
            round_of_all()
        gc.collect()
        assert tracemalloc.get_traced_memory()[0] - before < 2_000
    finally:
        tracemalloc.stop()


@pytest.mark.skipif(
    sys.version_info >= (3, 12),
    reason="CPython 3.12.1 and 3.13.0 free the code of a function that they have no memory to make, and crash later",
)
def test_allocation_failure_raises_or_changes_nothing(allocation_hooks):
    """Fail each allocation once. A half-applied command must end in an exception, which stops the node."""
    machine = StateMachine()
    machine.keyspace.now_ms = NOW_MS
    context, database = Context(machine.keyspace, 0, 1), machine.keyspace[0]

    def content():
        return (
            [list(bucket.items()) for bucket in filter(None, database._buckets)],
            dict(database.expiries),
            database.size,
        )

    def state_again():
        machine.runner.run(context, [EMPTY, *commands_of(STATE)])

    raised = 0
    for argv in commands_of(CALLS):  # each runs on the fast path, as tested above
        raw = encode_commands([argv])
        state_again()
        before = repr(content())
        machine.runner.run(context, [argv])
        after = repr(content())
        fails = whole = 0
        while whole < 3 and fails < 100:  # then no allocation was left that could fail
            state_again()
            done = -1
            allocation_hooks.set_nomemory(fails, fails + 1)
            try:
                _, done, _, _ = database.run(raw, 0, 1, 2, writes=True)
            except MemoryError:
                raised += 1
                database.size = sum(map(len, database._buckets))
            finally:
                allocation_hooks.remove_mem_hooks()
            if done >= 0:
                assert repr(content()) == (after if done else before), (argv, fails)
            whole = whole + 1 if done == 1 else 0
            fails += 1
    assert raised > len(CALLS.split("|"))


# ------------------------------------------------------------------ earlier cluster versions
SKIPPED_RULES = {
    b"SET": {"version7.commands._set_with_options"},  # refuses only options that C leaves to the handler
    b"XADD": {
        "version7.streams._parse_flag",  # likewise
        "version3.commands._append",  # no release applied it in C, so their logs must not get it there either
    },
}
"""The old rules that a handler reaches for a call that C can run, and why C may skip them."""


def overrides_of(rule):
    for version in range(V1, LATEST):
        if old := rules_of(version).get(rule):
            function = getattr(old, "func", old)
            yield f"{function.__module__.removeprefix('raftkv.legacy.')}.{function.__name__}"


def runs_in_c(machine, argv):
    return machine.keyspace[0].run(encode_commands([argv]), 0, 1, 2, writes=True)[1] == 1


def test_no_call_in_c_skips_an_old_rule(monkeypatch):
    """C does not know the cluster version, so it must return FALLBACK for every call that an old rule changes."""
    machine, reached, skipped = StateMachine(), set(), {}
    for rule in CURRENT:
        monkeypatch.setitem(rule.__globals__, "rules_of", lambda _version, rule=rule: reached.add(rule) or {})
    for argv in [*commands_of(CALLS), *FAST_PATH_COMMANDS.generate(Random(0), 500)]:
        reset = [[*EMPTY, *argv[1:]], *commands_of(STATE)]
        machine.runner.run(Context(machine.keyspace, 0, 1), reset)
        if runs_in_c(machine, argv):
            machine.runner.run(Context(machine.keyspace, 0, 1), reset)
            lookup(argv).function(Context(machine.keyspace, 0, 1, version=LATEST - 1), argv)
            while reached:
                skipped.setdefault(argv[0].upper(), set()).update(overrides_of(reached.pop()))
    assert skipped == SKIPPED_RULES


def test_c_leaves_the_options_of_later_versions_to_the_handlers():
    machine = StateMachine()
    machine.runner.run(Context(machine.keyspace, 0, 1), commands_of(STATE))
    for argv in commands_of(CALLS):
        new = TABLE[argv[0]].new_options
        for option, at, operand in product(new.keywords.split() if new else (), range(2, len(argv) + 1), ([], [b"1"])):
            if new.used_by(call := [*argv[:at], option, *operand, *argv[at:]]):
                assert not runs_in_c(machine, call), call
