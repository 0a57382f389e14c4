"""``redis.call`` has the same replies, effects and charges with and without the C extension."""

from __future__ import annotations

from random import Random

import pytest

from raftkv.commands import request_memory
from raftkv.commands.request_memory import RequestMemory
from raftkv.commands.scripts.runtime import FAST_COMMANDS
from raftkv.errors import ApplyFailedError, LimitError
from raftkv.fast import FORM
from raftkv.machine import blocked_clients
from raftkv.machine.batch import encode_group, header
from raftkv.machine.events import KeyspaceNotifier
from raftkv.machine.machine import StateMachine
from raftkv.machine.memory import ANY, NONE
from raftkv.scripting import engine, native
from raftkv.store.jobs import JobLimits
from raftkv.store.stream import BLOCK_ENTRIES
from raftkv.versions import LATEST
from tests.repetition import in_soak, scaled
from tests.unit.scripting.native.pair import Pair, needs_extension

TEMPLATES = """GET s|SET s v|SET s v NX|SET s v GET|SET s v PX n|SETNX s v|SETEX s n v|PSETEX s n v|GETDEL s|GETEX s PX n
MGET s s s|MGET s|MSET s v s v|STRLEN s|INCR s|DECR s|INCRBY s n|DECRBY s n|EXISTS k k|DEL k k|UNLINK k|TYPE k|EXPIRE k n
PEXPIRE k n|TTL k|PTTL k|PERSIST k|HSET h f v f v|HMSET h f v|HGET h f|HMGET h f f f|HGETALL h|HKEYS h|HVALS h|HLEN h
HEXISTS h f|HINCRBY h f n|HDEL h f|LPUSH l v v|RPUSH l v|LPOP l|RPOP l|LLEN l|SADD m f f|SREM m f|SISMEMBER m f
SMEMBERS m|SCARD m|ZADD z n f n f|ZINCRBY z n f|ZREM z f|ZSCORE z f|ZCARD z|APPEND s v|LRANGE l 0 n|ZRANGE z 0 n WITHSCORES
ZRANGE z 0 n|ZREVRANGE z n -1|XADD x * f v|XADD x MAXLEN ~ n * f v|XADD x MAXLEN n * f v|XRANGE x - +|XLEN x|LINDEX l n
LTRIM l 0 n|LREM l n v|LPOP l n|RPOPLPUSH l l|ZRANGEBYSCORE z 0 n|ZPOPMIN z|ZMSCORE z f f|SMISMEMBER m f f|ECHO v|PING v
GETRANGE s 0 n|EXPIREAT k n|HSETNX h f v|SORT l ALPHA GET nothing|RENAME k k|DBSIZE|GET|GET s s|NOTHING s""".replace(
    "\n", "|"
).split("|")
RARE = ["SELECT 1", "SELECT 0", "SWAPDB 0 1", "FLUSHDB", "SET s {}", "resp3", "random", "acl"]
NUMBERS = [
    "1",
    "2",
    "7",
    "300",
    "-3",
    "0",
    "-0",
    "2.5",
    "0.1",
    "1e16",
    "1e17",
    "123456789012345678",
    "1e300",
    "inf",
    "nan",
]
SCRIPT = """
local out, args = {}, {}
for _, word in ipairs(ARGV) do
  if word ~= ';' then
    args[#args + 1] = word == '{}' and {} or word:sub(1, 1) == '#' and tonumber(word:sub(2)) or word
  else
    local reply
    if args[1] == 'resp3' then redis.setresp(3)
    elseif args[1] == 'random' then reply = math.random(100)
    elseif args[1] == 'acl' then reply = {pcall(redis.acl_check_cmd, 'NOTHING', 1)}
    else reply = redis.pcall(unpack(args)) end
    out[#out + 1] = {type(reply), type(reply) == 'number' and string.format('%.17g', reply) or reply}
    if type(reply) == 'table' and reply[1] ~= nil then
      local last = #reply
      reply[last + 2] = 'gap' -- `#` now depends on the size of the array part
      out[#out + 1] = #reply
      reply[last + 2] = nil
    end
    args = {}
  end
end
if KEYS[1] then local garbage = string.rep('x', 3e6) end
return out"""


