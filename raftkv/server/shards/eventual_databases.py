"""Takes the directory's ``spreading`` database to ``spread``, where its keys are on the owners of their slots.

A linearizable database must be empty everywhere, so each shard first reserves it. If one cannot, the proposal is
withdrawn, which releases the others. An eventual database of shard 0 is done once the mover has handed over all its keys.
"""

from __future__ import annotations

from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from raftkv.errors import CommandError, RaftKVError
from raftkv.machine.modes import check_unused
from raftkv.machine.shards.directory import Directory
from raftkv.machine.shards.locks import EVERYTHING
from raftkv.machine.shards.orders import Reserve, SetDirectory
from raftkv.server.shards.gossip import name_shard
from raftkv.server.shards.messages import CHECK_UNUSED, RESERVE
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.rpc import Rpc
from raftkv.server.shards.transactions.lock_queue import LockQueue
from raftkv.server.shards.view import ClusterView

RETRY_S: Final = 0.05
TRANSACTIONS_S: Final = 0.5
"""How long a shard holds back new transactions across shards, while it waits for those in progress."""


class EventualSpreader:
    """Runs on the leader of shard 0, and answers it on the leaders of all shards."""

    def __init__(self, replica: Replica, view: ClusterView, rpc: Rpc, queue: LockQueue) -> None:
        self._replica, self._view, self._rpc, self._queue = replica, view, rpc, queue
        self.errors: list[str] = []
        rpc.register_steps(CHECK_UNUSED, self._check_unused)
        rpc.register_steps(RESERVE, self._reserve)

    async def run(self) -> None:
        replica = self._replica
        while (number := (directory := replica.state.directory).spreading) is not UNSET:
            try:
                if (after := await self._outcome(directory, number)) is not None:
                    await replica.commit(SetDirectory(replace(after, spreading=UNSET, revision=directory.revision + 1)))
                self.errors = []
            except RaftKVError as error:
                self.errors = [f"database {number} cannot become eventual yet: {error.message}"]
            await replica.sleep(RETRY_S)
        self.errors = []

    async def _outcome(self, directory: Directory, number: int) -> Directory | None:
        """Return the directory in which the database is spread, or is not going to be. Return None until then."""
        state = self._replica.state
        if directory.spreads_keys and (state.outgoing is not None or any(state.map.owners[state.spread_to :])):
            return None
        for shard in () if directory.spreads_keys else directory.live_shards:
            try:
                await self._rpc.request(shard.number, RESERVE, number)
            except RaftKVError as error:
                if error.code != CommandError.code:
                    raise name_shard(shard.number, error) from None
                self._replica.log.warning("a database cannot become eventual", number=number, reason=error.message)
                return directory
        return replace(directory, spread=tuple(sorted({*(directory.spread or ()), number})))

    async def _check_unused(self, number: int) -> None:
        await self._replica.barrier()
        try:
            check_unused(self._replica.machine.keyspace, number)
        except CommandError as error:
            raise CommandError(f"on shard {self._replica.state.number}, {error.message}; nothing was done") from None

    async def _reserve(self, number: int) -> None:
        release = await self._queue.turn(EVERYTHING, TRANSACTIONS_S)
        try:
            await self._replica.commit(Reserve(number))
        finally:
            release()
