"""Pipelines through followers while the leader changes: replies are in order, never mismatched, and not errors.

Each client owns one key and pipelines numbered commands in small packets, so that many are in flight at once. Each
reply identifies its command, so a mismatched reply is detected. The stored values show the order in which the commands
took effect.
"""

from __future__ import annotations

import queue
import re
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from urllib.request import urlopen

import pytest

from chaos.cluster import Cluster, wait_until
from tests.integration.one_way import OneWayProxy
from tests.integration.web import ApiClient
from tests.integration.wire import Wire, resp
from tests.ports import free_ports

ROUNDS = 2
PACKETS_AHEAD = 400
PACE_S = 0.04
"""Slow enough that a node waiting for a new leader keeps reading, so that some packets reach the old leader."""


class Pipeliner(threading.Thread):
    """Appends 1, 2, 3 ... to a list, several packets ahead of the replies. Final ECHOs check that no reply is left
    over.
    """

    def __init__(self, port: int, key: str, pace_s: float = 0.0) -> None:
        super().__init__(daemon=True)
        self.port = port
        self.key = key
        self.pace_s = pace_s
        self.stop = threading.Event()
        self.acknowledged: list[tuple[int, int]] = []
        """(number, list length that its RPUSH returned)."""
        self.errors: dict[int, str] = {}
        self.mismatched: list[object] = []
        self.failure: BaseException | None = None

    def run(self) -> None:
        try:
            with Wire(self.port) as wire:
                self._drive(wire)
        except BaseException as error:  # noqa: BLE001 -- the test looks at it
            self.failure = error

    def _drive(self, wire: Wire) -> None:
        window = threading.Semaphore(PACKETS_AHEAD)
        sent = queue.SimpleQueue()

        def send() -> None:
            number = 0
            while not self.stop.wait(self.pace_s):
                if window.acquire(timeout=0.1):
                    number += 1
                    wire.send(resp("RPUSH", self.key, number))
                    sent.put(number)
            sent.put(0)

        sender = threading.Thread(target=send, daemon=True)
        sender.start()
        while number := sent.get():
            self._take(number, wire.read())
            window.release()
        sender.join()
        for word in (b"last-1", b"last-2"):
            found = wire.do("ECHO", word)
            if found != ("bulk", word):
                self.mismatched.append(found)

    def _take(self, number: int, reply: tuple[str, object]) -> None:
        kind, content = reply
        if kind == "integer":
            self.acknowledged.append((number, int(str(content))))
        elif kind == "error":
            self.errors[number] = str(content)
        else:
            self.mismatched.append(reply)


class Mixer(Pipeliner):
    """SET of a fresh value and GET of it in one packet: the GET's reply must be that value or an error."""

    def _drive(self, wire: Wire) -> None:
        number = 0
        while not self.stop.wait(self.pace_s):
            numbers = range(number + 1, number + 9)
            number += 8
            wire.send(b"".join(resp("SET", self.key, f"v{number}") + resp("GET", self.key) for number in numbers))
            for item in numbers:
                set_reply, get_reply = wire.read(), wire.read()
                if set_reply == ("simple", "OK"):
                    self.acknowledged.append((item, item))
                    if get_reply[0] != "error" and get_reply != ("bulk", b"v%d" % item):
                        self.mismatched.append((item, get_reply))
                elif set_reply[0] == "error":
                    self.errors[item] = set_reply[1]
                else:
                    self.mismatched.append((item, set_reply))


def _drive_through(cluster: Cluster, disturb, clients: list[Pipeliner]) -> None:
    for client in clients:
        client.start()
    try:
        for number in range(ROUNDS):
            wait_for = [len(client.acknowledged) + 20 for client in clients]
            wait_until(
                lambda goals=wait_for: all(
                    len(client.acknowledged) >= goal or client.failure
                    for client, goal in zip(clients, goals, strict=True)
                ),
                f"every client makes progress before disturbance {number}",
            )
            disturb()
    finally:
        for client in clients:
            client.stop.set()
        for client in clients:
            client.join(30)
    for client in clients:
        assert client.failure is None, client.failure
        assert not client.is_alive(), "a reply never came"
        assert not client.mismatched, client.mismatched[:5]
        assert not client.errors, list(client.errors.values())[:5]


