"""``maxmemory`` is enforced within a log entry, and every replica makes the same decisions."""

from __future__ import annotations

import tracemalloc
from random import Random

import pytest

from raftkv import fast
from raftkv.commands.registry import Context, all_commands
from raftkv.commands.traits import Growth
from raftkv.config.schema import POLICIES
from raftkv.errors import CommandError, OutOfMemoryError
from raftkv.machine.alarms import takes_space
from raftkv.machine.batch import TXN, encode_group, header
from raftkv.machine.changes import ChangeCollector, Interest, InterestIndex
from raftkv.machine.growth import tracked_commands
from raftkv.machine.memory import ANY, EXPIRING, NONE, ceiling_group, full_group, settings_group
from raftkv.protocol.encoder import encode_commands
from raftkv.store.index_builds import finish_builds
from raftkv.store.rdb import payloads
from raftkv.util.setting_types import MIB
from raftkv.versions import V3, V7
from tests.differential.groups import GROUPS
from tests.unit.fast.fast_twins import FAST_PATH_COMMANDS
from tests.unit.server.test_memory import Node, commands, sets

LIMIT = 2 * MIB
TEXT = "x" * 1000
MEMBERS = [f"{n}{TEXT}" for n in range(500)]


def transaction(*lines):
    return commands(*lines)._replace(kind=TXN)


def script(text, *arguments):
    return [b"EVAL", text.encode(), b"0", *(str(argument).encode() for argument in arguments)]


def refused(replies):
    return [isinstance(reply, OutOfMemoryError) for reply in replies]


def compressed_zeros(runs):
    """Return a DUMP payload of 1 + 264 * runs zero bytes in LZF."""
    packed = b"\0\0" + b"\xe0\xff\0" * runs
    lengths = b"".join(b"\x80" + size.to_bytes(4, "big") for size in (len(packed), 1 + 264 * runs))
    return payloads.with_own_version(b"\0\xc3" + lengths + packed + bytes(10))


# ------------------------------------------------------------------ the class of commands
STRING = [f"SETRANGE source {MIB // 2} x"]
SET = [f"SADD source {' '.join(MEMBERS)}"]
PLACES = [f"GEOADD source {' '.join(f'1 1 {member}' for member in MEMBERS)}"]
DOCUMENT = [f"JSON.SET source $ [{','.join(['{}'] * 500)}]"]
CASES = {
    "SETBIT": ([], "SETBIT {n} 4000000 1"),
    "odd spelling": ([], "SetBit {n} 4000000 1"),
    "SETRANGE": ([], "SETRANGE {n} 500000 x"),
    "SETRANGE of one key": ([], "SETRANGE key {offset} x"),
    "BITFIELD": ([], "BITFIELD {n} SET u8 4000000 1"),
    "BITOP": (STRING, "BITOP NOT {n} source"),
    "COPY": (SET, "COPY source {n}"),
    "COPY DB": (STRING, "COPY source {n} DB 3"),
    "COPY of a stream": ([f"XADD source * f {member}" for member in MEMBERS], "COPY source {n}"),
    "COPY of a hash": ([f"HSET source {n} {TEXT}" for n in range(500)], "COPY source {n}"),
    "COPY and RENAME": (STRING, "COPY source new|RENAME new {n}"),
    "COPY and MOVE": (STRING, "COPY source {n}|MOVE {n} 2"),
    "RESTORE": ([], lambda n: [b"RESTORE", b"%d" % n, b"0", compressed_zeros(1900)]),
    "SUNIONSTORE": (SET, "SUNIONSTORE {n} source"),
    "SINTERSTORE": (SET, "SINTERSTORE {n} source"),
    "SDIFFSTORE": (SET, "SDIFFSTORE {n} source"),
    "SORT": (SET, "SORT source ALPHA STORE {n}"),
    "ZUNIONSTORE": (SET, "ZUNIONSTORE {n} 1 source"),
    "ZINTERSTORE": (SET, "ZINTERSTORE {n} 1 source"),
    "ZDIFFSTORE": (SET, "ZDIFFSTORE {n} 1 source"),
    "ZRANGESTORE": (PLACES, "ZRANGESTORE {n} source 0 -1"),
    "GEORADIUS": (PLACES, "GEORADIUS source 1 1 9 km STORE {n}"),
    "GEOSEARCHSTORE": (PLACES, "GEOSEARCHSTORE {n} source FROMLONLAT 1 1 BYRADIUS 9 km"),
    "PFMERGE": (["PFADD source a", "PFDEBUG TODENSE source"], "|".join(f"PFMERGE {{n}}:{m} source" for m in range(40))),
    "JSON.SET": (DOCUMENT, f'JSON.SET source $[*] "{TEXT}"|RENAME source {{n}}|{DOCUMENT[0].replace("{}", "0")}'),
    "JSON.ARRAPPEND": ([DOCUMENT[0].replace("{}", "[]")], f'JSON.ARRAPPEND source $[*] "{TEXT}"'),
    "JSON.STRAPPEND": ([DOCUMENT[0].replace("{}", '""')], f'JSON.STRAPPEND source $[*] "{TEXT}"'),
    "XREADGROUP": (["XADD s * f v"] * 5000, "XGROUP CREATE s {n} 0|XREADGROUP GROUP {n} c STREAMS s >"),
    "APPEND in a script": ([], lambda _: script("redis.call('APPEND', 'key', string.rep('x', 500000))")),
    "MSET in a script": ([], lambda n: script("redis.call('MSET', 'a', 1, ARGV[1], string.rep('x', 500000))", n)),
    "SETBIT in a script": ([], lambda n: script("redis.call('SETBIT', ARGV[1], 4000000, 1)", n)),
}


