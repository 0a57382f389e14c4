"""The surprising merges that docs/reference/eventual.md lists. In each case n3 writes later than n1, but concurrently."""

from __future__ import annotations

import pytest

from chaos.sim.variants.eventual import EventualSimulation

SURPRISES = [
    ("ZADD k 1 m", "ZADD k GT 9 m", "ZADD k GT 5 m", "ZMSCORE k m", [5.0]),
    ("ZADD k 1 x", "ZADD k NX 9 m", "ZADD k NX 5 m", "ZMSCORE k m", [5.0]),
    ("ZADD k 10 m", "ZREM k m", "ZINCRBY k 1 m", "ZMSCORE k m", [1.0]),
    ("SET k a", "DEL k", "SET k b XX", "GET k", b"b"),
    ("SET k a", "APPEND k b", "APPEND k c", "GET k", b"ac"),
    ("SET k a", "GETSET k b", "GETSET k c", "GET k", b"c"),
    ("SET k 0", "INCRBY k 5", "SET k 100", "GET k", b"105"),
    ("SET k 1", "DECR k", "DECR k", "GET k", b"-1"),
    ("SET k 9223372036854775806", "INCR k", "INCR k", "GET k", b"9223372036854775808"),
    ("SET k v", "RENAME k a", "RENAME k b", "EXISTS a b", 2),
    ("SADD k x", "RENAME k a", "SADD k y", "SMEMBERS k", [b"y"]),
    ("INCRBY k 5", "RENAME k a", "INCR k", "MGET a k", [b"5", b"1"]),
    ("SADD k x", "SMOVE k a x", "SMOVE k b x", "EXISTS a b", 2),
    ("RPUSH k x", "LMOVE k a LEFT RIGHT", "LMOVE k a LEFT RIGHT", "LRANGE a 0 -1", [b"x", b"x"]),
    ("RPUSH k x", "LPUSH k a; LTRIM k 0 0", "LPUSH k b; LTRIM k 0 0", "LLEN k", 2),
    ("RPUSH k a b", "LTRIM k 0 0", "LTRIM k 1 1", "LLEN k", 0),
    ("RPUSH k a", "LPOP k", "LSET k 0 b", "LRANGE k 0 -1", [b"b"]),
    ("SADD k x", "SPOP k", "SADD k x", "SMEMBERS k", [b"x"]),
    ("SADD a x; SADD b y", "SUNIONSTORE k a", "SUNIONSTORE k b", "SCARD k", 2),
    ("SET k v EX 100", "EXPIRE k 10 LT", "EXPIRE k 50 LT", "TTL k", 50),
    ("SET k v EX 100", "EXPIRE k 900 GT", "EXPIRE k 500 GT", "TTL k", 900),
]


@pytest.mark.parametrize(("before", "here", "there", "read", "merged"), SURPRISES)
def test_a_surprising_merge(before, here, there, read, merged):
    world = EventualSimulation(1)
    for name, commands in (("n2", before), ("n1", here), ("n3", there)):
        for words in commands.split(";"):
            world.members[name].run(*words.split())
        world.wall.ms += 1
        if name != "n1":
            world.settle(0.1)
    for member in world.members.values():
        reply = member.run(*read.split())
        assert (list(reply) if isinstance(merged, list) else reply) == merged
