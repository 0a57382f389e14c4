"""The sending end of a link: two lanes on one connection, so that what is urgent overtakes what is large.

A connection delivers in order, so an entry of many megabytes in front of a heartbeat would keep it back for longer than
a follower waits before it suspects its leader (the head-of-line blocking for which etcd has a second connection). Here
there are two lanes instead:

* *urgent*: heartbeats, replies, votes, probes, term notices. Written at once;
* *bulk*: appends with entries, chunks of snapshots, parcels of the layer above. In order among themselves. A frame
  above ``FRAGMENT_BYTES`` is cut, and the next fragment is written when the transport has taken the one before.

One kind of urgent frame does not wait for the event loop either: the answer to an append leaves from the log's own
thread as soon as the disk has it (:meth:`Outbound.send_beside`).

So an urgent frame waits for about a fragment in this process and another in the kernel (``TCP_NOTSENT_LOWAT``), however
much is queued behind them. As long as nothing is queued, a small bulk frame is written at once as well.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections import deque
from collections.abc import Iterator, Sequence
from threading import RLock
from typing import Final

from raftkv.consensus.messages import (
    FRAGMENT_BYTES,
    AppendEntries,
    Application,
    Buffer,
    Message,
    encode,
    fragments,
    frame_bytes,
)
from raftkv.tls.transport import TlsTransport

BUFFER_BYTES_MAX: Final = 64 * 1024 * 1024
"""Unsent bytes on one link; above it consensus messages are dropped (forwarded commands are refused).
Answers to those have so much again: one large entry fills the link to a follower, and others may have
committed what its client waits for."""
HIGH_WATER_BYTES: Final = FRAGMENT_BYTES // 2
"""With so much in the transport's buffer no bulk is added until all of it has left."""
FRAGMENTS_A_TURN: Final = 8
"""A link as fast as memory would take all there is; other work gets its turn in between."""
NOT_SENT_BYTES: Final = FRAGMENT_BYTES
"""The kernel takes no more than about so much that it cannot send yet; by default it takes megabytes."""


