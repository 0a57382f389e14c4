"""A client's connection without a socket: the only way from an HTTP request to the data.

It is the very :class:`Connection` that speaks RESP, so users, alarms, limits and statistics cannot differ between the
two. Each request gets a new one: behind a proxy, the requests of many users share an HTTP connection.
"""

from __future__ import annotations

import asyncio
from typing import Any

from raftkv.commands.registry import Argv
from raftkv.errors import RaftKVError
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode_commands
from raftkv.server.api.problems import ProblemError, problem_of
from raftkv.server.connections import Connection, Host


class Line(asyncio.Transport):
    """The transport of one connection, and the client at its other end. To be closed."""

    def __init__(self, node: Host, outer: asyncio.BaseTransport) -> None:
        """``outer`` is the HTTP connection, which knows who asks."""
        super().__init__()
        self.node = node
        self.index = 0
        """The last entry that was applied here when the last reply was made."""
        self._outer = outer
        self._unread: list[bytes] = []
        self._news = asyncio.Event()
        self._closed = False
        self._connection = Connection(node)
        self._connection.connection_made(self)
        if self._closed:
            raise ProblemError("TRYAGAIN", "this node has as many clients as maxclients allows")
        self.client = self._connection.client
        self.client.name = "http"

    async def ask(self, *commands: Argv, writes: bool = False) -> Any:
        """The reply to the last of them. Raises ProblemError for the first that fails, and when the line is closed."""
        if self._closed:
            raise ProblemError("CLOSED", "the node has ended this request before it did anything")
        self._connection.data_received(encode_commands(commands))
        parser = ReplyParser()
        replies: list[Any] = []
        while len(replies) < len(commands) and (self._unread or not self._closed):
            await self._news.wait()
            self._news.clear()
            replies += parser.feed(b"".join(self._unread))
            self._unread.clear()
        for reply in replies:
            if isinstance(reply, RaftKVError):
                raise problem_of(reply)
        if len(replies) < len(commands):
            raise ProblemError(
                "UNKNOWN" if writes else "CLOSED",
                "the node has ended this request under way: it stops, the user was removed, the client was killed, "
                "the reply is above client_output_buffer_limit, or there was an internal error",
            )
        return replies[-1]

    # ------------------------------------------------------------ what the connection sees
    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not self._closed:
            self._unread.append(bytes(data))
            self.index = self.node.machine.index
            self._news.set()

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            self._news.set()
            asyncio.get_running_loop().call_soon(self._connection.connection_lost, None)

    abort = close

    def is_closing(self) -> bool:
        return self._closed

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return default if name == "socket" else self._outer.get_extra_info(name, default)

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Replies are taken as they come."""

    def pause_reading(self) -> None:
        """Nothing is sent anyway before all is answered."""

    resume_reading = pause_reading
