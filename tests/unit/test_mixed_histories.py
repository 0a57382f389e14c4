"""Eviction, documents, receipts, scripts under rules and waiting clients in one log, on replicas that differ in all else."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace
from unittest import mock

import pytest

from raftkv.config import Settings
from raftkv.fast import plain
from raftkv.machine.batch import ALARM, OPEN, PLAIN, TXN, WATCH, Group, Run, Watched, encode_group, header
from raftkv.machine.events import Events
from raftkv.machine.machine import StateMachine
from raftkv.machine.memory import evicting, setting
from raftkv.machine.receipts import once
from raftkv.machine.waiting import asking, leaving
from raftkv.protocol.encoder import encode, encode_commands, encode_many
from raftkv.server.memory.budget import Budget
from raftkv.store.digest import digest_of

CHOICES = {
    "K": ["u:1", "u:2", "u:3", "u:{1}", "v:{1}", "w"],
    "N": ["0", "1", "2"],
    "T": ["5", "40", "5000"],
    "P": ["$", "$.n", "$.tags", "$.tags[*]", "$..n", ".long"],
    "V": ["1", "1.0", "null", '"é"', "[1,true]", '{"n":2}'],
    "D": ['{"n":1,"tags":["a",2]}', '{"n":2.0,"tags":[]}', f'{{"n":3,"tags":[null],"long":"{"x" * 1100}"}}'],
    "MANY": [" ".join(map(str, range(140)))],
}
READS = """
    GET K; MGET K K; TYPE K; TOUCH K; PTTL K; DUMP K; ZRANK K 1; SORT_RO K BY u:* GET u:*; KEYS *; DBSIZE; MEMORY USAGE K;
    OBJECT IDLETIME K; OBJECT FREQ K; OBJECT ENCODING K; JSON.GET K P; JSON.RESP K; JSON.TYPE K P; JSON.DEBUG MEMORY K;
    JSON.INDEX LIST; JSON.FIND u @.n>=1; JSON.FIND u @.n==2 EXPLAIN
"""
WRITES = """
    SET K N; SET K N PX T; MSET K N K N; INCR K; APPEND K V; GETDEL K; DEL K; DELETE K K; PEXPIRE K T; PERSIST K; RENAME K K;
    COPY K K REPLACE; MOVE K 1; RPUSH K N; RPUSH K MANY; LPOP K; HSET K MANY; HDEL K N; SADD K MANY; SPOP K; ZADD K MANY;
    ZUNIONSTORE K 2 K K; XADD K * f N; JSON.SET K $ D; JSON.SET K $ D; JSON.MSET K $ D K P V; JSON.SET K P V; JSON.MERGE K $ D;
    JSON.DEL K P; JSON.CLEAR K P; JSON.NUMINCRBY K P N; JSON.ARRAPPEND K P V; JSON.ARRPOP K P; JSON.INDEX ADD u P;
    JSON.INDEX ADD u $.n; JSON.INDEX DEL u P
