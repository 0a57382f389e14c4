"""A node with the default settings stays within its RAM, however many clients stall on any of its ports."""

from __future__ import annotations

import os
import signal
import socket
from contextlib import ExitStack, suppress

import pytest
import redis

from chaos.cluster import wait_until
from chaos.patches import Patch
from chaos.trouble import limit_memory
from tests.injected import limits
from tests.integration.conftest import wait_for_version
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
        ("client", resp("BLPOP", VALUE[: 2 * MIB], "0")),
        ("proxy", resp("GET", "k")),
        ("api", b"POST /raw/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%b" % (len(VALUE) + 1, VALUE)),
        ("api", b"GET /raw/k HTTP/1.1\r\nHost: localhost\r\n\r\n"),
    ],
    ids=["unfinished argument", "blocked command", "unread reply", "unfinished body", "unread response"],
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


@pytest.mark.parametrize("policy", [{}, {"maxmemory": "4mb", "maxmemory_policy": "tier"}], ids=["hot", "cold"])
def test_a_client_that_reads_may_pipeline_more_replies_than_the_limit(make_cluster, policy):
    cluster = make_cluster(1, start=False, fsync="no", maxmemory_clients="2mb", **policy)
    cluster.start_patched(0, Patch.of(limits.wait_for_slow_readers))
    cluster.wait_ready()
    wait_for_version(cluster)
    values = [b"%05d" % number * 20_000 for number in range(100)]
    with redis.Redis(port=cluster.ports[0]) as client:
        pipeline, expected = client.pipeline(transaction=False), []
        for key, value in enumerate(values):
            client.set(key, value)
        for key in [*range(100)] * 5:
            pipeline.get(key).getrange(key, 0, 4).get("absent")
            expected += values[key], values[key][:5], None
        assert pipeline.execute() == expected
        assert client.info("commandstats")["cmdstat_get"]["calls"] == 1000
        assert client.info("stats")["evicted_clients"] == 0


def test_a_client_may_send_a_whole_pipeline_before_it_reads(make_cluster):
    cluster = make_cluster(1, fsync="no", maxmemory_clients="64mb")
    key, value = bytes(20_000), bytes(20_000)
    with redis.Redis(port=cluster.ports[0], socket_timeout=30) as client:
        client.set(key, value)
        pipeline = client.pipeline(transaction=False)
        for _ in range(2200):
            pipeline.get(key)
        assert pipeline.execute() == [value] * 2200


def test_many_writers_wait_instead_of_failing(make_cluster):
    sizes = {"maxmemory_clients": "16mb", "max_pending_bytes": "4mb", "max_batch_bytes": "64kb"}
    cluster = make_cluster(1, fsync="no", **sizes)
    with ExitStack() as stack:
        clients = [stack.enter_context(cluster.connect(0, 30)) for _ in range(300)]
        expected = [client.call("SET", "k", "v") for client in clients]
        os.kill(cluster.pids[0], signal.SIGSTOP)  # so that all the writes arrive at once
        for client in clients:
            client.send(resp("SET", "k", bytes(30_000)))
        os.kill(cluster.pids[0], signal.SIGCONT)
        assert [client.read() for client in clients] == expected


@pytest.mark.soak
def test_the_replies_of_server_commands_in_a_transaction_are_bounded(make_cluster):
    cluster = make_cluster(1, fsync="no", client_output_buffer_limit="4mb")
    with redis.Redis(port=cluster.ports[0]) as client, cluster.connect(0, 120) as connection:
        before = client.info("memory")["used_memory_peak"]
        for command in (["MULTI"], *[["COMMAND", "DOCS"]] * 100, ["CONFIG", "SET", "slowlog-max-len", "7"]):
            connection.request(*command)
        with pytest.raises(ConnectionError):
            connection.request("EXEC")
        assert client.config_get("slowlog-max-len") == {"slowlog-max-len": "7"}
        assert client.info("memory")["used_memory_peak"] < before + 30 * MIB