@contextmanager
def _paced(clients: list[Pipeliner]) -> Iterator[None]:
    """Slow the clients down, so that they do not saturate the CPU while a node restarts."""
    for client in clients:
        client.pace_s = PACE_S
    yield
    for client in clients:
        client.pace_s = 0.0


def _check_list(cluster: Cluster, client: Pipeliner) -> None:
    with Wire(cluster.ports[cluster.leader()]) as wire:
        stored = [int(item[1]) for item in wire.do("LRANGE", client.key, 0, -1)[1]]
    assert stored == sorted(set(stored)), "applied out of order, or twice"
    for number, length in client.acknowledged:
        assert stored[length - 1] == number, "the reply of another command"


def _transfer(cluster: Cluster) -> None:
    leader = cluster.leader()
    with Wire(cluster.ports[leader]) as wire:
        reply = wire.do("RAFT.TRANSFER")
    assert reply == ("simple", "OK"), reply
    wait_until(lambda: cluster.leader() != leader, "another leader")


class TestLeaderChanges:
    def test_transfer_keeps_the_order_through_every_node(self, shared_cluster):
        clients = [Pipeliner(port, f"list:{port}") for port in shared_cluster.ports]
        clients += [Mixer(port, f"value:{port}") for port in shared_cluster.ports]
        _drive_through(shared_cluster, lambda: _transfer(shared_cluster), clients)
        for client in clients[:3]:
            _check_list(shared_cluster, client)
        shared_cluster.wait_converged()

    @pytest.mark.quick
    def test_a_killed_leader_is_invisible_to_clients(self, shared_cluster):
        cluster = shared_cluster
        leader = cluster.leader()
        followers = [place for place in range(3) if place != leader]
        clients = [Pipeliner(cluster.ports[place], f"list:{place}") for place in followers]
        clients += [Mixer(cluster.ports[place], f"value:{place}") for place in followers]

        def kill_the_leader() -> None:
            victim = cluster.leader()
            if victim in followers:  # its clients must survive, so move leadership back to the node without clients
                with Wire(cluster.ports[victim]) as wire:
                    wire.do("RAFT.TRANSFER", cluster.members[leader].node_id)
                wait_until(lambda: cluster.leader() == leader, "leadership is back")
            cluster.kill(leader)
            started = time.monotonic()
            cluster.leader()
            assert time.monotonic() - started < 15
            with _paced(clients):
                cluster.start(leader)
                cluster.wait_ready()

        _drive_through(cluster, kill_the_leader, clients)
        for client in clients[:2]:
            _check_list(cluster, client)
        cluster.wait_converged()

    def test_a_paused_leader_is_replaced_and_its_late_work_is_void(self, shared_cluster):
        cluster = shared_cluster
        leader = cluster.leader()
        followers = [place for place in range(3) if place != leader]
        clients = [Pipeliner(cluster.ports[place], f"list:{place}", PACE_S) for place in followers]

        def pause_the_leader() -> None:
            old = cluster.leader()
            if old in followers:
                with Wire(cluster.ports[old]) as wire:
                    wire.do("RAFT.TRANSFER", cluster.members[leader].node_id)
                wait_until(lambda: cluster.leader() == leader, "leadership is back")
            cluster.pause(leader)
            try:
                cluster.leader()
            finally:
                cluster.resume(leader)
            cluster.wait_ready()

        _drive_through(cluster, pause_the_leader, clients)
        for client in clients:
            _check_list(cluster, client)
        cluster.wait_converged()


def _lead_from(cluster: Cluster, place: int) -> None:
    leader = cluster.leader()
    if leader != place:
        with Wire(cluster.ports[leader]) as wire:
            reply = wire.do("RAFT.TRANSFER", cluster.members[place].node_id)
        assert reply == ("simple", "OK"), reply
    wait_until(lambda: cluster.leader() == place, "the wanted leader")


@pytest.fixture
def one_way(make_cluster):
    """A cluster led by node 0, the proxy through which the other nodes send to node 2, and node 2's HTTP API."""
    cluster = make_cluster(start=False, request_timeout_ms=20_000)
    follower, web = cluster.members[2], ApiClient(*free_ports(1), "")
    with OneWayProxy(follower.peer_port) as proxy:
        for place, member in enumerate(cluster.members):
            peers = ",".join(
                f"{item.node_id}={proxy.address if item is follower and member is not item else f'127.0.0.1:{item.peer_port}'}"
                for item in cluster.members
            )
            cluster.extra_args[place] = ["--peers", peers]
        cluster.extra_args[2] += ["--peer-advertise", proxy.address, "--api-listen", f"127.0.0.1:{web.port}"]
        cluster.start_all()
        cluster.wait_ready()
        _lead_from(cluster, 0)
        with Wire(cluster.ports[2]) as client:  # node 2 has applied an entry, and so knows the cluster version
            assert client.do("RPUSH", "jobs", "a", "b") == ("integer", 2)
            assert client.do("LLEN", "jobs") == ("integer", 2)
        yield cluster, proxy, web


