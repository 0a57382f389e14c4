"""Sends the values of an asynchronous generator as server-sent events.

There is no queue: the generator resumes only when the socket has taken its previous event. The response begins with the
first event, so an error before it is an ordinary problem response. A later error is sent as a last event, named
``problem``.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import Final

from aiohttp import web

from raftkv.serialization import encode_json
from raftkv.server.http_api.caller import Caller
from raftkv.server.http_api.problems import ProblemError, internal_problem

EVENT_STREAM: Final = "text/event-stream"
CHECK_S: Final = 1.0
"""The interval at which a silent stream checks its user's permissions."""
KEEP_ALIVE_S: Final = 5.0
"""A comment is sent after this much silence, so that proxies and clients can tell a quiet stream from a dead one."""
STALLED_S: Final = 30.0
"""A client that takes no data for this long is disconnected."""


class EventStream:
    """One response with server-sent events."""

    def __init__(self, request: web.BaseRequest, headers: dict[str, str], caller: Caller) -> None:
        self._request = request
        self._caller = caller
        # Without X-Accel-Buffering, nginx holds events back.
        self._response = web.StreamResponse(headers=headers | {"Content-Type": EVENT_STREAM, "X-Accel-Buffering": "no"})
        self._now = asyncio.get_running_loop().time
        self._sent_at = -KEEP_ALIVE_S
        self._sending = False

    async def serve(self, events: AsyncGenerator[object, None]) -> web.StreamResponse:
        """Send events until they end, the client leaves or the user may no longer see them."""
        try:
            if self._request.method != "HEAD":
                await self._supervise(events)
            await self._response.prepare(self._request)
        except Exception as error:
            if self._is_gone():
                return self._response
            if not self._response.prepared:
                raise
            problem = error if isinstance(error, ProblemError) else internal_problem(error, self._request.method)
            with suppress(ConnectionError):
                await self._send(b"event: problem\ndata: %b\n\n" % encode_json(problem.document()))
        return self._response

    async def _supervise(self, events: AsyncGenerator[object, None]) -> None:
        # The generator stays in one task, so it may use timeouts and task groups.
        tasks = pump, _ = asyncio.create_task(self._pump(events)), asyncio.create_task(self._caller.logged_out())
        try:
            while True:
                await asyncio.wait(tasks, timeout=CHECK_S, return_when=asyncio.FIRST_COMPLETED)
                if pump.done():
                    return pump.result()
                self._caller.check()
                if not self._sending and self._now() - self._sent_at >= KEEP_ALIVE_S:
                    await self._send(b": keep-alive\n\n")
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _pump(self, events: AsyncGenerator[object, None]) -> None:
        async with aclosing(events):
            async for event in events:
                self._caller.check()
                await self._send(b"data: %b\n\n" % encode_json(event))
                await asyncio.sleep(0)  # a generator that never waits must not starve the node

    async def _send(self, data: bytes) -> None:
        self._sending = True
        try:
            async with asyncio.timeout(STALLED_S):
                await self._response.prepare(self._request)
                await self._response.write(data)
        except TimeoutError:
            if self._request.transport is not None:
                self._request.transport.abort()
            raise ConnectionAbortedError from None
        finally:
            self._sending, self._sent_at = False, self._now()

    def _is_gone(self) -> bool:
        transport = self._request.transport
        return transport is None or transport.is_closing()
