"""Tells a congested cluster from a distant one.

Transactions are slow in both. More of them in flight hide distance, but make congestion worse, until none meets the
timeouts of the protocol. The sign of congestion is a standing queue, as in CoDel. The fastest recent order to each shard shows
what the network and the disks take.
"""

from __future__ import annotations

import math
from typing import Final

from raftkv.server.shards.replica import Replica

ORDER_S_MIN, ORDER_S_MAX = 0.025, 0.15
"""The range in which that time is believed. During a long overload, no order is fast."""
ORDERS: Final = 6
"""How many orders a transaction is expected to send in turn, each of which takes two round trips."""
BACKLOG_MIN: Final = 12
"""With fewer transactions in every queue, slow ones point to a failure, from which longer timeouts would recover later."""
DELAY_S_MAX: Final = 1.0
DELAY_LASTS_S: Final = 5.0
FASTEST_LASTS_S: Final = 30.0


class Latency:
    """The durations of the transactions that one node coordinates."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self.silent: set[int] = set()
        """The shards that have not answered their last order."""
        self._fastest: dict[int, float] = {}
        self._recent: dict[int, float] = {}
        """By shard. These replace the older ones at ``_renew_at``, because a leader can move."""
        self._renew_at = self._delay_s = self._delay_until = self.last_s = 0.0

    def on_order(self, shard: int, took_s: float) -> None:
        """Note an order that was answered."""
        for known in self._fastest, self._recent:
            known[shard] = min(known.get(shard, math.inf), took_s)
        if (now := self._replica.clock.monotonic()) > self._renew_at:
            self._fastest, self._recent, self._renew_at = self._recent, {}, now + FASTEST_LASTS_S

    def on_reply(self, took_s: float) -> None:
        self.last_s = took_s

    def on_backlog(self, waited_s: float) -> None:
        """Note how long the first of many transactions has waited in their queue."""
        if waited_s < ORDERS * ORDER_S_MIN:  # this only saves time
            return
        if (delay_s := min(waited_s - self.expected_s, DELAY_S_MAX)) >= self.delay_s:
            self._delay_s, self._delay_until = delay_s, self._replica.clock.monotonic() + DELAY_LASTS_S

    @property
    def expected_s(self) -> float:
        """How long a transaction may take without waiting for a lock or a processor."""
        order_s = min(max(self._fastest.values(), default=0), ORDER_S_MAX)
        return ORDERS * max(order_s, ORDER_S_MIN, 2 * self._replica.round_trip_s())

    @property
    def delay_s(self) -> float:
        """By how much the wait in a queue has lately exceeded that."""
        return self._delay_s and (self._delay_s if self._replica.clock.monotonic() < self._delay_until else 0)
