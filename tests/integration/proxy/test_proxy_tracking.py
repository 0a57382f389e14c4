"""Client-side caching on the proxy port: no cached value stays stale, whichever shard has its key."""

from __future__ import annotations

import time
from random import Random

import pytest
import redis
from redis.cache import CacheConfig

from chaos.cluster import wait_until
from raftkv.protocol.replies import Push
from tests.integration.proxy.listener import Listener
from tests.integration.proxy.test_proxy_changes import client_of, repeating


def tracking(sharded, *options, shard=0):
    listener = Listener(sharded.proxy_ports[shard][0])
    assert listener.do("CLIENT", "TRACKING", "ON", *options) == b"OK"
    return listener


def invalidation(*keys):
    return [b"invalidate", [*keys]]


class Cache:
    """Caches every reply to GET, and trusts the order of replies and invalidations."""

    def __init__(self, listener):
        self.listener, self.values = listener, {}

    def _reply(self):
        while isinstance(item := self.listener.read(), Push):
            for key in [*self.values] if item[1] is None else item[1]:
                self.values.pop(key, None)
        return item

    def fetch(self, *keys):
        self.listener.send(*(("GET", key) for key in keys))
        for key in keys:
            self.values[key] = self._reply()

    def refresh(self):
        self.listener.send(("PING",))
        assert self._reply() == b"PONG"
        return self.values

    def fill(self, key):
        wait_until(lambda: self.fetch(key) or (key in self.refresh() and key in self.refresh()), "the key stays cached")

    def wait_until_dropped(self, key):
        wait_until(lambda: key not in self.refresh(), "the key is invalidated")


def test_a_key_is_invalidated_once_for_each_read(sharded, other, key):
    with tracking(sharded) as reader:
        marker = b"{%b}marker" % key
        reader.do("GET", key)
        reader.do("GET", marker)
        other.request("SET", key, 1)
        assert reader.push() == invalidation(key)
        other.request("SET", key, 2)
        other.request("SET", marker, 1, "PX", 300)
        assert reader.push() == invalidation(marker)
        if reader.do("GET", marker) is not None:
            assert reader.push() == invalidation(marker), "it has expired"
        reader.do("GET", key)
        other.request("FLUSHALL")
        assert reader.push() == invalidation(key)
        assert reader.do("CLIENT", "TRACKINGINFO")[b"flags"] == [b"on"]


@pytest.mark.parametrize(("mode", "choice"), [("OPTIN", "YES"), ("OPTOUT", "NO")])
def test_the_choice_of_caching_covers_one_command_of_a_pipeline(sharded, other, key, mode, choice):
    keys = [key, b"{%b}second" % key]
    cached, uncached = keys if mode == "OPTIN" else keys[::-1]
    with tracking(sharded, mode) as reader:
        reader.send(("CLIENT", "CACHING", choice), *(("GET", name) for name in keys))
        assert [reader.reply() for _ in range(3)] == [b"OK", None, None]
        other.request("SET", uncached, 1)
        other.request("SET", cached, 1)
        assert reader.push() == invalidation(cached)


def test_the_reads_of_a_transaction_are_tracked(sharded, other, key):
    with tracking(sharded, "OPTIN") as reader:
        reader.send(("CLIENT", "CACHING", "YES"), ("MULTI",), ("PTTL", key), ("GET", key), ("EXEC",))
        assert [reader.reply() for _ in range(5)][-1] == [-2, None]
        other.request("SET", key, 1)
        assert reader.push() == invalidation(key)


def test_prefixes_cover_all_shards(sharded, other):
    with tracking(sharded, "BCAST", "PREFIX", "a:") as reader:
        assert reader.do("CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", "b:") == b"OK"
        for shard, prefix in [(0, "a:"), (1, "a:"), (1, "b:")]:
            other.request("SET", sharded.key_in(shard, "c:"), 1)
            other.request("SET", name := sharded.key_in(shard, prefix).encode(), 1)
            assert reader.push() == invalidation(name)


@pytest.mark.parametrize("end", [("CLIENT", "TRACKING", "OFF"), ("RESET",)])
def test_tracking_ends(sharded, other, key, end):
    with tracking(sharded, "BCAST") as reader, tracking(sharded, "BCAST") as witness:
        reader.do(*end)
        reader.do("HELLO", 3)
        other.request("SET", key, 1)
        assert witness.push() == invalidation(key)
        assert (reader.do("GET", key), [*reader.pushes]) == (b"1", [])


def test_invalidations_are_redirected_in_resp2(sharded, other, key):
    port = sharded.proxy_ports[0][0]
    with Listener(port, 2) as reader, Listener(port, 2) as receiver:
        assert reader.do("CLIENT", "TRACKING", "ON", "REDIRECT", receiver.do("CLIENT", "ID")) == b"OK"
        receiver.do("SUBSCRIBE", "__redis__:invalidate")
        reader.do("GET", key)
        other.request("SET", key, 1)
        assert receiver.read() == [b"message", b"__redis__:invalidate", [key]]


