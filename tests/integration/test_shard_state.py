"""Blocked clients and eventual databases of real processes while slots move."""

from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest
import redis

from chaos.cluster import wait_until
from tests.repetition import soak_after


def follow_redirects(port):
    """Return a function that runs a command wherever its slot is. It never repeats one that may have run."""
    connections = {}

    def run(*argv):
        nonlocal port
        while True:
            if port not in connections:
                connections[port] = redis.Connection(port=port, socket_timeout=30)
            connections[port].send_command(*argv)
            try:
                return connections[port].read_response()
            except redis.exceptions.MovedError as moved:
                port = moved.port
            except redis.exceptions.TryAgainError:
                continue

    return run


@pytest.mark.parametrize("nodes", soak_after(1, [1, 3]))
def test_a_busy_queue_moves_and_delivers_every_element_once(make_sharded, nodes):
    cluster = make_sharded(shards=2, nodes=nodes)
    owner, stop, flowing = cluster.owner("queue"), Event(), Event()
    ports = cluster[owner].ports

    def consume(port):
        run, received = follow_redirects(port), []
        while (element := run("BLPOP", "queue", 0)[1]) != b"end":
            received.append(int(element))
            flowing.set()
        return received

    def produce():
        run, sent = follow_redirects(ports[0]), 0
        while not stop.is_set():
            run("RPUSH", "queue", sent)
            sent += 1
        run("RPUSH", "queue", *["end"] * nodes)
        return sent

    idle = follow_redirects(ports[-1])  # this client pops once, and then confirms nothing
    idle("RPUSH", "{queue}other", "x")
    idle("BLPOP", "{queue}other", 0)
    with ThreadPoolExecutor(nodes + 1) as pool:
        consumers, producer = [pool.submit(consume, port) for port in ports], pool.submit(produce)
        try:
            for target in (1 - owner, owner):
                flowing.clear()
                assert flowing.wait(30)
                cluster.move_key("queue", target)
                assert cluster.owner("queue") == target
        finally:
            stop.set()
        assert sorted(number for item in consumers for number in item.result()) == [*range(producer.result())]


@pytest.mark.soak
def test_a_slot_stays_and_serves_while_a_node_that_may_return_an_element_is_silent(make_sharded):
    cluster = make_sharded(shards=2, nodes=3)
    owner = cluster.owner("queue")
    shard = cluster[owner]
    silent = shard.follower()
    producer, consumer = (follow_redirects(shard.ports[node]) for node in (shard.leader(), silent))
    producer("RPUSH", "queue", "a", "b")
    consumer("BLPOP", "queue", 0)
    shard.pause(silent)
    cluster.move_key("queue", 1 - owner, wait=False)
    wait_until(lambda: "has not confirmed" in cluster.status()["last_error"], "the move is postponed")
    assert (producer("RPUSH", "queue", "c"), cluster.owner("queue")) == (2, owner)
    shard.resume(silent)
    cluster.wait_idle()
    assert (cluster.owner("queue"), producer("LRANGE", "queue", 0, -1)) == (1 - owner, [b"b", b"c"])


def test_an_eventual_database_stays_on_shard_0(make_sharded):
    cluster = make_sharded(shards=1, spares=1)
    cluster[0].stop(0)
    cluster[0].extra_env[0] = {"RAFTKV_EVENTUAL": "3"}
    cluster.heal()
    first, second = (redis.Redis(port=shard.ports[0], db=3) for shard in cluster.shards)
    first.mset({"a": 1, "b": 2})
    cluster.add(1)
    assert {cluster.owner("a"), cluster.owner("b")} == {0, 1}
    assert (first.mget("a", "b"), first.incr("a"), first.incr("b")) == ([b"1", b"2"], 2, 3)
    for key in "ab":
        with pytest.raises(redis.ResponseError, match="connect to a node of shard 0"):
            second.get(key)
