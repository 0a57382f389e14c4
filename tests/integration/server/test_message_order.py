"""One connection's messages stay in order although the log is faster than the links that carry the plain ones."""

from __future__ import annotations

from contextlib import ExitStack
from itertools import product

from chaos.patches import Patch
from raftkv.admin.connection import Connection
from raftkv.admin.resp import encode
from raftkv.admin.topology import LOOPBACK
from tests.injected.pubsub import delay_direct_messages

SCRIPT = "EVAL", "return redis.call(unpack(ARGV))", 1, "c"
LOGGED_WAYS = {
    "transaction": lambda *words: [("MULTI",), words, ("EXEC",)],
    "script": lambda *words: [(*SCRIPT, *words)],
    "script behind a read": lambda *words: [("GET", "c"), (*SCRIPT, *words)],
}


def with_slow_messages(make_sharded, shards):
    sharded = make_sharded(0, nodes=3, proxy=True, fsync="no")
    for _ in range(shards):
        sharded.prepare().patches = dict.fromkeys(range(3), Patch.of(delay_direct_messages, 0.03))
    sharded.start(shards)
    return sharded


def assert_plain_message_comes_first(port, subscriber_ports, prefix):
    """Publish plainly and then through the log, one command at a time and as a pipeline."""
    with ExitStack() as stack:
        ports = port, *subscriber_ports
        publisher, *subscribers = (stack.enter_context(Connection(LOOPBACK, at, timeout_s=20)) for at in ports)
        for subscriber in subscribers:
            subscriber.request(f"{prefix}SUBSCRIBE", "c")
        for (name, way), is_pipelined in product(LOGGED_WAYS.items(), (False, True)):
            commands = [(f"{prefix}PUBLISH", "c", "plain"), *way(f"{prefix}PUBLISH", "c", name)]
            for packet in [commands] if is_pipelined else [[words] for words in commands]:
                publisher.send(b"".join(map(encode, packet)))
                for _ in packet:
                    publisher.read()
            for subscriber in subscribers:
                assert [subscriber.read()[2], subscriber.read()[2]] == [b"plain", name.encode()]


def test_a_logged_message_does_not_overtake_a_plain_one(make_sharded):
    cluster = with_slow_messages(make_sharded, 1)[0]
    for place, prefix in product((cluster.leader(), cluster.follower()), ("", "S")):
        assert_plain_message_comes_first(cluster.ports[place], cluster.ports, prefix)


def test_a_logged_message_does_not_overtake_a_plain_one_through_the_proxy(make_sharded):
    sharded = with_slow_messages(make_sharded, 2)
    for ports, prefix in product(sharded.proxy_ports, ("", "S")):
        assert_plain_message_comes_first(ports[1], [*sharded.proxy_ports[0], *sharded.proxy_ports[1]], prefix)
