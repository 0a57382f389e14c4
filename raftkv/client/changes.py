"""Blocking and asyncio iterators over key changes and pub/sub messages.

Each iterator has its own connection and must be used by one thread or task.
"""

from __future__ import annotations

import asyncio
import time
from typing import Self

from raftkv.client import sockets, streams
from raftkv.client.commands import T
from raftkv.client.following import Change, Following
from raftkv.client.listening import Listening, News
from raftkv.client.subscribing import Message, Subscribing
from raftkv.errors import RaftKVError


class _Blocking(Listening[News]):
    _connection: sockets.Connection | None

    def __enter__(self) -> Self:
        while not self._watches and not self._arrived:
            self._step()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> News:
        while not self._arrived:
            self._step()
        return self._take()

    def _step(self) -> None:
        if self._failure is not None:
            raise self._failure
        until, payload = time.monotonic() + self._silence_s, self._go_on()
        try:
            if self._connection is None:
                payload = self._begin()
                self._connection = sockets.Connection(self._address, until, self._policy.tls.current())
            self._hear(self._connection.listen(payload, until))
        except RaftKVError as error:
            time.sleep(self._lost(error))


class _Awaiting(Listening[News]):
    """The asyncio iterator. Cancelling a wait loses no events."""

    _connection: streams.Connection | None

    async def __aenter__(self) -> Self:
        while not self._watches and not self._arrived:
            await self._step()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> News:
        while not self._arrived:
            await self._step()
        return self._take()

    async def _step(self) -> None:
        if self._failure is not None:
            raise self._failure
        until, payload = asyncio.get_running_loop().time() + self._silence_s, self._go_on()
        try:
            if self._connection is None:
                payload = self._begin()
                self._connection = await streams.Connection.open(self._address, until, self._policy.tls.current())
            self._hear(await self._connection.listen(payload, until))
        except RaftKVError as error:
            await asyncio.sleep(self._lost(error))


class Changes(_Blocking[Change[T]], Following[T]):
    """See :meth:`raftkv.client.RaftKV.changes`."""


class AsyncChanges(_Awaiting[Change[T]], Following[T]):
    """See :meth:`raftkv.client.AsyncRaftKV.changes`."""


class Messages(_Blocking[Message[T]], Subscribing[T]):
    """See :meth:`raftkv.client.RaftKV.subscribe`."""


class AsyncMessages(_Awaiting[Message[T]], Subscribing[T]):
    """See :meth:`raftkv.client.AsyncRaftKV.subscribe`."""