def steps(case):
    """Return the commands for twelve steps that add about half a MiB each."""
    step = CASES[case][1]
    if callable(step):
        return [step(n) for n in range(12)]
    return [line.format(n=n, offset=500_000 * n) for n in range(12) for line in step.split("|")]


@pytest.mark.parametrize("case", CASES)
def test_a_pipeline_stops_at_the_limit(case):
    node, follower = Node(quick=False, maxmemory=LIMIT), Node()
    node.lead(commands(*CASES[case][0], "SET probe 1"), followers=[follower])
    (replies,) = node.lead(commands(*steps(case), "SET probe 2", "GET probe"), followers=[follower])
    assert LIMIT * 0.8 < node.budget.used < LIMIT * 1.6
    assert (refused(replies)[-2], replies[-1]) == (True, b"1")
    assert follower.machine.digest() == node.machine.digest()


@pytest.mark.extended
def test_indexes_over_documents_count():
    node = Node(quick=False, maxmemory=LIMIT)
    members = ",".join(f'"f{n}":{n}' for n in range(40))
    node.lead(commands(*(f"JSON.SET c:{n} $ {{{members}}}" for n in range(1500))))
    (replies,) = node.lead(commands(*(f"JSON.INDEX ADD c $.f{n}" for n in range(16))))
    assert refused(replies)[-1]
    finish_builds(node.machine.keyspace[0])
    assert node.budget.used < LIMIT * 1.3


def test_counted_growth_does_not_depend_on_the_progress_of_an_index_build():
    node, follower = Node(quick=False, maxmemory=LIMIT), Node()
    documents = [f'JSON.SET c:{n} $ {{"t":"w{n}"}}' for n in range(300)]
    node.lead(commands(*documents), followers=[follower])
    node.lead(commands("FT.CREATE c ON JSON SCHEMA $.t TEXT", "JSON.INDEX ADD c $.t"), followers=[follower])
    finish_builds(node.machine.keyspace[0])
    writes = ('JSON.SET c:1 $.t "w2"', "COPY c:3 c:4 REPLACE", "JSON.INDEX ADD c $.u", "JSON.INDEX LIST")
    for write in writes:
        before = node.machine.runner.growth.grown
        node.lead(transaction(write), followers=[follower])
        assert follower.machine.runner.growth.grown == node.machine.runner.growth.grown >= before > 0


def test_an_old_entry_counts_the_same_growth_during_an_index_build():
    counted = []
    for is_built in (False, True):
        node = Node(quick=False, maxmemory=LIMIT)
        node.lead(commands("JSON.SET c:1 $ [1]", "JSON.INDEX ADD c $[0]"))
        if is_built:
            finish_builds(node.machine.keyspace[0])
        node.machine.apply(node.machine.index + 1, header(1, V7) + encode_group(commands("JSON.INDEX ADD c $[*]")))
        counted.append(node.machine.runner.growth.grown)
    assert counted[0] == counted[1] > 0


PROPORTIONAL = """
    INCREX MSETEX
    HSETEX
    APPEND BLMOVE BRPOPLPUSH CDECR CINCR CINCRBY DECR DECRBY FUNCTION GEOADD GETSET HINCRBY HINCRBYFLOAT HMSET HSET HSETNX
    INCR INCRBY INCRBYFLOAT LINSERT LMOVE LPUSH LPUSHX LSET MSET MSETNX PSETEX RPOPLPUSH RPUSH RPUSHX SADD SET SETEX SETNX
    XADD XGROUP XSETID ZADD ZINCRBY
"""


def test_every_command_that_takes_memory_is_measured_or_adds_about_its_own_bytes():
    """A command that is not in the list above must say how it grows, with ``growth=`` in its declaration."""
    taking = [command for top in all_commands() for command in (top, *top.subcommands.values()) if takes_space(command)]
    undeclared = {command.parent or command.name for command in taking if command.growth is None}
    assert undeclared == set(PROPORTIONAL.split())
    assert {command.growth for command in taking} <= {None, Growth.PROPORTIONAL, Growth.AMPLIFYING, Growth.REPORTED}


