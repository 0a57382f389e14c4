"""Turns in the leader's lock queue, for work on any member that locks would refuse. Only progress depends on them."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Final

from msgspec import Struct

from raftkv.errors import RaftKVError
from raftkv.machine.shards.directory import Slot
from raftkv.machine.shards.locks import EVERYTHING, Claim
from raftkv.server.shards.messages import Method
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.rpc import Rpc
from raftkv.server.shards.tasks import Done, Signal, Task
from raftkv.server.shards.transactions.lock_queue import LockQueue, Release

WAIT_S: Final = 1.5
WAIT_FOR_ALL_S: Final = 0.5
"""After these waits the work is tried anyway. A claim of everything may be far more than it needs."""
TURN_S: Final = 0.25
"""A turn ends by itself after this long, in case its node has failed."""
GRACE_S: Final = 0.002
"""The time for a command to be sent again."""


class _Wanted(Struct, frozen=True, array_like=True):
    """A claim that writes. None stands for all slots, or for all of their keys."""

    slots: list[Slot] | None = None
    keys: list[bytes] | None = None


_BEGIN: Final = Method[_Wanted, int]("begin turn", _Wanted, int, leader_only=True)
_END: Final = Method[int, None]("end turn", int, None, leader_only=True)


class Turns:
    """Asks this shard's leader for turns, and grants them if this node is the leader."""

    def __init__(self, replica: Replica, rpc: Rpc, queue: LockQueue) -> None:
        self._replica, self._rpc, self._queue = replica, rpc, queue
        self._granted: dict[int, Release] = {}
        self._numbers = count(1)
        self._resent: dict[str, Signal] = {}
        """The turns that wait for a proxy to resend a command, by the address of its client."""
        rpc.register_steps(_BEGIN, self._grant)
        rpc.register(_END, self._serve_end)

    def take(self, claim: Claim, run: Callable[[], None], resender: str = "") -> None:
        """Call ``run`` when commands that locks have refused should be tried again, and keep new locks off their claim
        until they have had time to run. If a proxy must resend them, ``resender`` is the address of its client, and
        that time begins with :meth:`on_resent`.
        """
        Task(self._replica.call_later, self._take(claim, run, resender))

    def on_resent(self, resender: str) -> None:
        """Record that a proxy has sent a command for this client."""
        if (resent := self._resent.pop(resender, None)) is not None:
            resent.notify()

    async def _take(self, claim: Claim, run: Callable[[], None], resender: str) -> None:
        end_turn = await self.begin(claim)
        self._replica.call_later(0, run)
        if resender:
            resent = self._resent[resender] = Signal(self._replica.call_later)
            await resent.wait(TURN_S)
            if self._resent.get(resender) is resent:
                del self._resent[resender]
        await self._replica.sleep(GRACE_S)
        with suppress(RaftKVError):
            await self._replica.barrier()  # the reads that began earlier have then passed theirs
        end_turn()

    async def begin(self, claim: Claim) -> Callable[[], object]:
        """Have the leader clear ``claim`` of locks for a moment, and return the function that ends that. If it cannot
        do so soon, return anyway: apply refuses whatever must not run.
        """
        replica, own = self._replica, self._replica.state.number or 0
        keys = None if claim.keys is None else sorted(claim.keys)
        wanted = _Wanted() if claim.is_everything else _Wanted(sorted(claim.slots), keys)
        try:
            turn = await self._rpc.request(own, _BEGIN, wanted)
        except RaftKVError:
            await replica.sleep(GRACE_S)
            return lambda: None
        return lambda: Task(replica.call_later, self._rpc.request(own, _END, turn))

    async def _grant(self, wanted: _Wanted) -> int:
        if wanted.slots is None:
            release = await self._queue.turn(EVERYTHING, WAIT_FOR_ALL_S)
        else:
            keys = None if wanted.keys is None else frozenset(wanted.keys)
            release = await self._queue.turn(Claim(frozenset(wanted.slots), keys), WAIT_S)
        self._granted[number := next(self._numbers)] = release
        self._replica.call_later(TURN_S, partial(self._end, number))
        return number

    def _serve_end(self, number: int, done: Done) -> None:
        self._end(number)
        done(None, None)

    def _end(self, number: int) -> None:
        if (release := self._granted.pop(number, None)) is not None:
            release()
