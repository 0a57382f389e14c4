"""This node's clients that wait for keys on any shards, and the polls that it keeps at those shards' leaders for them
(:mod:`raftkv.server.shards.transactions.readiness`).
"""

from __future__ import annotations

import math
from bisect import insort
from collections import Counter
from collections.abc import Hashable
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from typing import Final, TypeAlias

from raftkv.branches.shards import is_dropped
from raftkv.commands.registry import Argv, lookup
from raftkv.errors import RaftKVError
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.rpc import Rpc
from raftkv.server.shards.tasks import Signal, Task
from raftkv.server.shards.transactions.readiness import POLL, POLL_S, Condition, Poll
from raftkv.server.shards.view import ClusterView

RETRY_S: Final = 0.1
OLDEST_MAX: Final = 32
"""How many waiters of one condition a poll lists."""
IN_FLIGHT_MAX: Final = 2
"""A leader has at most the poll that it holds, and the one that replaces it."""
TIMER_S_MAX: Final = 5.0
"""A timer cannot be cancelled, so a long wait takes several short ones."""

_Leader: TypeAlias = tuple[int, str]
"""A shard, and the node that is thought to lead it."""


@dataclass(slots=True, eq=False)
class _Waiter:
    conditions: list[Condition]
    since_s: float
    woken: Signal
    is_queued: bool = True


class Waiters:
    """Queues the waiters by condition, oldest first, and wakes those that a leader chooses."""

    def __init__(self, replica: Replica, view: ClusterView, rpc: Rpc) -> None:
        self._replica, self._view, self._rpc = replica, view, rpc
        self._queues: dict[Condition, list[_Waiter]] = {}
        self._sent: dict[_Leader, dict[Condition, list[float]]] = {}
        """What the newest unanswered poll to each leader has asked for."""
        self._in_flight: Counter[_Leader] = Counter()
        self._following: Task | None = None
        self._is_scheduled = False
        self.count = 0
        self.popping: dict[Hashable, int] = {}
        """How many of this node's clients are running a blocking command now, by its database and keys."""

    async def wait(
        self, database: int, argv: Argv, timeout_s: float | None, waited_s: float = 0.0, branch: int = 0
    ) -> bool:
        """Wait until a key may serve a blocking command, or its ``branch`` is dropped. Return False at the timeout.

        A command that waits again keeps its place in the queues by passing the time since it began as ``waited_s``.
        """
        blocking, now_s = lookup(argv).blocking, self._replica.clock.monotonic()
        assert blocking is not None
        keys, deadline_s = dict.fromkeys(blocking.keys(argv)), math.inf if timeout_s is None else now_s + timeout_s
        conditions = [Condition(database, key, tuple(blocking.for_key(argv, key))) for key in keys]
        waiter = _Waiter(conditions, now_s - waited_s, Signal(self._replica.call_later))
        self.count += 1
        for condition in waiter.conditions:
            insort(self._queues.setdefault(condition, []), waiter, key=attrgetter("since_s"))
        self._poll_soon()
        if self._following is None or not self._following.running:
            self._following = Task(self._replica.call_later, self._follow_view())
        try:
            while waiter.is_queued and (left_s := deadline_s - self._replica.clock.monotonic()) > 0:
                if is_dropped(self._replica.machine.keyspace, database, branch):
                    return True
                await waiter.woken.wait(min(left_s, POLL_S if branch else TIMER_S_MAX))
            return not waiter.is_queued
        finally:
            self._wake(waiter)

    def _wake(self, waiter: _Waiter) -> None:
        if not waiter.is_queued:
            return
        waiter.is_queued = False
        self.count -= 1
        for condition in waiter.conditions:
            self._queues[condition].remove(waiter)
            if not self._queues[condition]:
                del self._queues[condition]
        waiter.woken.notify()
        self._poll_soon()

    async def _follow_view(self) -> None:
        while self._queues:
            await self._view.changed.wait(POLL_S)
            self._poll_soon()

    def _poll_soon(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._replica.call_later(0, self._poll)

    def _poll(self) -> None:
        """Send a poll to each leader that does not hold an up-to-date one."""
        self._is_scheduled = False
        wanted: dict[int, dict[Condition, list[float]]] = {shard: {} for shard, _ in self._sent}
        for condition, queue in self._queues.items():
            shard = self._view.owner(self._replica.machine.keyspace.placement[condition.database](condition.key))
            wanted.setdefault(shard, {})[condition] = [waiter.since_s for waiter in queue[:OLDEST_MAX]]
        for shard, conditions in wanted.items():
            known = self._view.shard(shard)
            leader = shard, known.leader if known else ""
            if conditions != self._sent.get(leader, {}) and self._in_flight[leader] < IN_FLIGHT_MAX:
                self._sent[leader] = conditions
                self._in_flight[leader] += 1
                Task(self._replica.call_later, self._ask(shard, conditions), partial(self._asked, leader, conditions))

    async def _ask(self, shard: int, conditions: dict[Condition, list[float]]) -> None:
        status, now_s = self._replica.status(), self._replica.clock.monotonic()
        listed = [(item, [int(1000 * (now_s - since_s)) for since_s in times]) for item, times in conditions.items()]
        try:
            counts = await self._rpc.request(shard, POLL, Poll(f"{status.cluster_id}/{status.node_id}", listed))
        except RaftKVError:
            await self._replica.sleep(RETRY_S)
            return
        for at, count in counts.items():
            for waiter in self._queues.get(listed[at][0], [])[:count]:
                self._wake(waiter)

    def _asked(self, leader: _Leader, conditions: dict[Condition, list[float]], *_outcome: object) -> None:
        self._in_flight[leader] -= 1
        if self._sent.get(leader) is conditions:
            del self._sent[leader]
        self._poll_soon()
