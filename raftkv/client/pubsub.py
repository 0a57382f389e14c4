"""redis-py's ``PubSub`` interface, for the blocking and the asyncio client.

One thread or task may change the subscriptions while another reads messages. Commands are queued, and whichever caller
holds the I/O lock sends them and processes their confirmations. No caller waits for a message for longer than
:data:`POLL_S` while it holds that lock.
"""

from __future__ import annotations

import asyncio
import inspect
import math
import threading
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, Self, TypeAlias

from raftkv.client.channel_subscription import PING, SUBSCRIBE_COMMAND, ChannelCommand, ChannelState, Handler
from raftkv.client.conversion import Word, Words, convert_reply, flatten, to_bytes
from raftkv.client.errors import ClosedError
from raftkv.client.policy import Policy
from raftkv.client.receivers import AsyncReceiver, BlockingReceiver
from raftkv.client.subscription import Link, Subscription
from raftkv.client.topology import READ_MAP
from raftkv.errors import CommandError, RaftKVError
from raftkv.protocol.slots import key_slot

PubSubMessage: TypeAlias = dict[str, Any]
"""A dict with the keys ``type``, ``pattern``, ``channel`` and ``data``."""

POLL_S: Final = 0.05
_SUBSCRIBED_BY: Final = {b"message": b"subscribe", b"pmessage": b"psubscribe", b"smessage": b"ssubscribe"}


class _PubSubLink(ChannelState):
    """One connection of a ``PubSub``. All of them add their events to one queue."""

    def __init__(self, policy: Policy, shard: int | None, arrived: deque[Any]) -> None:
        super().__init__(policy, shard)
        self._arrived = arrived

    @property
    def needs_io(self) -> bool:
        return any(self._active.values()) or bool(self._unsent or self._unconfirmed or self._misplaced)

    def take_misplaced(self) -> list[ChannelCommand]:
        """Return the subscriptions that belong elsewhere, once the slot map that says where has arrived."""
        if not self._misplaced or any(item.name == READ_MAP[0] for item in (*self._unsent, *self._unconfirmed)):
            return []
        commands, self._misplaced = list(self._misplaced), deque()
        return commands

    def relocations(self) -> list[ChannelCommand]:
        """Return the subscriptions that were confirmed once, and are now on their way from or to this link."""
        commands = [*self._misplaced.copy(), *self._unsent.copy(), *self._unconfirmed.copy()]
        return [command for command in commands if command.is_relocated and not command.done]

    def cancel_relocation(self, channel: bytes) -> None:
        for command in self._misplaced:
            if command.is_relocated:
                command.targets.pop(channel, None)

    def abort_commands(self, error: RaftKVError) -> None:
        self._budget = None
        for queue in (self._unconfirmed, self._unsent, self._misplaced):
            while queue:
                command = queue.popleft()
                if command.is_relocated:  # the next connection restores it
                    self._active[command.name] |= command.targets
                command.error, command.done = error, True

    def _on_event(self, kind: bytes, content: Sequence[Any]) -> None:
        handler = self._active[_SUBSCRIBED_BY[kind]].get(content[0]) if kind in _SUBSCRIBED_BY else None
        self._arrived.append((kind, content if kind == b"pmessage" else [None, *content], handler))


