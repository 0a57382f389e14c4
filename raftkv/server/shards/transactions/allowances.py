"""Bounds the memory of the transactions that one node coordinates.

The size of replies and copied values is known only on the shards. So each attempt has an *allowance*, and a shard
declines a part that would exceed it, before the decision. The first allowance is small and needs no wait. For a larger
one, the transaction waits in line. It holds no locks and no allowance meanwhile, so it cannot deadlock.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import Final

from raftkv.errors import BusyError, LimitError
from raftkv.server.client_state import SMALL_BYTES, ClientMemory
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.tasks import Signal
from raftkv.server.shards.transactions.request import Transaction
from raftkv.server.shards.transactions.values import VALUE_BYTES_MAX

_FIRST_SHARE: Final = 16
"""A first attempt gets this fraction of what the other first attempts have left of the window."""
_GROWTH: Final = 8
_DELIVERY_S: Final = 0.002
"""The time for the reply of the previous transaction to reach the buffer of its client."""
_CROWDED: Final = (
    "other large commands across slots are using this node's memory; nothing was done, try again or raise "
    "maxmemory_clients"
)


class Allowances:
    """The first attempts share one :attr:`ClientMemory.window`, and the others a second, which one alone may exceed."""

    def __init__(self, replica: Replica) -> None:
        self.replica = replica
        self.memory = ClientMemory()
        self.reply_bytes_max = 0
        """``client_output_buffer_limit``."""
        self.when_room: Callable[[Callable[[], None]], None] = lambda action: action()
        """Calls a function once clients have read enough of the earlier replies."""
        self.first_bytes = self.large_bytes = 0
        self.request_bytes = 0
        """The commands of the transactions in :attr:`line`."""
        self.line: deque[Signal] = deque()

    def wake_next(self) -> None:
        if self.line:
            self.line[0].notify()


class Allowance:
    """What one transaction may bring together. ``size`` is 0 if there is no limit."""

    __slots__ = ("_all", "_first", "_large", "_request_bytes", "size")

    def __init__(self, allowances: Allowances, request_bytes: int) -> None:
        self._all, self._request_bytes = allowances, request_bytes
        self.size = self._first = self._large = 0
        if (window := allowances.memory.window) != math.inf:
            self.size = self._first = max(int(window - allowances.first_bytes) // _FIRST_SHARE, SMALL_BYTES)
            allowances.first_bytes += self._first

    @property
    def is_large(self) -> bool:
        return self._large > 0

    def _size_max(self, transaction: Transaction) -> int:
        """The more often a reply is copied, the less it may take. The values of a computed command always fit."""
        shared, floor = self._all, 3 * VALUE_BYTES_MAX
        if transaction.session or transaction.once:  # its reply enters the log
            return int(max(min(shared.reply_bytes_max, shared.memory.limit / 5), VALUE_BYTES_MAX * 5 // 4))
        if transaction.is_multi:
            return int(max(min(shared.reply_bytes_max, shared.memory.limit / 2), floor))
        return max(shared.reply_bytes_max, floor)

    async def grow(self, transaction: Transaction, deadline: float) -> None:
        """Exchange the allowance for a larger one. Raises LimitError if there is none, or BusyError at the deadline."""
        size_max, window = self._size_max(transaction), self._all.memory.window
        if self.size >= size_max:
            raise LimitError(
                f"the replies or values from all shards exceed {size_max} bytes, so nothing was done. Request less data at "
                "once, or raise client_output_buffer_limit and maxmemory_clients"
            )
        size = max(self.size * _GROWTH, window / _FIRST_SHARE)
        await self.wait_for(size_max if size > window else int(min(size, size_max)), deadline)

    async def wait_for(self, size: int, deadline: float) -> None:
        """Wait until the commands and ``size`` more bytes fit. Raises BusyError."""
        shared, replica, needed = self._all, self._all.replica, size + self._request_bytes
        self.release()
        if shared.line and shared.request_bytes + self._request_bytes > shared.memory.limit / 2:
            raise BusyError(_CROWDED)
        shared.line.append(turn := Signal(replica.call_later))
        shared.request_bytes += self._request_bytes
        try:
            while shared.line[0] is not turn or 0 < shared.large_bytes > shared.memory.window - needed:
                if (left_s := deadline - replica.clock.monotonic()) <= 0:
                    raise BusyError(_CROWDED)
                await turn.wait(left_s)
            if size > shared.memory.window / _FIRST_SHARE:
                await self._wait_for_clients(deadline)
            self.size, self._large = size, needed
            shared.large_bytes += needed
        finally:
            shared.line.remove(turn)
            shared.request_bytes -= self._request_bytes
            shared.wake_next()

    async def _wait_for_clients(self, deadline: float) -> None:
        replica = self._all.replica
        await replica.sleep(_DELIVERY_S)
        self._all.when_room((room := Signal(replica.call_later)).notify)
        await room.wait(max(deadline - replica.clock.monotonic(), 0), since=0)
        if not room.count:
            raise BusyError(_CROWDED)

    def release(self) -> None:
        self._all.first_bytes -= self._first
        if self._large:
            self._all.large_bytes -= self._large
            self._all.wake_next()
        self._first = self._large = 0
