"""Writes replies to a client and enforces its output buffer limits.

A client is disconnected at ``client_output_buffer_limit``, whether it stops reading or requests too much at once. This
keeps replies from exhausting the server's memory. Unsent output also counts towards ``maxmemory_clients``.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from raftkv.machine.results import EncodedReplies
from raftkv.server.client_state import SMALL_BYTES, SOCKET_BYTES, Client
from raftkv.server.connections.host import ConnectionHost
from raftkv.server.telemetry import Where, contain, containment

MAX_COALESCED_BYTES: Final = SOCKET_BYTES
"""Replies are coalesced up to this size, so that they count as leaving at once. Messages are flushed once they exceed it."""
WRITE_BYTES: Final = 700
"""What uvloop allocates for each write that has to wait."""


@dataclass(slots=True)
class Withheld:
    """Output that waits until it and all before it have been released."""

    data: bytearray
    is_released: bool = False


class ReplyWriter:
    """The output half of a connection."""

    __slots__ = (
        "_charge",
        "_on_closed",
        "_writes",
        "_written",
        "client",
        "coalesced",
        "is_broken",
        "is_closed",
        "is_evicted",
        "is_over_limit",
        "limit_floor",
        "node",
        "reply_limit",
        "transport",
        "withheld",
    )

    transport: asyncio.Transport
    client: Client

    def __init__(self, node: ConnectionHost, on_closed: Callable[[], None], charge: Callable[[int], None]) -> None:
        """``charge`` is told how much the buffers are about to grow, and may call :meth:`evict`."""
        self.node = node
        self._on_closed, self._charge = on_closed, charge
        self._writes: deque[int] = deque()
        """The sizes of the last writes that the socket may not have taken yet. ``_written`` is their sum."""
        self._written = 0
        self.is_closed = self.is_evicted = self.is_broken = False
        self.reply_limit: int | None = None
        """A limit below ``client_output_buffer_limit``, which a client within this process sets for itself."""
        self.limit_floor = 0
        """The size that replies may have even if that setting is lower, because they are for several clients."""
        self.is_over_limit = False
        """Whether the connection was closed because its replies were too large."""
        self.withheld: list[Withheld] = []
        self.coalesced: bytearray | None = None
        """Output being coalesced: slow-path replies, those to the transactions of one log entry, or this loop
        iteration's push messages and any output after them.
        """

    def write(self, data: bytes) -> None:
        """Send bytes that are already RESP-encoded."""
        if not self.transport.is_closing():
            self.node.metrics.bytes_out += len(data)
            self.send(data)

    def push(self, data: bytes) -> None:
        """Send a push message, and disconnect the client if it leaves too many unread.

        Messages from one event loop iteration are coalesced, because a system call per subscriber and message would
        dominate the cost.
        """
        try:
            buffer = self.coalesced
            if buffer is None:
                buffer = self.coalesced = bytearray()
                asyncio.get_running_loop().call_soon(self._end_coalescing)
            buffer += data
            self.client.socket_state.drained = False
            self.node.metrics.bytes_out += len(data)
            if len(buffer) > MAX_COALESCED_BYTES:
                self._flush_messages()
        except Exception as error:  # noqa: BLE001 -- the other subscribers get their message
            self.abandon("pubsub", error)

    def _end_coalescing(self) -> None:
        try:
            self._flush_messages()
        except Exception as error:  # noqa: BLE001 -- ends this connection only
            self.abandon("pubsub", error)
        self.coalesced = None

    def _flush_messages(self) -> None:
        self.flush()
        if not self.client.socket_state.drained and not self.transport.is_closing():
            limit = self.node.settings.pubsub_output_buffer_limit
            if self._withheld_bytes() > limit // 4:  # the client must not pay for a slow node
                self._release_all()
            if (size := self.transport.get_write_buffer_size()) > limit:
                self._disconnect(
                    "client disconnected: its unread messages are above pubsub_output_buffer_limit", size, limit
                )

    def send(self, data: bytes) -> None:
        """Like :meth:`write`, for bytes that the statistics have counted already."""
        buffer = self.coalesced
        if buffer is None:
            self._write_to_transport(data)
        elif len(buffer) + len(data) > MAX_COALESCED_BYTES:
            self.flush()
            if not self.transport.is_closing():
                self._write_to_transport(data)
        else:
            buffer += data
            self.client.socket_state.drained = False  # no reply may overtake the buffered data

    def flush(self) -> None:
        """Send the coalesced output."""
        if self.coalesced:
            data = bytes(self.coalesced)
            self.coalesced.clear()
            if not self.transport.is_closing():
                self._write_to_transport(data)

    def withhold(self) -> Withheld:
        """Keep back all further output until the result is passed to :meth:`release`."""
        self.flush()
        self.withheld.append(part := Withheld(bytearray()))
        return part

    def release(self, part: Withheld) -> None:
        self.flush()
        part.is_released = True
        waiting, self.withheld = self.withheld, []
        while waiting and waiting[0].is_released:
            if (data := waiting.pop(0).data) and not self.transport.is_closing():
                self._write_to_transport(bytes(data))
        self.withheld = waiting

    def _release_all(self) -> None:
        for part in [*self.withheld]:
            self.release(part)

    def _withheld_bytes(self) -> int:
        return sum([len(part.data) for part in self.withheld]) if self.withheld else 0

    def _write_to_transport(self, data: bytes) -> None:
        socket_state = self.client.socket_state
        if self.withheld:
            self.withheld[-1].data += data
            socket_state.drained = False
            self._charge(0)
            return
        if len(data) > SMALL_BYTES or self._writes:
            self._charge(len(data))  # before the write, because an aborted transport frees its buffer only later
            if self.client.is_relayed and not self.node.clients.memory.relayed_replies.admits(len(data)):
                self._evict_for(len(data))
            if self.is_evicted:
                return
        self.transport.write(data)
        socket_state.drained = not self.transport.get_write_buffer_size()
        if not socket_state.drained:
            self._writes.append(len(data))
            self._written += len(data)
            if len(self._writes) == 1:  # the charge above may have counted on the socket to take it
                self._charge(0)

    def held_bytes(self) -> int:
        """Return the memory of the unsent output. The transport keeps all of a write until its last byte is sent."""
        unsent, writes = self.transport.get_write_buffer_size(), self._writes
        while writes and self._written - writes[0] >= unsent:
            self._written -= writes.popleft()
        return max(self._written, unsent) + WRITE_BYTES * len(writes) + self._withheld_bytes()

    def evict(self) -> None:
        """Close the connection without sending what is buffered."""
        self.is_evicted = True
        self.mark_closed()
        self.transport.abort()

    def _evict_for(self, size: int) -> None:
        self.node.clients.memory.on_evicted(self.client.address, size)
        self.evict()

    def mark_closed(self) -> None:
        self.is_closed = self.client.closing = True
        self.client.socket_state.lane = None  # a shared batch would write to the socket, which is still open
        self._on_closed()

    def close(self) -> None:
        """Flush what is buffered, then close."""
        self.mark_closed()
        self.flush()
        self._release_all()
        self.node.batch_reader.remove(self.client.socket_state)  # stop reading now, even if flushing takes long
        self.transport.close()

    def abandon(self, where: Where, error: Exception) -> None:
        """Report an unexpected exception and close the connection, because its state may be inconsistent and further
        replies could be out of order.

        Closing is safe, because a client that loses its connection must already treat its unanswered commands as having
        an unknown outcome.
        """
        containment.handle(where, error)
        with contain(where, self.transport.abort):
            self.close()

    # ------------------------------------------------------------ output limits
    @property
    def max_reply_bytes(self) -> int:
        """The maximum size of the replies to one request, in bytes."""
        limit = self.reply_limit or self.node.settings.client_output_buffer_limit
        return max(limit, self.limit_floor) if self.limit_floor else limit

    def check_replies(self, result: EncodedReplies) -> bytes:
        """Add the error replies in ``result`` to the statistics, and return the encoded replies.

        If the replies exceed the output size limit, disconnect the client and return empty bytes.
        """
        try:
            if result.errors:
                self.node.account.record_errors(result.errors)
                for _, error in result.errors:
                    self.client.note_error(error)
            if result.size <= min(len(result.replies), self.max_reply_bytes):
                return result.replies
            self.flush()  # the earlier replies may acknowledge writes
            self.disconnect_over_limit(result.size)
        except Exception as error:  # noqa: BLE001 -- the caller replies to other clients next
            self.abandon("reply", error)
        return b""

    def disconnect_over_limit(self, size: int) -> None:
        self.is_over_limit = True
        if self.reply_limit:  # no setting is exceeded, and the client reports the error
            self.mark_closed()
            self.transport.abort()
            return
        self._disconnect(
            "client disconnected: its unread replies are above client_output_buffer_limit", size, self.max_reply_bytes
        )

    def _disconnect(self, text: str, size: int, limit: int) -> None:
        self.node.metrics.slow_readers_closed += 1
        self.node.log.warning(
            text,
            client=self.client.address,
            id=self.client.id,
            bytes=size,
            limit=limit,
            remedy="read replies faster, or request less data at once",
        )
        self.mark_closed()
        self.transport.abort()


class BrokenTransport(asyncio.Transport):
    """Stands in for a socket that the client has reset, while its remaining commands run. It discards the output."""

    def __init__(self, on_closed: Callable[[], None]) -> None:
        super().__init__()
        self._on_closed: Callable[[], None] | None = on_closed

    def close(self) -> None:
        if self._on_closed is not None:
            asyncio.get_running_loop().call_soon(self._on_closed)
            self._on_closed = None

    abort = close

    def is_closing(self) -> bool:
        return True

    def get_write_buffer_size(self) -> int:
        return 0

    def _ignore(self, *_args: object, **_options: object) -> None:
        """Do nothing."""

    write = pause_reading = resume_reading = set_write_buffer_limits = _ignore


def address_of(name: Any) -> str:
    """Format a socket address as host:port."""
    if isinstance(name, tuple):
        host, port = name[:2]
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    return str(name or "?:0")
