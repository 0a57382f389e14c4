"""Client connections, which are the only path from an HTTP request to the data.

They reach the same :class:`Connection` that serves RESP, so users, alarms, limits and statistics behave identically for
both protocols. On a sharded cluster they see one keyspace (:mod:`raftkv.server.proxy`). Each request gets new
connections, because a reverse proxy may send many users' requests over one HTTP connection.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Sequence
from typing import Any, Final, Self

from raftkv.commands.registry import Argv
from raftkv.errors import ProtocolError, RaftKVError
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode_commands
from raftkv.protocol.replies import Push
from raftkv.server.connections import Connection
from raftkv.server.http_api.element_count import ElementCount
from raftkv.server.http_api.problems import ProblemError, to_problem
from raftkv.server.proxy import ProxyHost

CLIENT_NAME: Final = "http"
PUSHES_MAX: Final = 100_000
"""The most push messages that a connection keeps while it waits for replies."""
_READ_BYTES: Final = 256 * 1024


class NodeConnection(ABC):
    """A connection to this node or another member. Its methods raise only ProblemError.

    Concurrent calls run one after the other. A call that is cancelled or times out closes the connection, because its
    replies could still arrive. ``writes`` says whether the commands may change something, in which case the outcome
    of such a call is unknown.
    """

    def __init__(self) -> None:
        super().__init__()
        self.timeout_s: float | None = None
        """How long a call waits for its replies."""
        self.elements_max: int | None = None
        """The most elements that the replies to one call may have."""
        self._parser = ReplyParser()
        self._pushes: deque[Push] = deque()
        self._turn = asyncio.Lock()

    @abstractmethod
    def close(self) -> None:
        """Close the connection. Safe to call twice."""

    @abstractmethod
    def is_closing(self) -> bool:
        """Return whether either side has closed the connection."""

    @abstractmethod
    def _send(self, data: bytes, _reply_limit: int | None, /) -> None:
        """Send commands whose replies are of no use above the given size."""

    @abstractmethod
    async def _receive(self) -> bytes:
        """Return the next bytes from the node, or empty bytes once the connection is closed."""

    async def execute(self, *commands: Argv, writes: bool = False) -> Any:
        """Run commands and return the last reply, or raise the first error reply."""
        replies = checked(await self._exchange(commands, writes=writes))
        if len(replies) < len(commands):
            raise self._interrupted(writes=writes)
        return replies[-1]

    async def pipeline(self, *commands: Argv, writes: bool = False, raw: ReplyBytes | None = None) -> list[Any]:
        """Run commands and return all replies. An error reply is a RaftKVError in the list. ``raw`` also receives the
        replies, still encoded.
        """
        replies = await self._exchange(commands, writes=writes, raw=raw)
        if len(replies) < len(commands):
            raise self._interrupted(writes=writes)
        return replies

    async def next_push(self) -> Push:
        """Wait for the next push message, such as an event of RAFT.WATCH. Cancelling this call loses nothing.

        Messages that are not fetched count against the node's output buffer limits.
        """
        async with self._turn:
            while not self._pushes:
                if not (data := await self._receive()):
                    raise self._interrupted(writes=False)
                self._parse(data)
            return self._pushes.popleft()

    async def select(self, database: str) -> None:
        """Select a database by number or name."""
        try:
            await self.execute([b"SELECT", database.encode()])
        except ProblemError as error:
            if error.code == "ERR" and database.startswith("branch:"):
                raise ProblemError("INVALID", error.message) from None
            if error.code == "ERR":
                wrong = (
                    f"db is {database!r}; allowed: 0 to 15, what the setting databases adds or names, and branch:NAME"
                )
                raise ProblemError("INVALID", wrong) from None
            raise

    async def set_consistency(self, consistency: str) -> None:
        """Set the read mode, given as in ``?consistency=``."""
        await self.execute([b"READ", *consistency.encode().split(b"-")])

    async def _exchange(self, commands: Sequence[Argv], *, writes: bool, raw: ReplyBytes | None = None) -> list[Any]:
        """Send commands and return their replies, or fewer if the connection closes."""
        async with self._turn:
            if self.is_closing():
                raise ProblemError("CLOSED", "the node closed this request before running it")
            replies: list[Any] = []
            elements = None if self.elements_max is None else ElementCount(self.elements_max)
            try:
                self._send(encode_commands(commands), None if raw is None else raw.limit)
                async with asyncio.timeout(self.timeout_s):
                    while len(replies) < len(commands) and (data := await self._receive()):
                        if raw is not None:
                            raw.add(data, writes=writes)
                        if elements is not None and not elements.admits(data):
                            raise too_large(f"the replies have more than {self.elements_max} elements", writes=writes)
                        replies += self._parse(data)
            except TimeoutError:
                late = f"the node did not reply within {self.timeout_s:g} s"
                raise ProblemError("UNKNOWN" if writes else "TIMEOUT", late) from None
            except ProtocolError as error:
                raise ProblemError(
                    "CONFLICT", f"the reply has no JSON form: {error.message}", definite=not writes
                ) from None
            finally:
                if len(replies) < len(commands):
                    self.close()
            return replies

    def _interrupted(self, *, writes: bool) -> ProblemError:
        return ProblemError(
            "UNKNOWN" if writes else "CLOSED",
            "the node closed this request while running it: the node is stopping, the user was removed, the client was "
            "killed or evicted, the reply is above client_output_buffer_limit, or there was an internal error",
        )

    def _parse(self, data: bytes) -> list[Any]:
        """Return the replies that ``data`` completes, and keep its push messages."""
        replies: list[Any] = []
        for item in self._parser.feed(data):
            (self._pushes if isinstance(item, Push) else replies).append(item)
        if len(self._pushes) > PUSHES_MAX:
            self.close()
        return replies


class ReplyBytes:
    """Collects encoded replies, up to a limit."""

    def __init__(self, limit: int) -> None:
        self.data = bytearray()
        self.limit = limit

    def add(self, data: bytes, *, writes: bool) -> None:
        """Append bytes. Raises ProblemError at the limit."""
        if len(self.data) + len(data) > self.limit:
            raise too_large(f"the replies are above {self.limit} bytes", writes=writes)
        self.data += data


def checked(replies: list[Any]) -> list[Any]:
    """Return the replies, or raise the first error among them as a ProblemError."""
    for reply in replies:
        if isinstance(reply, RaftKVError):
            raise to_problem(reply)
    return replies


def too_large(cause: str, *, writes: bool) -> ProblemError:
    """Return the error for commands that ran, but whose replies cannot be sent."""
    remedy = "read large values in parts (GETRANGE, LRANGE, HSCAN, ...), or use a Redis client"
    return ProblemError("TOOLARGE", f"{cause}; {remedy}", definite=not writes)


class RemoteConnection(NodeConnection):
    """A connection to another member, through a tunnel."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        super().__init__()
        self._reader, self._writer = reader, writer

    def close(self) -> None:
        self._writer.transport.abort()  # close() would keep unsent commands for as long as the member is frozen

    def is_closing(self) -> bool:
        return self._writer.is_closing() or self._reader.at_eof()

    def _send(self, data: bytes, _reply_limit: int | None, /) -> None:
        self._writer.write(data)

    async def _receive(self) -> bytes:
        try:
            return await self._reader.read(_READ_BYTES)
        except OSError:
            return b""


