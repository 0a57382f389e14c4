"""Blocking commands that need not wait, on real connections: they share log entries and keep their guarantees."""

from __future__ import annotations

import socket
import struct
import time
from contextlib import ExitStack

import pytest
import redis

from chaos.cluster import Cluster, wait_until
from raftkv.server.blocking import LATE_S
from tests.integration.server.test_blocking import Client
from tests.integration.wire import OK, PONG, Wire, resp
from tests.repetition import each_once


def popped(item: object) -> tuple[str, list]:
    return "array", [("bulk", b"q"), ("bulk", str(item).encode())]


def consumer(port: int) -> Client:
    """Return a client whose last blocking command did not wait, so that its next joins a batch."""
    client = Client(port)
    client.do("RPUSH", "first", 1)
    client.do("BLPOP", "first", 0)
    return client


@pytest.mark.quick
@pytest.mark.parametrize("last", [(), ("PING",)], ids=["whole input", "parsed input"])
def test_a_pipeline_of_pushes_and_pops_takes_few_entries(shared_cluster: Cluster, last: tuple[str, ...]) -> None:
    for port in shared_cluster.ports:
        with consumer(port) as client, redis.Redis(port=port) as admin:
            calls = admin.info("commandstats").get("cmdstat_brpop", {"calls": 0})["calls"]
            before = int(admin.execute_command("RAFT.TOKEN"))
            pairs = [resp("LPUSH", "q", item) + resp("BRPOP", "q", 0) for item in range(50)]
            client.send(b"".join(pairs) + (resp(*last) if last else b""))
            for item in range(50):
                assert [client.read(), client.read()] == [("integer", 1), popped(item)]
            assert int(admin.execute_command("RAFT.TOKEN")) - before < 25
            assert admin.info("commandstats")["cmdstat_brpop"]["calls"] == calls + 50


def test_clients_beyond_the_last_element_block(shared_cluster: Cluster) -> None:
    with ExitStack() as stack:
        clients = [stack.enter_context(consumer(port)) for port in shared_cluster.ports * 4]
        producer = stack.enter_context(Wire(shared_cluster.ports[0]))
        producer.do("RPUSH", "q", *range(7))
        for client in clients:
            client.send(resp("BLPOP", "q", 0))
        wait_until(lambda: sum(client.is_blocked() for client in clients) == 5, "five wait")
        producer.do("RPUSH", "q", *range(7, 12))
        assert sorted(client.read() for client in clients) == sorted(map(popped, range(12)))


def test_commands_behind_one_that_waits_wait_too(shared_cluster: Cluster) -> None:
    for port in shared_cluster.ports:
        with consumer(port) as client, Wire(port) as other:
            client.send(resp("SET", "k", 1) + resp("BLPOP", "k", 0) + resp("BRPOP", "q", 0) + resp("INCR", "k"))
            client.send(resp("GET", "k"))
            assert client.read() == OK
            assert "WRONGTYPE" in str(client.read())
            wait_until(client.is_blocked, "it waits")
            assert other.do("GET", "k") == ("bulk", b"1")
            other.do("RPUSH", "q", "a")
            assert [client.read() for _ in range(3)] == [popped("a"), ("integer", 2), ("bulk", b"2")]


def test_a_half_closed_client_gets_its_elements_and_does_not_block(shared_cluster: Cluster) -> None:
    for port in shared_cluster.ports:
        with consumer(port) as client:
            client.do("RPUSH", "q", "a")
            client.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)  # commands and end arrive together
            client.send(resp("BLPOP", "q", 0) * 2)
            client.half_close()
            assert client.rest() == b"*2\r\n$1\r\nq\r\n$1\r\na\r\n*-1\r\n"


def test_a_batch_checks_permissions_each_time(shared_cluster: Cluster) -> None:
    with consumer(shared_cluster.ports[0]) as client, Wire(shared_cluster.ports[0]) as admin:
        admin.do("RPUSH", "q", "a", "b")
        admin.do("ACL", "SETUSER", "worker", "on", "nopass", "~q", "+@all")
        try:
            client.do("AUTH", "worker", "any")
            assert client.do("BLPOP", "q", 0) == popped("a")
            admin.do("ACL", "SETUSER", "worker", "resetkeys")
            assert "NOPERM" in str(client.do("BLPOP", "q", 0))
        finally:
            admin.do("ACL", "DELUSER", "worker")


@each_once(how=["reset", "closed", "killed"], connect=[consumer, Client])
def test_the_element_of_a_client_that_leaves_during_the_commit_is_put_back(make_cluster, how: str, connect) -> None:
    cluster = make_cluster(election_timeout_ms=3000)
    leader = cluster.leader()
    port, followers = cluster.ports[leader], {0, 1, 2} - {leader}
    with connect(port) as leaving, consumer(port) as staying, Wire(port) as admin:
        admin.do("RPUSH", "q", "a", "b")
        for node in followers:
            cluster.pause(node)
        for client in leaving, staying:
            client.send(resp("BRPOP", "q", 0))
        wait_until(lambda: admin.do("CLIENT", "LIST")[1].count(b"cmd=brpop") == 2, "both commands are read")
        if how == "killed":
            admin.do("CLIENT", "KILL", "ID", leaving.number)
        elif how == "closed":
            time.sleep(2 * LATE_S)  # the client gives up
            assert [admin.do("PING"), admin.do("PING")] == [PONG, PONG]  # the node has run the timers that were due
            leaving.close()
        else:
            leaving.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            leaving.close()
        for node in followers:
            cluster.resume(node)
        got = staying.read()
        wait_until(lambda: admin.do("LLEN", "q") == ("integer", 1), "one element is put back")
        assert sorted([got, staying.do("BRPOP", "q", 0)]) == [popped("a"), popped("b")]
