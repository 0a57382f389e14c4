"""The sending end of a peer link: two priority lanes on one connection, so that urgent frames overtake large ones.

TCP delivers in order, so a multi-megabyte entry could delay a heartbeat beyond the election timeout. etcd avoids this
head-of-line blocking with a second connection. This module uses two lanes:

* *urgent*: heartbeats, replies, votes, probes and term notices, which are written immediately.
* *bulk*: appends with entries, snapshot chunks and the server's messages, such as forwarded batches. A frame above
  ``FRAGMENT_BYTES`` is fragmented, and each fragment is written once the transport has accepted the previous one.

The bulk lane has one queue for the log and snapshots, and one for the server's messages. Each keeps its order, and they
share the bandwidth equally. So a member that catches up does not fall behind in eventual databases, nor the reverse.
The receiver reassembles one frame at a time, so a fragmented frame waits for one that has begun.

Append replies also bypass the event loop: the log's sync thread sends them as soon as the entries are durable
(:meth:`Outbound.send_threadsafe`).

An urgent frame therefore waits for about one fragment in this process and one in the kernel (``TCP_NOTSENT_LOWAT``),
however much is queued. While nothing is queued, small bulk frames are written immediately too.
"""

from __future__ import annotations

import asyncio
import math
import os
import socket
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from threading import RLock
from typing import Final

from raftkv.consensus.transport.messages import (
    FRAGMENT_BYTES,
    Application,
    Buffer,
    Message,
    encode,
    fragments,
    frame_bytes,
)
from raftkv.fast import total_length
from raftkv.platform.sockets import limit_unsent
from raftkv.tls.transport import TlsTransport

BUFFER_BYTES_MAX: Final = 64 * 1024 * 1024
"""The limit on unsent bytes per link. Above it, consensus messages are dropped and forwarded commands are refused.

Replies to forwarded commands get twice the limit. One large entry can fill the leader's link to a follower while the
other voters commit a write that this follower forwarded, and the reply to that write must still get through.
"""
HIGH_WATER_BYTES: Final = FRAGMENT_BYTES // 2
"""Once the transport buffers this many bytes, log entries, snapshot chunks and forwarded commands wait until the buffer
has drained.
"""
FRAGMENTS_PER_ITERATION: Final = 8
"""Fragments written per event loop iteration, so that a very fast link cannot starve other work."""
NOT_SENT_BYTES: Final = FRAGMENT_BYTES
"""The approximate limit on unsent data in the kernel, which buffers megabytes by default."""


@dataclass(slots=True)
class _Queue:
    """Bulk frames that wait to be written in order."""

    frames: deque[tuple[int, Iterator[list[Buffer]]]] = field(default_factory=deque)
    """The size and the unwritten fragments of each frame."""
    written_bytes: int = 0
    """How much was written while the other queue waited."""