class LocalConnection(NodeConnection, asyncio.Transport):
    """Acts as both the transport of a RESP connection to this node and the client that uses it."""

    def __init__(self, node: ProxyHost, outer: asyncio.BaseTransport, served: Connection | None = None) -> None:
        """``outer`` is the HTTP connection's transport, which supplies the peer address and certificate. ``served``
        is the node's end, by default one that has yet to log in.
        """
        super().__init__()
        self.node = node
        self.outer = outer
        self.index = 0
        """This node's applied index when the last reply was written."""
        self.closed = asyncio.Event()
        self._unread = bytearray()
        self._readable = asyncio.Event()
        self._connection = served or node.proxy.connect()
        self._connection.connection_made(self)
        if self.is_closing():
            raise ProblemError("TRYAGAIN", "this node has reached maxclients")
        self.client = self._connection.client
        self.client.name, self.client.is_transient = CLIENT_NAME, True

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Close, and free the buffers. The connection is part of a reference cycle, and a node rarely runs the GC."""
        self.close()
        self._unread.clear()
        self._parser = ReplyParser()

    def _send(self, data: bytes, reply_limit: int | None, /) -> None:
        is_lower = reply_limit is not None and reply_limit < self.node.settings.client_output_buffer_limit
        self._connection.output.reply_limit = reply_limit if is_lower else None
        self._connection.data_received(data)

    def _interrupted(self, *, writes: bool) -> ProblemError:
        if self._connection.output.is_over_limit:
            return too_large(f"the replies are above {self._connection.output.max_reply_bytes} bytes", writes=writes)
        return super()._interrupted(writes=writes)

    async def _receive(self) -> bytes:
        """Return a bounded part, as a socket would: parsing many messages at once takes quadratic time."""
        while not (self._unread or self.is_closing()):
            self._readable.clear()
            await self._readable.wait()
        data = bytes(self._unread[:_READ_BYTES])
        del self._unread[:_READ_BYTES]
        return data

    # ------------------------------------------------------------ transport interface
    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not self.is_closing():
            self._unread += data
            self.index = self.node.machine.index
            self._readable.set()
            if (limit := self._connection.output.reply_limit) and len(self._unread) > limit:
                self._connection.pause_writing()

    def close(self) -> None:
        if not self.is_closing():
            self.closed.set()
            self._readable.set()
            asyncio.get_running_loop().call_soon(self._connection.connection_lost, None)

    def abort(self) -> None:
        if self._connection.output.is_evicted:
            self._unread.clear()
        self.close()

    def is_closing(self) -> bool:
        return self.closed.is_set()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return default if name == "socket" else self.outer.get_extra_info(name, default)

    def get_write_buffer_size(self) -> int:
        return len(self._unread)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing, because replies are consumed as they arrive, and push messages have limits of their own."""

    def pause_reading(self) -> None:
        """Do nothing, because no more commands are sent until all replies have arrived."""

    resume_reading = pause_reading
