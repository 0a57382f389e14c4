"""``maxmemory_clients``: what counts, who is evicted, and when reading pauses instead."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import wraps
from unittest.mock import Mock

import pytest

from raftkv.protocol.replies import OK
from raftkv.server.client_state import ReplicaOptions
from raftkv.server.connections import Relay
from raftkv.server.process import ClientSupervisor, client_supervisor
from tests.unit.server.connections.harness import Host, resp

KB = 1000
RAM = 800 * KB
LIMIT = RAM // 8


def in_loop(test):
    @wraps(test)
    def run(*args, **fixtures):
        async def scenario():
            test(*args, **fixtures)

        asyncio.run(scenario())

    return run


@pytest.fixture
def usage(monkeypatch):
    found = Mock(rss_bytes=0)
    monkeypatch.setattr(client_supervisor, "memory_available", lambda: RAM)
    monkeypatch.setattr(client_supervisor, "read_resident_bytes", lambda: found.rss_bytes)
    return found


@pytest.fixture(autouse=True)
def set_limit(node, usage):
    supervisor = ClientSupervisor(node.settings, node.clients, node.clock, node.metrics, node.log)

    def change(value):
        supervisor.apply_settings(replace(node.settings, maxmemory_clients=value))

    change(LIMIT)
    return change


def uploading(peer, size):
    peer.connection.data_received(resp(f"SET k {'x' * 2 * size}")[:size])
    return peer


def not_reading(peer, size=0):
    peer.transport.get_write_buffer_size = lambda: len(peer.transport.output)
    peer.connection.output.write(bytes(size))
    return peer


def closed(*peers):
    return [peer.transport.closed for peer in peers]


@in_loop
def test_the_largest_client_is_evicted_and_frees_its_input(node):
    peers = [uploading(node.connect(), size * KB) for size in (20, 60, 15, 30)]
    assert closed(*peers) == [False, True, False, False]
    assert node.metrics.evicted_clients == 1
    assert "maxmemory_clients" in node.log.warning.call_args.kwargs["remedy"]
    peers[1].disconnect()
    assert peers[1].connection.held_bytes() == 0


@pytest.mark.parametrize(
    "packets",
    [
        [b"*9999\r\n" + b"$2\r\nab\r\n" * 2000],
        [resp("MULTI"), *[resp(f"SET k {'x' * KB}")] * 100],
        [resp("BLPOP q 0"), *[resp(f"SET k {'x' * 10 * KB}")] * 11],
        [resp("PING")] * 200,
    ],
    ids=["short arguments", "transaction", "behind a blocked command", "short replies"],
)
@in_loop
def test_every_kind_of_buffer_counts(peer, packets):
    not_reading(peer)
    for packet in packets:
        assert peer.transport.reading
        peer.connection.data_received(packet)
    assert peer.transport.closed


@in_loop
def test_a_reply_counts_until_all_of_it_is_read(node):
    done, almost = (not_reading(node.connect(), 45 * KB) for _ in range(2))
    done.read()
    almost.transport.output = b"x"
    first = uploading(node.connect(), 40 * KB)
    assert not node.metrics.evicted_clients
    assert closed(done, almost, first, uploading(node.connect(), 40 * KB)) == [False, True, False, False]


@in_loop
def test_a_burst_does_not_wait_for_evicted_clients_to_be_freed(node):
    peers = [not_reading(node.connect(), size * KB) for size in range(60, 40, -1)]
    assert sum(len(peer.transport.output) for peer in peers) < 3 * LIMIT
    assert not not_reading(node.connect(), 100).transport.closed


@in_loop
def test_exempt_clients_are_neither_evicted_nor_counted(node):
    asked, replica, tunnel = peers = [node.connect() for _ in range(3)]
    asked.send("CLIENT NO-EVICT ON")
    replica.client.replica, tunnel.connection.relay = ReplicaOptions(), Relay("?:0", "", Mock())
    assert not any(closed(*(uploading(peer, 2 * LIMIT) for peer in peers), uploading(node.connect(), LIMIT // 2)))


@in_loop
def test_a_new_limit_applies_at_once(node, set_limit):
    set_limit(0)
    peers = [uploading(node.connect(), size * KB) for size in (900, 300)]
    assert closed(*peers) == [False, False]
    set_limit("50%")
    assert closed(*peers) == [True, False]


@in_loop
def test_by_default_one_client_may_exceed_the_limit_while_there_is_ram(node, set_limit, usage):
    set_limit("auto")
    large, small = uploading(node.connect(), 4 * LIMIT), uploading(node.connect(), LIMIT // 2)
    assert closed(large, small) == [False, False]
    usage.rss_bytes = RAM - LIMIT // 2
    large.connection.data_received(bytes(LIMIT))
    assert closed(large, small) == [True, False]


@in_loop
def test_by_default_only_one_client_may_exceed_the_limit(node, set_limit):
    set_limit("auto")
    assert closed(*[uploading(node.connect(), count * LIMIT) for count in (2, 3)]) == [False, True]


def test_a_pipeline_above_its_share_is_not_read_until_it_is_answered(node, peer):
    peer.send(f"SET k {'x' * 30 * KB}")
    assert peer.transport.reading
    peer.send(f"SET k {'x' * 30 * KB}")
    assert not peer.transport.reading
    node.complete(OK)
    node.complete(OK)
    assert peer.transport.reading


def test_reading_resumes_when_such_a_pipeline_blocks(node, peer):
    peer.send("SET k v", "BLPOP q 0", f"SET k {'x' * 60 * KB}")
    assert not peer.transport.reading
    node.complete(OK)
    assert peer.transport.reading


@pytest.mark.parametrize(("pipelined", "element"), [(2 * LIMIT, 1), (1, 2 * LIMIT)], ids=["blocked", "by its reply"])
@in_loop
def test_the_element_of_an_evicted_client_is_put_back(node, peer, pipelined, element):
    peer.send("BLPOP q 0", f"SET k {'x' * pipelined}")
    reply = b"*2\r\n$1\r\nq\r\n$%d\r\n%b\r\n" % (element, bytes(element))
    is_delivered = node.blocked_clients.block.call_args.args[1].done((reply, reply), None)
    assert (is_delivered, peer.read(), peer.transport.closed) == (False, b"", True)


def test_a_request_does_not_keep_the_replies_that_were_sent(node, peer):
    peer.send("GET k")
    (request,) = node.requests
    node.complete(b"value")
    assert (peer.read(), request.reply) == (b"$5\r\nvalue\r\n", b"")


@in_loop
def test_a_burst_of_relayed_replies_is_bounded(node):
    peers = [node.connect() for _ in range(3)]
    for peer, size in zip(peers, (2000 * KB, 2000 * KB, 10 * KB), strict=True):
        peer.client.is_relayed, peer.connection.relay = True, Relay("?:0", "", Mock())
        peer.connection.output.write(bytes(size))
    assert closed(*peers) == [False, True, False]


@pytest.mark.parametrize("step", [1, 2, 7, 300])
@pytest.mark.parametrize(
    ("command", "code"),
    [(f"SET k {'x' * 3 * KB} NX", b"OOM"), ("DEL" + " k" * KB, b"OOM"), (f"RAFT.ONCE {'x' * 3 * KB}", b"TRYAGAIN")],
    ids=["long argument", "many arguments", "possible retry"],
)
def test_an_oversized_command_is_discarded_and_refused(tmp_path, command, code, step):
    peer, data = Host(tmp_path, max_request_bytes=KB).connect(), resp("PING", command, "PING")
    for at in range(0, len(data), step):
        peer.connection.data_received(data[at : at + step])
        assert len(peer.connection.parser._value) + 7 * len(peer.connection.parser._arguments) < KB
    first, refusal, last = peer.read().splitlines()
    assert first == last == b"+PONG"
    assert refusal.startswith(b"-%b the request is above max_request_bytes (1000)" % code)


def test_an_oversized_transaction_is_refused(tmp_path):
    peer, command = Host(tmp_path, max_request_bytes=KB).connect(), f"SET k {'x' * 600}"
    replies = [peer.send(line).split()[0] for line in ("MULTI", command, command, "EXEC", "MULTI", command)]
    assert replies == [b"+OK", b"+QUEUED", b"-OOM", b"-EXECABORT", b"+OK", b"+QUEUED"]
