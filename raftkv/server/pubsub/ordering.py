"""Keeps one publisher's messages in order when some travel through the Raft log and others directly between nodes.

A PUBLISH inside MULTI is delivered when a node applies the transaction. A plain PUBLISH goes straight to the other
nodes, so it can overtake a transaction that the same client sent earlier. The plain message therefore carries the log
index of that transaction. A receiving node holds the message until it has applied that index.
A later entry can overtake a plain message too, so the client's next other command waits until the message has arrived
(:meth:`raftkv.server.pubsub.PubSub.wait_for_direct_messages`).

In a sharded cluster, the next message may come from any shard. So the leader tells the node that index before the
transaction gets its reply (:mod:`.relay`), and the node then holds all direct messages until it has applied it.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from typing import Final

from raftkv.server.client_state import SubscriptionType
from raftkv.server.pubsub.acks import CallLater

HOLD_S: Final = 5.0
"""A node that cannot catch up within this time delivers the messages out of order."""
HELD_BYTES_MAX: Final = 32 * 1024 * 1024
"""Messages are also delivered out of order when more than this many bytes are held."""
_OVERHEAD_BYTES: Final = 200


class HeldMessages:
    """Pub/sub messages that arrived directly from a peer, and are held until this node has applied the publisher's
    earlier transaction.
    """

    def __init__(
        self, applied: Callable[[], int], deliver: Callable[[SubscriptionType, bytes, bytes], object], later: CallLater
    ) -> None:
        self._applied = applied
        self._deliver = deliver
        self._later = later
        self._heap: list[tuple[int, int, SubscriptionType, bytes, bytes]] = []
        """Ordered by index, then by arrival. A publisher's indexes never decrease, so its order is preserved."""
        self._arrivals = count()
        self._bytes = 0
        self.bytes_max = math.inf
        self._has_timer = False
        self.index_min = 0
        """No message is delivered before this entry is applied."""

    def hold_until(self, index: int) -> None:
        self.index_min = max(self.index_min, index)

    def deliver_after(self, index: int, kind: SubscriptionType, channel: bytes, message: bytes) -> None:
        """Deliver a message once the entry at ``index`` is applied."""
        heappush(self._heap, (max(index, self.index_min), next(self._arrivals), kind, channel, message))
        self._bytes += _OVERHEAD_BYTES + len(channel) + len(message)
        self._release(self._applied())
        while self._bytes > min(HELD_BYTES_MAX, self.bytes_max):
            self._release(self._heap[0][0])
        self._start_timer()

    def before_logged_message(self) -> None:
        """Deliver the held pub/sub messages that must precede a message published by the log entry being applied. Call
        this just before delivering that message.

        A held message came directly from a peer, and waits until a given log entry has been applied. Messages that wait
        for an earlier entry are delivered now. Messages that wait for the current entry are delivered after that
        entry's own messages.
        """
        if self._heap:
            self._release(self._applied() - 1)
            self._later(0, lambda: self._release(self._applied()))

    def _start_timer(self) -> None:
        if self._heap and not self._has_timer:
            self._has_timer = True
            oldest = self._heap[0][0]
            self._later(HOLD_S, lambda: self._time_out(oldest))

    def _time_out(self, index: int) -> None:
        self._has_timer = False
        # Release the messages whose entries are applied, since a node that catches up by snapshot skips those entries.
        # If the node is stuck, release all messages rather than wait HOLD_S for each.
        if is_stuck := self._applied() < index:
            self.index_min = 0
        self._release(max((item[0] for item in self._heap), default=0) if is_stuck else self._applied())
        self._start_timer()

    def _release(self, index: int) -> None:
        while self._heap and self._heap[0][0] <= index:
            _, _, kind, channel, message = heappop(self._heap)
            self._bytes -= _OVERHEAD_BYTES + len(channel) + len(message)
            self._deliver(kind, channel, message)