class Outbound(asyncio.Protocol):
    """What leaves on one connection. Nothing ever arrives on it; ``ended`` is done when it is closed."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Takes the connection over from its streams. Raises ConnectionResetError if it has ended already."""
        if reader.at_eof() or writer.transport.is_closing():
            raise ConnectionResetError
        self._loop = asyncio.get_running_loop()
        self._writer = writer
        self._tls = tls = writer.transport if isinstance(writer.transport, TlsTransport) else None
        """Only encrypts from now on, for whichever thread is writing: below it, all is as without TLS."""
        self.transport = writer.transport if tls is None else tls.raw
        self.ended: asyncio.Future[None] = self._loop.create_future()
        self.direct = True
        """Nothing is queued and the transport takes more: bulk needs no queue."""
        self._queue: deque[tuple[int, Iterator[list[Buffer]]]] = deque()
        """Bytes of each frame of bulk, and what of it is still to be written."""
        self.queued_bytes = 0
        self._paused = False
        self._scheduled = False
        self.transport.set_protocol(self)
        self.transport.set_write_buffer_limits(high=HIGH_WATER_BYTES, low=0)
        self._writing = RLock()
        """Held by whoever writes to the connection, so that no frame gets into the middle of another one. The transport
        may write what it holds back at any time: that is why another thread writes only while it holds nothing."""
        self._rest = b""
        """Of a frame of another thread: the kernel took only what comes before."""
        self._beside: socket.socket | None = None
        """The connection once more, with a descriptor that is closed here: no other file may get its number before."""
        raw = writer.get_extra_info("socket")
        if raw is not None:
            self._beside = socket.socket(fileno=os.dup(raw.fileno()))
            if hasattr(socket, "TCP_NOTSENT_LOWAT"):  # Linux, macOS
                raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, NOT_SENT_BYTES)

    def send(self, message: Message) -> bool:
        """Write or queue; False when the link is closed or full."""
        transport = self.transport
        if transport.is_closing():  # nobody was told yet, and a closed transport raises
            return False
        unsent = transport.get_write_buffer_size()
        limit = BUFFER_BYTES_MAX * (2 if type(message) is Application and message.answers else 1)
        if unsent > limit:
            return False
        parts = encode(message)
        if len(parts) == 1 or (self.direct and frame_bytes(parts) <= FRAGMENT_BYTES) or _is_probe(message):
            self._write(parts)
        elif unsent + self.queued_bytes > limit:
            return False
        else:
            self._enqueue(parts)
        return True

    def _write(self, pieces: Sequence[Buffer]) -> None:
        """All that the loop writes passes here."""
        with self._writing:
            if self._tls is not None and pieces:
                pieces = [self._tls.encrypt(b"".join(pieces))]
            if self._rest:
                pieces, self._rest = [self._rest, *pieces], b""
            if len(pieces) == 1:
                self.transport.write(pieces[0])
            else:
                self.transport.writelines(pieces)

    # ------------------------------------------------------------ beside the loop
    def send_beside(self, message: Message) -> bool:
        """Write a small message from another thread than the loop's. False: it did not leave, the loop has to send it."""
        (frame,) = encode(message)
        with self._writing:
            # A transport counts what it holds until the kernel has it, so 0 is certain on any thread.
            if self._beside is None or self._rest or self.transport.get_write_buffer_size():
                return False
            if self._tls is not None:
                frame = self._tls.encrypt(frame)
            try:
                sent = self._beside.send(frame, socket.MSG_DONTWAIT)
            except OSError:  # the kernel takes no more, or the connection has ended: the loop finds out which
                if self._tls is None:
                    return False
                sent = 0  # a record cannot be taken back
            if sent < len(frame):
                self._rest = frame[sent:]
                self._loop.call_soon_threadsafe(self._write_rest)
            return True

    def _write_rest(self) -> None:
        if self._rest and not self.transport.is_closing():
            self._write(())

    def _end_beside(self) -> None:
        with self._writing:
            if self._beside is not None:
                self._beside.close()
                self._beside = None

    def close(self) -> None:
        """End the connection; what is queued is dropped."""
        self._drop()
        self._end_beside()
        self._writer.close()

    # ------------------------------------------------------------ bulk
    def _enqueue(self, parts: list[bytes]) -> None:
        size = frame_bytes(parts)
        self.direct = False
        self.queued_bytes += size
        self._queue.append((size, fragments(parts) if size > FRAGMENT_BYTES else iter([[*parts]])))
        if not self._scheduled:
            self._pump()

    def _pump(self) -> None:
        """Write what the transport takes, for this turn of the loop."""
        queue, left = self._queue, FRAGMENTS_A_TURN
        self._scheduled = False
        while queue and left and not self._paused:
            if self.transport.is_closing():
                self._drop()
                return
            size, rest = queue[0]
            piece = next(rest, None)
            if piece is None:
                queue.popleft()
                self.queued_bytes -= size
            else:
                left -= 1
                self._write(piece)
        if queue and not self._paused:
            self._scheduled = True
            self._loop.call_soon(self._pump)
        self.direct = not queue and not self._paused

    def _drop(self) -> None:
        self._queue.clear()
        self.queued_bytes = 0

    # ------------------------------------------------------------ the transport's word
    def pause_writing(self) -> None:
        self._paused = True
        self.direct = False

    def resume_writing(self) -> None:
        self._paused = False
        if not self._scheduled:
            self._pump()

    def data_received(self, _data: bytes) -> None:
        self.transport.abort()  # no member says anything on this side

    def connection_lost(self, _error: Exception | None) -> None:
        self._drop()
        self._end_beside()
        if not self.ended.done():
            self.ended.set_result(None)


def _is_probe(message: Message) -> bool:
    """An append without entries: urgent, as the heartbeat that it is."""
    return type(message) is AppendEntries and not message.entries