"""
SWEEPING = "CLEAR; SWAPDB 0 1; JSON.INDEX DEL u"
KEEPS_THE_REPLY = b"local got = redis.pcall(unpack(ARGV)) redis.pcall('SET', 'kept', cjson.encode(got)) return got"
RULES = [b"~* +@all", b"~u:* ~kept +@all -@dangerous", b"%R~* +@read\n~w +@json", b"no rule"]
POLICIES = ["noeviction", "allkeys-lru", "allkeys-lfu", "allkeys-random", "volatile-ttl", "volatile-lru"]


def drawn(rng: Random, lines: str) -> list[bytes]:
    words = rng.choice(lines.split(";")).split()
    return " ".join(rng.choice(CHOICES.get(word, [word])) for word in words).encode().split()


def any_command(rng: Random) -> list[bytes]:
    argv = drawn(rng, *rng.choices([WRITES, READS, SWEEPING], [100, 40, 1]))
    script = [b"EVAL", rng.choice([b"", b"#!lua\n", b"#!lua flags=allow-oom\n"]) + KEEPS_THE_REPLY, b"0", *argv]
    return rng.choices([argv, script, [b"RAFT.AS", rng.choice(RULES), b"ada", *script]], [6, 1, 1])[0]


def group_of(kind: int, database: int, commands: list[list[bytes]], **more) -> Group:
    return Group(kind, database, len(commands), encode_commands(commands), **more)


def any_group(rng: Random, index: int, session: bytes, revision: int) -> Group:
    database, keys, client = int(rng.random() < 0.2), drawn(rng, "K K"), rng.randrange(3)
    commands = [any_command(rng) for _ in range(rng.randint(1, 6))]
    weights = {
        group_of(PLAIN, database, commands): 12,
        group_of(TXN, database, commands, watches=(Watched(database, keys[0], index - 2),)): 2,
        group_of(TXN, database, commands, run=Run(session, index, index - 2)): 2,
        group_of(WATCH, database, [keys]): 1,
        once(b"ada", b"%d" % rng.randrange(20), b"", commands, database=database, proto=3, window_ms=99, room=2000): 3,
        asking(b"n1", client, index, 200, database, drawn(rng, "BLPOP K K 0; BLMOVE K K LEFT LEFT 0")): 1,
        leaving(b"n1", client, 0): 1,
        evicting(database, keys, revision, expiring=rng.random() < 0.5): 1,
        setting({"maxmemory": rng.choice(["0", "12000", "40000"]), "maxmemory_policy": rng.choice(POLICIES)}): 1,
    }
    return rng.choices(list(weights), list(weights.values()))[0]


def is_pipeline(group: Group) -> bool:
    return group.kind == PLAIN and group.run is None


def on_the_wire(groups: list[Group], results: list) -> list:
    return [
        encode_many(result, 3) if is_pipeline(group) else result if group.run and type(result) is tuple else encode(result, 3)
        for group, result in zip(groups, results, strict=True)
    ]  # fmt: skip


def as_leader(machine: StateMachine, index: int, entry: bytes, groups: list[Group]) -> list:
    """Pipelines go from bytes to bytes."""
    wishes = {"parsed": None, "encoded": True, "proto": 3, "room": 1 << 30}
    askers = [[SimpleNamespace(count=one.commands, raw=one.data, database=one.database, **wishes)] for one in groups]
    machine.prepare(entry, askers)
    return [
        getattr(result[0], "replies", result[0]) if is_pipeline(group) else on_the_wire([group], [result])[0]
        for group, result in zip(groups, machine.apply(index, entry), strict=True)
    ]


def state_of(machine: StateMachine) -> tuple:
    parts = [one.packed() for one in machine.parts.values()]
    return machine.digest(), parts, machine.waiting.packed(), machine.sessions.by_id, machine.watches.by_key


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 20))])
def test_replicas_agree(seed):
    """The leader's victims also depend on the hashes of its keys: PYTHONHASHSEED repeats a history exactly."""
    rng, now_ms = Random(seed), 1000
    leader, in_python, observed, restarted = (StateMachine() for _ in range(4))
    follower = StateMachine(answers_all=False)
    machines = leader, in_python, observed, restarted, follower
    observed.observe(Events(lambda: observed.keyspace, lambda *_: None), wanted=True)
    budget = Budget(Settings(), leader, dict, 1 << 30, Random(seed))
    leader.memory.on_settings = budget.read_settings
    opening = header(now_ms) + encode_group(Group(OPEN, 0, 0, b"", numbers=(60_000,)))
    (session,) = {bytes.fromhex(one.apply(1, opening)[0].decode()) for one in machines}
    for index in range(2, 160):
        now_ms += rng.randrange(10)
        groups, done = budget.orders(now_ms, 1000) or ([], lambda: None)
        groups += [any_group(rng, index, session, leader.memory.revision) for _ in range(3)]
        if alarm := {70: b"RAISE n2 NOSPACE full", 80: b"CLEAR n2 NOSPACE"}.get(index % 100):
            groups.append(group_of(ALARM, 0, [alarm.split()]))
        entry = header(now_ms, 3) + b"".join(map(encode_group, groups))
        with mock.patch("raftkv.store.keyspace.delete_keys", plain.delete_keys):
            replies = on_the_wire(groups, in_python.apply(index, entry))
        assert as_leader(leader, index, entry, groups) == replies
        assert on_the_wire(groups, observed.apply(index, entry)) == replies
        assert on_the_wire(groups, restarted.apply(index, entry)) == replies
        follower.apply(index, entry)
        done()
        leader.read(0, [drawn(rng, READS) for _ in range(3)], now_ms + 50, Random(index))
        assert all(one.ledger is None or len(one.ledger) == one.size for one in leader.keyspace.databases)
        if index % 25 == 0:
            restarted.load(rng.choice(machines).dump())
        first, *others = map(state_of, machines)
        assert others == [first] * len(others)
    assert digest_of(leader.keyspace) == leader.digest()[0]
    assert leader.memory.evicted_keys
    assert leader.receipts.by_name
