"""The full sync of a Redis replica, on uvloop as in a real node."""

from __future__ import annotations

import asyncio
import gc
import tempfile
from contextlib import ExitStack, suppress
from types import SimpleNamespace

import pytest
import uvloop

from raftkv.machine.machine import StateMachine
from raftkv.server.client_state import Client
from raftkv.server.redis_replicas import RedisReplicas
from raftkv.server.telemetry import get_logger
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
