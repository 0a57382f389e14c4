"""What the clients send and read: one send per call, large values, slow consumers and failed sends."""

from __future__ import annotations

import asyncio
import socket
import time

import pytest

from raftkv.client import AsyncRaftKV, ConnectionLostError, NoAnswerError, NoLeaderError, sockets, streams
from tests.unit.client.test_network import cluster, form, run  # noqa: F401 -- fixtures

# ruff: noqa: F811 -- tests request the imported fixtures by name


@pytest.fixture
def sends(monkeypatch):
    """The payloads that either client has passed to a connection."""
    payloads = []
    for cls in (sockets.Connection, streams.Connection):

        def send(self, payload, *rest, original=cls.send):
            payloads.append(payload)
            original(self, payload, *rest)

        monkeypatch.setattr(cls, "send", send)
    return payloads


@pytest.fixture
def listener():
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server, f"127.0.0.1:{server.getsockname()[1]}"


def test_concurrent_callers_need_at_most_one_send_for_each_write(cluster, form, sends):
    async def scenario():
        async with form(cluster.addresses, max_connections=3) as client:
            await client.set("k", "v")
            sends.clear()
            await asyncio.gather(*(client.incr("n") for _ in range(60)))

    run(scenario())
    writes = [payload.count(b"\r\nRUN\r\n") for payload in sends if b"HELLO" not in payload]
    assert sum(writes) == 60
    assert all(writes)


def test_more_concurrent_writes_than_a_session_allows_wait_without_polling(cluster, monkeypatch):
    async def scenario():
        async with AsyncRaftKV(cluster.addresses, deadline_s=60) as client:
            return await asyncio.gather(*(client.incr("n") for _ in range(50)))

    monkeypatch.setattr("raftkv.client.requests.OUTSTANDING_MAX", 10)
    with monkeypatch.context() as patched:
        patched.delattr(asyncio, "sleep")  # thousands of polling tasks would starve those that can proceed
        assert sorted(run(scenario())) == list(range(1, 51))


@pytest.mark.parametrize("transaction", [False, True])
def test_a_pipeline_is_one_send(cluster, form, sends, transaction):
    async def scenario():
        async with form(cluster.addresses) as client:
            await client.set("k", "v")
            sends.clear()
            pipeline = client.pipeline(transaction=transaction)
            for _ in range(50):
                pipeline.incr("n")
            assert await pipeline.execute() == list(range(1, 51))

    run(scenario())
    assert len(sends) == 1


def test_a_value_may_be_empty_or_larger_than_the_socket_buffers(cluster, form):
    async def scenario():
        async with form(cluster.addresses) as client:
            for value in (b"", bytes(range(256)) * 40_000, b"a b\r\n"):
                await client.set("k", value)
                assert await client.get("k") == value

    run(scenario())


def test_the_connect_timeout_ends_an_attempt_early(listener, form):
    server, address = listener  # it never answers the TLS handshake

    async def scenario():
        async with form([address], ssl=True, ssl_cert_reqs="none", socket_connect_timeout=0.02, deadline_s=3) as client:
            with pytest.raises(NoLeaderError, match=r"cannot connect to \S+: \S"):
                await client.ping()

    run(scenario())
    server.setblocking(False)
    for _ in range(2):  # without the option, the first attempt lasts until the deadline
        server.accept()[0].close()


def test_the_connect_timeout_does_not_limit_replies(cluster, form):
    cluster.leader.hook = lambda argv: asyncio.sleep(0.3, b"v") if argv[0] == b"GET" else None

    async def scenario():
        async with form(cluster.addresses, socket_connect_timeout=0.2) as client:
            assert await client.get("k") == b"v"

    run(scenario())


def test_no_read_waits_for_the_reply_to_a_partial_send(listener):
    connection = sockets.Connection(listener[1], time.monotonic() + 5)
    with pytest.raises(NoAnswerError):
        connection.send(bytes(32 << 20), time.monotonic() + 0.05)
    with pytest.raises(ConnectionLostError, match="closed by the client"):
        connection.receive(time.monotonic() + 5)


def test_asyncio_stops_reading_for_a_slow_consumer_and_loses_nothing(listener):
    server, address = listener
    message, count = b"x" * 1000, 1000

    async def scenario():
        loop = asyncio.get_running_loop()
        connection = await streams.Connection.open(address, loop.time() + 5)
        with server.accept()[0] as peer:
            peer.setblocking(False)
            sending = asyncio.create_task(loop.sock_sendall(peer, b"+%b\r\n" % message * count))
            while connection._transport.is_reading():  # noqa: ASYNC110 -- a transport has no event for this
                await asyncio.sleep(0)
            assert len(connection._inbox.data) <= 3 * sockets.READ_BYTES
            assert (await connection.exchange(b"", count, loop.time() + 5)).replies == [message] * count
            await sending
        with pytest.raises(ConnectionLostError, match="closed by the server"):
            await connection.receive(loop.time() + 5)

    run(scenario())


def test_a_forgotten_asyncio_client_closes_its_connections(cluster):
    async def scenario():
        await AsyncRaftKV(cluster.addresses).ping()
        while cluster.leader.writers:  # noqa: ASYNC110 -- the node runs in another thread
            await asyncio.sleep(0.005)

    run(scenario())
