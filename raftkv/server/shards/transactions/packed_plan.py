"""The plan for packed commands (:mod:`raftkv.machine.packed`), which are divided and merged without being parsed."""

from __future__ import annotations

from array import array
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from raftkv.errors import LimitError
from raftkv.fast import split_by_shard
from raftkv.machine.packed import count_in, key_positions, pack, writes_in
from raftkv.machine.transactions import discarded
from raftkv.server.shards.transactions.parts import PartsBuilder
from raftkv.server.shards.transactions.plan import TransactionPlan
from raftkv.server.shards.transactions.replies import Merge, encode_layout
from raftkv.server.shards.transactions.request import Transaction
from raftkv.server.shards.transactions.splitting import Split
from raftkv.server.shards.view import ClusterView

if TYPE_CHECKING:
    from raftkv.machine.machine import StateMachine


MOVING_WAIT_S: Final = 0.05


def check_can_wait(machine: StateMachine, waited_s: float) -> None:
    """Refuse packed commands that are held up during a plan, so that their sender divides them. With keys all over the
    slots, they would find some of them moving at every attempt.
    """
    if machine.keyspace.rebalancing and waited_s > MOVING_WAIT_S:
        raise discarded(
            LimitError("the keys are in too many slots for a plan in progress; send fewer commands at once")
        )


class PackedPlan(TransactionPlan):
    """One round, in which each shard gets its share as one packed command."""

    def __init__(
        self, transaction: Transaction, view: ClusterView, redirects: Mapping[int, int], machine: StateMachine
    ) -> None:
        """``redirects`` has the owners, by slot, that take precedence over those of the view."""
        super().__init__(transaction._replace(commands=[]), view.owner, (), 0, machine)
        owners = view.owners()[:] if redirects else view.owners()
        for slot, shard in redirects.items():
            owners[slot] = shard
        (whole,) = transaction.commands
        placed = machine.keyspace.placement.prefixes_in(transaction.database)
        if (found := split_by_shard(whole[1], count_in(whole), owners, key_positions(), placed)) is None:
            raise discarded(LimitError("the placement rules have changed; send the commands again"))
        order, shares = found
        pieces = [(shard, pack(raw, count, transaction.proto, placed) or []) for shard, raw, count in shares]
        builder, self.only_reads = PartsBuilder(transaction.database, ()), not writes_in(whole)
        split = Split(pieces, Merge.KEY_ORDER, array("H", order).tolist()) if len(pieces) > 1 else Split(pieces)
        step = builder.add_split(transaction.database, split, writes=False)  # AFTER hooks follow each command
        self._steps, self.parts = [replace(step, writes=not self.only_reads)], builder.parts()

    def layout(self) -> bytes:
        return encode_layout(self._steps, is_multi=False)  # its only step is the whole array
