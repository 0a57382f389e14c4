"""Eviction in eventual databases. An eviction is an ordinary replicated delete, so anti-entropy cannot undo it.

All members hold the same data, so they all exceed ``maxmemory`` by the same amount. Evictions replicate, so if each
member evicted that amount, several times too much would be deleted. There is no leader to coordinate, so the cause of
the growth decides which member evicts:

* Growth from a node's own clients is freed by that node, in the same event loop iteration. Other members receive the
  writes and the deletes together.
* Growth from other members' writes is freed only if usage exceeds the limit by more than a tolerated margin, as when a
  partition heals, and only between two messages. All members choose keys for this in the same order, so members that
  evict at the same time evict the same keys.
* Any other excess (from a lowered limit, or from growth of linearizable databases) is freed by the connected member
  with the lowest name. The other members take over one by one if the excess does not fall.

This module does no I/O and reads no clock of its own.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Final

from raftkv.commands.registry import Context
from raftkv.eventual.replication import EventualReplicator
from raftkv.eventual.runner import EventualRunner
from raftkv.machine.forced_eviction import in_common_order
from raftkv.server.memory import EvictionSelector, MemoryBudget
from raftkv.store.jobs import JobLimits

KEYS_PER_STEP: Final = 500
"""One eviction step evicts at most this many keys, plus two for each write operation since the previous step, so that
eviction keeps up with writes.
"""
TAKEOVER_S: Final = 1.0
"""How long a member waits for memory usage to fall before it evicts in place of the others. The wait is multiplied by
the number of connected members with a lower name.
"""
SYNC_S: Final = 5.0
"""How long a member waits for its peers to send their pending operations, which may include deletes."""
ORDER_MS: Final = 600_000
"""The shared eviction order starts at a new hash slot at this interval, so that it does not always hit the
same keys.
"""


class Evictor:
    """Evicts keys to keep the eventual databases of the node ``name`` within their share of ``maxmemory``.

    It evicts only while ``budget.eventual_evicts`` is set. The callback ``current`` returns whether the node has
    applied all known changes to the memory settings. While it returns False, the limit may be outdated, so eviction
    frees only as much as new writes add.
    """

    def __init__(
        self,
        name: str,
        budget: MemoryBudget,
        runner: EventualRunner,
        exchange: EventualReplicator,
        monotonic: Callable[[], float],
        current: Callable[[], bool],
    ) -> None:
        self._name = name
        self._budget = budget
        self._runner = runner
        self._exchange = exchange
        self._monotonic = monotonic
        self._current = current
        self._level: int | None = None
        """The memory used by the eventual databases at the last measurement, or None if unknown."""
        self._head = exchange.backlog.head
        self._own = self._received = self._rest = 0
        """The bytes that this node has yet to free: those added by its own clients, those received from peers, and the
        remaining excess over ``maxmemory``.
        """
        self._barrier: int | None = None
        """The position in this node's replication backlog at which the current excess over ``maxmemory`` was first
        seen.
        """
        self._lowest = 0
        self._progress_s = self._syncing_s = 0.0
        exchange.on_received = self._after_receiving

    @property
    def pending(self) -> bool:
        """Whether bytes remain to be evicted. If so, the caller should soon call :meth:`after_commands` again to
        continue.
        """
        return bool(self._own or self._received or self._rest)

    @property
    def behind(self) -> bool:
        """Whether commands must wait, because they add data faster than eviction frees it."""
        return self._own > 0 and 2 * self._own > self._budget.slack

    # ------------------------------------------------------------ events
    def before_commands(self) -> None:
        """Before client commands run on eventual databases, limit the memory that they may add to what is left under
        ``maxmemory``.
        """
        budget, growth = self._budget, self._runner.growth
        room = limits = None
        if budget.limit:
            self._measure()
            room = budget.eventual_headroom
            limits = JobLimits(False, (), budget.limit, 0, budget.spare_bytes)
            self._runner.batch.peers = len(self._exchange.peers)
        self._exchange.store.keyspace.job_limits = limits
        self._runner.set_full(full=room is not None and room < 0)
        evict = self._evict_within_pipeline if budget.evicts and budget.eventual_evicts else None
        growth.set_ceiling(None if room is None else growth.grown + room, evict)

    def after_commands(self) -> None:
        """After client commands have run, evict keys to offset any growth above ``maxmemory`` that they caused. Also
        continue any unfinished eviction.
        """
        if self.pending or self._exchange.backlog.head != self._head:
            self._own = max(self._own + self._growth(), 0)
            self._evict()

    def _after_receiving(self) -> None:
        """Evict keys if writes replicated from peers have pushed memory usage above ``maxmemory`` by more than the
        tolerated margin, :attr:`MemoryBudget.slack`.
        """
        self._received = max(self._received + self._growth(), 0)
        self._evict()

    def step(self) -> None:
        """Evict keys when usage exceeds ``maxmemory`` for a reason other than writes to eventual databases, such as a
        lowered limit.

        Evictions replicate, so one member is enough to free the excess. The connected member with the lowest name
        evicts first. The others take over, in name order, only if usage does not fall. Called ten times a second.
        """
        # Discard the growth since the last call. It comes from large values, which every node measures late, and must
        # not count as a local write.
        self._growth()
        now, excess = self._monotonic(), self._budget.eventual_excess
        if not (excess and self._current()):
            self._barrier, self._rest = None, 0
            return
        if self._barrier is None or excess < self._lowest - self._budget.min_eviction_bytes:
            self._lowest, self._progress_s = excess, now
        if self._barrier is None:
            self._barrier = self._exchange.backlog.head
        peers = {name: peer for name, peer in self._exchange.peers.items() if peer.up}
        synced = all(peer.passed >= self._barrier for peer in peers.values())
        syncing = not synced and now - self._progress_s < SYNC_S
        if syncing:  # the takeover delays start afterwards, or all members would evict together
            self._syncing_s = now
        wait_s = TAKEOVER_S * sum(name < self._name for name in peers)
        if self._rest or (not syncing and now - max(self._progress_s, self._syncing_s) >= wait_s):
            self._barrier, self._rest = None, excess
            self._evict()

    # ------------------------------------------------------------ evicting
    def _measure(self) -> None:
        self._budget.refresh(int(1000 * self._monotonic()))

    def _growth(self) -> int:
        """Return by how many bytes the eventual databases have grown since the last call."""
        budget, before = self._budget, self._level
        self._level = None
        if budget.limit and budget.evicts:
            self._measure()
            self._level = budget.eventual_used if budget.complete else None
        return 0 if before is None or self._level is None else self._level - before

    def _evict(self) -> None:
        """Run one bounded eviction step."""
        max_keys = KEYS_PER_STEP + 2 * (self._exchange.backlog.head - self._head)
        if self.pending:
            budget, excess = self._budget, self._budget.eventual_excess
            # Also cover the total excess: without a leader, linearizable databases cannot evict, even if they use more
            # than their share.
            overshoot = budget.used - budget.limit - budget.slack if budget.eventual_can_evict else 0
            self._own = min(self._own, max(excess, overshoot))
            self._received = min(self._received, max(excess - budget.slack, 0))
            self._rest = min(self._rest, excess)
            if self._own:
                wanted = (
                    budget.min_eviction_bytes
                    if excess <= budget.min_eviction_bytes and self._own < budget.min_eviction_bytes
                    else self._own
                )
                self._own = _remaining(self._own, self._by_policy(wanted, max_keys))
            elif self._exchange.is_within_message:
                pass  # the sender's evictions follow its writes
            elif self._received:
                self._received = _remaining(self._received, self._in_common_order(self._received, max_keys))
                self._progress_s = self._monotonic()
            elif self._rest:
                self._rest = _remaining(self._rest, self._by_policy(self._rest, max_keys))
        self._head = self._exchange.backlog.head

    def _evict_within_pipeline(self, _context: Context, wanted: int) -> int:
        self._own = max(self._own + self._growth(), 0)
        freed = self._by_policy(wanted, None)
        self._own = max(self._own - freed, 0)
        return freed

    def _by_policy(self, wanted: int, max_keys: int | None) -> int:
        victims = self._budget.victims(eventual=True)
        victims.choose(wanted, max_keys)
        return self._delete(victims)

    def _in_common_order(self, wanted: int, max_keys: int) -> int:
        store, victims = self._exchange.store, self._budget.victims(eventual=True)
        rng = Random(store.clock.now_ms // ORDER_MS)  # noqa: S311 -- must be the same on all members
        victims.take(
            in_common_order(store.keyspace.databases, rng, max_keys, expiring=victims.expiring), wanted, max_keys
        )
        return self._delete(victims)

    def _delete(self, victims: EvictionSelector) -> int:
        try:
            for number, keys in victims.keys.items():
                self._budget.count_evicted(self._runner.evict(number, keys))
        finally:
            victims.release()
        self._growth()
        return victims.freed


def _remaining(owed: int, freed: int) -> int:
    """Return how many bytes remain to be evicted, given a target of ``owed`` bytes of which ``freed`` were just
    evicted. If ``freed`` is 0, eviction is making no progress, so give up and return 0.
    """
    return max(owed - freed, 0) if freed else 0
