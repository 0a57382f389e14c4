"""Blocking and asyncio iterators over key changes and pub/sub messages.

Each iterator has its own connection and must be used by one thread or task.
"""

from __future__ import annotations

import asyncio
import time
from typing import Self

from raftkv.client import sockets, streams
from raftkv.client.change_subscription import Change, ChangeSubscription
from raftkv.client.channel_subscription import ChannelSubscription, Message
from raftkv.client.commands import T
from raftkv.client.subscription import Event, Subscription
from raftkv.errors import RaftKVError


class _BlockingIterator(Subscription[Event]):
    _connection: sockets.Connection | None

    def __enter__(self) -> Self:
        while not self._subscribed and not self._arrived:
            self._step()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        while not self._arrived:
            self._step()
        return self._take()

    def _step(self) -> None:
        if self._failure is not None:
            raise self._failure
        until, payload = time.monotonic() + self._read_timeout_s, self._keepalive()
        try:
            if self._connection is None:
                payload = self._connect_payload()
                self._connection = sockets.Connection(self._address, until, self._policy.tls.current())
            self._on_replies(self._connection.listen(payload, until))
        except RaftKVError as error:
            time.sleep(self._on_error(error))


class _AsyncIterator(Subscription[Event]):
    """The asyncio iterator. Cancelling a wait loses no events."""

    _connection: streams.Connection | None

    async def __aenter__(self) -> Self:
        while not self._subscribed and not self._arrived:
            await self._step()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        while not self._arrived:
            await self._step()
        return self._take()

    async def _step(self) -> None:
        if self._failure is not None:
            raise self._failure
        until, payload = asyncio.get_running_loop().time() + self._read_timeout_s, self._keepalive()
        try:
            if self._connection is None:
                payload = self._connect_payload()
                self._connection = await streams.Connection.open(self._address, until, self._policy.tls.current())
            self._on_replies(await self._connection.listen(payload, until))
        except RaftKVError as error:
            await asyncio.sleep(self._on_error(error))


class Changes(_BlockingIterator[Change[T]], ChangeSubscription[T]):
    """See :meth:`raftkv.client.RaftKV.changes`."""


class AsyncChanges(_AsyncIterator[Change[T]], ChangeSubscription[T]):
    """See :meth:`raftkv.client.AsyncRaftKV.changes`."""


class Messages(_BlockingIterator[Message[T]], ChannelSubscription[T]):
    """See :meth:`raftkv.client.RaftKV.subscribe`."""


class AsyncMessages(_AsyncIterator[Message[T]], ChannelSubscription[T]):
    """See :meth:`raftkv.client.AsyncRaftKV.subscribe`."""
