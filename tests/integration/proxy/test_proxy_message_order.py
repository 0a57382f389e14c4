"""One client's messages reach every subscriber in order, whichever shards publish them."""

from __future__ import annotations

import time
from contextlib import ExitStack
from itertools import product
from random import Random
from select import select

from raftkv.client import RaftKV
from raftkv.protocol.encoder import encode_commands
from raftkv.server.pubsub.acks import ACK_TIMEOUT_S

SCRIPT = "redis.call('SET', KEYS[1], 1) redis.call('PUBLISH', 'news', ARGV[1])"


def requests(rng, keys, number):
    key, publish = rng.choice(keys), ("PUBLISH", "news", number)
    return rng.choice(
        [
            [publish],
            [("PUBLISH", "other", number), publish, ("PUBLISH", "other", number)],
            [("EVAL", SCRIPT, 1, key, number)],
            [("MULTI",), ("SET", key, 1), publish, ("EXEC",)],
            [("MULTI",), *(("SET", name, 1) for name in keys), publish, ("EXEC",)],
        ]
    )


def test_messages_keep_their_order_on_leaders_and_followers(make_sharded):
    sharded = make_sharded(2, nodes=3, proxy=True, fsync="no")
    keys, rng = [sharded.key_in(shard) for shard in (0, 1)], Random(1)
    with ExitStack() as stack:
        subscribers = [stack.enter_context(sharded.connect_proxy(*node)) for node in product(range(2), range(3))]
        publishers = [stack.enter_context(sharded.connect_proxy(0, node)) for node in range(3)]
        client = stack.enter_context(RaftKV(sharded.addresses))
        for subscriber in subscribers:
            subscriber.request("SUBSCRIBE", "news")
        for number in range(300):
            commands = [[str(word).encode() for word in argv] for argv in requests(rng, keys, number)]
            (publisher := publishers[number // 100]).send(encode_commands(commands))
            for _ in commands:
                publisher.read()
        for number in range(300, 400, 2):
            client.eval(SCRIPT, 1, rng.choice(keys), number)
            client.publish("news", number + 1)
        for subscriber in subscribers:
            assert [int(subscriber.read()[2]) for _ in range(400)] == [*range(400)]


def test_the_scripts_of_one_transaction_or_pipeline_publish_in_order(sharded, proxy, other):
    scripts = [["EVAL", SCRIPT, "1", sharded.key_in(number % 2), str(number)] for number in range(6)]
    other.request("SUBSCRIBE", "news")
    for commands in scripts, [["MULTI"], *scripts[:5], ["PUBLISH", "news", "5"], ["EXEC"]]:
        proxy.send(encode_commands([[word.encode() for word in argv] for argv in commands]))
        assert [int(other.read()[2]) for _ in scripts] == [*range(6)]
        for _ in commands:
            proxy.read()


def test_later_messages_are_sent_while_a_reply_waits(make_sharded):
    sharded = make_sharded(2, proxy=True, fsync="no")
    with sharded.connect_proxy(1) as hung, sharded.connect_proxy() as near, sharded.connect_proxy() as publisher:
        for subscriber in hung, near:
            subscriber.request("SUBSCRIBE", "news")
        sharded[1].pause(0)
        for message in b"first", b"second":
            publisher.send(encode_commands([[b"PUBLISH", b"news", message]]))
            assert near.read()[2] == message
        assert not select([publisher.stream], [], [], 0)[0]
        sharded[1].resume(0)
        assert [publisher.read(), publisher.read()] == [2, 2]


def test_a_hung_node_with_subscribers_delays_only_one_reply(make_sharded):
    sharded = make_sharded(2, proxy=True, fsync="no")
    with sharded.connect_proxy(1) as subscriber, sharded.connect_proxy() as publisher:
        subscriber.request("SUBSCRIBE", "news")
        script = ("EVAL", SCRIPT, 1, sharded.key_in(0))
        sharded[1].pause(0)
        publisher.send(encode_commands([[b"PUBLISH", b"news", b"first"]]))
        assert not select([publisher.stream], [], [], ACK_TIMEOUT_S / 4)[0]
        assert publisher.read() == 1
        began = time.monotonic()
        for number in range(100):
            publisher.request(*script, number)
        assert time.monotonic() - began < 50 * ACK_TIMEOUT_S
        sharded[1].resume(0)
        assert subscriber.read()[2] == b"first"
