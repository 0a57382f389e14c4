"""Blocking commands on any node: which client gets which element, and that none is lost or delivered twice."""

from __future__ import annotations

import shutil
import socket
import threading
import time
from collections import Counter
from collections.abc import Iterator
from collections.abc import Set as AbstractSet
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import redis

from chaos.cluster import Cluster, wait_until
from raftkv.client import RaftKV
from tests.differential.blocking_scenarios import CLIENTS, compare
from tests.differential.harness import redis_server
from tests.differential.resp import NIL_ARRAY, WireReply
from tests.integration.wire import OK, QUEUED, Wire, resp
from tests.repetition import in_soak, scaled, soak_after

SEEDS = soak_after(1, range(2 + scaled(4)))
"""Even seeds block on lists and sorted sets, and odd seeds on streams."""
REPLY_S = 20.0
ELEMENTS_PER_KILL = 100
THOUSAND = 1000


class Client(Wire):
    """A connection that can report whether it is blocked."""

    def __init__(self, port: int) -> None:
        super().__init__(port)
        self.port = port
        self.number = self.do("CLIENT", "ID")[1]

    def is_blocked(self) -> bool:
        with Wire(self.port) as admin:
            return b" flags=b " in admin.do("CLIENT", "LIST", "ID", self.number)[1]

    def block(self, line: str) -> None:
        """Send a blocking command and wait until the client is blocked."""
        self.send(resp(*line.split()))
        wait_until(self.is_blocked, f"{line} waits")


class ClusterClients:
    """Clients spread round-robin over the nodes of a raftkv cluster."""

    def __init__(self, cluster: Cluster, proto: int) -> None:
        self.clients = [Client(cluster.ports[number % len(cluster.ports)]) for number in range(CLIENTS)]
        self.due: dict[int, int] = {}
        self.proto = proto
        for client in self.clients:
            client.do("HELLO", proto)

    def step(self, client: int, commands: list[list[bytes]], expected: AbstractSet[int]) -> dict[int, list[WireReply]]:
        found: dict[int, list[WireReply]] = {}
        if commands[0][0] == b"CLIENT":
            found[client] = [self.unblock(int(commands[0][2]), commands[0][3])]
        else:
            self.due[client] = len(commands)
            self.clients[client].progress(commands)
            if client not in expected:
                wait_until(self.clients[client].is_blocked, f"{commands} waits")
        for item in sorted(expected - found.keys()):
            assert self.clients[item].has_reply(REPLY_S), f"client {item} is not answered"
        for item in [item for item in self.due if self.clients[item].has_reply()]:
            found[item] = [self.clients[item].read() for _ in range(self.due.pop(item))]
        return found

    def unblock(self, client: int, how: bytes) -> WireReply:
        """Unblock a client through its own node, because client ids are unique only per node."""
        with Wire(self.clients[client].port) as admin:
            admin.do("HELLO", self.proto)
            return admin.do("CLIENT", "UNBLOCK", self.clients[client].number, how)

    def close(self) -> None:
        for number, client in enumerate(self.clients):
            self.unblock(number, b"TIMEOUT")
            client.close()


@pytest.fixture(scope="module")
def redis_port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with redis_server(tmp_path_factory.mktemp("redis")) as found:
        yield found


@pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not installed")
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("proto", [2, 3])
def test_clients_on_three_nodes_are_served_like_clients_of_one_redis(
    make_cluster, redis_port: int, proto: int, seed: int
) -> None:
    # From version 8 on, blocked stream reads end as in Redis 8.8 (tests/differential/test_blocking.py).
    clients = ClusterClients(make_cluster(max_cluster_version=7), proto)
    try:
        compare(redis_port, clients, seed, proto)
    finally:
        clients.close()


def test_timeouts_are_accurate(shared_cluster: Cluster) -> None:
    for port in shared_cluster.ports:
        with Wire(port) as wire:
            for command in ("BLPOP q 0.05", "BLMOVE q r LEFT LEFT 0.3", "BZPOPMIN y z 0.2"):
                began, timeout_s = time.monotonic(), float(command.split()[-1])
                assert wire.do(*command.split()) == NIL_ARRAY
                assert timeout_s - 0.002 <= time.monotonic() - began < timeout_s + 5


