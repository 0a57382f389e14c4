"""Tells a congested cluster from a distant one.

Transactions are slow in both. More of them in flight hide distance, but make congestion worse, until none meets the
timeouts of the protocol. The fastest recent order to each shard shows what the network and the disks take.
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
        self._order_s: dict[int, float] = {}
        self._fastest: dict[int, float] = {}
        self._recent: dict[int, float] = {}
        """By shard. These replace the older ones at ``_renew_at``, because a leader can move."""
        self._renew_at = self._usual_at = self._usual_s = self.last_s = 0.0
        self._backlog_at = -math.inf

    def on_order(self, shard: int, took_s: float) -> None:
        """Note an order that was answered."""
        self._raise_usual(2 * min(took_s, self._order_s.get(shard, 0)))  # transactions may never end, if they time out
        self._order_s[shard] = took_s
        for known in self._fastest, self._recent:
            known[shard] = min(known.get(shard, math.inf), took_s)
        if (now := self._replica.clock.monotonic()) > self._renew_at:
            self._fastest, self._recent, self._renew_at = self._recent, {}, now + FASTEST_LASTS_S

    def on_reply(self, took_s: float) -> None:
        self._usual_s += (min(took_s, self.last_s) - self._usual_s) / 2  # one slow transaction is not usual
        self.last_s, self._usual_at = took_s, self._replica.clock.monotonic()

    def on_backlog(self, transactions: int) -> None:
        if transactions >= BACKLOG_MIN:
            self._backlog_at = self._replica.clock.monotonic()

    def on_lag(self, lag_s: float) -> None:
        """Note how late the event loop has served a backlog. That shows an overload before any transaction has ended."""
        self._raise_usual(ORDERS * lag_s)

    def _raise_usual(self, usual_s: float) -> None:
        if usual_s > self._usual_s:
            self._usual_s, self._usual_at = min(usual_s, 2 * DELAY_S_MAX), self._replica.clock.monotonic()

    @property
    def expected_s(self) -> float:
        """How long a transaction may take without waiting for a lock or a processor."""
        order_s = min(max(self._fastest.values(), default=0), ORDER_S_MAX)
        return ORDERS * max(order_s, ORDER_S_MIN, 2 * self._replica.round_trip_s())

    @property
    def delay_s(self) -> float:
        """By how much transactions have lately exceeded that."""
        if (
            self._usual_s < ORDERS * ORDER_S_MIN
            or self._replica.clock.monotonic() > min(self._usual_at, self._backlog_at) + DELAY_LASTS_S
        ):
            return 0
        return min(max(self._usual_s - self.expected_s, 0), DELAY_S_MAX)
