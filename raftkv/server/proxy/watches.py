"""RAFT.WATCH across shards.

The proxy watches every shard with MOVES, and merges the streams as the Python client does
(:mod:`raftkv.protocol.change_merge`). The client gets the messages of an unsharded cluster, with a position for each
shard in place of the log index. If a shard's stream breaks, the proxy resumes it on any member.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine
from contextlib import suppress
from typing import Any, Final

from raftkv.errors import CommandError, NoLeaderError, RaftKVError
from raftkv.machine.changes import Interest
from raftkv.protocol.change_merge import ChangeMerger, Marker, ShardStream
from raftkv.protocol.decoder import ResponseError
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import Push
from raftkv.server.client_state import Client
from raftkv.server.proxy.context import Sender
from raftkv.server.proxy.feed import Feed, open_feed
from raftkv.server.proxy.router import Router
from raftkv.server.telemetry import contain
from raftkv.server.watch import PROGRESS_S

SILENCE_S: Final = 4 * PROGRESS_S
"""A member that sends nothing for this long is left for another."""
RETRY_S: Final = 0.1
STUCK_S: Final = 30.0
"""A client that reads nothing for this long, while changes wait for it, is disconnected."""
_RETRYABLE: Final = frozenset({"CLUSTERDOWN", "TRYAGAIN", "LOADING", "MISCONF", "UNKNOWN"})


class _Stream(ShardStream):
    """One shard's part of a watch."""

    def __init__(self, shard: int, after: int | None) -> None:
        super().__init__(shard, after)
        self.task: asyncio.Task[None] | None = None
        self.is_wanted = asyncio.Event()
        """Set when the merger needs more input."""
        self.is_confirmed = self.has_ended
        """Whether the shard has accepted the watch."""
        self.failing_since: float | None = None

    def restart(self) -> None:
        super().restart()
        if self.task is not None:
            self.task.cancel()
            self.task = None