class _PubSubState(Subscription[tuple[PubSubMessage, Handler | None]]):
    """The sans-I/O part of :class:`PubSub` and :class:`AsyncPubSub`.

    One link carries all subscriptions, except that on a sharded cluster each shard channel is on a link to its shard.
    """

    def __init__(self, policy: Policy, *, decode: bool, ignore_subscribe_messages: bool) -> None:
        self._policy = policy
        self._decode = decode
        self.ignore_subscribe_messages = ignore_subscribe_messages
        self._closing = False
        self._arrived: deque[Any] = deque()
        self._main = _PubSubLink(policy, None, self._arrived)
        self._by_shard: dict[int | None, _PubSubLink] = {None: self._main}
        self._unrouted: deque[ChannelCommand] = deque()
        """The callers' commands for shard channels. Only the holder of the I/O lock may choose their links."""

    @property
    def subscribed(self) -> bool:
        """Whether there is any subscription."""
        return any(map(self._subscriptions, SUBSCRIBE_COMMAND.values()))

    @property
    def channels(self) -> dict[Any, Handler | None]:
        """The subscribed channels, with their handlers."""
        return self._handlers(b"subscribe")

    @property
    def patterns(self) -> dict[Any, Handler | None]:
        """The subscribed patterns, with their handlers."""
        return self._handlers(b"psubscribe")

    @property
    def shard_channels(self) -> dict[Any, Handler | None]:
        """The subscribed shard channels, with their handlers."""
        return self._handlers(b"ssubscribe")

    def _handlers(self, name: bytes) -> dict[Any, Handler | None]:
        return {key.decode() if self._decode else key: value for key, value in self._subscriptions(name).items()}

    def _subscriptions(self, name: bytes) -> dict[bytes, Handler | None]:
        """Return what a subscribe command has added, including the shard channels that are between two links."""
        found: dict[bytes, Handler | None] = {}
        for link in list(self._by_shard.values()):
            found |= link._active[name]
            for command in link.relocations() if name == b"ssubscribe" else ():
                found |= command.targets
        return found

    def _queue(self, name: bytes, args: Iterable[Words], handlers: Mapping[str, Handler]) -> ChannelCommand:
        targets: dict[bytes, Handler | None] = dict.fromkeys(map(to_bytes, flatten(args)))
        targets |= {key.encode(): handler for key, handler in handlers.items()}
        if not targets and name in SUBSCRIBE_COMMAND.values():
            raise CommandError("name at least one channel or pattern")
        if not targets and name in SUBSCRIBE_COMMAND:
            targets = self._subscriptions(SUBSCRIBE_COMMAND[name])
        command = ChannelCommand(name, targets, from_caller=True, done=not targets and name != PING)
        if not command.done:
            (self._unrouted if name in {b"ssubscribe", b"sunsubscribe"} else self._main._unsent).append(command)
        return command

    def _links(self) -> Sequence[Link]:
        for link in list(self._by_shard.values()):
            for command in link.take_misplaced():
                self._route(command)
        while self._unrouted:
            self._route(self._unrouted.popleft())
        return [link for link in self._by_shard.values() if link.needs_io] or [self._main]

    def _route(self, command: ChannelCommand) -> None:
        """Queue a command for shard channels on their links. A sharded cluster gets one command per channel."""
        if not self._policy.topology.has_map:
            self._main._unsent.append(command)
            return
        for part in command.split():
            link = self._link_of(next(iter(part.targets)))
            if part.name == b"sunsubscribe":
                for other in self._by_shard.values():
                    other.cancel_relocation(next(iter(part.targets)))
            link._unsent.append(part)

    def _link_of(self, channel: bytes) -> _PubSubLink:
        """Return the link that has a shard channel, or else the link to the channel's owner."""
        for link in self._by_shard.values():
            if channel in link._active[b"ssubscribe"]:
                return link
        shard = self._policy.topology.owner(key_slot(channel)).number
        if shard not in self._by_shard:
            self._by_shard[shard] = _PubSubLink(self._policy, shard, self._arrived)
        return self._by_shard[shard]

    @property
    def _needs_io(self) -> bool:
        links = list(self._by_shard.values())
        return not self._closing and bool(self._unrouted or any(link.needs_io for link in links))

    def _raise_failure(self) -> None:
        """If reconnecting has failed, fail the pending commands and raise the error. The next call tries again."""
        for link in self._by_shard.values():
            failure, link._failure = link._failure, None
            if failure is not None:
                link.abort_commands(failure)
                raise failure

    def _reset(self) -> None:
        self._links()
        for link in self._by_shard.values():
            link._disconnect()
            link.abort_commands(ClosedError("the PubSub was closed"))
            for targets in link._active.values():
                targets.clear()
        self._arrived.clear()
        self._closing = False

    def _take(self) -> tuple[PubSubMessage, Handler | None]:
        kind, content, handler = self._arrived.popleft()
        pattern, channel, data = convert_reply(content, None, decode=self._decode)
        return {"type": kind.decode(), "pattern": pattern, "channel": channel, "data": data}, handler

    def _is_ignored(self, message: PubSubMessage, ignore_subscribe_messages: bool) -> bool:
        return (ignore_subscribe_messages or self.ignore_subscribe_messages) and message["type"].endswith("subscribe")


