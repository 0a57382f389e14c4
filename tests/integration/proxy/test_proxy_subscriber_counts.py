"""PUBLISH and PUBSUB count each subscriber once, on whichever shard it is."""

from __future__ import annotations

from chaos.cluster import wait_until
from raftkv.client import RaftKV
from tests.integration.wire import resp


def wait_for_count(connection, channel, count):
    wait_until(lambda: connection.call("PUBLISH", channel, "x") == count, f"{count} subscribers are counted")


def test_a_confirmed_subscription_is_counted_on_other_shards(sharded, proxy, other, key):
    for number in range(20):
        other.request("SUBSCRIBE", channel := b"counted:%d" % number)
        assert proxy.request("PUBLISH", channel, "x") == 1
        assert other.read() == [b"message", channel, b"x"]
    for argv in [("MULTI",), ("SET", key, 1), ("PUBLISH", channel, "x")]:
        proxy.request(*argv)
    assert proxy.request("EXEC") == ["OK", 1]
    with RaftKV(sharded[0].addresses) as client:
        assert client.publish(channel, "x") == 1
    other.close()
    wait_for_count(proxy, channel, 0)


def test_a_subscriber_of_notifications_is_counted_and_served_once(sharded, proxy, other):
    channel = b"__keyevent@0__:counted"
    with sharded.connect_proxy() as publisher:
        wait_until(lambda: publisher.request("PUBSUB", "NUMPAT") == 0, "earlier tests' subscribers have left")
        for subscriber in (proxy, other):
            subscriber.request("PSUBSCRIBE", "*")
        with sharded.connect_proxy(1) as exact:
            exact.request("SUBSCRIBE", channel)
            assert publisher.request("PUBSUB", "NUMSUB", channel) == [channel, 1]
            assert publisher.request("PUBSUB", "NUMPAT") == 1
            assert [publisher.request("PUBLISH", channel, text) for text in ("once", "end")] == [3, 3]
            assert [exact.read()[2], exact.read()[2]] == [b"once", b"end"]


def test_the_counts_follow_failures_and_restarts(make_sharded):
    sharded = make_sharded(2, proxy=True, fsync="no")
    with sharded.connect_proxy(1) as subscriber, sharded.connect_proxy(1) as quiet:
        subscriber.request("SUBSCRIBE", "news")
        quiet.request("SUBSCRIBE", "quiet")
        sharded[0].kill(0)
        sharded[0].start(0)
        sharded[0].leader()
        with sharded.connect_proxy() as publisher:
            wait_for_count(publisher, "news", 1)
            sharded[1].pause(0)
            wait_for_count(publisher, "news", 0)
            sharded[1].resume(0)
            wait_for_count(publisher, "quiet", 1)  # the other subscriber may have missed messages, and is disconnected
            sharded[1].kill(0)
            wait_for_count(publisher, "quiet", 0)


def test_a_subscription_gets_its_nodes_messages_before_it_is_confirmed(make_sharded):
    """Django Channels subscribes and publishes without reading the confirmations."""
    sharded = make_sharded(2, proxy=True, fsync="no")
    with sharded.connect_proxy() as subscriber, sharded.connect_proxy() as publisher:
        subscriber.request("SUBSCRIBE", "a")
        sharded[1].pause(0)
        subscriber.send(resp("SUBSCRIBE", "b") + resp("SUBSCRIBE", "c") + resp("PING"))
        publisher.request("PING")  # the node has now read the other connection too
        assert publisher.request("PUBLISH", "c", "early") == 1
        sharded[1].resume(0)
        assert [subscriber.read() for _ in range(2)] == [[b"subscribe", b"b", 2], [b"subscribe", b"c", 3]]
        assert sorted(subscriber.read() for _ in range(2)) == [[b"message", b"c", b"early"], [b"pong", b""]]


def test_a_long_pipeline_of_subscriptions_is_confirmed_in_order(proxy, other):
    names = [b"many:%d" % number for number in range(1000)]
    other.send(b"".join(resp("SUBSCRIBE", name) for name in names))
    assert [other.read()[1] for _ in names] == names
    assert proxy.request("PUBLISH", names[-1], "x") == 1


def test_a_message_does_not_overtake_a_subscription_that_was_sent_first(sharded, proxy):
    with sharded.connect_proxy() as subscriber:
        subscriber.request("SUBSCRIBE", "first")
        for number in range(50):
            proxy.request("PING")
            subscriber.send(resp("SUBSCRIBE", channel := b"raced:%d" % number))
            assert proxy.request("PUBLISH", channel, "x") == 1
            assert [subscriber.read()[0] for _ in range(2)] == [b"subscribe", b"message"]