@pytest.mark.parametrize("options", [(), ("BCAST",)], ids=["default", "broadcast"])
def test_a_change_that_overtakes_a_reply_is_reported_after_it(sharded, other, options):
    """The pipeline's replies wait for shard 1, while its key on shard 0 changes."""
    near, far = (sharded.key_in(shard).encode() for shard in (0, 1))
    with tracking(sharded, *options) as reader, tracking(sharded, "BCAST") as witness, sharded.connect() as writer:
        other.request("CLIENT", "PAUSE", 700, "WRITE")
        reader.send(("GET", near), ("SET", far, 1))
        wait_until(lambda: b"cmd=set" in writer.request("CLIENT", "LIST").lower(), "the pipeline has started")
        writer.request("SET", near, 1)
        assert witness.push() == invalidation(near)
        assert [reader.reply(), reader.reply()][1] == b"OK"
        reader.pushes.clear()
        while near not in (reader.push()[1] or [near]):
            pass


def test_with_noloop_an_invalidation_follows_the_reply_to_a_write(sharded, key):
    with tracking(sharded, "NOLOOP") as client:
        for value in range(20):
            client.do("GET", key)
            client.do("SET", key, value)
            client.pushes.clear()
            assert client.push() == invalidation(key)
            client.do("PING")


def test_the_clients_of_a_shard_hear_nothing_of_other_shards(sharded, other):
    near, far = (sharded.key_in(shard).encode() for shard in (0, 1))
    with tracking(sharded, "BCAST") as reader, Listener(sharded[0].ports[0]) as direct:
        direct.do("CLIENT", "TRACKING", "ON", "BCAST")
        other.request("SET", far, 1)
        assert reader.push() == invalidation(far)
        other.request("SET", near, 1)
        assert direct.push() == invalidation(near)


@pytest.mark.skipif(redis.VERSION < (6,), reason="the cache of redis-py 5 does not work where hiredis is installed")
def test_redis_py_caches_the_keys_of_all_shards(sharded, other, key):
    with redis.Redis(port=sharded.proxy_ports[0][0], protocol=3, cache_config=CacheConfig()) as reader:
        for value in (b"1", b"2"):
            other.request("SET", key, value)
            wait_until(lambda value=value: reader.get(key) == value, "the cache has the new value")
        wait_until(lambda: reader.get(key) and reader.get_cache().size == 1, "the value is cached")


def test_no_cache_stays_stale_while_the_cluster_gets_its_first_shards(make_sharded):
    sharded, keys = make_sharded(1, spares=2, proxy=True, fsync="no"), [b"k%d" % number for number in range(40)]
    with tracking(sharded) as first, tracking(sharded, "BCAST") as second, client_of(sharded) as writer:
        caches, random = [Cache(first), Cache(second)], Random(1)

        def is_current():
            return all(value == writer.get(key) for cache in caches for key, value in [*cache.refresh().items()])

        def read():
            random.choice(caches).fetch(*random.sample(keys, 3))
            time.sleep(0.001)

        for change in (lambda: sharded.add(1), lambda: sharded.add(2), lambda: sharded.move(0, 5000, 1)):
            with repeating(read, lambda: writer.incr(random.choice(keys))):
                change()
            wait_until(is_current, "nothing stale is kept")
            for key in keys[:8]:
                caches[0].fill(key)
                writer.incr(key)
                caches[0].wait_until_dropped(key)


def test_a_silent_leader_flushes_the_cache_and_its_successor_takes_over(make_sharded):
    sharded = make_sharded(2, nodes=3, proxy=True, fsync="no")
    key = sharded.key_in(1).encode()
    with tracking(sharded) as reader:
        cache = Cache(reader)
        cache.fill(key)
        sharded[1].pause(frozen := sharded[1].leader())
        cache.wait_until_dropped(key)
        sharded[1].kill(frozen)
        cache.fill(key)
        with sharded.connect(1) as writer:
            writer.request("SET", key, 1)
        cache.wait_until_dropped(key)


def test_a_user_who_disables_itself_does_not_silence_other_clients(make_sharded):
    sharded = make_sharded(2, proxy=True, fsync="no")
    key = sharded.key_in(1).encode()
    with Listener(sharded.proxy_ports[0][0]) as first, sharded.connect(1) as writer:
        first.do("ACL", "SETUSER", "leaver", "on", "nopass", "+@all")
        assert [first.do("AUTH", "leaver", "any"), first.do("CLIENT", "TRACKING", "ON")] == [b"OK"] * 2
        with tracking(sharded, "BCAST") as reader:
            assert first.do("ACL", "SETUSER", "leaver", "off") == b"OK"  # which keeps its own connection open

            def is_reported():
                writer.request("SET", key, 1)
                return reader.do("PING") and invalidation(key) in reader.pushes

            wait_until(is_reported, "changes are reported")