class PubSub(BlockingReceiver[tuple[PubSubMessage, Handler | None]], _PubSubState):
    """Subscriptions on a dedicated connection. After a node failure they are restored, and confirmed again, elsewhere.

    The methods that subscribe and unsubscribe return once the node has confirmed the change.
    """

    def __init__(self, policy: Policy, *, decode: bool, ignore_subscribe_messages: bool) -> None:
        super().__init__(policy, decode=decode, ignore_subscribe_messages=ignore_subscribe_messages)
        self._io = threading.Lock()

    def subscribe(self, *args: Words, **kwargs: Handler) -> None:
        """Subscribe to channels. A keyword argument names a channel and the handler of its messages."""
        self._confirm(self._queue(b"subscribe", args, kwargs))

    def psubscribe(self, *args: Words, **kwargs: Handler) -> None:
        """Subscribe to glob patterns."""
        self._confirm(self._queue(b"psubscribe", args, kwargs))

    def ssubscribe(self, *args: Words, **kwargs: Handler) -> None:
        """Subscribe to shard channels."""
        self._confirm(self._queue(b"ssubscribe", args, kwargs))

    def unsubscribe(self, *args: Words) -> None:
        """Unsubscribe from the given channels, or from all."""
        self._confirm(self._queue(b"unsubscribe", args, {}))

    def punsubscribe(self, *args: Words) -> None:
        """Unsubscribe from the given patterns, or from all."""
        self._confirm(self._queue(b"punsubscribe", args, {}))

    def sunsubscribe(self, *args: Words) -> None:
        """Unsubscribe from the given shard channels, or from all."""
        self._confirm(self._queue(b"sunsubscribe", args, {}))

    def ping(self, message: Word | None = None) -> None:
        """Ping the node. The reply arrives as a message of type ``pong``."""
        self._confirm(self._queue(PING, [] if message is None else [message], {}))

    def get_message(self, ignore_subscribe_messages: bool = False, timeout: float | None = 0.0) -> PubSubMessage | None:
        """Return the next message, waiting up to ``timeout`` seconds (None: indefinitely).

        Return None if there is no message, or if it was ignored or passed to a handler.
        """
        until = math.inf if timeout is None else time.monotonic() + timeout
        while not self._arrived:
            self._poll(max(0.0, min(POLL_S, until - time.monotonic())))
            if not self._arrived and time.monotonic() >= until:
                return None
        message, handler = self._take()
        if handler is not None:
            handler(message)
        return None if handler is not None or self._is_ignored(message, ignore_subscribe_messages) else message

    def listen(self) -> Iterator[PubSubMessage]:
        """Iterate over the messages for as long as there is any subscription."""
        while self.subscribed or self._arrived:
            if (message := self.get_message(timeout=POLL_S)) is not None:
                yield message

    def run_in_thread(
        self, sleep_time: float = 0.0, daemon: bool = False, exception_handler: Callable[..., Any] | None = None
    ) -> PubSubThread:
        """Start a thread that calls the handlers until its ``stop()``. Every subscription must have a handler."""
        _require_handlers(self)
        thread = PubSubThread(self, max(sleep_time, POLL_S), exception_handler, daemon=daemon)
        thread.start()
        return thread

    def close(self) -> None:
        """Drop all subscriptions and close the connection. The object can be used again."""
        self._closing = True
        with self._io:
            self._reset()

    reset = close

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _confirm(self, command: ChannelCommand) -> None:
        while not command.is_settled():
            self._poll(POLL_S, command)
        if command.error is not None:
            raise command.error

    def _poll(self, limit_s: float, awaited: ChannelCommand | None = None) -> None:
        if not self._needs_io:
            time.sleep(limit_s)
        elif self._io.acquire(timeout=limit_s):
            try:
                if self._needs_io and not (awaited.is_settled() if awaited else self._arrived):
                    self._raise_failure()
                    self._step(limit_s)
            finally:
                self._io.release()


class PubSubThread(threading.Thread):
    """The thread of :meth:`PubSub.run_in_thread`. It closes the ``PubSub`` when it ends."""

    def __init__(
        self, pubsub: PubSub, timeout_s: float, exception_handler: Callable[..., Any] | None, *, daemon: bool
    ) -> None:
        super().__init__(daemon=daemon)
        self.pubsub = pubsub
        self._timeout_s = timeout_s
        self._exception_handler = exception_handler
        self._stopping = threading.Event()

    def run(self) -> None:
        with self.pubsub:
            while not self._stopping.is_set():
                try:
                    self.pubsub.get_message(ignore_subscribe_messages=True, timeout=self._timeout_s)
                except Exception as error:
                    if self._exception_handler is None:
                        raise
                    self._exception_handler(error, self.pubsub, self)

    def stop(self) -> None:
        """Make the thread end after its current wait."""
        self._stopping.set()