def random_word(rng: Random, kind: str) -> str:
    if kind in "khlmsxz":
        return (rng.choice("hlmsxz") if kind == "k" or rng.random() < 0.05 else kind) + rng.choice("012")
    if kind == "n" or (kind == "v" and rng.random() < 0.5):
        return rng.choice(["#", ""]) + rng.choice(NUMBERS[:4] if rng.random() < 0.6 else NUMBERS)
    if kind == "v":
        return "a\r\n" * rng.choice([0, 1, 1, 50, 341, 342, 30_000])
    return f"f{rng.randrange(4)}" if kind == "f" else kind


def random_calls(rng: Random) -> list[str]:
    words = []
    for _ in range(rng.randint(1, 12)):
        name, *kinds = rng.choice(RARE if rng.random() < 0.03 else TEMPLATES).split()
        words += [rng.choice([name, name.lower()]), *(random_word(rng, kind) for kind in kinds), ";"]
    return words


@pytest.fixture
def pair() -> Pair:
    pair = Pair()
    pair.run("SET", "first", 1)
    return pair


def test_a_built_extension_is_used() -> None:
    state = Pair().fast.engine._shared_state()
    assert (state.accelerator is not None) == (FORM == "c")


@needs_extension
def test_scripts_do_without_the_extension_if_lua_is_not_exported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(native.lua51, "__file__", native.EXTENSION.__file__)  # a loaded library without Lua
    assert native._load() is None


