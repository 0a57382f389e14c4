"""Clients that were given only the address of a shard that is then removed."""

from __future__ import annotations

import asyncio

import pytest

from chaos.cluster import wait_until
from raftkv.client import AsyncRaftKV, RaftKV


@pytest.mark.parametrize("is_shut_down", [False, True])
def test_subscriptions_and_commands_move_to_another_shard(make_sharded, is_shut_down):
    cluster = make_sharded(2, fsync="no")
    channel = cluster.key_in(1, "channel")

    def remove():
        cluster.remove(1)
        with cluster.connect(1) as connection:
            wait_until(lambda: not connection.request("PUBSUB", "CHANNELS"), "the subscriber is disconnected")
            assert connection.call("SUBSCRIBE", "news").startswith("CLUSTERDOWN")
        if is_shut_down:
            cluster[1].kill(0)

    async def listen(publisher):
        async with AsyncRaftKV(cluster[1].addresses, decode_responses=True) as client, client.pubsub() as pubsub:
            await pubsub.subscribe("news")
            await pubsub.ssubscribe(channel)
            remove()
            heard = set()
            async with asyncio.timeout(20):
                while heard != {"news", channel}:
                    publisher.publish("news", "x")
                    publisher.spublish(channel, "x")
                    while message := await pubsub.get_message(timeout=0.05):
                        heard |= {message["channel"]} if message["data"] == "x" else set()

    with RaftKV(cluster[0].addresses) as publisher, RaftKV(cluster[1].addresses) as idle:
        assert idle.get(channel) is None
        asyncio.run(listen(publisher))
        assert (idle.incr(channel), idle.eval("return 7", 0), idle.dbsize()) == (1, 7, 1)
