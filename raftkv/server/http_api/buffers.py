"""Counts the body of an HTTP request or response, or a gRPC message, towards ``maxmemory_clients``."""

from __future__ import annotations

import asyncio

from raftkv.server.client_state import ClientMemory
from raftkv.server.connections import address_of


class MessageBuffer:
    """The :class:`BufferHolder` for a message that a client is sending or reading, until :meth:`close`.

    Eviction closes the client's connection, which cancels the task that holds the message.
    """

    def __init__(self, memory: ClientMemory, transport: asyncio.Transport) -> None:
        self._memory, self._transport = memory, transport
        self._size = 0

    def hold(self, size: int) -> None:
        """Note that the message now takes ``size`` bytes. Raises CancelledError if that evicts the client."""
        self._size = size
        self._memory.charge(self, size)
        if self._transport.is_closing():  # the task is cancelled anyway, but only after it has copied the message
            raise asyncio.CancelledError

    def close(self) -> None:
        self._memory.release(self)

    @property
    def address(self) -> str:
        return address_of(self._transport.get_extra_info("peername"))

    @property
    def is_evictable(self) -> bool:
        return not self._transport.is_closing()

    def held_bytes(self) -> int:
        return self._size

    def evict(self) -> None:
        self._transport.abort()
