"""The full sync of a Redis replica, on uvloop as in a real node."""

from __future__ import annotations

import asyncio
import gc
import os
import struct
import tempfile
from contextlib import ExitStack, suppress
from types import SimpleNamespace

import pytest
import uvloop

from raftkv.commands.registry import Context
from raftkv.fast import HashValue
from raftkv.machine.machine import StateMachine
from raftkv.server.client_state import Client, ReplicaOptions
from raftkv.server.redis_replicas import RedisReplicas, stream
from raftkv.server.telemetry import get_logger
from raftkv.store.rdb.payloads import decode_payload
from raftkv.util.clock import SystemClock


@pytest.mark.parametrize("turns", [1, 2, 3])
def test_cancelled_full_sync_does_not_close_an_unrelated_file(turns):
    """uvloop closes the descriptor of a transport whose setup is cancelled, and its file object later closes
    it again.
    """
    replicator = SimpleNamespace(read_barrier=lambda done: done(0, None))
    client = Client(id=1, address="", local_address="", created=0, close=lambda: None, write=lambda _: None)

    async def scenario():
        replicas = RedisReplicas("run", replicator, StateMachine(), SystemClock(), get_logger("test"), dict, "module")
        copying = asyncio.create_task(replicas.copy(client, announced=True))
        for _ in range(turns):
            await asyncio.sleep(0)
        copying.cancel()
        await asyncio.wait([copying])
        with ExitStack() as stack:
            others = [
                stack.enter_context(tempfile.TemporaryFile()) for _ in range(4)
            ]  # these reuse the freed descriptors
            with suppress(asyncio.CancelledError):
                copying.result()
            del copying
            gc.collect()
            assert [other.read() for other in others] == [b""] * 4
        await replicas.stop()

    uvloop.run(scenario())


def test_the_stream_rests_after_a_slow_key_even_if_it_was_the_last(monkeypatch):
    keyspace, pauses, clock = StateMachine().keyspace, [], SimpleNamespace(now=0.0)

    async def drained(*_):
        return True

    async def sleep(seconds):
        pauses.append(seconds)
        client.closing = len(pauses) == 3

    def slow_payload(*_):
        clock.now += 3
        return b""

    monkeypatch.setattr(stream.asyncio, "sleep", sleep)
    monkeypatch.setattr(stream.writer, "payload", slow_payload)
    client = SimpleNamespace(closing=False, wait_drained=drained, write=lambda _: None)
    replica = stream.ReplicaStream(client, lambda: keyspace, lambda: clock.now, modules="none")
    keyspace[0].set(b"large", b"value")
    replica.changed(0, b"large")
    asyncio.run(replica.follow())
    assert pauses == [stream.PAUSE_S, 3 / stream.SHARE_MAX, stream.PAUSE_S]


def test_a_child_that_fails_is_neither_killed_nor_reaped_again(monkeypatch):
    """Once it has been reaped, its pid may belong to another process."""
    replicator = SimpleNamespace(read_barrier=lambda done: done(0, None))
    client = Client(id=1, address="", local_address="", created=0, close=lambda: None, write=lambda _: None)
    client.replica, killed = ReplicaOptions(eof=True), []

    async def sent(*_):
        pass

    monkeypatch.setattr(stream.ReplicaStream, "send", sent)
    monkeypatch.setattr(RedisReplicas, "_write", lambda *_, **__: 1 / 0)
    monkeypatch.setattr(os, "kill", lambda pid, _signal: killed.append(pid))

    async def scenario():
        replicas = RedisReplicas("run", replicator, StateMachine(), SystemClock(), get_logger("test"), dict, "module")
        with suppress(ConnectionError):
            await replicas.copy(client, announced=True)
        replicas.step()

    uvloop.run(scenario())
    assert killed == []


@pytest.mark.parametrize(
    "command", ["VADD k VALUES 1 1 a", "TS.ADD k 1 1", "JSON.SET k $ 1", "BF.ADD k a", "TOPK.RESERVE k 3"]
)
def test_a_module_type_has_a_plain_form_that_can_be_sent(command):
    machine = StateMachine()
    machine.runner.run(Context(machine.keyspace), [command.encode().split()])
    value = machine.keyspace[0].get(b"k")
    plain = decode_payload(stream.writer.payload(value, modules="none"))
    assert plain == (
        HashValue([(b"a", struct.pack("<f", 1))])
        if "VADD" in command
        else value.text()
        if "JSON" in command
        else value.pack()
    )
