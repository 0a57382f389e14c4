"""A proxied connection: two sockets and the two streams between them, each with its own chain of toxics.

A stream without toxics writes the data of one socket directly to the other. When a socket's write buffer is full,
reading from the other socket is paused, so a slow reader slows its sender as if there were no proxy. Each direction can
be closed independently, and the connection closes when both are.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
from collections.abc import Callable, Sequence
from random import Random
from typing import Final, cast

from chaos.toxiproxy.stages import Data, Pipe, Sink, Stage
from chaos.toxiproxy.toxics import Direction, Toxic

RESET: Final = struct.pack("ii", 1, 0)
"""The SO_LINGER value that makes closing a socket send a TCP reset."""


class Endpoint(asyncio.Protocol):
    """One of the two sockets of a proxied connection. Data received on the other socket is written to this socket."""

    def __init__(self, changed: Callable[[], None]) -> None:
        """Create the endpoint. ``changed`` is called when its write buffer fills or drains, and when it is closed."""
        self.full = True
        self.finished = False
        """Whether the write side is closed, so that nothing more is written."""
        self.closed = False
        self.next_sink: Sink
        """The sink for the data that this socket receives."""
        self.transport: asyncio.Transport | None = None
        self._changed = changed
        self._writable = asyncio.Event()
        self._early: list[Data] = []
        self.put: Callable[[Data], object] = self._early.append

    # ------------------------------------------------------------ asyncio callbacks
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        for data in self._early:
            self.transport.write(data)
        self._early.clear()
        if self.finished:
            self.transport.write_eof()
        else:
            self.put = self.transport.write
        self.resume_writing()

    def data_received(self, data: bytes) -> None:
        self.next_sink.put(data)

    def eof_received(self) -> bool:
        self.next_sink.end()
        return True  # keep the write side open

    def connection_lost(self, _exc: Exception | None) -> None:
        self.closed = self.finished = True
        self.put = _drop
        self.next_sink.end()
        self.resume_writing()

    def pause_writing(self) -> None:
        self.full = True
        self._writable.clear()
        self._changed()

    def resume_writing(self) -> None:
        self.full = False
        self._writable.set()
        self._changed()

    # ------------------------------------------------------------ called by the streams
    async def wait_writable(self) -> None:
        await self._writable.wait()

    def end(self) -> None:
        """Close the write side after the data that was already written."""
        if not self.finished:
            self.finished = True
            self.put = _drop
            if self.transport is not None and not self.transport.is_closing():
                self.transport.write_eof()
            self._changed()

    def set_reading(self, wanted: bool) -> None:
        """Resume or pause reading from the socket."""
        if self.transport is not None and not self.transport.is_closing() and self.transport.is_reading() != wanted:
            (self.transport.resume_reading if wanted else self.transport.pause_reading)()


class Stream:
    """One direction of a connection: data flows from ``source`` through the toxics to ``sink``."""

    def __init__(self, source: Endpoint, sink: Endpoint, seed: str, broken: Callable[[], None]) -> None:
        """Connect ``source`` to ``sink``. ``broken`` is called when a toxic resets the connection."""
        self.closes = False
        """Whether the whole connection, and not only this direction, closes once the buffered data is delivered."""
        self._source = source
        self._sink = sink
        self._seed = seed
        self._broken = broken
        self._stages: dict[str, Stage] = {}
        self._tasks: list[asyncio.Task[None]] = []
        source.next_sink = sink

    def set_toxics(self, toxics: Sequence[Toxic], changed: str = "") -> None:
        """Replace the chain of toxics. Toxics that remain keep their state, and no buffered data is lost."""
        self.stop()
        before, self._stages = self._stages, {}
        for toxic in toxics:
            rng = Random(f"{self._seed} {toxic.name}")  # noqa: S311 -- must be reproducible; not used for security
            if rng.random() < toxic.toxicity:
                behaviour = toxic.attributes
                stage = before.get(toxic.name) or Stage(
                    Pipe(behaviour.holds_bytes, self.update_flow_control), swallows=behaviour.swallows
                )
                if toxic.name == changed or toxic.name not in before:
                    stage.rng, stage.since = rng, asyncio.get_running_loop().time()
                self._stages[toxic.name] = stage
        head: Sink = self._sink
        for stage in reversed(self._stages.values()):
            stage.next_sink, head = head, stage.pipe
        self._source.next_sink = head
        self._flush_removed(before)
        self._tasks = [
            asyncio.create_task(self._run(toxic, self._stages[toxic.name]))
            for toxic in toxics
            if toxic.name in self._stages
        ]
        self.update_flow_control()

    def _flush_removed(self, before: dict[str, Stage]) -> None:
        """Pass on the data that is still buffered in toxics that were just removed. ``before`` is the old chain.

        The data goes to the next toxic of the old chain that is still in use. If there is none, it goes to the first
        newly added toxic, or else to the destination socket.
        """
        new = (stage.pipe for name, stage in self._stages.items() if name not in before)
        following: Sink = next(new, self._sink)
        for name, stage in reversed(before.items()):
            if name in self._stages:
                following = stage.pipe
            elif stage.swallows:  # a stream with missing data must not continue
                self.closes = True
                following.end()
            else:
                stage.pipe.flush_to(following)

    async def _run(self, toxic: Toxic, stage: Stage) -> None:
        outcome = await toxic.attributes.run(stage)
        if outcome == "reset":
            self._broken()
            return
        self.closes |= outcome == "close"
        stage.next_sink.end()

    def stop(self) -> None:
        """Cancel the toxics' tasks. Buffered data stays in their pipes."""
        for task in self._tasks:
            task.cancel()
        self._tasks = []

    def update_flow_control(self) -> None:
        """Apply backpressure. Pause reading from the source socket while the next stage (the first toxic, or else the
        destination socket) is full. Otherwise resume reading.
        """
        self._source.set_reading(not self._source.next_sink.full)