def test_disconnected_client_receives_no_element(shared_cluster: Cluster) -> None:
    orders = ((b"a", b"b"), (b"b", b"a"))
    for port in shared_cluster.ports:
        with Wire(shared_cluster.ports[0]) as producer, Client(port) as next_one:
            gone, half_gone = Client(port), Client(port)
            gone.block("BLPOP q 0")
            half_gone.block("BLPOP q 0")
            next_one.block("BLPOP q 0")
            gone.close()
            half_gone.half_close()
            producer.do("RPUSH", "q", "a", "b")
            # If the push is logged between the two disconnects, half_gone takes a, next_one gets b, and a is put back.
            reply = next_one.read()
            (left,) = (other for taken, other in orders if reply == ("array", [("bulk", b"q"), ("bulk", taken)]))
            remaining = ("array", [("bulk", left)])
            wait_until(lambda remaining=remaining: producer.do("LRANGE", "q", 0, -1) == remaining, "one element stays")
            assert half_gone.is_closed()
            half_gone.close()
            producer.do("DEL", "q")


def test_half_closed_client_gets_available_elements_without_blocking(shared_cluster: Cluster) -> None:
    for port in shared_cluster.ports:
        with Wire(port) as wire:
            wire.do("RPUSH", "q", "a")
            wire.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)  # commands and end arrive together
            wire.send(resp("BLPOP", "q", 0) + resp("BLPOP", "q", 0) + resp("LLEN", "q"))
            wire.half_close()
            assert wire.rest() == b"*2\r\n$1\r\nq\r\n$1\r\na\r\n" + b"*-1\r\n" + b":0\r\n"


def test_commands_pipelined_after_a_blocking_command_wait(shared_cluster: Cluster) -> None:
    with Client(shared_cluster.ports[0]) as client, Wire(shared_cluster.ports[1]) as producer:
        client.send(resp("SET", "k", 1) + resp("BRPOP", "q", 0) + resp("INCR", "k") + resp("GET", "k"))
        assert client.read() == OK
        wait_until(client.is_blocked, "it waits")
        assert producer.do("GET", "k") == ("bulk", b"1")
        producer.do("RPUSH", "q", "a")
        assert client.read() == ("array", [("bulk", b"q"), ("bulk", b"a")])
        assert [client.read(), client.read()] == [("integer", 2), ("bulk", b"2")]


def test_blocking_commands_do_not_block_in_a_transaction(shared_cluster: Cluster) -> None:
    with Wire(shared_cluster.ports[0]) as wire:
        assert wire.do("MULTI") == OK
        assert wire.do("BLPOP", "q", 0) == wire.do("RPUSH", "q", "a") == wire.do("BLPOP", "q", 0) == QUEUED
        found = ("array", [("bulk", b"q"), ("bulk", b"a")])
        assert wire.do("EXEC") == ("array", [NIL_ARRAY, ("integer", 1), found])


def test_session_blocking_command_without_arguments_gets_an_arity_error(shared_cluster: Cluster) -> None:
    with Wire(shared_cluster.ports[0]) as wire:
        session = wire.do("RAFT.SESSION", "OPEN")[1]
        for name in ("BLMPOP", "BZMPOP", "BLPOP", "XREADGROUP"):
            assert "wrong number of arguments" in str(wire.do("RAFT.SESSION", "RUN", session, 1, 0, name))


def test_client_library_blocks_beyond_its_deadline(shared_cluster: Cluster) -> None:
    with RaftKV(shared_cluster.addresses, deadline_s=1.5) as client, ThreadPoolExecutor() as pool:
        popped = pool.submit(client.execute, "BLPOP", "q", 0)
        assert client.execute("XREAD", "COUNT", 1, "BLOCK", 1700, "STREAMS", "s", "$") is None
        client.rpush("q", "a")
        assert popped.result() == [b"q", b"a"]


def test_a_thousand_blocked_clients_create_no_log_entries(shared_cluster: Cluster) -> None:
    clients = [Wire(shared_cluster.ports[number % 3]) for number in range(THOUSAND)]
    with Wire(shared_cluster.ports[0]) as wire:
        try:
            for client in clients:
                client.send(resp("BLPOP", "q", 0))

            def waiting() -> int:
                return sum(
                    int(redis.Redis(port=port).info("clients")["blocked_clients"]) for port in shared_cluster.ports
                )

            wait_until(lambda: waiting() == THOUSAND, "all wait", within_s=60)
            before = shared_cluster.applied(0)
            time.sleep(1.0)  # an idle period, in which no entry may be added
            assert shared_cluster.applied(0) - before <= 1
            wire.do("RPUSH", "q", *range(THOUSAND))
            found = {client.read()[1][1][1] for client in clients}
            assert found == {b"%d" % number for number in range(THOUSAND)}
        finally:
            for client in clients:
                client.close()


