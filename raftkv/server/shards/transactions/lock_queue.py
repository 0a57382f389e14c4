"""The leader's queue for locks: the oldest transaction comes first, and other work goes between any two.

Only progress depends on it, because apply checks the locks again. Without it, every waiter would have to poll through
the log, and a busy key could starve some of them.
"""

from __future__ import annotations

import math
from bisect import insort
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from operator import attrgetter
from typing import TypeAlias

from raftkv.errors import BusyError
from raftkv.machine.shards.locks import Claim
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.tasks import Done, Operation

Release: TypeAlias = Callable[[], None]


class Purpose(Enum):
    """Why a claim is wanted. Two claims with the same purpose are compatible, unless that is to lock."""

    LOCK = auto()
    """For ``Prepare``, until it is applied."""
    RUN = auto()
    """For ``Decide``, which leaves no lock behind."""
    TURN = auto()
    """For work that locks would refuse: ordinary commands, a move or a snapshot."""


@dataclass(slots=True, eq=False)
class _Entry:
    claim: Claim
    purpose: Purpose
    since: float = 0.0
    """Its place in the queue."""
    granted: Done | None = None
    """Set while it waits."""
    holder: Hashable = None
    """The transaction, if it already has locks."""

    def excludes(self, other: _Entry) -> bool:
        is_alike = self.purpose is other.purpose and self.purpose is not Purpose.LOCK
        return not is_alike and self.claim.conflicts_with(other.claim)


class LockQueue:
    """Grants claims that conflict neither with a lock, nor with an earlier claim."""

    def __init__(self, replica: Replica, is_in_doubt: Callable[[object], bool]) -> None:
        """``is_in_doubt`` tells whether a holder has kept its locks for too long."""
        self._replica = replica
        self._locks = replica.machine.transactions.locks
        self._is_in_doubt = is_in_doubt
        self._granted: dict[_Entry, None] = {}
        self._waiting: list[_Entry] = []
        self._is_scheduled = False
        self.waits = 0
        """How many claims have had to wait."""
        replica.machine.transactions.listeners.append(self._wake)

    async def turn(self, claim: Claim, timeout_s: float) -> Release:
        """Wait until no lock conflicts with ``claim``, and hold back the transactions that do until the result is
        called. Raises BusyError. To hold turns on several shards at once, take them in shard order.
        """
        if (release := await self.acquire(claim, Purpose.TURN, timeout_s)) is None:
            raise BusyError("a transaction across shards has locked the keys; RAFT.SHARDS STATUS lists those in doubt")
        return release

    async def acquire(
        self, claim: Claim, purpose: Purpose, timeout_s: float, waited_s: float = 0.0, holder: Hashable = None
    ) -> Release | None:
        """Wait for a claim. Return the function that gives it up, which may be called twice, or None if it stays taken.
        A transaction that has ``waited_s`` in earlier attempts, or on other shards, keeps its place. A ``holder``, which
        adds to its locks, comes before all that may be waiting for those.
        """
        entry = _Entry(claim, purpose, holder=holder)
        if not self._waiting and self._is_free(entry):
            self._granted[entry] = None
            return partial(self._remove, entry)
        if purpose is not Purpose.TURN and any(map(claim.conflicts_with, self._in_doubt())):
            return None  # it may hold locks on other shards
        entry.since = self._replica.clock.monotonic() - (waited_s if holder is None else math.inf)
        if purpose is Purpose.TURN:  # or it would wait as long as a transaction, however many are queued
            entry.since = next((other.since for other in self._waiting if other.excludes(entry)), entry.since)
        try:
            is_granted: bool = await Operation(partial(self._enqueue, entry, timeout_s))
        except GeneratorExit:
            self._remove(entry)
            raise
        return partial(self._remove, entry) if is_granted else None

    def _is_free(self, entry: _Entry) -> bool:
        if self._locks.by_slot and any(holder != entry.holder for holder in self._locks.blockers(entry.claim)):
            return False
        return not any(map(entry.excludes, self._granted))

    def _in_doubt(self) -> list[Claim]:
        holders = {*filter(self._is_in_doubt, self._replica.machine.transactions.prepared)}
        locks = self._locks.by_slot.values() if holders else ()
        return [*{holder: held[holder] for held in locks for holder in holders.intersection(held)}.values()]

    def _enqueue(self, entry: _Entry, timeout_s: float, done: Done) -> None:
        entry.granted = done
        insort(self._waiting, entry, key=attrgetter("since"))
        if self._is_free(entry):
            self._grant()
        if entry.granted is not None:
            self.waits += 1
            self._replica.call_later(timeout_s, partial(self._expire, entry))

    def _expire(self, entry: _Entry) -> None:
        if (done := entry.granted) is None:
            return
        # The long queue of a hot key is costly to go through, and its first claim holds back all that this one did.
        first = next(other for other in self._waiting if (other.purpose, other.claim) == (entry.purpose, entry.claim))
        entry.granted = None
        self._waiting.remove(entry)
        if first is entry:
            self._wake()
        done(False, None)

    def _remove(self, entry: _Entry) -> None:
        self._granted.pop(entry, None)
        if entry.granted is not None:
            entry.granted = None
            self._waiting.remove(entry)
        self._wake()

    def _wake(self) -> None:
        if self._waiting and not self._is_scheduled:
            self._is_scheduled = True
            self._replica.call_later(0, self._grant)

    def _grant(self) -> None:
        self._is_scheduled = False
        ahead: list[_Entry] = []
        in_doubt = self._in_doubt()
        for entry in [*self._waiting]:
            if (done := entry.granted) is None:  # the callback of an earlier one has ended its wait
                continue
            if not any(map(entry.excludes, ahead)) and self._is_free(entry):
                self._waiting.remove(entry)
                entry.granted = self._granted[entry] = None
                done(True, None)
            elif not (in_doubt and any(map(entry.claim.conflicts_with, in_doubt))):  # or the outage would spread
                ahead.append(entry)