class Connection:
    """A client's connection to the proxy, paired with the proxy's connection to the upstream server."""

    def __init__(self, seed: str, toxics: Sequence[Toxic], on_closed: Callable[[Connection], None]) -> None:
        """Create the connection. ``seed`` determines which toxics apply and their random behaviour.

        ``on_closed`` is called when both sockets are closed.
        """
        self._on_closed = on_closed
        self.client, self.server = Endpoint(self._on_endpoint_changed), Endpoint(self._on_endpoint_changed)
        self._streams: dict[Direction, Stream] = {
            "upstream": Stream(self.client, self.server, f"{seed} upstream", self.reset),
            "downstream": Stream(self.server, self.client, f"{seed} downstream", self.reset),
        }
        for direction in self._streams:
            self.set_toxics(direction, toxics)

    def set_toxics(self, direction: Direction, toxics: Sequence[Toxic], changed: str = "") -> None:
        """Update the toxics of one direction. ``changed`` names the toxic whose timer and random generator
        are reset.
        """
        self._streams[direction].set_toxics([toxic for toxic in toxics if toxic.stream == direction], changed)

    def _on_endpoint_changed(self) -> None:
        """Close the connection or adjust flow control after the state of an endpoint has changed."""
        upstream, downstream = self._streams["upstream"], self._streams["downstream"]
        if self.client.closed and self.server.closed:
            upstream.stop()
            downstream.stop()
            self._on_closed(self)
        elif (
            (self.client.finished and self.server.finished)
            or (self.server.finished and upstream.closes)
            or (self.client.finished and downstream.closes)
        ):
            self.close()
        else:
            upstream.update_flow_control()
            downstream.update_flow_control()

    def close(self) -> None:
        """Close both sockets after flushing their write buffers."""
        for end in (self.client, self.server):
            if end.transport is not None:
                end.transport.close()

    def abort(self) -> None:
        """Close both sockets at once."""
        for end in (self.client, self.server):
            if end.transport is not None:
                end.transport.abort()

    def reset(self) -> None:
        """Reset the connection, so that both sides see "connection reset by peer"."""
        for end in (self.client, self.server):
            if end.transport is not None and not end.transport.is_closing():
                with contextlib.suppress(OSError):  # the socket is already disconnected
                    end.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
                end.transport.abort()


def _drop(_data: Data) -> None:
    """Discard data for a socket whose write side is closed."""