class Outbound(asyncio.Protocol):
    """A send-only connection to a peer. The future ``closed`` completes when the connection closes."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Take over the connection from its streams. Raises ConnectionResetError if it is already closed."""
        if reader.at_eof() or writer.transport.is_closing():
            raise ConnectionResetError
        self._loop = asyncio.get_running_loop()
        self._writer = writer
        self._tls = tls = writer.transport if isinstance(writer.transport, TlsTransport) else None
        """Used only to encrypt, on whichever thread is writing. The ciphertext is written to the raw transport."""
        self.transport = writer.transport if tls is None else tls.raw
        self.closed: asyncio.Future[None] = self._loop.create_future()
        self.direct = True
        """Whether low-priority frames, such as log entries, can be written without queueing: the queues are empty and
        the transport is not paused.
        """
        self._log, self._application = _Queue(), _Queue()
        self._fragmenting: _Queue | None = None
        """The queue whose first frame is partly written."""
        self._log_written_at = -math.inf
        self.queued_bytes = 0
        self._paused = False
        self._scheduled = False
        self.transport.set_protocol(self)
        self.transport.set_write_buffer_limits(high=HIGH_WATER_BYTES, low=0)
        self._write_lock = RLock()
        """Held while writing, so that frames never interleave. The transport may flush its buffer at any time, so other
        threads write only while that buffer is empty.
        """
        self._rest = b""
        """The remainder of a frame that another thread could write only partially."""
        self._thread_socket: socket.socket | None = None
        """A duplicate of the socket for other threads. This class closes it, so its descriptor cannot be
        reused early.
        """
        raw = writer.get_extra_info("socket")
        if raw is not None:
            self._thread_socket = socket.socket(fileno=os.dup(raw.fileno()))
            limit_unsent(raw, NOT_SENT_BYTES)

    def send(self, message: Message) -> bool:
        """Write or queue ``message``. Return False if the link is closed or full."""
        transport = self.transport
        if transport.is_closing():  # connection_lost has not run yet, and writing to a closed transport raises
            return False
        parts = encode(message)
        if self.direct and 0 <= total_length(parts) <= FRAGMENT_BYTES:
            self._write(b"".join(parts))
            return True
        unsent = transport.get_write_buffer_size()
        limit = BUFFER_BYTES_MAX * (2 if type(message) is Application and message.is_reply else 1)
        is_urgent = len(parts) == 1
        if unsent + (0 if is_urgent else self.queued_bytes) > limit:
            return False
        if is_urgent:
            self._write(parts[0])
        else:
            self._enqueue(self._application if type(message) is Application else self._log, parts)
        return True

    @property
    def since_backlog_s(self) -> float:
        """The time since entries or snapshot chunks last waited in the queue, which is 0 while they do."""
        return 0.0 if self._log.frames else self._loop.time() - self._log_written_at

    def _write(self, data: bytes) -> None:
        """Write to the transport. Every write from the event loop goes through this method.

        The data is one buffer, because the event loop writes several only through its slower queue.
        """
        with self._write_lock:
            if self._tls is not None and data:
                data = self._tls.encrypt(data)
            if self._rest:
                data, self._rest = self._rest + data, b""
            self.transport.write(data)

    # ------------------------------------------------------------ writes from other threads
    def send_threadsafe(self, message: Message) -> bool:
        """Write a small message from another thread. Return False if it was not sent and the event loop must
        send it.
        """
        (frame,) = encode(message)
        with self._write_lock:
            # The transport counts bytes until the kernel accepts them, so a size of 0 is reliable on any thread.
            if self._thread_socket is None or self._rest or self.transport.get_write_buffer_size():
                return False
            if self._tls is not None:
                frame = self._tls.encrypt(frame)
            try:
                sent = self._thread_socket.send(frame, socket.MSG_DONTWAIT)
            except OSError:  # the kernel buffer is full or the connection is closed; the event loop finds out which
                if self._tls is None:
                    return False
                sent = 0  # an encrypted TLS record must be sent
            if sent < len(frame):
                self._rest = frame[sent:]
                self._loop.call_soon_threadsafe(self._write_rest)
            return True

    def _write_rest(self) -> None:
        if self._rest and not self.transport.is_closing():
            self._write(b"")

    def _close_thread_socket(self) -> None:
        with self._write_lock:
            if self._thread_socket is not None:
                self._thread_socket.close()
                self._thread_socket = None

    def close(self) -> None:
        """Close the connection and drop queued frames."""
        self._drop()
        self._close_thread_socket()
        self._writer.close()

    # ------------------------------------------------------------ bulk
    def _enqueue(self, queue: _Queue, parts: list[bytes]) -> None:
        size = frame_bytes(parts)
        self.direct = False
        self.queued_bytes += size
        queue.frames.append((size, fragments(parts) if size > FRAGMENT_BYTES else iter([[*parts]])))
        if not self._scheduled:
            self._pump()

    def _pump(self) -> None:
        """Write as many fragments as the transport accepts, up to the limit for one event loop iteration."""
        left = FRAGMENTS_PER_ITERATION
        self._scheduled = False
        while self.queued_bytes and left and not self._paused:
            if self.transport.is_closing():
                self._drop()
                return
            left -= self._write_next()
        if self.queued_bytes and not self._paused:
            self._scheduled = True
            self._loop.call_soon(self._pump)
        self.direct = not self.queued_bytes and not self._paused

    def _write_next(self) -> bool:
        """Write the next fragment or small frame. Return False if a frame that is fully written was removed instead."""
        queue = self._next_queue()
        size, rest = queue.frames[0]
        is_fragmented = size > FRAGMENT_BYTES
        piece = next(rest, None)
        if piece is None or not is_fragmented:
            queue.frames.popleft()
            self.queued_bytes -= size
        if is_fragmented:
            self._fragmenting = None if piece is None else queue
        if queue is self._log:
            self._log_written_at = self._loop.time()
        if piece is None:
            return False
        data = b"".join(piece)
        queue.written_bytes += len(data)
        self._write(data)
        return True

    def _next_queue(self) -> _Queue:
        log, application = self._log, self._application
        if not (log.frames and application.frames):
            log.written_bytes = application.written_bytes = 0
            return log if log.frames else application
        queue = log if log.written_bytes < application.written_bytes else application
        if self._fragmenting is not None and queue.frames[0][0] > FRAGMENT_BYTES:
            return self._fragmenting
        return queue

    def _drop(self) -> None:
        self._log, self._application, self._fragmenting = _Queue(), _Queue(), None
        self.queued_bytes = 0

    # ------------------------------------------------------------ transport callbacks
    def pause_writing(self) -> None:
        self._paused = True
        self.direct = False

    def resume_writing(self) -> None:
        self._paused = False
        if not self._scheduled:
            self._pump()

    def data_received(self, _data: bytes) -> None:
        self.transport.abort()  # peers never send on this connection

    def connection_lost(self, _error: Exception | None) -> None:
        self._drop()
        self._close_thread_socket()
        if not self.closed.done():
            self.closed.set_result(None)