class MergedWatch:
    """One client's watch of all shards."""

    def __init__(
        self,
        router: Router,
        client: Client,
        sender: Sender,
        interests: Collection[Interest],
        after: dict[int, int] | None,
    ) -> None:
        """Raises CommandError if ``after`` is not a position in this cluster."""
        self._router, self._client = router, client
        self._sender = sender.but(db=next(iter(interests)).database)
        self._watch_args = [word for item in interests for word in (b"PREFIX" if item.is_prefix else b"KEY", item.name)]
        if after is not None:
            known = {*router.shards(), *(shard.number for shard in router.node.machine.shards.directory.shards)}
            if unknown := after.keys() - known:
                raise CommandError(f"the position names shard {min(unknown)}, which this node does not know")
            after = dict.fromkeys(router.owners, 0) | after  # the others were added since, so their whole log is news
        self._merger = ChangeMerger(_Stream, after)
        self._has_news = asyncio.Event()
        self._failure: RaftKVError | None = None
        self._delivery: asyncio.Task[None] | None = None

    async def start(self) -> int | bytes:
        """Wait until all shards have accepted the watch, and return its position. Raises RaftKVError."""
        merger = self._merger
        while True:
            merger.next_stream()
            if self._failure is not None:
                raise self._failure
            if not merger.is_starting and all(stream.is_confirmed for stream in merger.streams.values()):
                return merger.position
            await self._wait_for_news()

    def deliver(self, on_end: Callable[[], object]) -> None:
        """Send the changes from now on. ``on_end`` is called if the watch fails."""

        async def run() -> None:
            await self._deliver()
            on_end()
            if not self._client.closing:
                self._push(b"unwatched", str(self._failure).encode(errors="replace"))

        self._delivery = self._spawn(run)

    def close(self) -> None:
        """End the watch without a message."""
        for task in (self._delivery, *(stream.task for stream in self._merger.streams.values())):
            if task is not None:
                task.cancel()

    def _spawn(self, work: Callable[..., Coroutine[Any, Any, None]], *args: object) -> asyncio.Task[None]:
        async def contained() -> None:
            with contain("listener", self._client.close):  # the watch must not fall silent
                await work(*args)

        return asyncio.create_task(contained())

    # ------------------------------------------------------------ to the client
    async def _deliver(self) -> None:
        """Return once the client is gone, or a stream has failed and all that can be delivered has been."""
        client, now = self._client, self._router.node.clock.monotonic
        progress_at = now() + PROGRESS_S
        while True:
            while (stream := self._merger.next_stream()) is not None:
                self._push(b"changes", _take_entry(stream))
                if not await client.wait_drained(now, STUCK_S):
                    return
            if self._failure is not None:
                return
            if now() >= progress_at:
                progress_at = now() + PROGRESS_S
                if not client.buffers()[1]:
                    self._push(b"changes", [])
            with suppress(TimeoutError):
                async with asyncio.timeout(progress_at - now()):
                    await self._wait_for_news()

    def _push(self, kind: bytes, content: Any) -> None:
        self._client.write(encode(Push([kind, self._merger.position, content]), 3))

    async def _wait_for_news(self) -> None:
        for stream in self._merger.streams.values():
            if self._merger.needs_input(stream):
                stream.task = stream.task or self._spawn(self._follow, stream)
                stream.is_wanted.set()
        self._has_news.clear()
        await self._has_news.wait()

    # ------------------------------------------------------------ from the shards
    async def _follow(self, stream: _Stream) -> None:
        while not stream.has_ended and self._failure is None:
            tried_at = self._router.node.clock.monotonic()
            try:
                async with open_feed(self._router, stream.shard, self._sender) as feed:
                    feed.send(stream.watch_command(self._watch_args, sharded=True))
                    while True:
                        await self._receive(stream, feed)
                        tried_at = self._router.node.clock.monotonic()
            except RaftKVError as error:
                self._on_error(stream, error, tried_at)
            self._has_news.set()
            await asyncio.sleep(RETRY_S)

    async def _receive(self, stream: _Stream, feed: Feed) -> None:
        async with asyncio.timeout(SILENCE_S):
            messages = await feed.receive()
        for message in messages:
            if isinstance(message, RaftKVError):
                raise message
            if not isinstance(message, Push):
                stream.on_started(message)
                stream.is_confirmed = True
            elif message[0] == b"unwatched":
                stream.received_index = message[1]
                raise ResponseError(message[2].decode(errors="replace"))
            else:
                if message[1] != stream.received_index:
                    stream.failing_since = None
                stream.on_changes(*message[1:])
        now = self._router.node.clock.monotonic()
        if stream.failing_since is not None and now - stream.failing_since > self._patience_s:
            stream.failing_since = None  # the connection has lasted, although the shard is idle
        stream.is_wanted.clear()
        self._has_news.set()
        await stream.is_wanted.wait()

    @property
    def _patience_s(self) -> float:
        """How long a shard may fail before the watch ends."""
        return SILENCE_S + self._router.node.settings.request_timeout_ms / 1000

    def _on_error(self, stream: _Stream, error: RaftKVError, tried_at: float) -> None:
        node = self._router.node
        if stream.failing_since is None:
            stream.failing_since = tried_at
        if error.code == "RETIRED":
            stream.has_ended = True
        elif error.code not in _RETRYABLE:
            self._failure = RaftKVError(f"shard {stream.shard}: {error.message}", code=error.code)
        elif node.clock.monotonic() - stream.failing_since > self._patience_s:
            self._failure = NoLeaderError(
                f"shard {stream.shard} streams no changes: {error.message}; watch again later"
            )
        else:
            node.shards.refresh(stream.shard)


def _take_entry(stream: ShardStream) -> list[Any]:
    """Remove and return the changes of the stream's first log entry."""
    entries, rows = stream.entries, []
    index = entries[0][0]
    while entries and entries[0][0] == index and not isinstance(entries[0][1], Marker):
        rows.append(entries.popleft()[1])
    return rows
