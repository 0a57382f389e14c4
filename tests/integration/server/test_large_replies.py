"""Clients that take large values from a small node all get them, and the node stays within its RAM."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from chaos.fuzz import resources
from chaos.fuzz.resources import MIB
from raftkv.client import RaftKV
from raftkv.protocol.encoder import encode_commands
from tests.forks import NEW_INTERPRETER
from tests.integration.conftest import wait_for_version
from tests.repetition import in_soak

TIMEOUT_S = 180
POPS = ["LPOP q{}", "BLPOP q{} 0", "MULTI;LPOP q{};EXEC", "MULTI;PING;LPOP q{};EXEC"]


class Small:
    """A cluster of reference nodes, which is reached through a follower if it has one."""

    def __init__(self, cluster, stack):
        self.cluster, self.stack = cluster, stack
        self.node = cluster.follower() if len(cluster.members) > 1 else 0
        self.control = self.cluster.connect(self.node, TIMEOUT_S)
        stack.enter_context(self.control)

    def fill(self, count, size):
        for number in range(count):
            self.control.request("RPUSH", f"q{number}", element(number, size))

    def connect(self):
        """Connect with a small window, or the kernel would buffer the replies in place of the node."""
        made = self.stack.enter_context(socket.socket())
        made.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32_768)
        made.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
        made.settimeout(TIMEOUT_S)
        made.connect(("127.0.0.1", self.cluster.ports[self.node]))
        return made

    def send_each(self, count, template, first=0):
        clients = [self.connect() for _ in range(count)]
        for number, client in enumerate(clients, first):
            client.sendall(encode_commands([line.split() for line in template.format(number).encode().split(b";")]))
        return clients

    def wait_blocked(self, count):
        line = b"blocked_clients:%d\r" % count
        self.cluster.wait_until(lambda: line in self.control.request("INFO", "clients"), "the blocked clients")

    def check(self):
        self.cluster.wait_converged(TIMEOUT_S)
        for pid in self.cluster.pids:
            status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
            peak = 1024 * (int(status["VmHWM"].split()[0]) - int(status["RssFile"].split()[0]))
            assert peak <= resources.RAM


@pytest.fixture(params=[1, in_soak(3)])
def small(request, make_cluster):
    cluster = make_cluster(nodes=request.param, start=False, eventual=1, **resources.SETTINGS)
    for number in range(request.param):
        cluster.patches[number] = NEW_INTERPRETER + resources.AS_IF_CAPPED
        cluster.start(number)
    cluster.wait_ready()
    wait_for_version(cluster)
    with ExitStack() as stack:
        yield Small(cluster, stack)


def element(number, size):
    return b"%08d" % number * (size // 8)


def read_element(client):
    """Return the number of the first long string that arrives."""
    with client.makefile("rb") as file:
        while not (line := file.readline()).startswith(b"$") or int(line[1:]) < 1000:
            assert line[:1] not in b"-", line or "the node has closed the connection"
        value = file.read(size := int(line[1:]))
    is_whole = value == element(int(value[:8]), size)
    assert is_whole
    return int(value[:8])


def read_all(clients):
    with ThreadPoolExecutor(len(clients)) as pool:
        return [*pool.map(read_element, clients)]


@pytest.mark.parametrize(
    "case",
    [(80, MIB, 2), *map(in_soak, [(200, MIB, 4), (30, 5 * MIB, 3), (800, 100_000, 1), (800, 60_000, 1)])],
    ids=str,
)
def test_simultaneous_pops_all_arrive(small, case):
    count, size, kinds = case
    for template in POPS[:kinds]:
        small.fill(count, size)
        assert read_all(small.send_each(count, template)) == [*range(count)]
        small.check()


def test_simultaneous_large_replies_of_an_eventual_database_all_arrive(small):
    small.control.request("SELECT", "1")
    small.control.request("SET", "k", element(7, 2 * MIB))
    for request in ("GET k", "MULTI;GET k;EXEC", "MULTI;INCR n;GET k;EXEC"):
        assert read_all(small.send_each(50, f"SELECT 1;{request}")) == [7] * 50
    small.check()


def test_waiting_replies_of_an_eventual_transaction_keep_their_protocol(small):
    small.control.request("SELECT", "1")
    small.control.request("HSET", "h", "f", element(7, 2 * MIB))

    def read_head(client):
        with client.makefile("rb") as file:
            assert b"+QUEUED\r\n" in file
            return file.read(2 * MIB)[:8]

    with ThreadPoolExecutor(10) as pool:
        clients = small.send_each(10, "HELLO 3;SELECT 1;MULTI;HGETALL h;EXEC")
        assert {*pool.map(read_head, clients)} == {b"*1\r\n%1\r\n"}


@pytest.mark.soak
def test_only_clients_that_do_not_read_are_evicted(small):
    small.fill(60, MIB)
    small.control.request("LSET", "q59", "0", element(59, 4 * MIB))
    small.send_each(40, "LPOP q{}")
    assert read_all(small.send_each(20, "LPOP q{}", 40)) == [*range(40, 60)]
    assert b"evicted_clients:0" not in small.control.request("INFO", "stats")
    small.check()


@pytest.mark.soak
def test_idle_connections_do_not_keep_their_blocking_replies(small):
    small.fill(100, MIB)
    for number in range(100):
        assert read_all(small.send_each(1, "BLPOP q{} 0", number)) == [number]
    small.check()


@pytest.mark.soak
def test_one_large_entry_reaches_many_blocked_readers(small):
    clients = small.send_each(150, "XREAD BLOCK 0 STREAMS s $")
    small.wait_blocked(150)
    small.control.request("XADD", "s", "*", "f", element(7, MIB))
    assert read_all(clients) == [7] * 150
    small.check()


@pytest.mark.soak
def test_many_blocked_clients_are_served_by_one_script(small):
    small.fill(100, MIB)
    clients = small.send_each(100, "BLPOP r{} 0")
    small.wait_blocked(100)
    small.control.request("EVAL", "for n = 0, 99 do redis.call('RENAME', 'q' .. n, 'r' .. n) end", "0")
    assert read_all(clients) == [*range(100)]
    small.check()


@pytest.mark.parametrize(
    ("threads", "blocks"),
    [(1, False), *(pytest.param(*case, marks=pytest.mark.soak) for case in [(60, False), (60, True)])],
)
def test_idle_sessions_do_not_keep_others_from_their_large_replies(small, threads, blocks):
    def pop(number):
        client, key = clients[number], f"q{number}"
        return (client.blpop([key], 0)[1] if blocks else client.lpop(key)) == element(number, MIB)

    small.fill(60, MIB)
    clients = [small.stack.enter_context(RaftKV(small.cluster.addresses, deadline_s=30)) for _ in range(60)]
    with ThreadPoolExecutor(threads) as pool:
        assert all(pool.map(pop, range(60)))
    small.check()


@pytest.mark.soak
@pytest.mark.parametrize("crowd", [(1000, 120_000), (30, MIB)], ids=str)
def test_a_pipeline_in_a_session_gets_all_its_replies(small, crowd):
    small.fill(*crowd)
    with RaftKV(small.cluster.addresses, deadline_s=30, attempt_timeout_s=30) as client:
        pipeline = client.pipeline(transaction=False)
        for number in range(crowd[0]):
            pipeline.lpop(f"q{number}")
        assert [int(value[:8]) for value in pipeline.execute()] == [*range(crowd[0])]
    small.check()
