"""Blocking and asyncio iterators over key changes and pub/sub messages.

Each iterator has its own connections, one per shard, and must be used by one thread or task.
"""

from __future__ import annotations

from typing import Self

from raftkv.client.change_subscription import Change, ChangeSubscription
from raftkv.client.channel_subscription import ChannelSubscription, Message
from raftkv.client.commands import T
from raftkv.client.errors import ClosedError
from raftkv.client.receivers import AsyncReceiver, BlockingReceiver
from raftkv.client.subscription import Event, EventStream


class _Closable(EventStream[Event]):
    def close(self) -> None:
        """Stop listening, as leaving the ``with`` block does."""
        self._fail(ClosedError("the subscription was closed"))


class _BlockingIterator(BlockingReceiver[Event], _Closable[Event]):
    def __enter__(self) -> Self:
        while not self._has_started():
            self._step()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        while not self._has_event():
            self._step()
        return self._take()


class _AsyncIterator(AsyncReceiver[Event], _Closable[Event]):
    async def __aenter__(self) -> Self:
        while not self._has_started():
            await self._step()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        while not self._has_event():
            await self._step()
        return self._take()


class Changes(_BlockingIterator[Change[T]], ChangeSubscription[T]):
    """See :meth:`raftkv.client.RaftKV.changes`."""


class AsyncChanges(_AsyncIterator[Change[T]], ChangeSubscription[T]):
    """See :meth:`raftkv.client.AsyncRaftKV.changes`."""


class Messages(_BlockingIterator[Message[T]], ChannelSubscription[T]):
    """See :meth:`raftkv.client.RaftKV.subscribe`."""


class AsyncMessages(_AsyncIterator[Message[T]], ChannelSubscription[T]):
    """See :meth:`raftkv.client.AsyncRaftKV.subscribe`."""