class AsyncPubSub(AsyncReceiver[tuple[PubSubMessage, Handler | None]], _PubSubState):
    """:class:`PubSub` for asyncio. Handlers may be coroutine functions."""

    def __init__(self, policy: Policy, *, decode: bool, ignore_subscribe_messages: bool) -> None:
        super().__init__(policy, decode=decode, ignore_subscribe_messages=ignore_subscribe_messages)
        self._io = asyncio.Lock()

    async def subscribe(self, *args: Words, **kwargs: Handler) -> None:
        """See :meth:`PubSub.subscribe`."""
        await self._confirm(self._queue(b"subscribe", args, kwargs))

    async def psubscribe(self, *args: Words, **kwargs: Handler) -> None:
        """See :meth:`PubSub.psubscribe`."""
        await self._confirm(self._queue(b"psubscribe", args, kwargs))

    async def ssubscribe(self, *args: Words, **kwargs: Handler) -> None:
        """See :meth:`PubSub.ssubscribe`."""
        await self._confirm(self._queue(b"ssubscribe", args, kwargs))

    async def unsubscribe(self, *args: Words) -> None:
        """See :meth:`PubSub.unsubscribe`."""
        await self._confirm(self._queue(b"unsubscribe", args, {}))

    async def punsubscribe(self, *args: Words) -> None:
        """See :meth:`PubSub.punsubscribe`."""
        await self._confirm(self._queue(b"punsubscribe", args, {}))

    async def sunsubscribe(self, *args: Words) -> None:
        """See :meth:`PubSub.sunsubscribe`."""
        await self._confirm(self._queue(b"sunsubscribe", args, {}))

    async def ping(self, message: Word | None = None) -> None:
        """See :meth:`PubSub.ping`."""
        await self._confirm(self._queue(PING, [] if message is None else [message], {}))

    async def get_message(
        self,
        ignore_subscribe_messages: bool = False,
        timeout: float | None = 0.0,  # noqa: ASYNC109 -- redis-py's name
    ) -> PubSubMessage | None:
        """See :meth:`PubSub.get_message`."""
        until = math.inf if timeout is None else time.monotonic() + timeout
        while not self._arrived:
            await self._poll(max(0.0, min(POLL_S, until - time.monotonic())))
            if not self._arrived and time.monotonic() >= until:
                return None
        message, handler = self._take()
        if handler is not None and inspect.isawaitable(result := handler(message)):
            await result
        return None if handler is not None or self._is_ignored(message, ignore_subscribe_messages) else message

    async def listen(self) -> AsyncIterator[PubSubMessage]:
        """See :meth:`PubSub.listen`."""
        while self.subscribed or self._arrived:
            if (message := await self.get_message(timeout=POLL_S)) is not None:
                yield message

    async def run(self, *, exception_handler: Callable[..., Any] | None = None, poll_timeout: float = 1.0) -> None:
        """Call the handlers until the task is cancelled. Every subscription must have a handler."""
        _require_handlers(self)
        while True:
            try:
                await self.get_message(ignore_subscribe_messages=True, timeout=poll_timeout)
            except Exception as error:
                if exception_handler is None:
                    raise
                if inspect.isawaitable(result := exception_handler(error, self)):
                    await result

    async def aclose(self) -> None:
        """See :meth:`PubSub.close`."""
        async with self._io:
            self._reset()

    close = reset = aclose

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def _confirm(self, command: ChannelCommand) -> None:
        while not command.is_settled():
            await self._poll(POLL_S, command)
        if command.error is not None:
            raise command.error

    async def _poll(self, limit_s: float, awaited: ChannelCommand | None = None) -> None:
        if not self._needs_io:
            await asyncio.sleep(limit_s)
            return
        async with self._io:
            if self._needs_io and not (awaited.is_settled() if awaited else self._arrived):
                self._raise_failure()
                await self._step(limit_s)


def _require_handlers(pubsub: _PubSubState) -> None:
    for name, handler in (pubsub.channels | pubsub.patterns | pubsub.shard_channels).items():
        if handler is None:
            raise CommandError(f"the subscription {name!r} has no handler")
