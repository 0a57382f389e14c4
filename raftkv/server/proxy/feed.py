"""An upstream connection on which a shard pushes messages, for a task to read at its own pace."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

from raftkv.commands.registry import Argv
from raftkv.errors import BusyError
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode_commands
from raftkv.server.proxy.context import Context, Sender
from raftkv.server.proxy.router import Router
from raftkv.server.proxy.upstream import Destination, Upstream

UNREAD_BYTES_MAX: Final = 256 * 1024
"""Reading from the shard pauses here. The rest waits on the shard, within its limits for a slow reader."""


class Feed:
    """Sends one command at a time, and receives its reply among the push messages."""

    def __init__(self, upstream: Upstream, context: Context) -> None:
        self._upstream, self._context = upstream, context
        self._parser = ReplyParser()
        self._unread = bytearray()
        self._readable = asyncio.Event()
        self._is_paused = False
        upstream.on_stream = self._on_data

    def send(self, argv: Argv) -> None:
        """Send a command. The previous one must have been answered."""
        if not self._upstream.transport.is_closing():
            self._upstream.write(self._context, encode_commands([argv]))

    async def receive(self) -> list[Any]:
        """Wait for input, and return the messages that it completes. Raises BusyError once the connection is lost.

        Cancelling this call loses nothing.
        """
        transport = self._upstream.transport
        while not self._unread:
            if transport.is_closing():
                raise BusyError(f"the connection to {self._upstream.node_id} was lost")
            self._readable.clear()
            await self._readable.wait()
        data = bytes(self._unread[:UNREAD_BYTES_MAX])
        del self._unread[:UNREAD_BYTES_MAX]
        if self._is_paused and not self._unread and not transport.is_closing():
            self._is_paused = False
            transport.resume_reading()
        return self._parser.feed(data)

    def _on_data(self, data: bytes) -> None:
        self._unread += data
        self._readable.set()
        transport = self._upstream.transport
        if len(self._unread) > UNREAD_BYTES_MAX and not self._is_paused and not transport.is_closing():
            self._is_paused = True
            transport.pause_reading()


@asynccontextmanager
async def open_feed(router: Router, shard: int, sender: Sender) -> AsyncIterator[Feed]:
    """Connect to a member of a shard, in RESP3. Raises RaftKVError, also for a TimeoutError within the block."""
    upstream = await router.pool.lease(Destination(shard, sender.user))
    try:
        yield Feed(upstream, sender.but(proto=3).context)
    except TimeoutError:
        router.pool.avoid(upstream.node_id)
        raise BusyError(f"{upstream.node_id} does not answer") from None
    finally:
        upstream.abort()
