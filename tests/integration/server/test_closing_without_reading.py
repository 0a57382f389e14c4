"""A client that closes without reading loses its replies, but none of the commands that the node has read."""

from __future__ import annotations

import socket
import struct
from contextlib import ExitStack

import pytest

from chaos.cluster import wait_until
from tests.integration.wire import Wire, resp

ROUNDS = 20


def send_and_close(port, data, *, resets):
    with Wire(port) as wire:
        wire.do("PING")
        wire.send(data)
        if resets:
            wire.read()  # the node has read the packet
            wire.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def check_pipelines(ports, subscriber, keys):
    subscriber.do("SUBSCRIBE", "news")
    with Wire(ports[0]) as observer:
        for port in ports:
            for resets in (False, True):
                observer.do("DEL", *keys)
                pipeline = b"".join(
                    resp("PUBLISH", "news", number) + resp("INCR", keys[number % 2]) + resp("GET", keys[0])
                    for number in range(2 * ROUNDS)
                )
                send_and_close(port, pipeline, resets=resets)
                done = ("array", [("bulk", b"%d" % ROUNDS)] * 2)
                wait_until(lambda done=done: observer.do("MGET", *keys) == done, f"all have run; reset: {resets}")
                assert [int(subscriber.read()[1][2][1]) for _ in range(2 * ROUNDS)] == [*range(2 * ROUNDS)]


def test_the_whole_pipeline_runs(shared_cluster):
    with Wire(shared_cluster.ports[0]) as subscriber:
        check_pipelines(shared_cluster.ports, subscriber, ["unread:a", "unread:b"])


def check_satisfied_wait(port):
    for _ in range(ROUNDS):
        send_and_close(port, resp("WAIT", 0, 0) + resp("INCR", "unread:waited"), resets=False)
    with Wire(port) as observer:
        wait_until(lambda: observer.do("GET", "unread:waited") == ("bulk", b"%d" % ROUNDS), "all have run")


def test_a_wait_that_is_satisfied_does_not_end_the_pipeline(shared_cluster):
    check_satisfied_wait(shared_cluster.ports[shared_cluster.leader()])


def test_the_whole_pipeline_runs_across_shards(make_sharded):
    sharded = make_sharded(2, proxy=True, fsync="no")
    ports = [sharded.proxy_ports[shard][0] for shard in (0, 1)]
    with Wire(ports[1]) as subscriber:
        check_pipelines(ports, subscriber, [sharded.key_in(0), sharded.key_in(1)])
    check_satisfied_wait(ports[0])


@pytest.mark.parametrize("last", ["BLPOP unread:jobs 0", "BLPOP unread:empty 0", "WAIT 9 0", "MONITOR", "PSYNC ? -1"])
def test_the_connection_ends_and_takes_no_element(shared_cluster, last):
    with ExitStack() as stack:
        observer = stack.enter_context(Wire(port := shared_cluster.ports[0]))
        observer.do("DEL", "unread:jobs", "unread:count")
        observer.do("RPUSH", "unread:jobs", "job")
        rounds = (resp("INCR", "unread:count") + resp("GET", "unread:count")) * 10 * ROUNDS
        pipeline = resp("CLIENT", "SETNAME", "leaving") + rounds + resp(*last.split()) + resp("PING")
        send_and_close(port, pipeline, resets=True)
        wait_until(lambda: b"name=leaving" not in observer.do("CLIENT", "LIST")[1], "the connection ends")
        assert observer.do("GET", "unread:count") == ("bulk", b"%d" % (10 * ROUNDS))
        wait_until(lambda: observer.do("LLEN", "unread:jobs") == ("integer", 1), "the job is in its queue")
