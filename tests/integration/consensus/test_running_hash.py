"""A difference stops a replica, so equal replicas must never find one, whichever features their scripts meet."""

from __future__ import annotations

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from random import Random
from threading import Event

import pytest

from chaos.cluster import wait_until
from raftkv.protocol.typed import ErrorText
from tests.integration.consensus.test_digest import call
from tests.repetition import in_soak

LIBRARY = """#!lua name=hooks
redis.register_function('upper', function(keys, args) args[3] = args[3]:upper() return args end)
redis.register_function('short', function(keys) return redis.call('STRLEN', keys[1]) < 15000 end)
redis.register_function('audit', function(keys, args) redis.call('XADD', 'audit', 'MAXLEN', 50, '*', 'key', keys[1]) end)
"""
SCRIPTS = (
    "redis.call('SET', KEYS[1], string.rep('x', ARGV[1]))",
    "redis.pcall('SET', KEYS[1], redis.call('GET', KEYS[2]) or math.random(), 'PX', ARGV[1])",
    "redis.call('INCR', 'count') redis.call('APPEND', KEYS[1], string.rep('y', ARGV[1]))",
    "redis.call('SET', KEYS[1], redis.call('TIME')[2] .. redis.call('PTTL', KEYS[2])) error('late')",
    "redis.call('SET', KEYS[1], (redis.call('RANDOMKEY') or '') .. redis.call('DBSIZE'))",
    "redis.call('SET', KEYS[1], cjson.encode(redis.call('SCAN', ARGV[1] % 16384)))",
    "redis.call('SADD', 'set', ARGV[1], KEYS[1]) redis.call('RPUSH', 'queue', redis.call('SPOP', 'set'))",
    "redis.call('HSET', 'hash', ARGV[1] % 200, 1) redis.call('SET', KEYS[1], table.concat(redis.call('HKEYS', 'hash')))",
    "redis.call('SET', KEYS[1], cjson.encode({redis.pcall('MEMORY', 'USAGE', KEYS[2]), redis.pcall('OBJECT', 'IDLETIME', KEYS[2])}))",
    "redis.call('SELECT', 2) redis.pcall('LPUSH', KEYS[1]) return redis.call('GET', KEYS[1])",
    "redis.call('UNLINK', KEYS[1])",
)
ROUND_REQUESTS = 600


def random_commands(rng):
    keys = [f"{rng.choice(('plain', 'hooked'))}:{rng.randrange(600)}" for _ in range(2)]
    script = ("EVAL", rng.choice(SCRIPTS), 2, *keys, rng.randrange(1, 20_000))
    write = ("SET", keys[0], "v" * rng.randrange(20_000))
    if rng.random() < 0.01:
        return [("BRANCH.MERGE", "b", "THEIRS"), ("BRANCH.DROP", "b"), ("BRANCH.CREATE", "b")]
    return rng.choice(
        [
            [script],
            [write, ("GET", keys[1])],
            [("MULTI",), script, write, ("EVAL_RO", *script[1:]), ("EXEC",)],
            [("SELECT", rng.choice((1, "branch:b"))), script, ("SELECT", 0)],
        ]
    )


@pytest.mark.parametrize("policy", ["tier", in_soak("allkeys-lru"), in_soak("noeviction")])
def test_scripts_and_hooks_agree_amid_full_memory_branches_eventual_databases_and_failovers(make_cluster, policy):
    cluster = make_cluster(maxmemory="2mb", maxmemory_policy=policy, eventual="1", digest_interval=500)
    cluster.wait_founded()
    with cluster.connect(0) as connection:
        connection.request("FUNCTION", "LOAD", LIBRARY)
        for phase, name, *more in (("BEFORE", "upper", "ON", "SET"), ("CHECK", "short"), ("AFTER", "audit")):
            connection.request("HOOK.ADD", name, "hooked:*", phase, name, *more)
    stop, outcomes = Event(), []

    def load(place):
        rng = Random(place)
        while not stop.wait(0.05):
            with suppress(OSError), cluster.connect(place) as connection:
                while not stop.is_set():
                    for command in random_commands(rng):
                        reply = connection.call(*command)
                        if "LOADING" in str(reply):
                            raise ConnectionError
                        outcomes.append((command[0], str(reply) if isinstance(reply, ErrorText) else ""))

    def await_requests():
        target = len(outcomes) + ROUND_REQUESTS
        wait_until(lambda: len(outcomes) >= target, "more requests", 120)

    with ThreadPoolExecutor(3) as pool:
        loads = [pool.submit(load, place) for place in range(3)]
        try:
            for saves in (False, True):
                await_requests()
                leader = cluster.leader()
                if saves:
                    call(cluster, leader, "SAVE")
                cluster.kill(leader)
                await_requests()
                cluster.heal()
                cluster.wait_ready()
            await_requests()
        finally:
            stop.set()
    assert [one.result() for one in loads] == [None] * 3
    assert Counter(outcomes)["EVAL", ""] > 100
    assert ("BRANCH.CREATE", "") in outcomes
    cluster.wait_converged()
    for member in cluster.members:
        assert "may be wrong" not in member.log.read_text()
