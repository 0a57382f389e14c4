"""A subscriber learns of the messages that were dropped on the way to its shard."""

from __future__ import annotations

import pytest


def test_an_overflow_between_shards_disconnects_the_subscriber(make_sharded):
    cluster = make_sharded(2, proxy=True, fsync="no")
    burst = "for _ = 1, 9 do redis.call('PUBLISH', 'noise', string.rep('x', 2^20)) end redis.call('PUBLISH', 'c', 'm')"
    with cluster.connect_proxy() as subscriber, cluster.connect_proxy() as publisher:
        subscriber.request("SUBSCRIBE", "c")
        publisher.request("EVAL", burst, 1, cluster.key_in(1))
        with pytest.raises(ConnectionError):
            subscriber.read()


def test_a_failed_call_between_shards_disconnects_the_subscriber(make_sharded):
    cluster = make_sharded(2, proxy=True, fsync="no")
    with cluster.connect_proxy(1) as subscriber, cluster.connect_proxy() as publisher:
        subscriber.request("SUBSCRIBE", "c")
        cluster[1].pause(0)
        publisher.request("PUBLISH", "c", "may be lost")
        cluster[0].wait_until(lambda: "not reaching a shard" in cluster[0].log(0), "the call fails")
        cluster[1].resume(0)
        with pytest.raises(ConnectionError):
            [subscriber.read() for _ in range(2)]


def test_a_message_published_before_the_log_is_replayed_reaches_other_shards(make_sharded):
    cluster = make_sharded(2, nodes=2, fsync="no")
    restarted = cluster[1]
    restarted.kill(0, 1)
    restarted.start(0)  # alone, it cannot apply the entry that made it a shard
    restarted.wait_until(lambda: restarted.status(0), "the node answers")
    with cluster.connect(0) as subscriber, cluster.connect(0) as unlucky, restarted.connect(0) as publisher:
        subscriber.request("SUBSCRIBE", "c")
        unlucky.request("SUBSCRIBE", "dropped")
        restarted.wait_until(lambda: isinstance(publisher.call("PUBLISH", "c", "early"), int), "the node has loaded")
        for channel in (*["noise"] * 8, "dropped"):
            publisher.request("PUBLISH", channel, bytes(1 << 20))
        restarted.heal()
        with pytest.raises(ConnectionError):
            unlucky.read()
        publisher.request("PUBLISH", "c", "late")
        assert subscriber.read()[-1] == b"early"
        assert subscriber.read()[-1] == b"late"
