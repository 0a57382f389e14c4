"""The leader's queue for locks: first come, first served.

Only progress depends on it, because apply checks the locks again. Without it, every waiter would have to poll through
the log, and a busy key could starve some of them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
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
    granted: Done | None = None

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
        self._waiting: dict[_Entry, None] = {}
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

    async def acquire(self, claim: Claim, purpose: Purpose, timeout_s: float) -> Release | None:
        """Wait for a claim. Return the function that gives it up, which may be called twice, or None if it stays taken."""
        entry = _Entry(claim, purpose)
        if not self._waiting and self._is_free(entry):
            self._granted[entry] = None
            return partial(self._remove, entry)
        if purpose is not Purpose.TURN and self._waits_for_doubt(entry):  # it may hold locks on other shards
            return None
        try:
            is_granted: bool = await Operation(partial(self._enqueue, entry, timeout_s))
        except GeneratorExit:
            self._remove(entry)
            raise
        return partial(self._remove, entry) if is_granted else None

    def _is_free(self, entry: _Entry) -> bool:
        if self._locks.by_slot and next(self._locks.blockers(entry.claim), None) is not None:
            return False
        return not any(map(entry.excludes, self._granted))

    def _waits_for_doubt(self, entry: _Entry) -> bool:
        return any(map(self._is_in_doubt, self._locks.blockers(entry.claim)))

    def _enqueue(self, entry: _Entry, timeout_s: float, done: Done) -> None:
        entry.granted, self._waiting[entry] = done, None
        self._grant()
        if entry in self._waiting:
            self.waits += 1
            self._replica.call_later(timeout_s, partial(self._expire, entry))

    def _expire(self, entry: _Entry) -> None:
        if entry in self._waiting and entry.granted is not None:
            self._remove(entry)
            entry.granted(False, None)

    def _remove(self, entry: _Entry) -> None:
        self._granted.pop(entry, None)
        self._waiting.pop(entry, None)
        self._wake()

    def _wake(self) -> None:
        if self._waiting and not self._is_scheduled:
            self._is_scheduled = True
            self._replica.call_later(0, self._grant)

    def _grant(self) -> None:
        self._is_scheduled = False
        ahead: list[_Entry] = []
        for entry in [*self._waiting]:
            if not any(map(entry.excludes, ahead)) and self._is_free(entry):
                del self._waiting[entry]
                self._granted[entry] = None
                assert entry.granted is not None
                entry.granted(True, None)
            elif not self._waits_for_doubt(entry):  # or the outage would spread
                ahead.append(entry)
