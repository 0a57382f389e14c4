"""A pipeline of PUBLISH commands is dispatched once, and behaves like the same commands sent one by one."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest

from raftkv.commands.registry import TABLE
from raftkv.server.client_state import CHANNEL
from raftkv.server.connections import dispatcher
from tests.unit.server.connections.harness import Host

LINES = [
    "PUBLISH a 1",
    "PUBLISH a 2",
    "PUBLISH b 3",
    "PUBLISH a",
    "PUBLISH a 4",
    "PUBLISH a 5",
    "ECHO a",
    "PUBLISH a 6",
]


@pytest.mark.parametrize("rules", ["", "+@all ~* &a"])
@pytest.mark.parametrize("before", ["PING", "HELLO 3|SUBSCRIBE a", "MULTI", "CLIENT REPLY SKIP", "SUBSCRIBE a"])
def test_a_pipeline_gives_the_output_of_single_commands(tmp_path, rules, before):
    async def observed(packets):
        host = Host(tmp_path)
        if rules:
            host.restrict(rules)
        publisher, subscriber = host.connect(), host.connect()
        subscriber.connection.context.may_block = publisher.connection.context.may_block = False
        subscriber.send("SUBSCRIBE a")
        publisher.send(*before.split("|"))
        replies = b"".join(publisher.send(*lines) for lines in packets)
        await asyncio.sleep(0)
        stat = host.metrics.stat(TABLE[b"PUBLISH"])
        return replies + publisher.read(), subscriber.read(), stat.calls, stat.rejected

    assert asyncio.run(observed([LINES])) == asyncio.run(observed([[line] for line in LINES]))


def test_only_the_first_is_admitted(tmp_path, monkeypatch):
    monkeypatch.setattr(dispatcher, "admit", admit := mock.Mock(wraps=dispatcher.admit))
    assert Host(tmp_path).connect().send(*["PUBLISH a 1"] * 5) == b":0\r\n" * 5
    assert admit.call_count == 1


def test_messages_behind_a_confirmation_do_not_get_their_reader_disconnected(tmp_path):
    async def check():
        host = Host(tmp_path)
        subscriber, message = host.connect(), bytes(host.settings.pubsub_output_buffer_limit // 8)
        with mock.patch.object(host.pubsub.peers, "announce"):  # no peer acknowledges
            assert subscriber.send("SUBSCRIBE a") == b""
        received = 0
        for _ in range(10):
            host.pubsub.publish(CHANNEL, b"a", message)
            received += len(subscriber.read())
        assert received // len(message) == 10

    asyncio.run(check())


@pytest.mark.parametrize("prefix", ["", "S"])
@pytest.mark.parametrize("is_transient", [False, True])
def test_only_messages_follow_those_that_a_peer_has_not_confirmed(tmp_path, prefix, is_transient):
    """The HTTP API and gRPC may go on with another connection, so their replies wait too."""

    async def check():
        host, confirmations = Host(tmp_path), []
        publisher, subscriber = host.connect(), host.connect()
        subscriber.connection.context.may_block, publisher.client.is_transient = False, is_transient
        subscriber.send(f"{prefix}SUBSCRIBE a")
        host.pubsub.peers.with_unconfirmed_messages = lambda: ["n2"]
        host.pubsub.peers.when_received = lambda _peers, _after, done: confirmations.append(done)
        host.pubsub.peers.call_later = lambda _delay, call: asyncio.get_running_loop().call_soon(call)
        replies = publisher.send(*[f"{prefix}PUBLISH a m"] * 3) + publisher.send("SET k v")
        await asyncio.sleep(0)
        assert (replies, subscriber.read().count(b"message")) == (b"" if is_transient else b":1\r\n" * 3, 3)
        assert not host.requests
        assert len(confirmations) == (3 if is_transient and prefix else 1)
        for confirm in confirmations:
            confirm()
        await asyncio.sleep(0)
        assert (replies + publisher.read(), len(host.requests)) == (b":1\r\n" * 3, 1)

    asyncio.run(check())


@pytest.mark.parametrize("is_transient", [False, True])
@pytest.mark.parametrize(("shard", "published"), [(None, 3), (0, 1)])
def test_the_other_kind_of_message_waits_only_with_shards(tmp_path, is_transient, shard, published):
    async def check():
        host = Host(tmp_path)
        publisher, subscriber = host.connect(), host.connect()
        subscriber.connection.context.may_block, publisher.client.is_transient = False, is_transient
        subscriber.send("SUBSCRIBE a", "SSUBSCRIBE a")
        host.pubsub.peers.with_unconfirmed_messages = lambda: ["n2"]
        host.pubsub.peers.when_received = host.pubsub.peers.call_later = mock.Mock()
        with mock.patch.object(dispatcher.Dispatcher, "_is_for_another_shard", return_value=False):
            host.machine.shards = SimpleNamespace(number=shard)
            publisher.send("SPUBLISH a m", "PUBLISH a m", "SPUBLISH a m")
        await asyncio.sleep(0)
        assert subscriber.read().count(b"message") == published

    asyncio.run(check())


@pytest.mark.parametrize("command", ["PUBLISH", "SPUBLISH"])
def test_a_transaction_waits_once_for_all_its_messages(tmp_path, command):
    """Each write looks at all waits of its connection, so a wait per message would stall the node."""

    async def check():
        host, confirmations = Host(tmp_path), []
        publisher = host.connect()
        host.relay.delays_reply = lambda _client: True
        host.relay.when_reply_may_leave = lambda _client, done: confirmations.append(done)
        publisher.send("MULTI", "UNSUBSCRIBE other", *[f"{command} a m"] * 1000)
        publisher.send("EXEC")
        host.complete([])
        await asyncio.sleep(0)
        assert (publisher.read(), len(confirmations)) == (b"", 1)
        confirmations[0]()
        assert publisher.read().endswith(b":0\r\n" * 1000)

    asyncio.run(check())
