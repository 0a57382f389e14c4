"""The proxy's end of a connection to one member of a shard."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import islice
from typing import Final, NamedTuple, TypeAlias, cast

from msgspec.structs import replace

from raftkv.consensus.transport.tunnels import TunnelTarget
from raftkv.fast import advance_replies
from raftkv.server.client_state import SCRIPT_NAME, SMALL_BYTES, ClientMemory
from raftkv.server.proxy.context import FAILED, RECEIPT, Context, encode_frame
from raftkv.server.telemetry import containment

TOO_LARGE: Final = "the replies are above client_output_buffer_limit"

Answered: TypeAlias = Callable[[bytes, str], None]
"""Receives the replies of an exchange, and an empty string. If the connection was lost, it receives whatever had
arrived, and the cause.
"""


class Destination(NamedTuple):
    """Upstream connections with the same destination are interchangeable."""

    shard: int
    user: str
    is_own: bool = False
    """Whether it is for the proxy's own commands, which must also run once their user is deleted or disabled."""


class LargeReplies:
    """Reads the large replies to blocking commands one at a time from each member, because they cannot be evicted."""

    def __init__(self) -> None:
        self._lines: dict[tuple[int, str], dict[Upstream, None]] = {}

    def enter(self, upstream: Upstream) -> None:
        line = self._lines.setdefault((upstream.destination.shard, upstream.node_id), {})
        if line and upstream not in line:
            upstream.transport.pause_reading()
        line[upstream] = None

    def leave(self, upstream: Upstream) -> None:
        member = upstream.destination.shard, upstream.node_id
        if upstream in (line := self._lines.get(member, {})):
            del line[upstream]
            if not line:
                del self._lines[member]
            for freed in (upstream, *islice(line, 1)):
                if not freed.transport.is_closing():
                    freed.transport.resume_reading()


class Upstream(asyncio.Protocol):
    """Carries one exchange at a time, or else a stream of push messages."""

    transport: asyncio.Transport

    def __init__(
        self,
        destination: Destination,
        node_id: str,
        memory: ClientMemory,
        large: LargeReplies,
        on_closed: Callable[[Upstream], None],
    ) -> None:
        self.destination = destination
        self.node_id = node_id
        self.target: TunnelTarget | None = None
        """The far end of a tunnel."""
        self.writer: asyncio.StreamWriter | None = None
        """The writer of a tunnel, which would close the connection if it were freed."""
        self.far_end: asyncio.Protocol | None = None
        """The other end of a connection within the process."""
        self.since = 0.0
        """When the pool last handed the connection out or took it back."""
        self.is_patient = False
        """Whether the current exchange may wait indefinitely, as a blocking command does."""
        self.is_repeatable = False
        """Whether the current exchange may be sent to another member."""
        self.bytes_max = 0
        """The limit for the replies to one client."""
        self.context: Context | None = None
        """The context that the other end has, if known."""
        self.on_stream: Callable[[bytes], None] | None = None
        """Receives all input if set, and empty bytes at the end."""
        self._memory, self._large, self._on_closed = memory, large, on_closed
        self._answered: Answered | None = None
        self._buffer = bytearray()
        self._at = self._missing = self._room = 0
        self._cause = "the connection was lost"

    @property
    def is_busy(self) -> bool:
        """Whether an exchange is in progress."""
        return self._answered is not None

    def send(self, context: Context, data: bytes, count: int, answered: Answered, head: bytes = b"") -> None:
        """Begin an exchange of ``count`` commands, which are a session request if they have a ``head``. The connection
        must be open and not busy.
        """
        self._answered, self._at, self._missing = answered, 0, count
        self._room = context.reply_bytes_max(self.bytes_max, self._memory.limit)
        self.write(replace(context, scripts=True) if SCRIPT_NAME.search(data) else context, head + data)

    def write(self, context: Context, data: bytes) -> None:
        """Send commands without waiting for replies."""
        if context is not self.context and context != self.context:
            data = encode_frame(context) + data
            # The other end leaves these states by itself: at EXEC, and when the user's rules change.
            self.context = None if context.multi or context.unrestricted else context
        self.transport.write(data)

    def give_receipt(self) -> None:
        """Send a receipt, which must have left the process before the element does."""
        if self.far_end is not None:
            self.far_end.data_received(RECEIPT)
        elif not self.transport.is_closing():
            self.transport.write(RECEIPT)

    def abort(self, cause: str = "the proxy closed the connection") -> None:
        """Close the connection. An exchange in progress ends with this cause."""
        if not self.transport.is_closing():
            self._cause = cause
            self.transport.abort()

    # ------------------------------------------------------------ maxmemory_clients
    @property
    def address(self) -> str:
        return "?:0" if self.context is None else self.context.address

    @property
    def is_evictable(self) -> bool:
        """A blocking command's element can be put back only once all of it has arrived."""
        return not (self.is_patient or self.transport.is_closing())

    def held_bytes(self) -> int:
        return len(self._buffer)

    def evict(self) -> None:
        self.is_repeatable = False
        self.abort("the buffers of all clients together are above maxmemory_clients")

    # ------------------------------------------------------------ asyncio
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        try:
            if self.on_stream is None:
                self._collect(data)
            else:
                self.on_stream(data)
        except Exception as error:  # noqa: BLE001 -- ends this connection only
            containment.handle("reply", error)
            self.abort("there was an internal error")

    def _collect(self, data: bytes) -> None:
        answered, buffer = self._answered, self._buffer
        if answered is None:
            self.abort()
            return
        if buffer:
            buffer += data
        if (buffer or data).startswith(FAILED):
            self._missing = not data.endswith(b"\n")
        else:
            self._at, self._missing = advance_replies(buffer or data, self._at, self._missing)
        if not self._missing:
            if buffer:
                data = bytes(buffer)
                buffer.clear()
                self._memory.release(self)
                self._large.leave(self)
            self._answered = None
            answered(data, "")
            return
        if not buffer:
            buffer += data
        if len(buffer) > self._room:
            self.is_repeatable = False
            self.abort(TOO_LARGE)
        elif self.is_patient and len(buffer) > SMALL_BYTES:
            self._large.enter(self)
        else:
            self._memory.charge(self, len(buffer))

    def connection_lost(self, _exc: Exception | None) -> None:
        self._on_closed(self)
        self.far_end = None
        self._large.leave(self)
        self._memory.release(self)
        answered, self._answered = self._answered, None
        if answered is not None:
            answered(bytes(self._buffer), self._cause)
        self._buffer.clear()
        if self.on_stream is not None:
            self.on_stream(b"")
