"""A node with the default settings stays within its RAM, however many clients stall on any of its ports."""

from __future__ import annotations

import socket
from contextlib import ExitStack, suppress

import pytest
import redis

from chaos.cluster import wait_until
from chaos.patches import Patch
from chaos.trouble import limit_memory
from tests.integration.grpc_api.calls import connect, failure, with_grpc
from tests.integration.wire import resp
from tests.ports import free_ports

MIB = 1 << 20
RAM = 256 * MIB
VALUE = bytes(7 * MIB)
CLIENTS = 40
SURVIVORS_MAX = 1 + RAM // 8 // (3 * MIB)
"""The largest client, and those that fit in the limit if the kernel has taken 4 MiB of each one's data."""


@pytest.mark.parametrize(
    ("port", "data"),
    [
        ("client", resp("SET", "k", VALUE)[:-1]),
        ("proxy", resp("GET", "k")),
        ("api", b"POST /raw/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%b" % (len(VALUE) + 1, VALUE)),
        ("api", b"GET /raw/k HTTP/1.1\r\nHost: localhost\r\n\r\n"),
    ],
    ids=["unfinished argument", "unread reply", "unfinished body", "unread response"],
)
def test_stalled_clients_are_evicted(make_cluster, port, data):
    cluster = make_cluster(1, start=False, fsync="no")
    ports = dict(zip(("client", "proxy", "api"), (cluster.ports[0], *free_ports(2)), strict=True))
    cluster.extra_args[0] = [f"--{name}-listen=127.0.0.1:{ports[name]}" for name in ("proxy", "api")]
    cluster.start_patched(0, Patch.of(limit_memory, RAM))
    cluster.wait_ready()
    with redis.Redis(port=ports["client"]) as client, ExitStack() as stack:
        client.set("k", VALUE)
        for _ in range(CLIENTS):
            stalled = stack.enter_context(socket.create_connection(("127.0.0.1", ports[port]), 30))
            with suppress(ConnectionError):
                stalled.sendall(data)
        wait_until(lambda: client.info("stats")["evicted_clients"] >= CLIENTS - SURVIVORS_MAX, "most are evicted")
        assert client.info("memory")["used_memory_peak"] < RAM
    assert "above maxmemory_clients" in cluster.log(0)


def test_grpc_messages_count(make_cluster):
    cluster = make_cluster(1, start=False, fsync="no", maxmemory_clients="2mb")
    (address,) = with_grpc(cluster)
    cluster.heal()
    with redis.Redis(port=cluster.ports[0]) as client:
        client.set("k", bytes(MIB))  # it fits once, but a response holds several copies
        for call in (lambda db: db.set(b"other", bytes(3 * MIB)), lambda db: db.get(b"k")):
            with connect(address) as db:
                failure(call, db)
        assert (client.info("stats")["evicted_clients"], client.exists("other")) == (2, 0)
