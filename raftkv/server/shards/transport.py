"""Carries the calls between shards over tunnels: one per pair of nodes, opened when first needed.

A frame is ``u32 length | u64 number | payload``. A response has the number of its request, and may overtake others.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Final, NamedTuple, cast

from raftkv.consensus.transport.messages import MAX_FRAME_BYTES
from raftkv.consensus.transport.tunnels import TunnelError, Tunnels, TunnelTarget
from raftkv.errors import BusyError, RaftKVError, UnknownOutcomeError
from raftkv.server.shards.tasks import Done
from raftkv.server.telemetry import contain

SERVICE: Final = {"service": "shards"}
"""The request with which these tunnels are opened."""
PENDING_MAX: Final = 1024
UNSENT_BYTES_MAX: Final = 16 * 1024 * 1024
"""A tunnel accepts no further request while it has this many outstanding, or this many bytes waiting to be sent."""
SMALL_BYTES_MAX: Final = 4096
IDLE_S: Final = 60.0
_HEADER: Final = struct.Struct("!IQ")


class _Frames(asyncio.Protocol):
    """One end of a tunnel."""

    def __init__(
        self, writer: asyncio.StreamWriter, on_frame: Callable[[int, bytes], None], on_close: Callable[[], None]
    ) -> None:
        self._writer = writer  # it would close the connection if it were freed
        self.transport = cast("asyncio.Transport", writer.transport)
        self._on_frame = on_frame
        self._on_close = on_close
        self._buffer = bytearray()
        self._output: list[bytes] = []

    @property
    def unsent_bytes(self) -> int:
        return 0 if self.transport.is_closing() else self.transport.get_write_buffer_size()

    def write(self, number: int, payload: bytes) -> None:
        """Send a frame. The small ones of one turn of the event loop share a system call."""
        if not self._output:
            asyncio.get_running_loop().call_soon(self._flush)
        self._output += _HEADER.pack(len(payload), number), payload
        if len(payload) > SMALL_BYTES_MAX:  # it must count towards UNSENT_BYTES_MAX at once
            self._flush()

    def _flush(self) -> None:
        output, self._output = self._output, []
        if output and not self.transport.is_closing():
            self.transport.writelines(output)

    def data_received(self, data: bytes) -> None:
        buffer = self._buffer
        buffer += data
        while len(buffer) >= _HEADER.size:
            length, number = _HEADER.unpack_from(buffer)
            if length > MAX_FRAME_BYTES:
                self.transport.abort()
                return
            if len(buffer) < (end := _HEADER.size + length):
                return
            payload = bytes(memoryview(buffer)[_HEADER.size : end])
            del buffer[:end]
            with contain("peer"):
                self._on_frame(number, payload)

    def connection_lost(self, _error: Exception | None) -> None:
        self._on_close()


class _Pending(NamedTuple):
    done: Done
    timeout_s: float
    deadline: float
    received: int
    """The number of responses that its link had received when it was sent."""


class _Link:
    """The requests to one node. Those made while the tunnel is being opened wait for it."""

    def __init__(self, tunnels: Tunnels, target: TunnelTarget) -> None:
        self._loop = asyncio.get_running_loop()
        self._target = target
        self._frames: _Frames | None = None
        self._unsent: dict[int, bytes] = {}
        self._pending: dict[int, _Pending] = {}
        self._timer: asyncio.TimerHandle | None = None
        """One for all requests, which is cheaper. It is due at ``_due``, and no deadline is earlier."""
        self._due = inf
        self._number = self._received = 0
        self._used_at = self._loop.time()
        self.closed = False
        self._opening = self._loop.create_task(self._open(tunnels))

    @property
    def is_idle(self) -> bool:
        return self.closed or (not self._pending and self._loop.time() > self._used_at + IDLE_S)

    async def _open(self, tunnels: Tunnels) -> None:
        try:
            _, writer = await tunnels.open(self._target, SERVICE)
        except TunnelError as error:
            self.close(error.message)
            return
        self._frames = _Frames(writer, self._on_response, self.close)
        if self._frames.transport.is_closing():
            self.close()
            return
        self._frames.transport.set_protocol(self._frames)
        unsent, self._unsent = self._unsent, {}
        for number, data in unsent.items():
            self._frames.write(number, data)

    def send(self, data: bytes, timeout_s: float, done: Done) -> None:
        frames, self._used_at = self._frames, self._loop.time()
        waiting = sum(map(len, self._unsent.values())) if frames is None else frames.transport.get_write_buffer_size()
        if len(data) > MAX_FRAME_BYTES:
            done(None, RaftKVError(f"a message of {len(data)} bytes exceeds the limit of {MAX_FRAME_BYTES}"))
        elif len(self._pending) >= PENDING_MAX or waiting > UNSENT_BYTES_MAX:
            done(None, BusyError(f"too many requests are waiting for {self._target.node_id}"))
        else:
            self._number += 1
            self._pending[self._number] = _Pending(done, timeout_s, self._used_at + timeout_s, self._received)
            self._wake_by(self._used_at + timeout_s)
            if frames is None:
                self._unsent[self._number] = data
            else:
                frames.write(self._number, data)

    def _on_response(self, number: int, data: bytes) -> None:
        self._received += 1
        if number in self._pending:
            self._pending.pop(number).done(data, None)

    def _wake_by(self, deadline: float) -> None:
        if deadline < self._due:
            if self._timer is not None:
                self._timer.cancel()
            self._due, self._timer = deadline, self._loop.call_at(deadline, self._expire_due)

    def _expire_due(self) -> None:
        due, self._due = max(self._due, self._loop.time()), inf
        for number, request in list(self._pending.items()):
            if request.deadline <= due and number in self._pending:
                self._expire(number, request.received, request.timeout_s)
        self._wake_by(min((request.deadline for request in self._pending.values()), default=inf))

    def _expire(self, number: int, received: int, timeout_s: float) -> None:
        self._fail(number, f"{self._target.node_id} did not answer within {timeout_s:.1f} s")
        # The connection may be dead without having closed. But it is also silent behind a large request.
        is_excused = any(other.timeout_s > timeout_s for other in self._pending.values())
        if self._frames is not None and received == self._received and not is_excused:
            self.close()

    def _fail(self, number: int, message: str) -> None:
        done = self._pending.pop(number).done
        done(None, UnknownOutcomeError(message) if self._unsent.pop(number, None) is None else TunnelError(message))

    def close(self, message: str = "") -> None:
        self.closed = True
        if self._timer is not None:
            self._timer.cancel()
        if self._frames is not None:
            self._frames.transport.abort()
        elif asyncio.current_task(self._loop) is not self._opening:
            self._opening.cancel()
        for number in list(self._pending):
            self._fail(number, message or f"the connection to {self._target.node_id} was closed")


class TunnelTransport:
    """Implements :data:`raftkv.server.shards.replica.Send`, and passes the requests that arrive to ``serve``."""

    def __init__(self, tunnels: Tunnels, serve: Callable[[bytes, Callable[[bytes], None]], None]) -> None:
        self._tunnels = tunnels
        self._serve = serve
        self._links: dict[TunnelTarget, _Link] = {}
        self._accepted: set[_Frames] = set()
        self._closed = False

    def send(self, target: TunnelTarget, data: bytes, timeout_s: float, done: Done) -> None:
        if self._closed:
            done(None, TunnelError("this node is stopping"))
            return
        link = self._links.get(target)
        if link is None or link.closed:
            link = self._links[target] = _Link(self._tunnels, target)
        link.send(data, timeout_s, done)

    def accept(self, writer: asyncio.StreamWriter) -> asyncio.Protocol:
        """Return the protocol for a tunnel that another node has opened."""
        largest = 0

        def respond(number: int, response: bytes) -> None:
            nonlocal largest
            unsent = frames.unsent_bytes
            if unsent > UNSENT_BYTES_MAX + largest:  # one large response does not show that the caller has stalled
                frames.transport.abort()
            largest = max(largest if unsent else 0, len(response))
            frames.write(number, response)

        frames: _Frames = _Frames(
            writer,
            lambda number, data: self._serve(data, partial(respond, number)),
            lambda: self._accepted.discard(frames),
        )
        self._accepted.add(frames)
        return frames

    def unsent_bytes(self) -> int:
        """Return the size of the responses that their callers have yet to take."""
        return sum([frames.unsent_bytes for frames in self._accepted])

    def close_idle(self) -> None:
        for target in [target for target, link in self._links.items() if link.is_idle]:
            self._links.pop(target).close()

    def close(self) -> None:
        self._closed = True
        while self._links:
            self._links.popitem()[1].close()
        while self._accepted:
            self._accepted.pop().transport.abort()