class Worker(threading.Thread):
    """Pops elements until stopped, moving to another node after each error."""

    def __init__(self, cluster: Cluster, number: int, stopped: threading.Event) -> None:
        super().__init__(daemon=True)
        self.cluster = cluster
        self.number = number
        self.stopped = stopped
        self.got: list[bytes] = []
        self.lost = 0
        """Connections lost while blocked. Each may have been sent one element that the worker never saw."""

    def run(self) -> None:
        while not self.stopped.is_set():
            with suppress(redis.ConnectionError, redis.TimeoutError, redis.ResponseError):
                self.work(redis.Redis(port=self.cluster.ports[self.number % 3], socket_timeout=30, retry=None))
            self.number += 1

    def work(self, server: redis.Redis) -> None:
        while not self.stopped.is_set():
            found = server.blpop("jobs", 0.5) if len(self.got) % 2 else server.brpop("jobs", 0.5)
            if found is not None:
                self.got.append(found[1])


@pytest.mark.parametrize("kills", [1, in_soak(scaled(5))])
def test_leader_kill_neither_loses_nor_duplicates_elements(cluster: Cluster, kills: int) -> None:
    elements = kills * ELEMENTS_PER_KILL
    stopped = threading.Event()
    workers = [Worker(cluster, number, stopped) for number in range(9)]
    for worker in workers:
        worker.start()
    with RaftKV(cluster.addresses, deadline_s=60) as producer:
        for number in range(elements):
            producer.rpush("jobs", number)
            if number % ELEMENTS_PER_KILL == ELEMENTS_PER_KILL // 2:
                leader = cluster.leader()
                cluster.kill(leader)
                cluster.start(leader)

        def taken() -> Counter[bytes]:
            return Counter(element for worker in workers for element in worker.got)

        try:
            wait_until(lambda: len(taken()) == elements, "all are taken", within_s=30)
        finally:
            stopped.set()
            for worker in workers:
                worker.join(40)
            missing = {b"%d" % number for number in range(elements)} - taken().keys()
            assert not missing, f"not delivered: {sorted(missing)}; still queued: {producer.lrange('jobs', 0, -1)}"
        assert {element: count for element, count in taken().items() if count > 1} == {}


def test_a_leader_that_missed_a_delivery_does_not_put_its_element_back(make_cluster) -> None:
    cluster = make_cluster(faults=True)
    leader = cluster.leader()
    origin, cut_off = (node for node in range(3) if node != leader)
    with Client(cluster.ports[origin]) as worker, Client(cluster.ports[origin]) as idle:
        idle.block("BLPOP other 0")
        assert worker.do("FAULT", "CUT", cluster.members[cut_off].node_id) == OK
        worker.block("BLPOP jobs 0")
        with cluster.connect(leader) as connection:
            connection.request("RPUSH", "jobs", "job")
            assert worker.read()[1][1][1] == b"job"
            # A paused node logs nothing, and the old leader, which knows of the delivery, sees no exit.
            cluster.pause(origin)
            connection.request("RPUSH", "other", "undelivered")
            connection.request("RAFT.TRANSFER", cluster.members[cut_off].node_id)
        assert cluster.status(cut_off, "role")["role"] == "leader"
        cluster.kill(origin)
    with cluster.connect(cut_off) as connection:
        wait_until(lambda: connection.request("LLEN", "other"), "the undelivered element is put back")
        assert connection.request("LRANGE", "jobs", 0, -1) == []


def test_a_leader_that_was_never_connected_to_a_dead_node_puts_its_element_back(make_cluster) -> None:
    cluster = make_cluster(faults=True)
    leader = cluster.leader()
    origin, cut_off = (node for node in range(3) if node != leader)
    with cluster.connect(leader) as connection, cluster.connect(cut_off) as successor:
        successor.request("FAULT", "CUT", cluster.members[origin].node_id)
        cluster.kill(origin)
        cluster.start(origin)
        wait_until(lambda: cluster.serves(origin), "the restarted node serves")
        with Client(cluster.ports[origin]) as worker:
            worker.block("BLPOP jobs 0")
            cluster.pause(origin)
            connection.request("RPUSH", "jobs", "job")
            connection.request("RAFT.TRANSFER", cluster.members[cut_off].node_id)
            cluster.kill(origin)
        successor.request("FAULT", "HEAL")
        wait_until(lambda: successor.request("LLEN", "jobs"), "the element is put back", within_s=REPLY_S)


def test_removing_a_node_that_hangs_puts_its_element_back(make_cluster) -> None:
    cluster = make_cluster()
    leader = cluster.leader()
    origin = (leader + 1) % 3
    with Client(cluster.ports[origin]) as worker, cluster.connect(leader) as connection:
        worker.block("BLPOP jobs 0")
        cluster.pause(origin)
        connection.request("RPUSH", "jobs", "job")
        connection.request("RAFT.REMOVE", cluster.members[origin].node_id)
        wait_until(lambda: connection.request("LLEN", "jobs"), "the element is put back", within_s=REPLY_S)
        cluster.kill(origin)
