"""Bounds the sum of all clients' buffers (``maxmemory_clients``), by disconnecting the largest clients.

A buffer is counted once it grows beyond :data:`SMALL_BYTES`, so small requests cost nothing. A transport does not report
that its buffer has drained. Instead, all counted buffers are measured again once their growth could have reached the
limit.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Final, Protocol

SMALL_BYTES: Final = 4096
"""Buffers up to this size are not counted. ``maxclients`` bounds their sum."""
SLACK_SHARE: Final = 16
"""The buffers may exceed the limit by 1 / SLACK_SHARE, so that a node at the limit does not measure them all the time."""
WINDOW_SHARE: Final = 8
WINDOW_BYTES_MIN: Final = 1024 * 1024
SOCKET_BYTES: Final = 64 * 1024
"""The socket of a client that reads usually takes a reply of this size at once."""


class BufferHolder(Protocol):
    """A connection, HTTP request or gRPC call that holds memory for a client."""

    @property
    def address(self) -> str:
        """The client's host and port."""
        ...

    @property
    def is_evictable(self) -> bool:
        """If False, the holder is not counted either, or it could get all other clients disconnected."""
        ...

    def held_bytes(self) -> int:
        """Return the memory that :meth:`evict` would free."""
        ...

    def evict(self) -> None:
        """Disconnect the client, and free its buffers by the next event loop iteration."""
        ...


class Recipient(BufferHolder, Protocol):
    """A connection whose progress with its replies can be observed."""

    @property
    def is_listening(self) -> bool:
        """Whether the client has not hung up."""
        ...

    @property
    def has_lost_output(self) -> bool:
        """Whether the connection ended abruptly, so that the client may not have all its replies."""
        ...

    def unsent_bytes(self) -> int:
        """Return the output that the socket has not taken yet."""
        ...


class Burst:
    """Bounds the large replies that one event loop iteration produces, before any client's buffer holds them."""

    def __init__(self, memory: ClientMemory) -> None:
        self._memory = memory
        self._bytes = 0

    def admits(self, size: int) -> bool:
        """Count a reply of ``size`` bytes, or return False if it must be dropped and its client disconnected."""
        memory = self._memory
        if size <= SOCKET_BYTES or memory.limit == math.inf:
            return True
        if self._bytes > memory.window and self._bytes + size > memory.limit and not memory.has_spare_ram():
            return False
        if not self._bytes:
            asyncio.get_running_loop().call_soon(self._end)
        self._bytes += size
        return True

    def _end(self) -> None:
        self._bytes = 0


class ClientMemory:
    """The large buffers of a node's clients. It has no limit until :meth:`set_limit` is called."""

    def __init__(self) -> None:
        self.limit = math.inf
        self.window = math.inf
        """The part of the limit for memory that no eviction would free, such as writes in flight. Clients wait for it."""
        self.is_scarce = False
        """Whether the replies that one client may request at once can exceed the limit."""
        self.protected: set[BufferHolder] = set()
        """The clients that are reading the replies to applied writes, and are evicted last."""
        self.relayed_replies = Burst(self)
        """The replies for proxies and other nodes, which count for their clients only once they have arrived there."""
        self.on_evicted: Callable[[str, int], None] = lambda _address, _size: None
        self.has_spare_ram: Callable[[], bool] = lambda: False
        self._sizes: dict[BufferHolder, int] = {}
        """The last known size of each holder, which may have shrunk since."""
        self._room = math.inf
        """How much the buffers may grow before they are measured again."""
        self._room_until_freed = math.inf
        """How much they may grow while the buffers of evicted clients still exist."""

    def set_limit(self, limit: float, has_spare_ram: Callable[[], bool]) -> None:
        """Apply a limit at once. Whenever ``has_spare_ram`` returns True, the largest client does not count towards it."""
        self.limit, self.has_spare_ram = limit, has_spare_ram
        self.window = max(limit / WINDOW_SHARE, WINDOW_BYTES_MIN)
        self._enforce(None)

    def charge(self, holder: BufferHolder, size: int) -> None:
        """Note that ``holder`` holds ``size`` bytes, or is about to. This can evict any holder, including that one."""
        if size <= SMALL_BYTES or not holder.is_evictable:
            return
        growth = max(size - self._sizes.get(holder, 0), 0)
        # Evicting another client would free its memory too late.
        if growth > self._room_until_freed and holder not in self.protected:
            self._evict(holder, size)
            return
        self._sizes[holder] = size
        self._room -= growth
        if self._room < 0:
            self._enforce(holder)
        if holder in self._sizes:
            self._room_until_freed -= growth

    def release(self, holder: BufferHolder) -> None:
        """Forget a holder that has freed its buffers."""
        self._sizes.pop(holder, None)

    def holds_at_most(self, size: float) -> bool:
        """Return whether the counted buffers take no more than ``size`` bytes."""
        return sum(self._sizes.values()) <= size or sum(self._measure(None).values()) <= size

    def _measure(self, growing: BufferHolder | None) -> dict[BufferHolder, int]:
        measured = {
            holder: size if holder is growing else holder.held_bytes()
            for holder, size in self._sizes.items()
            if holder.is_evictable
        }
        self._sizes = {holder: size for holder, size in measured.items() if size > SMALL_BYTES}
        return self._sizes

    def _enforce(self, growing: BufferHolder | None) -> None:
        sizes, protected = self._measure(growing), self.protected
        total = sum(sizes.values())
        if total > self.limit:
            # Among equals, the one that is about to grow goes first, which saves that allocation.
            for holder in sorted(
                sizes, key=lambda item: (item not in protected, sizes[item], item is growing), reverse=True
            ):
                size = sizes[holder]
                if total <= self.limit or (total - max(sizes.values()) <= self.limit and self.has_spare_ram()):
                    break
                total -= size
                self._evict(holder, size)
        self._room = max(self.limit - total, self.limit / SLACK_SHARE)

    def _evict(self, holder: BufferHolder, size: int) -> None:
        if self._room_until_freed == math.inf:
            self._room_until_freed = self.limit / 4
            asyncio.get_running_loop().call_soon(self._on_freed)
        self.release(holder)
        self.on_evicted(holder.address, size)
        holder.evict()

    def _on_freed(self) -> None:
        self._room_until_freed = math.inf
