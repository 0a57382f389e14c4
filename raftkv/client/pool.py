"""The sans-I/O bookkeeping of a bounded, fair connection pool.

A released connection is handed directly to the longest-waiting caller. Otherwise the caller that released it would
nearly always take it again first, and the other callers would starve.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Generic, TypeVar

C = TypeVar("C")


@dataclass(slots=True)
class Grant(Generic[C]):
    """Permission from the pool to use one connection.

    If ``idle`` is set, the caller uses that connection. Otherwise the caller opens a new one. If ``evict`` is set, the
    caller must first close that connection, which is idle and leads to another node, to stay within the pool's limit.
    """

    idle: C | None = None
    evict: C | None = None


@dataclass(slots=True, eq=False)
class Waiter(Generic[C]):
    """A caller in the queue. ``wake`` is called once, when the caller gets a grant or the pool is closed."""

    address: str
    wake: Callable[[], None]
    grant: Grant[C] | None = None


class Slots(Generic[C]):
    """Limits the connections to all nodes together to ``limit``, counting busy ones and those being opened.

    A caller that obtains a connection or a :class:`Grant` must later call either :meth:`release` or :meth:`drop`, exactly once. Not
    thread-safe: the caller must hold a lock.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._idle: defaultdict[str, list[C]] = defaultdict(list)
        self._queue: deque[Waiter[C]] = deque()
        self.open = 0
        """Number of connections that are granted or idle."""

    def take_idle(self, address: str) -> C | None:
        """Return the most recently used idle connection to ``address``, if any. While callers wait, none is idle."""
        idle = self._idle[address]
        return idle.pop() if idle else None

    def enter(self, address: str, wake: Callable[[], None]) -> Waiter[C]:
        """Request a connection to ``address``. If the returned waiter has no grant yet, the caller waits for
        ``wake``.
        """
        waiter: Waiter[C] = Waiter(address, wake)
        if not self._queue:
            waiter.grant = self._take(address)
        if waiter.grant is None:
            self._queue.append(waiter)
        return waiter

    def leave(self, waiter: Waiter[C]) -> C | None:
        """Cancel a request for a connection. If the request had already been granted, the next waiter gets its slot.
        Return the connection that was evicted to make room for the request, if any; the caller must close it.
        """
        grant = waiter.grant
        if grant is None:
            if waiter in self._queue:
                self._queue.remove(waiter)
        elif grant.idle is not None:
            self.release(waiter.address, grant.idle)
        else:
            self.drop()
            return grant.evict
        return None

    def release(self, address: str, connection: C) -> None:
        """Return a reusable connection to the pool."""
        self._idle[address].append(connection)
        if self._queue:
            self._serve()

    def drop(self) -> None:
        """Free the slot of a granted connection that was closed or could not be opened."""
        self.open -= 1
        self._serve()

    def drain(self) -> list[C]:
        """Wake all waiters, and remove and return all idle connections for the caller to close."""
        idle = [connection for connections in self._idle.values() for connection in connections]
        self._idle.clear()
        self.open -= len(idle)
        while self._queue:
            self._queue.popleft().wake()
        return idle

    def _serve(self) -> None:
        while self._queue:
            waiter = self._queue[0]
            waiter.grant = self._take(waiter.address)
            if waiter.grant is None:
                return
            self._queue.popleft()
            waiter.wake()

    def _take(self, address: str) -> Grant[C] | None:
        """Find a slot for a connection to ``address``, or return None if all are in use. Prefer the most recently used
        idle connection to that node, then a free slot, and finally evict an idle connection to another node.
        """
        if (idle := self.take_idle(address)) is not None:
            return Grant(idle)
        if self.open < self.limit:
            self.open += 1
            return Grant()
        for others in self._idle.values():
            if others:
                return Grant(evict=others.pop(0))
        return None
