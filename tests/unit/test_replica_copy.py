"""The first copy for a Redis replica, on the event loop that nodes use."""

from __future__ import annotations

import asyncio
import gc
import tempfile
from contextlib import ExitStack, suppress
from types import SimpleNamespace

import pytest
import uvloop

from raftkv.clock import SystemClock
from raftkv.machine.machine import StateMachine
from raftkv.server.clients import Client
from raftkv.server.replicas import Replicas
from raftkv.server.telemetry import get_logger


@pytest.mark.parametrize("turns", [1, 2, 3])
def test_a_client_that_leaves_at_once_does_not_get_another_file_closed(turns):
    """uvloop closes the descriptor of a transport whose set-up is cancelled, and its file object does so again later."""
    replicator = SimpleNamespace(read_barrier=lambda done: done(0, None))
    client = Client(id=1, address="", local_address="", created=0, close=lambda: None, write=lambda _: None)

    async def scenario():
        replicas = Replicas("run", replicator, StateMachine(), SystemClock(), get_logger("test"), dict, "module")
        copying = asyncio.create_task(replicas.copy(client, announced=True))
        for _ in range(turns):
            await asyncio.sleep(0)
        copying.cancel()
        await asyncio.wait([copying])
        with ExitStack() as stack:
            others = [stack.enter_context(tempfile.TemporaryFile()) for _ in range(4)]  # they take the freed numbers
            with suppress(asyncio.CancelledError):
                copying.result()
            del copying
            gc.collect()
            assert [one.read() for one in others] == [b""] * 4
        await replicas.stop()

    uvloop.run(scenario())
