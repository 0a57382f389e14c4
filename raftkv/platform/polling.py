"""Tells an event loop's callback which of many sockets can be read, so that it can read them all at once."""

from __future__ import annotations

import errno
import os
import select
import selectors
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol, TypeAlias

READABLE: Final = 1
Events: TypeAlias = list[tuple[int, int]]
"""Descriptors, each with flags that are not zero."""


class Loop(Protocol):
    """The part of an asyncio event loop that a poller uses."""

    def add_reader(self, fd: int, callback: Callable[[], object], /) -> object: ...
    def remove_reader(self, fd: int, /) -> object: ...
    def call_soon(self, callback: Callable[[], object], /) -> object: ...


class EpollPoller:
    """An epoll instance, which the event loop watches as one descriptor.

    ``on_ready`` is called in each iteration of the loop while a registered socket can be read.
    """

    def __init__(self, loop: Loop, on_ready: Callable[[], object]) -> None:
        self._loop = loop
        self._epoll = select.epoll()
        self.ready: Callable[[int], Events] = partial(self._epoll.poll, 0)
        """Returns at most this many sockets that can be read, without waiting. They take turns if there are more."""
        loop.add_reader(self._epoll.fileno(), on_ready)

    def register(self, socket: int) -> None:
        self._epoll.register(socket, select.EPOLLIN)

    def unregister(self, socket: int) -> None:
        """Stop watching ``socket``. Raises OSError if it is not registered."""
        self._epoll.unregister(socket)

    def close(self) -> None:
        self._loop.remove_reader(self._epoll.fileno())
        self._epoll.close()


class PortablePoller:
    """Does the same with any selector. The event loop watches a duplicate of each socket, because it refuses to watch a
    descriptor that belongs to a transport.
    """

    def __init__(self, loop: Loop, on_ready: Callable[[], object]) -> None:
        self._loop = loop
        self._on_ready = on_ready
        self._selector = selectors.DefaultSelector()
        self._duplicates: dict[int, int] = {}
        self._is_scheduled = False
        self._turn = 0

    def ready(self, count: int) -> Events:
        events = [(key.data, READABLE) for key, _ in self._selector.select(0)]
        if len(events) <= count:
            return events
        first = self._turn % len(events)
        self._turn = first + count
        return (events[first:] + events[:first])[:count]

    def register(self, socket: int) -> None:
        self._duplicates[socket] = duplicate = os.dup(socket)
        self._selector.register(duplicate, selectors.EVENT_READ, socket)
        self._loop.add_reader(duplicate, self._schedule)

    def unregister(self, socket: int) -> None:
        if (duplicate := self._duplicates.pop(socket, None)) is None:
            raise OSError(errno.ENOENT, "the socket is not registered")
        self._loop.remove_reader(duplicate)
        self._selector.unregister(duplicate)
        os.close(duplicate)

    def close(self) -> None:
        for socket in list(self._duplicates):
            self.unregister(socket)
        self._selector.close()

    def _schedule(self) -> None:
        """Call ``on_ready`` once for all the sockets that the loop has found."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._notify)

    def _notify(self) -> None:
        self._is_scheduled = False
        if self._duplicates:
            self._on_ready()


_HAS_EPOLL: Final = hasattr(select, "epoll")
Poller: Final[type[EpollPoller | PortablePoller]] = EpollPoller if _HAS_EPOLL else PortablePoller
DESCRIPTORS_PER_SOCKET: Final = 1 if _HAS_EPOLL else 2
POLLING_API: Final = selectors.DefaultSelector.__name__.removesuffix("Selector").lower()
"""The name of the system call, such as ``epoll`` or ``kqueue``."""
