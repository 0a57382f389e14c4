"""Client-side caching: whoever keeps what he has read is told when it changes, at every node."""

from __future__ import annotations

import time
from random import Random

import pytest
import redis
from redis.cache import CacheConfig
from redis.connection import CacheProxyConnection

from tests.integration.wire import OK, Wire

KEYS = [f"k{number}" for number in range(20)]


@pytest.mark.parametrize("place", ["leader", "follower"])
@pytest.mark.skipif(redis.VERSION < (6,), reason="the cache of redis-py 5 does not work where hiredis is installed")
def test_a_caching_client_ends_up_with_what_there_is(shared_cluster, wait_until, monkeypatch, place):
    """redis-py's own cache reads at one node while others write at all of them."""
    monkeypatch.setattr(CacheProxyConnection, "MIN_ALLOWED_VERSION", "7.0.0")  # of a Redis, though 6.0 can do it
    reads_at = getattr(shared_cluster, place)()
    rng = Random(1)
    writers = [redis.Redis(port=port, decode_responses=True) for port in shared_cluster.ports]
    with redis.Redis(
        port=shared_cluster.ports[reads_at], protocol=3, decode_responses=True, cache_config=CacheConfig()
    ) as reader:
        for number in range(600):
            key = rng.choice(KEYS)
            if rng.random() < 0.4:
                rng.choice(writers).set(key, number, px=rng.choice([None, 50]))
            else:
                reader.get(key)
        writers[0].mset(dict.fromkeys(KEYS[:10], "last"))
        wait_until(lambda: all(reader.get(key) == writers[0].get(key) for key in KEYS), "nothing stale is kept")
        assert reader.get_cache().size > 0
        calls = writers[reads_at].info("commandstats")["cmdstat_get"]["calls"]
        assert reader.get(KEYS[0]) == "last"
        assert writers[reads_at].info("commandstats")["cmdstat_get"]["calls"] == calls, "it was asked again"


def listening(wire, *options):
    wire.do("HELLO", "3")
    assert wire.do("CLIENT", "TRACKING", "ON", *options) == OK


def test_a_transaction_and_a_choice_as_rueidis_sends_them(shared_cluster):
    with Wire(shared_cluster.ports[shared_cluster.follower()]) as reader, Wire(shared_cluster.ports[0]) as writer:
        writer.do("SET", "a", "1")
        listening(reader, "OPTIN")
        reader.do("GET", "a")
        for words in (("CLIENT", "CACHING", "YES"), ("MULTI",), ("PTTL", "b"), ("GET", "b"), ("EXEC",)):
            reader.do(*words)
        writer.do("SET", "a", "2")
        writer.do("SET", "b", "2")
        assert reader.read() == ("push", [("bulk", b"invalidate"), ("array", [("bulk", b"b")])])


def test_prefixes_tell_of_keys_that_nobody_read(shared_cluster):
    with Wire(shared_cluster.ports[1]) as reader, Wire(shared_cluster.ports[2]) as writer:
        listening(reader, "BCAST", "PREFIX", "user:")
        writer.do("SET", "other", "1")
        writer.do("SET", "user:1", "1")
        assert reader.read() == ("push", [("bulk", b"invalidate"), ("array", [("bulk", b"user:1")])])


def test_another_connection_is_told_in_resp2(shared_cluster):
    port = shared_cluster.ports[0]
    with Wire(port) as told, Wire(port) as reader, Wire(shared_cluster.ports[1]) as writer:
        _, number = told.do("CLIENT", "ID")
        told.do("SUBSCRIBE", "__redis__:invalidate")
        reader.do("CLIENT", "TRACKING", "ON", "REDIRECT", number)
        reader.do("GET", "k")
        writer.do("SET", "k", "1")
        assert told.read() == (
            "array", [("bulk", b"message"), ("bulk", b"__redis__:invalidate"), ("array", [("bulk", b"k")])]
        )  # fmt: skip


def test_who_may_have_missed_a_change_is_told_to_forget_all(cluster):
    follower = cluster.follower()
    with Wire(cluster.ports[follower]) as reader:
        listening(reader)
        reader.do("GET", "k")
        for place in {0, 1, 2} - {follower}:
            cluster.pause(place)
        began = time.monotonic()
        assert reader.read()[1][0] == ("bulk", b"invalidate")
        assert time.monotonic() - began < 20