@needs_extension
def test_scripts_do_without_a_build_of_older_sources(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(native.EXTENSION, "replace_unpack")
    assert native._load() is None


@needs_extension
@pytest.mark.parametrize("seeds", [range(600), in_soak(range(600, 600 + scaled(20_000)))], ids=["few", "many"])
def test_random_commands(monkeypatch: pytest.MonkeyPatch, pair: Pair, seeds: range) -> None:
    monkeypatch.setattr(engine, "LIMITS", engine.Limits(shared_kib=4096))
    for seed in seeds:
        rng = Random(seed)
        restart = ["restart"] if seed % 60 == 0 else []
        assert type(pair.run("EVAL", SCRIPT, len(restart), *restart, *random_calls(rng))) is list
        for replica in pair.replicas:
            replica.stamp_ms += seed % 3
        if seed % 200 == 199:
            pair.check_state()
    assert pair.fast.restarts >= len(seeds) // 60
    for name in FAST_COMMANDS:
        assert pair.fast.python_commands.count(name) < pair.plain.python_commands.count(name), name


@needs_extension
@pytest.mark.parametrize("count", [0, 1, 3, 100, 101, 199, 200, 201, 300, 9000])
def test_long_replies_arguments_and_results(pair: Pair, count: int) -> None:
    if count:
        pair.run("SADD", "m", *range(count))
    pair.run("EVAL", SCRIPT, 0, "SMEMBERS", "m", ";")
    gaps = "KEYS[#KEYS + 2], ARGV[#ARGV + 2] = 1, 1 KEYS[1], ARGV[#ARGV - 1] = nil, nil return {#KEYS, #ARGV}"
    pair.run("EVAL", gaps, count // 3, *range(count))
    assert pair.eval("return ARGV", *range(count)) == [b"%d" % number for number in range(count)]


@needs_extension
@pytest.mark.parametrize(
    "value", ["2^62", "2^63", "-2^63", "-2^64", "-1.9", "0/0", "1/0", "''", "true", "false", "nil"]
)
def test_results(pair: Pair, value: str) -> None:
    for shape in ("return X", "return {X, 1}", "return {{X}}", "error(X)", "return redis.call('SET', 'k', X)"):
        pair.eval(shape.replace("X", value))


@needs_extension
@pytest.mark.parametrize("item", ["{}", "{{}, {1, {'a'}}}", "false", "{ok = 'x'}", "{err = 'x'}", "{map = {a = {1}}}"])
@pytest.mark.parametrize("count", [1, 196, 197, 198, 300])
def test_nested_results(pair: Pair, item: str, count: int) -> None:
    pair.eval(f"return {{{'1, ' * count}{item}}}")


@needs_extension
def test_trimming_a_stream_costs_the_same_in_c(pair: Pair) -> None:
    for most in (1000, 150, 100):
        pair.eval("for i = 1, 400 do redis.call('XADD', 'x', 'MAXLEN', '~', ARGV[1], '*', 'n', i) end", most)
    assert pair.fast.python_commands.count(b"XADD") <= 3 * 400 // BLOCK_ENTRIES  # only Python saves a trimmed block
    pair.check_state()


@needs_extension
def test_the_replies_of_handlers_are_recorded_within_the_limit(monkeypatch: pytest.MonkeyPatch, pair: Pair) -> None:
    monkeypatch.setattr(engine, "LIMITS", engine.Limits(shared_kib=4096))
    pair.run("RPUSH", "l", "x" * 2000)
    script = "for i = 1, 5000 do redis.call('LINDEX', 'l', 0) end return redis.call('RPOPLPUSH', 'l', 'm') and 1"
    assert (pair.eval(script), pair.fast.restarts) == (1, 1)


@needs_extension
def test_a_script_cannot_catch_an_exception_of_a_handler(pair: Pair) -> None:
    pair.fast.engine._call = lambda _: 1 / 0
    with pytest.raises(ApplyFailedError, match="ZeroDivisionError"):
        pair.fast.eval("pcall(redis.pcall, 'LINDEX', 'l', 0) return 1")


@needs_extension
@pytest.mark.usefixtures("without_rollback")
def test_an_endless_script_stops_after_the_same_command(monkeypatch: pytest.MonkeyPatch, pair: Pair) -> None:
    monkeypatch.setattr(engine, "LIMITS", engine.Limits(steps=5_000_000))
    script = """while true do
        local n = redis.call('INCR', 'n')
        redis.call('ZADD', 'z', n / 3, n) redis.call('HMGET', 'h', 1, 2) redis.pcall('HGET', 'n', 1)
        for i = 1, n % 90 do math.floor(n) end
      end"""
    assert "stopped after" in str(pair.eval(script))
    pair.check_state()


@needs_extension
@pytest.mark.usefixtures("without_rollback")
def test_a_reply_of_many_short_items_does_not_move_the_point_where_a_script_stops(
    monkeypatch: pytest.MonkeyPatch, pair: Pair
) -> None:
    pair.run("SADD", "m", *range(250))
    monkeypatch.setattr(engine, "LIMITS", engine.Limits(steps=3_000_000))
    pair.replicas[0].engine._shared = pair.replicas[1].engine._shared = None
    script = "for i = 1, 100 do redis.call('SMEMBERS', 'm') end while ARGV[1] < ARGV[2] do redis.call('INCR', 'n') end"
    assert "stopped after" in str(pair.eval(script, "a", "b"))
    pair.check_state()


@needs_extension
def test_functions_and_evicted_chunks(monkeypatch: pytest.MonkeyPatch, pair: Pair) -> None:
    monkeypatch.setattr(engine, "_COMPILED_MAX", 3)
    pair.run(
        "FUNCTION",
        "LOAD",
        "#!lua name=l\nredis.register_function('f', function(k) return redis.call('INCR', k[1]) end)",
    )
    for number in range(20):
        assert pair.eval(f"return {number % 7}") == number % 7
        assert pair.run("FCALL", "f", 1, "n") == number + 1
    assert pair.fast.python_commands == []


@needs_extension
def test_restrictions_apply_to_commands_that_could_run_in_c(pair: Pair) -> None:
    write = "redis.call('GET', 'first') return redis.call('SET', 'first', 2)"
    assert "read-only" in str(pair.eval("#!lua flags=no-writes\n" + write))
    assert "can't run" in str(pair.run("RAFT.AS", "~* +@all -set", "ada", "EVAL", write, 0))
    for replica in pair.replicas:
        replica.machine.runner.set_full(full=True)
    assert "OOM" in str(pair.eval(write))
    for replica in pair.replicas:
        replica.machine.runner.set_full(full=False)
        replica.machine.runner.growth.set_ceiling(10_000)
    pair.eval(write)
    assert pair.fast.machine.runner.growth.grown == pair.plain.machine.runner.growth.grown > 0


@needs_extension
@pytest.mark.parametrize(
    "rules", ["+@all -@admin ~*", "+@all -hset -mget ~s* ~h0* %R~l* %W~z* ~m?", "+@read +set|s0 ~*"]
)
def test_permissions_growth_and_events_are_the_same_in_c(pair: Pair, rules: str) -> None:
    seen: list[list[object]] = [[], []]
    for replica, found in zip(pair.replicas, seen, strict=True):
        machine = replica.machine
        machine.refused = lambda *denial, found=found: found.append(denial)
        notifier = KeyspaceNotifier(
            lambda machine=machine: machine.keyspace, lambda *event, found=found: found.append(event)
        )
        notifier.prefixes = lambda: {0: [b"s1", b"h"]}
        machine.observe(notifier, wanted=True)
    for seed in range(120):
        if seed % 10 == 0:
            for replica in pair.replicas:
                replica.machine.runner.set_full(full=False)
                replica.machine.memory._set_ceiling(
                    replica.machine.runner.growth.grown + 3000, ANY if seed % 20 else NONE
                )
        pair.run("RAFT.AS", rules, "ada", "EVAL", SCRIPT, 0, *random_calls(Random(seed)))
        assert growth_of(pair.fast.machine) == growth_of(pair.plain.machine)
    pair.check_state()
    assert seen[0] == seen[1] != []
    assert len(pair.fast.python_commands) < len(pair.plain.python_commands) - 50


@needs_extension
def test_replicas_charge_the_memory_budget_alike(monkeypatch: pytest.MonkeyPatch, pair: Pair) -> None:
    budgets: list[RequestMemory] = []
    monkeypatch.setattr(
        request_memory, "RequestMemory", lambda *args: budgets.append(RequestMemory(*args)) or budgets[-1]
    )
    refused = 0
    for seed in range(120):
        for replica in pair.replicas:
            runner = replica.machine.runner
            runner.set_full(full=False)
            runner.growth.set_ceiling(runner.growth.grown)
            replica.machine.keyspace.job_limits = JobLimits(False, (), 0, 0, 1000 << seed % 8)
        budgets.clear()
        refused += isinstance(pair.eval(SCRIPT, *random_calls(Random(seed))), LimitError)
        charges = [(budget.held, budget.room) for budget in budgets]
        assert charges == 2 * charges[:1] != []
    pair.check_state()
    assert 10 < refused < 100
    assert len(pair.fast.python_commands) < len(pair.plain.python_commands) - 50


def growth_of(machine: StateMachine) -> object:
    growth, databases = machine.runner.growth, machine.keyspace.databases
    charges = [(databases.index(database), key, size) for (database, key), size in growth.charges.items()]
    return growth.grown, charges, machine.runner.full


@needs_extension
def test_a_replica_with_an_observer_agrees_with_one_without(pair: Pair) -> None:
    events: list[bytes] = []
    machine = pair.plain.machine
    machine.observe(KeyspaceNotifier(lambda: machine.keyspace, lambda *event: events.append(event[1])), wanted=True)
    for seed in range(100):
        pair.run("EVAL", SCRIPT, 0, *random_calls(Random(seed)))
    pair.check_state()
    assert events


@needs_extension
def test_watches_and_blocked_clients_see_the_writes(pair: Pair) -> None:
    for replica in pair.replicas:
        machine = replica.machine
        block = blocked_clients.block_group(b"n1", 1, machine.index, 0, 0, [b"BLPOP", b"queue", b"0"])
        machine.apply(machine.index + 1, header(replica.stamp_ms, LATEST) + encode_group(block))
        machine.watches.register(0, b"first", machine.index, replica.stamp_ms)
    assert pair.eval("redis.call('INCR', 'first') return redis.call('RPUSH', 'queue', 1, 2)") == 2
    assert pair.fast.python_commands == [b"RPUSH"]
    assert pair.fast.machine.watches.by_key[0, b"first"].changed_index == pair.fast.machine.index
    assert pair.run("LRANGE", "queue", 0, -1) == [b"2"]
    pair.check_state()


@needs_extension
def test_a_script_cannot_catch_an_exception_of_a_command_in_c(pair: Pair) -> None:
    class FailsToCompare:
        def __hash__(self) -> int:
            return hash(b"z")

        def __eq__(self, _other: object) -> bool:
            raise ZeroDivisionError

    pair.fast.eval("redis.call('SET', 'allocates', 1)")
    pair.fast.python_commands.clear()
    pair.fast.machine.keyspace[0].awaited = {FailsToCompare(): None}
    with pytest.raises(ApplyFailedError, match="ZeroDivisionError"):
        pair.fast.eval("pcall(redis.pcall, 'ZADD', 'z', 1, 'm') redis.call('SET', 'after', 1)")
    assert pair.fast.python_commands == []
    assert pair.fast.eval("return redis.call('EXISTS', 'after')") == 0
