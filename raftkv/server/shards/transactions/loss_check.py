"""Notices that another shard has lost its parts of transactions, because all its disks went back in time.

Each shard counts the transactions that it has decided, by participant, and the parts that it has committed, by decider.
A part is prepared before the decision and committed after it. So the other shard's counts, if read later, are never
lower than this shard's. A loss lowers them for good, and shows whenever fewer transactions than that are in flight.

If both shards have lost equally many, the counts agree again. The participant then finds that the sums of the IDs differ.

Both shards keep serving, since a cluster must return by itself after a power cut.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from raftkv.errors import RaftKVError
from raftkv.machine.shards.transaction_sums import EMPTY_SUM
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.rpc import Rpc
from raftkv.server.shards.tasks import gather
from raftkv.server.shards.transactions.messages import COUNT, Counts
from raftkv.server.shards.view import ClusterView

INTERVAL_S: Final = 2.0
"""A leader asks one shard per interval, which keeps the traffic linear in the number of shards."""


class LossCheck:
    """Compares this shard's counts with those of the shards that it has shared transactions with."""

    def __init__(self, replica: Replica, view: ClusterView, rpc: Rpc) -> None:
        self._replica, self._view, self._rpc = replica, view, rpc
        self._lost: dict[int, int] = {}
        """The least number of transactions that each shard lacks."""
        rpc.register_steps(COUNT, self._count)

    @property
    def problem(self) -> str:
        """What this node has found as the leader, with the remedy; empty if it has found nothing."""
        shards = [shard for shard in sorted(self._lost) if self._view.identity(shard).is_live]
        found = ", ".join(f"at least {self._lost[shard]:,} on shard {shard}" for shard in shards)
        return found and (
            f"disks went back in time, and transactions that this shard has applied are lost elsewhere: {found}; "
            "recover the cluster (docs/runbooks/quorum-loss.md)"
        )

    async def run(self) -> None:
        """Run on the leader."""
        shard = -1
        try:
            with suppress(RaftKVError):  # a new leader does not know what the last one has found, so it asks all shards
                await self._replica.barrier()
                await gather(self._replica.call_later, map(self._compare, self._others()))
            while True:
                await self._replica.sleep(INTERVAL_S)
                if others := self._others():
                    shard = min((item for item in others if item > shard), default=min(others))
                    with suppress(RaftKVError):  # it is down, or runs a release without this call
                        await self._compare(shard)
        finally:
            self._lost = {}

    def _others(self) -> list[int]:
        state = self._replica.machine.transactions
        return [shard for shard in sorted({*state.decided, *state.committed}) if self._view.identity(shard).is_live]

    async def _compare(self, shard: int) -> None:
        if not self._replica.state.is_valid:
            return
        state = self._replica.machine.transactions
        decided, committed = state.decided[shard], state.committed[shard]
        committed_sum, prepared = state.committed_sums.get(shard, EMPTY_SUM), {*state.prepared}
        theirs = await self._rpc.request(shard, COUNT, self._replica.state.number or 0)
        if not self._replica.status().is_leader:  # the first comparisons can outlive run(), which clears the report
            return
        lost = max(decided - theirs.committed - theirs.prepared, 0) + max(committed - theirs.decided, 0)
        # All of these were decided before the answer. So if the decider has equally many, it must have the same ones.
        if committed_sum.plus(*prepared & theirs.unconfirmed).contradicts(theirs.decided_sum):
            lost = max(lost, 1)
        if lost > self._lost.get(shard, 0):
            self._lost[shard] = lost
            self._replica.log.error("shard has lost transactions", shard=shard, reason=self.problem)
        elif shard in self._lost and not lost:
            # Transactions in flight can hide the loss. Counts that are read in the opposite order prove that it is gone.
            ours = await self._count(shard)
            has_all = ours.decided <= theirs.committed and ours.committed + ours.prepared <= theirs.decided
            if has_all and committed_sum == theirs.decided_sum:
                del self._lost[shard]

    async def _count(self, shard: int) -> Counts:
        await self._replica.barrier()
        if not self._replica.state.is_valid:
            raise RaftKVError("the state of this shard is changing", code="TRYAGAIN")
        state = self._replica.machine.transactions
        prepared = sum(item.order.decider == shard for item in state.prepared.values())
        unconfirmed = frozenset(item.id for item in state.decisions.values() if shard in item.others)
        decided_sum = state.decided_sums.get(shard, EMPTY_SUM)
        return Counts(state.decided[shard], state.committed[shard], prepared, decided_sum, unconfirmed)
