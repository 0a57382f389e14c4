"""Moves the keys of spread eventual databases with their slots (:mod:`raftkv.eventual.held_slots`).

Any member may have acknowledged writes that no other has. So after ``Freeze``, the source's leader asks each member for
its version vectors, which it gives only once it has applied that entry, and waits until it has all that they cover. The
same round precedes ``Freeze``, so that a member that is cut off postpones the move while all slots stay writable.

After ``Give``, each member of the source deletes its copies. Slots return to a shard only once all its members have.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from hashlib import sha256
from typing import TYPE_CHECKING, Final

from raftkv.consensus.transport.tunnels import TunnelTarget
from raftkv.errors import BusyError, RaftKVError
from raftkv.machine.shards.admission import AHEAD_MS_MAX
from raftkv.server.shards.messages import CHECK_VACANT, HOLDINGS, Holdings, RangeSizes
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.rpc import TIMEOUT_S, Rpc
from raftkv.server.shards.sizes import KEYS_PER_STEP, slot_size
from raftkv.server.shards.tasks import gather
from raftkv.server.shards.view import ClusterView
from raftkv.store.keyspace import Database

if TYPE_CHECKING:
    from raftkv.eventual.held_slots import HeldSlots

CATCH_UP_S: Final = 2.0
"""How long the leader waits for the writes that a member has reported."""
POLL_S: Final = 0.005
IDLE_S: Final = 1.0


class EventualMoves:
    """One member's part in the moves of eventual keys. It does nothing unless a database is spread."""

    def __init__(self, replica: Replica, view: ClusterView, rpc: Rpc) -> None:
        self._replica, self._view, self._rpc = replica, view, rpc
        self.held: HeldSlots | None = None
        """Set once this node has eventual databases."""
        rpc.register_steps(HOLDINGS, lambda slots: self._serve_holdings(*slots))
        rpc.register_steps(CHECK_VACANT, lambda slots: self._check_vacant(*slots))

    def _numbers(self) -> tuple[int, ...]:
        """Return the databases whose keys a move carries now."""
        directory = self._replica.state.directory
        return directory.by_slot[-1:] if directory.spreads_keys else directory.by_slot

    def _slots(self) -> HeldSlots:
        if self.held is None:
            raise BusyError("it has not opened its eventual databases")
        return self.held

    def databases(self) -> list[Database]:
        """Return the databases whose keys a move carries, unless they are empty."""
        views = {} if self.held is None else self.held.store.views
        return [views[number] for number in self._numbers() if number in views and views[number].size]

    async def add_sizes(self, ranges: list[RangeSizes]) -> list[RangeSizes]:
        """Add the eventual keys to the sizes of slots."""
        databases, work = self.databases(), 0
        for item in ranges if databases else ():
            for at in range(len(item.keys)):
                keys, size = slot_size(databases, item.first + at)
                item.keys[at] += keys
                item.bytes[at] += size
                if (work := work + 1 + keys) >= KEYS_PER_STEP:
                    work = 0
                    await self._replica.sleep(0)
        return ranges

    # ------------------------------------------------------------ the leaders
    async def prepare(self, first: int, last: int, target: int) -> None:
        """Raise RaftKVError if a member of either shard would hold up the move, or if keys would expire early."""
        if self._numbers():
            theirs_ms = await self._rpc.request(target, CHECK_VACANT, (first, last), 2 * TIMEOUT_S)
            await self._catch_up(first, last)
            # In either direction, because the timestamps of moved keys raise the target's time.
            if (apart_ms := abs(theirs_ms - self._ahead_ms())) > AHEAD_MS_MAX:
                raise BusyError(
                    f"the times of the two shards' eventual databases differ by {apart_ms / 1000:.0f} s, so keys would "
                    "expire early. Synchronize the clocks of all hosts; the move goes on once they reach the later time"
                )

    def _ahead_ms(self) -> int:
        """A hybrid clock stays ahead after its host's clock has been set back."""
        clock = self._slots().store.clock
        return clock.peek_ms() - clock.wall_ms()

    async def export(self, move: int, first: int, last: int) -> Iterator[list[bytes]]:
        """Collect all writes to frozen slots, and return their keys as the operations of some parts."""
        if not (numbers := self._numbers()):
            return iter(())
        await self._catch_up(first, last)
        held = self._slots()
        own = held.store.clock.replica
        return held.export(numbers, range(first, last + 1), sha256(b"%b%d" % (own, move)).digest()[: len(own)])

    async def _catch_up(self, first: int, last: int) -> None:
        replica, found = self._replica, await self._ask_members(first, last)
        async for _ in replica.attempts(POLL_S, replica.clock.monotonic() + CATCH_UP_S):
            if not (found := {name: item for name, item in found.items() if not self._slots().has_all(item.vectors)}):
                return
        raise BusyError(f"it waits for the writes of {', '.join(found)} to eventual databases; see CRDT.STATUS")

    async def _check_vacant(self, first: int, last: int) -> int:
        await self._replica.barrier()
        if names := [name for name, item in (await self._ask_members(first, last)).items() if item.has_foreign_keys]:
            raise BusyError(f"it waits for {', '.join(names)} to delete old copies of eventual keys")
        return self._ahead_ms()

    async def _ask_members(self, first: int, last: int) -> dict[str, Holdings]:
        status = self._replica.status()
        targets = {
            item.node_id: TunnelTarget(status.cluster_id, item.node_id, item.peer_address) for item in status.members
        }
        if leaving := sorted({*self._slots().members()} - targets.keys()):  # that change may still be undone
            raise BusyError(f"it waits for the removal of {', '.join(leaving)}")
        asked = (self._rpc.request_group([target], HOLDINGS, (first, last)) for target in targets.values())
        found = {}
        for name, answer in zip(targets, await gather(self._replica.call_later, asked), strict=True):
            if isinstance(answer, RaftKVError):
                raise BusyError(
                    f"it waits for {name}, because eventual keys move only with every member of both shards. Start or "
                    f"reconnect {name}, or remove it and lose its unreplicated writes ({answer.message})"
                )
            found[name] = answer
        return found

    # ------------------------------------------------------------ every member
    async def _serve_holdings(self, first: int, last: int) -> Holdings:
        await self._replica.barrier()
        (held := self._slots()).confirm()
        has_foreign_keys = bool(held.leftovers(first, last))
        return Holdings(held.durable_vectors(first, last), has_foreign_keys)

    async def run(self) -> None:
        """Delete the keys of slots that have left."""
        while True:
            seen, held = self._view.changed.count, self.held
            if held is not None and ((leftovers := held.leftovers()) or held.is_behind):
                with suppress(RaftKVError):
                    await self._replica.barrier()
                    held.confirm()
                    held.drop(leftovers)
                await self._replica.sleep(POLL_S)
            else:
                await self._view.changed.wait(IDLE_S, seen)
