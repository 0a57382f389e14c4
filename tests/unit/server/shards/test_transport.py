"""Calls over tunnels, between two ends on the loopback interface."""

import asyncio
from contextlib import asynccontextmanager
from functools import partial, wraps
from types import SimpleNamespace

import pytest

from raftkv.consensus.transport.tunnels import TunnelError, TunnelTarget
from raftkv.errors import BusyError, RaftKVError, UnknownOutcomeError
from raftkv.server.client_state import completed
from raftkv.server.shards import transport
from raftkv.server.shards.transport import TunnelTransport


def in_loop(test):
    return wraps(test)(lambda **fixtures: asyncio.run(test(**fixtures)))


@asynccontextmanager
async def connected(serve):
    """Yield a function that makes a call, the serving end, and a list with an item for each tunnel."""
    far, opened = TunnelTransport(None, serve), []

    async def accept(_reader, writer):
        writer.transport.set_protocol(far.accept(writer))
        writer.write(b"!")

    async def open_tunnel(target, _request):
        if target.node_id != "far":
            raise TunnelError("cannot reach it")
        opened.append(streams := await asyncio.open_connection(*server.sockets[0].getsockname()))
        await streams[0].readexactly(1)
        return streams

    def call(data, timeout_s=10, node_id="far"):
        return asyncio.ensure_future(completed(partial(near.send, TunnelTarget("c", node_id, ""), data, timeout_s)))

    server = await asyncio.start_server(accept, "127.0.0.1", 0)
    near = TunnelTransport(SimpleNamespace(open=open_tunnel), None)
    try:
        yield call, far, opened
    finally:
        near.close()
        far.close()
        server.close()
        await asyncio.sleep(0)


def echo(data, reply):
    if data != b"ignored":
        reply(data)


@in_loop
async def test_responses_find_their_requests_in_any_order_and_size():
    held = []

    def reverse(data, reply):
        held.append(partial(reply, data))
        for respond in reversed(held) if len(held) == 3 else ():
            respond()

    async with connected(reverse) as (call, _, opened):
        requests = [b"a", b"b" * 3_000_000, b""]
        assert await asyncio.gather(*map(call, requests)) == requests
        assert len(opened) == 1


@in_loop
async def test_an_error_is_definite_only_if_nothing_was_sent():
    async with connected(echo) as (call, far, _):
        with pytest.raises(TunnelError, match="cannot reach it"):
            await call(b"x", node_id="other")
        lost = call(b"ignored")
        await call(b"x")
        far.close()
        with pytest.raises(UnknownOutcomeError, match="was closed"):
            await lost


@in_loop
async def test_a_silent_tunnel_is_replaced():
    async with connected(echo) as (call, _, opened):
        await call(b"x")
        with pytest.raises(UnknownOutcomeError, match="did not answer"):
            await call(b"ignored", 0.01)
        assert (await call(b"x"), len(opened)) == (b"x", 2)


@in_loop
async def test_a_short_timeout_does_not_end_a_request_that_may_take_longer():
    held = []
    async with connected(lambda _data, reply: held.append(reply)) as (call, _, _):
        slow = call(b"large")
        while len(held) < 2:
            with pytest.raises(RaftKVError, match="did not answer"):
                await call(b"small", 0.05)
        held[0](b"staged")
        assert await slow == b"staged"


@in_loop
async def test_outstanding_requests_are_bounded(monkeypatch):
    monkeypatch.setattr(transport, "PENDING_MAX", 2)
    async with connected(echo) as (call, _, _):
        first, second, third = await asyncio.gather(call(b"1"), call(b"2"), call(b"3"), return_exceptions=True)
        assert (first, second, type(third)) == (b"1", b"2", BusyError)
