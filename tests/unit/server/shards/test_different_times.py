"""A request across shards runs at the latest of their times, which must not expire the keys of a shard that is behind."""

import pytest

from raftkv.errors import RaftKVError
from tests.unit.server.shards.harness import World
from tests.unit.server.shards.twin_world import direct, key_on, run

HOUR_MS = 3_600_000
REQUESTS = {
    "rename": lambda behind, ahead: ["RENAME", behind, ahead],
    "msetnx": lambda behind, ahead: ["MSETNX", behind, 2, ahead, 2],
    "script": lambda behind, ahead: ["EVAL", "return redis.call('EXISTS', unpack(KEYS))", 2, behind, ahead],
    "derived key": lambda behind, ahead: ["EVAL", "return redis.call('SETNX', ARGV[1], 2)", 1, ahead, behind],
}


def skewed(shard, skew_ms):
    world = World(shards=2)
    world.wait(2)
    world[shard].skew_ms = skew_ms
    return world, key_on(world, 1 - shard), key_on(world, shard)


@pytest.mark.parametrize("shard", [0, 1])
@pytest.mark.parametrize("name", REQUESTS)
@pytest.mark.parametrize(
    "write", [["SET", 1, "EX", 60], ["HSETEX", "EX", 60, "FIELDS", 1, "f", 1]], ids=["key", "field"]
)
def test_a_request_that_would_take_a_live_key_for_expired_is_refused(shard, name, write):
    world, behind, ahead = skewed(shard, HOUR_MS)
    direct(world, write[0], behind, *write[1:])
    before = direct(world, "DUMP", behind)
    reply = run(world, REQUESTS[name](behind, ahead))
    assert isinstance(reply, RaftKVError)
    assert "3600 s ahead" in reply.message
    assert reply.definite
    world.wait(0.5)
    assert not any(group.machine.transactions.prepared for group in world.groups)
    assert (direct(world, "DUMP", behind), direct(world, "EXISTS", ahead)) == (before, 0)


@pytest.mark.parametrize(("skew_ms", "options"), [(HOUR_MS, []), (5000, ["EX", 60])])
def test_keys_without_a_ttl_and_small_differences_are_served(skew_ms, options):
    world, behind, ahead = skewed(1, skew_ms)
    direct(world, "SET", behind, 1, *options)
    direct(world, "SET", f"{{{behind}}}other", 1, "EX", 60)
    assert not isinstance(run(world, ["RENAME", behind, ahead]), RaftKVError)
    assert direct(world, "GET", ahead) == b"1"


EXPIRING = {
    "rename": lambda behind, ahead: ["RENAME", ahead, behind],
    "msetex": lambda behind, ahead: ["MSETEX", 2, behind, 2, f"{{{ahead}}}new", 2, "NX", "EX", 60],
    "script": lambda *keys: ["EVAL", "redis.call('DEL', KEYS[2]) redis.call('SETEX', KEYS[1], 60, 2)", 2, *keys],
    "field": lambda behind, ahead: [
        *("EVAL", "redis.call('DEL', KEYS[1]) redis.call('HSETEX', ARGV[1], 'EX', 60, 'FIELDS', 1, 'f', 1)"),
        *(1, ahead, behind),
    ],
}


@pytest.mark.parametrize("shard", [0, 1])
@pytest.mark.parametrize("name", EXPIRING)
def test_a_request_that_would_set_a_ttl_that_lasts_too_long_is_refused(shard, name):
    world, behind, ahead = skewed(shard, HOUR_MS)
    direct(world, "SET", ahead, 1, "EX", 60)
    reply = run(world, EXPIRING[name](behind, ahead))
    assert isinstance(reply, RaftKVError), direct(world, "TTL", behind)
    assert "3600 s ahead" in reply.message
    assert reply.definite
    world.wait(0.5)
    assert not any(group.machine.transactions.prepared for group in world.groups)
    assert (direct(world, "EXISTS", behind), direct(world, "GET", ahead)) == (0, b"1")


@pytest.mark.parametrize("shard", [0, 1])
def test_a_ttl_counts_in_a_database_that_the_shard_does_not_know_to_be_read(shard):
    world, behind, ahead = skewed(shard, HOUR_MS)
    world[1 - shard].run(["SET", behind, 1, "EX", 60], ["MOVE", behind, 1])
    script = "redis.call('SELECT', 1) return redis.call('SET', KEYS[2], redis.call('EXISTS', KEYS[1]))"
    assert "3600 s ahead" in run(world, ["EVAL", script, 2, behind, ahead]).message
