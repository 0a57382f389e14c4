"""One connection's messages stay in order although the log is faster than the links that carry the plain ones."""

from __future__ import annotations

import json
import time
from contextlib import ExitStack
from itertools import product
from urllib.request import urlopen

import pytest

from chaos.patches import Patch
from raftkv.admin.connection import Connection
from raftkv.admin.resp import encode
from raftkv.admin.topology import LOOPBACK
from raftkv.protocol.typed import ErrorText
from tests.injected.pubsub import delay_direct_messages
from tests.integration.grpc_api.calls import connect
from tests.ports import free_ports

DELAY_S = 0.03
SCRIPT = "EVAL", "return redis.call(unpack(ARGV))", 1, "c"
LOGGED_WAYS = {
    "transaction": lambda *words: [("MULTI",), words, ("EXEC",)],
    "script": lambda *words: [(*SCRIPT, *words)],
    "script behind a read": lambda *words: [("GET", "c"), (*SCRIPT, *words)],
}
PLAIN_WAYS = (
    lambda *words: [words],
    lambda *words: [("MULTI",), ("UNSUBSCRIBE", "other"), words, ("EXEC",)],  # this keeps it out of the log
)


def with_slow_messages(make_sharded, shards, settings=()):
    sharded = make_sharded(0, nodes=3, proxy=True, fsync="no")
    for _ in range(shards):
        cluster = sharded.prepare()
        cluster.patches = dict.fromkeys(range(3), Patch.of(delay_direct_messages, DELAY_S))
    for place, own in enumerate(settings):
        cluster.extra_env[place].update(own)
    sharded.start(shards)
    for cluster in sharded.shards:
        with Connection(LOOPBACK, cluster.ports[cluster.leader()], timeout_s=20) as connection:
            started = time.monotonic()
            connection.request("SUBSCRIBE", "probe")
            assert time.monotonic() - started >= DELAY_S
    return sharded


def assert_plain_message_comes_first(port, subscriber_ports, prefix, plain_ways=PLAIN_WAYS):
    """Publish plainly and then through the log, one command at a time and as a pipeline."""
    with ExitStack() as stack:
        ports = port, *subscriber_ports
        publisher, *subscribers = (stack.enter_context(Connection(LOOPBACK, at, timeout_s=20)) for at in ports)
        for subscriber in subscribers:
            subscriber.request(f"{prefix}SUBSCRIBE", "c")
        for plain, (name, way), is_pipelined in product(plain_ways, LOGGED_WAYS.items(), (False, True)):
            commands = [*plain(f"{prefix}PUBLISH", "c", "plain"), *way(f"{prefix}PUBLISH", "c", name)]
            for packet in [commands] if is_pipelined else [[words] for words in commands]:
                publisher.send(b"".join(map(encode, packet)))
                for _ in packet:
                    reply = publisher.read()
                    assert not isinstance(reply, ErrorText), reply
            for subscriber in subscribers:
                assert [subscriber.read()[2], subscriber.read()[2]] == [b"plain", name.encode()]


def test_a_logged_message_does_not_overtake_a_plain_one(make_sharded):
    cluster = with_slow_messages(make_sharded, 1)[0]
    for place, prefix in product((cluster.leader(), cluster.follower()), ("", "S")):
        assert_plain_message_comes_first(cluster.ports[place], cluster.ports, prefix)


def test_a_logged_message_does_not_overtake_a_plain_one_through_the_proxy(make_sharded):
    sharded = with_slow_messages(make_sharded, 2)
    for ports, prefix in product(sharded.proxy_ports, ("", "S")):
        ways = PLAIN_WAYS[:1] if prefix else PLAIN_WAYS  # the proxy refuses that transaction with SPUBLISH
        assert_plain_message_comes_first(ports[1], [*sharded.proxy_ports[0], *sharded.proxy_ports[1]], prefix, ways)


def over_http(port, commands):
    urlopen(f"http://{LOOPBACK}:{port}/commands", json.dumps({"commands": commands}).encode()).close()


def over_grpc(port, commands):
    with connect(f"{LOOPBACK}:{port}") as client:
        client.execute(*([word.encode() for word in words] for words in commands))


@pytest.mark.parametrize(("setting", "send"), [("RAFTKV_API_LISTEN", over_http), ("RAFTKV_GRPC_LISTEN", over_grpc)])
def test_a_logged_message_does_not_overtake_those_of_an_earlier_request(make_sharded, setting, send):
    ports = free_ports(3)
    cluster = with_slow_messages(make_sharded, 1, [{setting: f"{LOOPBACK}:{port}"} for port in ports])[0]
    with ExitStack() as stack:
        subscribers = [stack.enter_context(Connection(LOOPBACK, port, timeout_s=20)) for port in cluster.ports]
        for subscriber, command in product(subscribers, ("SUBSCRIBE", "SSUBSCRIBE")):
            subscriber.request(command, "c")
        for port, command, count in product(ports, ("PUBLISH", "SPUBLISH"), (1, 300)):
            send(port, [[command, "c", str(number)] for number in range(count)])
            send(ports[cluster.leader()], [[*map(str, SCRIPT), command, "c", str(count)]])
            for subscriber in subscribers:
                assert [int(subscriber.read()[2]) for _ in range(count + 1)] == [*range(count + 1)]
