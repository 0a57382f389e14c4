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
