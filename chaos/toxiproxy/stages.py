"""The buffer and state of one toxic in one direction of a connection.

A toxic runs as a task that may be cancelled and restarted at any time, because toxics are added, changed and removed
while connections are open. So a task never holds data across an await: bytes leave a :class:`Pipe` in the same step in
which they enter the next sink.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from random import Random
from typing import Final, Protocol, TypeAlias

Data: TypeAlias = bytes | memoryview
CHUNK_OVERHEAD_BYTES: Final = 100
"""The overhead counted for each chunk, so that many tiny chunks also fill a pipe."""


class Sink(Protocol):
    """A destination for data: the next toxic's pipe, or a socket."""

    full: bool
    """Whether writers should wait. A full sink still accepts data."""
    put: Callable[[Data], object]

    async def wait_writable(self) -> None: ...
    def end(self) -> None: ...


class Pipe:
    """A FIFO buffer of the chunks that wait for a toxic, each with its arrival time."""

    def __init__(self, limit_bytes: int, on_full: Callable[[], None]) -> None:
        """Create an empty pipe. ``on_full`` is called whenever it becomes full or stops being full."""
        self.full = False
        self.ended_at: float | None = None
        """The time at which the end of the stream arrived, or None if it has not."""
        self._limit = limit_bytes
        self._on_full = on_full
        self._chunks: deque[tuple[float, Data]] = deque()
        self._held = 0
        self._changed = asyncio.Event()
        self._now = asyncio.get_running_loop().time
        self.put: Callable[[Data], object] = self._put

    def _put(self, data: Data) -> None:
        self._chunks.append((self._now(), data))
        self._held += len(data) + CHUNK_OVERHEAD_BYTES
        if not self.full and self._held >= self._limit:
            self.full = True
            self._on_full()
        self._changed.set()

    def end(self) -> None:
        """Mark the end of the stream."""
        if self.ended_at is None:
            self.ended_at = self._now()
            self._changed.set()

    async def oldest(self) -> tuple[float, int] | None:
        """Wait for a chunk and return the oldest chunk's arrival time and length, or None at the end of the stream."""
        while not self._chunks:
            if self.ended_at is not None:
                return None
            await self._change()
        arrived, data = self._chunks[0]
        return arrived, len(data)

    def take(self, count: int | None = None) -> Data:
        """Remove and return the oldest chunk, or only its first ``count`` bytes."""
        arrived, data = self._chunks.popleft()
        self._held -= len(data) + CHUNK_OVERHEAD_BYTES
        if count is not None and count < len(data):
            whole = memoryview(data)  # slicing a memoryview does not copy
            self._chunks.appendleft((arrived, whole[count:]))
            self._held += len(whole) - count + CHUNK_OVERHEAD_BYTES
            data = whole[:count]
        if self.full and self._held <= self._limit // 2:
            self.full = False
            self._changed.set()
            self._on_full()
        return data

    async def wait_writable(self) -> None:
        """Wait until the pipe is not full."""
        while self.full:
            await self._change()

    async def _change(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    def flush_to(self, sink: Sink) -> None:
        """Move all buffered data to ``sink`` at once. This is used when the pipe's toxic is removed."""
        while self._chunks:
            sink.put(self.take())
        if self.ended_at is not None:
            sink.end()


class Stage:
    """The state of one toxic in one direction of a connection."""

    def __init__(self, pipe: Pipe, *, swallows: bool) -> None:
        self.pipe = pipe
        self.swallows = swallows
        self.next_sink: Sink
        """The next stage's pipe or the socket. It is set whenever the chain of toxics changes."""
        self.rng: Random
        self.since = 0.0
        """The time at which the toxic was added or last changed."""
        self.passed_bytes = 0

    async def forward(self, count: int | None = None) -> None:
        """Wait until the next sink is writable, then forward the oldest chunk or its first ``count`` bytes."""
        await self.next_sink.wait_writable()
        data = self.pipe.take(count)
        self.passed_bytes += len(data)
        self.next_sink.put(data)

    async def sleep_until(self, when: float) -> None:
        """Sleep until ``when`` on the event loop's clock."""
        delay = when - asyncio.get_running_loop().time()
        if delay > 0:
            await asyncio.sleep(delay)