def _forwarded(cluster: Cluster, place: int) -> int:
    with urlopen(f"http://127.0.0.1:{cluster.http_ports[place]}/metrics", timeout=10) as response:
        return int(re.search(rb"(?m)^raftkv_commands_forwarded_total\S* (\d+)", response.read())[1])


class TestInFlight:
    def test_a_reply_lost_with_the_leaders_connection_is_recovered_from_the_log(self, one_way):
        cluster, proxy, _ = one_way
        with Wire(cluster.ports[2]) as client, Wire(cluster.ports[0]) as leader:
            proxy.drops = True
            client.send(resp("INCR", "count"))
            wait_until(lambda: leader.do("GET", "count") == ("bulk", b"1"), "it is done", within_s=10)
            proxy.reset()
            proxy.drops = False
            assert client.read() == ("integer", 1)
            assert client.do("INCR", "count") == ("integer", 2)

    @pytest.mark.parametrize("committed", [False, True], ids=["lost with the leader", "committed but unanswered"])
    def test_every_kind_of_request_gets_its_reply(self, one_way, committed):
        cluster, proxy, web = one_way
        with ExitStack() as stack:
            pipeline, watcher, script, popper, waiter, reader = (
                stack.enter_context(Wire(cluster.ports[2])) for _ in range(6)
            )
            for words in (("WATCH", "watched"), ("MULTI",), ("INCR", "watched")):
                assert watcher.do(*words)[0] == "simple"
            before = _forwarded(cluster, 2)
            if committed:
                proxy.drops = True
            else:
                cluster.pause(0)
            pipeline.send(resp("INCR", "piped") + resp("GET", "piped") + resp("INCR", "piped"))
            watcher.send(resp("EXEC"))
            script.send(resp("EVAL", "return redis.call('INCR', KEYS[1])", 1, "scripted"))
            popper.send(resp("BLPOP", "jobs", 0))
            waiter.send(resp("BLPOP", "empty", 0))
            reader.send(resp("GET", "absent"))
            http = stack.enter_context(ThreadPoolExecutor(1)).submit(web, "POST /counters/web")
            counters = ("MGET", "piped", "watched", "scripted", "web")
            expected = ("array", [("bulk", value) for value in (b"2", b"1", b"1", b"1")])
            if committed:
                with Wire(cluster.ports[0]) as leader:
                    wait_until(lambda: leader.do(*counters) == expected, "the writes are committed")
            else:
                wait_until(lambda: _forwarded(cluster, 2) >= before + 6, "the writes are forwarded")
            cluster.kill(0)
            proxy.reset()
            proxy.drops = False

            assert [pipeline.read() for _ in range(3)] == [("integer", 1), ("bulk", b"1"), ("integer", 2)]
            assert watcher.read() == ("array", [("integer", 1)])
            assert script.read() == ("integer", 1)
            assert popper.read() == ("array", [("bulk", b"jobs"), ("bulk", b"a")])
            assert reader.read() == reader.do("GET", "absent")
            assert http.result().ok["value"] == 1
            assert reader.do("RPUSH", "empty", "x") == ("integer", 1)
            assert waiter.read() == ("array", [("bulk", b"empty"), ("bulk", b"x")])
            assert reader.do(*counters) == expected
            assert reader.do("LRANGE", "jobs", 0, -1) == ("array", [("bulk", b"b")])

    def test_clients_of_a_leader_that_is_deposed_get_their_replies(self, shared_cluster):
        cluster = shared_cluster
        clients = [Pipeliner(port, f"list:{port}") for port in cluster.ports]

        def depose_the_leader() -> None:
            old = cluster.leader()
            cluster.pause(old)
            try:
                cluster.leader()
            finally:
                cluster.resume(old)
            cluster.wait_ready()

        _drive_through(cluster, depose_the_leader, clients)
        for client in clients:
            _check_list(cluster, client)
