"""An in-process client connection, which is the only path from an HTTP request to the data.

It wraps the same :class:`Connection` that serves RESP, so users, alarms, limits and statistics behave identically for
both protocols. Each request gets a new connection, because a proxy may send many users' requests over one HTTP
connection.
"""

from __future__ import annotations

import asyncio
from typing import Any

from raftkv.commands.registry import Argv
from raftkv.errors import RaftKVError
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode_commands
from raftkv.server.connections import Connection, ConnectionHost
from raftkv.server.http_api.problems import ProblemError, to_problem


class LocalConnection(asyncio.Transport):
    """Acts as both the transport of a RESP connection and the client that uses it. The caller must close it."""

    def __init__(self, node: ConnectionHost, outer: asyncio.BaseTransport) -> None:
        """``outer`` is the HTTP connection's transport, which supplies the peer address and certificate."""
        super().__init__()
        self.node = node
        self.index = 0
        """This node's applied index when the last reply was written."""
        self._outer = outer
        self._unread: list[bytes] = []
        self._readable = asyncio.Event()
        self._closed = False
        self._connection = Connection(node)
        self._connection.connection_made(self)
        if self._closed:
            raise ProblemError("TRYAGAIN", "this node has reached maxclients")
        self.client = self._connection.client
        self.client.name = "http"

    async def execute(self, *commands: Argv, writes: bool = False) -> Any:
        """Run commands and return the last reply. Raises ProblemError on the first error or if the connection
        closes.
        """
        if self._closed:
            raise ProblemError("CLOSED", "the node closed this request before running it")
        self._connection.data_received(encode_commands(commands))
        parser = ReplyParser()
        replies: list[Any] = []
        while len(replies) < len(commands) and (self._unread or not self._closed):
            await self._readable.wait()
            self._readable.clear()
            replies += parser.feed(b"".join(self._unread))
            self._unread.clear()
        for reply in replies:
            if isinstance(reply, RaftKVError):
                raise to_problem(reply)
        if len(replies) < len(commands):
            raise ProblemError(
                "UNKNOWN" if writes else "CLOSED",
                "the node closed this request while running it: the node is stopping, the user was removed, the client was killed, "
                "the reply is above client_output_buffer_limit, or there was an internal error",
            )
        return replies[-1]

    # ------------------------------------------------------------ transport interface
    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not self._closed:
            self._unread.append(bytes(data))
            self.index = self.node.machine.index
            self._readable.set()

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            self._readable.set()
            asyncio.get_running_loop().call_soon(self._connection.connection_lost, None)

    abort = close

    def is_closing(self) -> bool:
        return self._closed

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return default if name == "socket" else self._outer.get_extra_info(name, default)

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing, because replies are consumed as they arrive."""

    def pause_reading(self) -> None:
        """Do nothing, because no more commands are sent until all replies have arrived."""

    resume_reading = pause_reading
