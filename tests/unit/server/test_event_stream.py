"""A stream of server-sent events whose client stops reading."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

from aiohttp import web
from aiohttp.test_utils import RawTestServer

from raftkv.server.http_api import streams


def test_a_stalled_client_is_disconnected_and_nothing_piles_up(monkeypatch):
    monkeypatch.setattr(streams, "STALLED_S", 0.2)

    async def scenario():
        made, ended = 0, asyncio.Event()

        async def events():
            nonlocal made
            try:
                while True:
                    made += 1
                    yield "x" * 2**20
            finally:
                ended.set()

        async def handle(request: web.BaseRequest):
            return await streams.EventStream(request, {}, Mock(logged_out=asyncio.Event().wait)).serve(events())

        async with RawTestServer(handle) as server, asyncio.timeout(20):
            reader, writer = await asyncio.open_connection(server.host, server.port)
            writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
            await ended.wait()
            assert made < 32  # what the socket buffers hold
            assert (await reader.read()).startswith(b"HTTP/1.1 200")  # returns once the server has closed
            writer.close()

    asyncio.run(scenario())