def test_the_fast_path_runs_no_command_that_is_counted():
    for name in tracked_commands():
        assert not any(fast.scan(encode_commands([[name, *[b"1"] * count]]), 100) for count in range(1, 24)), name


# ------------------------------------------------------------------ writes that are not refused
@pytest.mark.parametrize(
    "lines",
    [
        ["BITOP NOT result source"],
        ["COPY source temporary", "DEL temporary"],
        ["COPY source result REPLACE", "SET result small"],
        ["SETBIT source 4000000 1", "SETBIT source 4000000 0"],
        [script("redis.call('SET', 'result', redis.call('GET', 'source'))")],
    ],
    ids=["replaced", "deleted", "overwritten", "in place", "script"],
)
def test_memory_that_is_reused_counts_once(lines):
    node = Node(quick=False, maxmemory=LIMIT)
    node.lead(commands(*STRING))
    assert not any(refused(node.lead(commands(*lines * 20))[0]))


def test_a_transaction_or_a_script_that_has_begun_runs_to_its_end():
    loop = script("for n = 1, 12 do redis.call('SETBIT', n, 4000000, 1) end")
    for first in (transaction(*steps("SETBIT")), transaction(*steps("SETBIT in a script")), commands(loop)):
        node = Node(quick=False, maxmemory=LIMIT)
        _, second, (third,) = node.lead(
            first, transaction("SET a 1"), commands(script("return redis.call('SET', 'a', 1)"))
        )
        assert (node.read("DBSIZE"), second.code, third.code) == (12, "EXECABORT", "OOM")


def test_writes_resume_after_memory_is_freed():
    node = Node(quick=False, maxmemory=LIMIT)
    node.lead(commands(*steps("SETBIT")))
    assert node.machine.memory.full
    node.lead(commands("DEL 0 1 2"))
    assert refused(node.lead(commands(*(f"SETBIT new{n} 4000000 1" for n in range(5))))[0]) == [False] * 3 + [True] * 2


# ------------------------------------------------------------------ entries
def test_entries_in_flight_share_the_headroom():
    node = Node(maxmemory=LIMIT)
    prefaces = [node.budget.directives(node.now, 0)[0] for _ in range(12)]
    for preface, line in zip(prefaces, steps("SETBIT"), strict=True):
        node.apply(*preface, commands(line))
    assert node.read("DBSIZE") == 5


def test_ordinary_writes_seldom_need_a_new_ceiling_and_no_limit_needs_none():
    node, headrooms = Node(maxmemory="100mb"), set()
    for step in range(50):
        node.lead(sets(f"{step}:", 20))
        headrooms.add(node.machine.memory.headroom)
    assert len(headrooms) == 1
    node.lead(settings_group({"maxmemory": "0"}))
    node.lead(commands("SETBIT key 9 1"))
    assert (node.machine.memory.headroom, node.machine.runner.growth.grown) == (None, 0)


def test_a_leader_without_a_limit_removes_the_ceiling():
    node, other = Node(maxmemory=LIMIT), Node()
    node.lead(followers=[other])
    other.lead(commands(*steps("SETBIT")), followers=[node])
    assert (node.read("DBSIZE"), node.machine.memory.packed()) == (12, b"")


def test_ceiling_is_ignored_if_the_settings_changed_meanwhile():
    node = Node(maxmemory=LIMIT, maxmemory_policy="allkeys-lru")
    orders, _ = node.budget.directives(node.now, 0)
    node.apply(*orders, settings_group({"maxmemory_policy": "noeviction"}), *orders, commands(*steps("SETBIT")))
    assert node.machine.memory.evicted_keys == 0


def test_older_entries_are_checked_once_as_when_they_were_written():
    node = Node(maxmemory=LIMIT, version=V3)
    assert node.budget.directives(node.now, 0, V3) is None
    node.apply(ceiling_group(0, 1), commands(*steps("SETBIT")), transaction("SETBIT last 9 1"))
    assert node.read("DBSIZE") == 13


# ------------------------------------------------------------------ eviction
@pytest.mark.parametrize("policy", [policy for policy in POLICIES if policy != "noeviction"])
def test_a_pipeline_evicts_as_it_goes(policy):
    node, interests = Node(quick=False, maxmemory=LIMIT, maxmemory_policy=policy), InterestIndex()
    interests.add("me", [Interest(0, b"", True)])
    changes = ChangeCollector(node.machine, interests)
    node.lead(sets("lasting", 100))
    node.machine.observe(changes, wanted=True)
    lines = [line for n in range(12) for line in (f"SETBIT {n} 4000000 1", f"EXPIRE {n} {100 + n}")]
    assert node.lead(commands(*lines)) == [[0, 1] * 12]
    assert node.budget.used < LIMIT * 1.4
    causes = [change.cause for change in changes.take()[2]]
    assert causes.count(b"evicted") == node.machine.memory.evicted_keys == 112 - node.read("DBSIZE")
    if policy.startswith("volatile"):
        assert (node.holds("lasting"), node.read("EXISTS 7 8 9 10 11")) == (100, 5)


