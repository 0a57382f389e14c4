"""Commands, transactions and scripts with keys on several shards, through the proxy port."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from random import Random

import pytest

from raftkv.commands.slots import data_command
from raftkv.server.shards.transactions.values import VALUE_BYTES_MAX
from tests.differential.groups import GROUPS
from tests.differential.harness import redis_server, replies_match, report
from tests.differential.oracles import REDIS_7
from tests.differential.resp import Connection
from tests.repetition import scaled, soak_after
from tests.unit.hooks.hook_node import FUNCTIONS, library

COMPARED = [group for group in GROUPS if group.name not in {"streams", "locks", "hashes", "sorting"}]
"""The others have no commands with several keys, or ones that differ from Redis 7.0 or need patterns."""
RANDOM = {"SPOP", "SRANDMEMBER", "ZRANDMEMBER"}
EVENTUAL = b"15"
SAME_AS_ARGV = b"return redis.pcall(unpack(ARGV))"


@pytest.fixture(scope="module")
def redis_port(tmp_path_factory):
    with redis_server(tmp_path_factory.mktemp("redis")) as port:
        yield port


@pytest.fixture
def keys(sharded):
    """A key of each shard."""
    return [sharded.key_in(number).encode() for number in (0, 1)]


def keys_of(argv):
    command = data_command(argv)
    return [] if command is None or command.name in RANDOM or command.reads_any_key(argv) else command.keys_of(argv)


def as_script(argv):
    """Return a script for a write, since their replies have no unspecified order."""
    command, keys = data_command(argv), keys_of(argv)
    if not command.write or command.cross_database(argv):
        return argv
    return [b"EVAL", SAME_AS_ARGV, b"%d" % len(keys), *keys, *argv]


@REDIS_7.required
@pytest.mark.parametrize("seed", soak_after(1, range(scaled(6))))
@pytest.mark.parametrize("group", COMPARED, ids=lambda group: group.name)
def test_replies_match_redis(sharded, redis_port, group, seed):
    rng = Random(f"{group.name}/{seed}")
    proto = rng.choice((2, 3))
    names = {key: sharded.key_in(at % 2, f"{at}:").encode() for at, key in enumerate(dict.fromkeys(group.pools["key"]))}
    generated = replace(group, pools=group.pools | {"key": (*names.values(),)}).generate(rng, 300)
    commands = [argv for argv in generated if keys_of(argv) and data_command(argv).blocking is None]
    commands = [argv for argv in commands if not (data_command(argv).cross_database(argv) and EVENTUAL in argv)]
    commands = [as_script(argv) if rng.random() < 0.2 else argv for argv in commands]
    with closing(Connection(redis_port)) as redis, closing(Connection(sharded.proxy_ports[seed % 2][0])) as proxy:
        for connection in (redis, proxy):
            connection.request([[b"HELLO", b"%d" % proto], [b"FLUSHALL"]])
        start = 0
        while batch := commands[start : start + rng.choice((1, 1, 2, 5))]:
            if len(batch) == 1:
                ours, expected = proxy.request(batch), redis.request(batch)
            else:
                (kind, ours), (_, expected) = (
                    connection.request([[b"MULTI"], *batch, [b"EXEC"]])[-1] for connection in (proxy, redis)
                )
                assert kind == "array", (ours, batch)
            for at, pair in enumerate(zip(ours, expected, strict=True), start):
                assert replies_match(commands[at], *pair), report(commands, at, *pair, group.name)
            start += len(batch)


def test_a_hook_that_refuses_one_key_refuses_the_whole_command(proxy, keys):
    proxy.request(*library("hooked", **FUNCTIONS))
    try:
        for guarded, free in (keys, keys[::-1]):
            proxy.request("HOOK.ADD", "short", guarded, "CHECK", "short", "REPLACE")
            proxy.request("SET", free, "too long")
            script = "redis.call('DEL', KEYS[1]) redis.call('SET', KEYS[2], 'too long')"
            for argv in (
                ["MSET", free, "new", guarded, "too long"],
                ["RENAME", free, guarded],
                ["EVAL", script, 2, free, guarded],
            ):
                assert proxy.call(*argv).startswith("REJECTED")
                assert proxy.request("MGET", free, guarded) == [b"too long", None]
            proxy.request("DEL", free)
    finally:
        proxy.request("HOOK.DEL", "short")
        proxy.request("FUNCTION", "DELETE", "hooked")


def test_a_script_or_function_loaded_at_one_node_runs_across_shards_at_another(proxy, other, keys):
    body = "return redis.call('INCRBY', KEYS[2], redis.call('INCR', KEYS[1]))"
    assert other.request("EVALSHA", proxy.request("SCRIPT", "LOAD", body), 2, *keys) == 1
    proxy.request("FUNCTION", "LOAD", f"#!lua name=both\nredis.register_function('both', function(KEYS) {body} end)")
    try:
        assert other.request("FCALL", "both", 2, *keys) == 3
    finally:
        proxy.request("FUNCTION", "DELETE", "both")


def test_a_script_across_shards_has_the_permissions_of_its_user(proxy, other, keys):
    proxy.request("ACL", "SETUSER", "ada", "on", ">secret", "~*", "+@all", "-incr")
    try:
        other.request("AUTH", "ada", "secret")
        assert "can't run this command" in other.call("EVAL", SAME_AS_ARGV, 2, *keys, "INCR", keys[0])
        assert other.request("EVAL", SAME_AS_ARGV, 2, *keys, "DECR", keys[0]) == -1
    finally:
        proxy.request("ACL", "DELUSER", "ada")


def test_a_refused_command_leaves_its_keys_unchanged_and_unlocked(proxy, keys):
    rollup = b"{%b}rollup" % keys[0]
    for argv in (
        ["TS.CREATE", keys[0]],
        ["TS.CREATE", rollup],
        ["TS.CREATERULE", keys[0], rollup, "AGGREGATION", "avg", 9],
    ):
        proxy.request(*argv)
    assert "hash tag" in proxy.call("RENAME", *keys)
    assert "hash tag" in proxy.call("EVAL", SAME_AS_ARGV, 0, "RENAME", *keys)
    assert proxy.request("DEL", *keys) == 1


def test_a_large_value_is_renamed_across_shards(proxy, keys):
    proxy.request("SETRANGE", keys[0], VALUE_BYTES_MAX, "x")
    proxy.request("RENAME", *keys)
    proxy.request("EVAL", SAME_AS_ARGV, 0, "RENAME", *keys[::-1])
    assert [proxy.request("STRLEN", key) for key in keys] == [VALUE_BYTES_MAX + 1, 0]


def test_a_transaction_across_shards_cannot_reach_an_eventual_database(proxy, keys):
    for source, target in (keys, keys[::-1]):
        proxy.request("MSET", source, "1", target, "2")
        assert "eventual" in proxy.call("COPY", source, target, "DB", EVENTUAL)
        for commands in (
            [["MOVE", source, EVENTUAL], ["RENAME", source, target]],
            [["DEL", source], ["SELECT", EVENTUAL], ["MSET", source, "3", target, "3"]],
        ):
            replies = [proxy.call(*argv) for argv in (["MULTI"], *commands, ["EXEC"])]
            assert any("eventual" in reply for reply in replies if isinstance(reply, str)), replies
            assert proxy.request("MGET", source, target) == [b"1", b"2"]


def test_effects_may_need_wider_locks_than_their_script(proxy, keys):
    """A command for a time series locks its whole slot."""
    script = "for _, key in ipairs(KEYS) do redis.call('TS.ADD', key, 1, 2) end return #KEYS"
    assert proxy.request("EVAL", script, 2, *keys) == 2
    assert [proxy.request("TS.GET", key)[0] for key in keys] == [1, 1]


def test_reads_leave_nothing_in_the_log_of_their_last_shard(sharded, proxy, keys):
    neighbour, reads = sharded.key_in(1, "neighbour"), 100
    proxy.request("MSET", keys[0], "1", keys[1], "2", neighbour, "3")
    before = sharded[1].applied(0)
    for _ in range(reads):
        assert proxy.request("MGET", keys[1], neighbour) == [b"2", b"3"]
        assert proxy.request("MGET", *keys) == [b"1", b"2"]
    assert sharded[1].applied(0) - before < reads / 4  # the shard also has entries of its own
    assert proxy.request("DEL", *keys) == 2
