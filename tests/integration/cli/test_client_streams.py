"""Streams and pub/sub through raftkv's client."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

from raftkv.client import AsyncRaftKV, Message, RaftKV
from raftkv.client.subscription import SILENCE_S_MIN


def test_streams_and_groups(shared_cluster):
    first, second = ("1-0", {"n": "1"}), ("2-0", {"n": "2"})
    with RaftKV(shared_cluster.addresses, decode_responses=True) as client:
        assert client.xadd("s", {"n": 0}, nomkstream=True) is None
        assert [client.xadd("s", {"n": number}, id=number) for number in (1, 2)] == ["1-0", "2-0"]
        assert (client.xlen("s"), client.xrange("s"), client.xrevrange("s", count=1)) == (2, [first, second], [second])
        assert client.xread({"s": 1, "other": 0}) == [("s", [second])]
        assert client.xread({"s": 2}, block=1) == []
        assert client.xgroup_create("s", "g", 0) is True
        assert client.xreadgroup("g", "c", {"s": ">"}, block=1000) == [("s", [first, second])]
        assert (client.xack("s", "g", "2-0"), client.xdel("s", "1-0")) == (1, 1)
        assert client.xreadgroup("g", "c", {"s": 0}) == [("s", [("1-0", {})])]
        assert (client.xgroup_destroy("s", "g"), client.xtrim("s", 0, approximate=False)) == (True, 1)


def test_subscription_survives_silence_and_leaves_a_frozen_node(shared_cluster, wait_until):
    place = shared_cluster.follower()
    with (
        ThreadPoolExecutor(1) as thread,
        RaftKV([shared_cluster.addresses[shared_cluster.leader()]]) as publisher,
        RaftKV([shared_cluster.addresses[place]]) as client,
        client.subscribe("a", "b") as messages,
        shared_cluster.connect(place) as node,
    ):
        messages._read_timeout_s = 0.2
        received = thread.submit(next, messages)

        def pinged():
            return any(
                b" sub=2 " in line and b"cmd=ping" in line for line in node.request("CLIENT", "LIST").splitlines()
            )

        wait_until(pinged, "the subscriber pings its node")
        messages._read_timeout_s = SILENCE_S_MIN  # a frozen node delays the next confirmation by a second
        shared_cluster.pause(place)
        try:
            wait_until(lambda: publisher.publish("b", b"\xff") and received.done(), "a message by way of another node")
        finally:
            shared_cluster.resume(place)
        assert received.result() == Message(b"b", b"\xff")


def test_a_subscription_with_asyncio(shared_cluster):
    async def scenario():
        async with (
            AsyncRaftKV(shared_cluster.addresses, decode_responses=True) as db,
            db.subscribe("c", "d") as messages,
        ):
            assert [await db.publish(channel, "hello") for channel in "dc"] == [1, 1]
            assert [await anext(messages), await anext(messages)] == [Message("d", "hello"), Message("c", "hello")]

    asyncio.run(scenario())