def test_a_pipeline_is_refused_when_no_key_may_be_evicted():
    node = Node(quick=False, maxmemory=LIMIT, maxmemory_policy="volatile-lru")
    assert refused(node.lead(commands(*steps("SETBIT")))[0]) == [False] * 5 + [True] * 7


def test_one_large_write_among_ordinary_ones_leaves_the_choice_to_the_leader():
    node = Node(maxmemory=LIMIT, maxmemory_policy="allkeys-lru")
    node.lead(sets("key", 4500))
    node.lead(commands("SETRANGE large 1500000 x"), sets("more", 10))
    assert node.machine.memory.headroom < 0 == node.machine.memory.evicted_keys


# ------------------------------------------------------------------ replicas
@pytest.mark.extended
@pytest.mark.parametrize("evictable", [NONE, ANY, EXPIRING])
def test_replicas_with_different_histories_decide_alike(evictable):
    """Run random commands under ceilings so low that most entries reach them."""
    rng, stopped = Random(evictable), 0
    nodes = [Node(quick=False, maxmemory="1gb"), Node(), Node()]
    nodes[1].machine.observe(ChangeCollector(nodes[1].machine, InterestIndex()), wanted=True)
    for step in range(120):
        grown = nodes[0].machine.runner.growth.grown
        orders = [full_group(full=False), ceiling_group(0, grown + rng.randrange(600), evictable)][
            : 1 + (step % 3 == 0)
        ]
        lines = [
            item for _ in range(3) for item in rng.choice((FAST_PATH_COMMANDS, rng.choice(GROUPS))).generate(rng, 6)
        ]
        lines += [f"SETRANGE wide{step} 300 x", f"EXPIRE wide{step} 5", script("redis.call('RPUSH', 'row', 'x')")]
        rng.shuffle(lines)
        groups = [commands(*lines[:15], database=step % 2), rng.choice((commands, transaction))(*lines[15:])]
        if step % 20 == 10:
            nodes[2].machine.load(list(nodes[1].machine.dump()))
        for node in nodes:
            node.apply(*orders, *groups)
        nodes[0].budget.refresh(nodes[0].now)
        stopped += nodes[0].machine.memory.full
        assert len({(node.machine.digest(), node.machine.memory.packed()) for node in nodes}) == 1
    assert (stopped if evictable == NONE else nodes[0].machine.memory.evicted_keys) > 40


def test_out_of_range_ceiling_is_an_error():
    assert isinstance(Node().apply(ceiling_group(0, 1 << 70))[0], CommandError)


def test_a_string_is_measured_like_any_other_value():
    lines = "SETBIT k {n} 1|SETRANGE k {n} x|BITFIELD k SET u8 {n} 1|PFADD k {n}|SETBIT k|SETBIT|SET k v|DEL k|RESTORE"
    rng, nodes = Random(1), [Node(), Node()]
    nodes[1].machine.runner.growth._one_key = frozenset()
    for node in nodes:
        node.apply(ceiling_group(0, 1 << 40), commands("RPUSH list a b c"))
    (payload,) = nodes[0].machine.read(0, [[b"DUMP", b"list"]], 0, rng)
    for _ in range(300):
        argv = rng.choice(lines.split("|")).format(n=rng.randrange(5000)).encode().split()
        argv += [b"k", b"0", payload, b"REPLACE"] * (argv == [b"RESTORE"])
        for node in nodes:
            node.machine.runner.run(Context(node.machine.keyspace), [argv])
        assert nodes[0].machine.runner.growth.grown == nodes[1].machine.runner.growth.grown
    assert nodes[0].machine.runner.growth.grown > 0


# ------------------------------------------------------------------ replies
@pytest.mark.parametrize("proto", [2, 0], ids=["answered", "unanswered"])
@pytest.mark.parametrize("line", ["GETRANGE source 1 -1", "DUMP source"])
def test_a_pipeline_holds_one_copied_value_at_a_time(line, proto):
    machine = Node().machine
    context = Context(machine.keyspace, 0, 1)
    machine.runner.run(context, [STRING[0].encode().split()])
    tracemalloc.start()
    try:
        machine.runner.run_encoded(context, commands(*[line] * 63).data, 63, proto, 1024)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 4 * MIB
