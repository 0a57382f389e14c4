"""Decides what each shard does for a transaction, and how their replies become the client's."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from raftkv.commands.slots import HASH_TAG_ADVICE
from raftkv.server.shards.transactions.calls import Call, Resolver, UnsupportedError
from raftkv.server.shards.transactions.parts import PartsBuilder
from raftkv.server.shards.transactions.replies import Merged, Step, encode_layout
from raftkv.server.shards.transactions.request import Transaction

if TYPE_CHECKING:
    from raftkv.machine.machine import StateMachine


class TransactionPlan:
    """The parts of one attempt at a transaction."""

    def __init__(
        self,
        transaction: Transaction,
        owner: Callable[[int], int],
        shards: Sequence[int],
        home: int,
        machine: StateMachine,
    ) -> None:
        """Raises CommandError."""
        self._transaction = transaction
        self._calls = Resolver(owner, shards).resolve_all(transaction, machine.keyspace)
        self._shards = sorted(
            {shard for call in self._calls if isinstance(call, Call) for shard in call.shards} or {home}
        )
        self.queries: dict[int, bytes] = {}
        builder = PartsBuilder(transaction.database, self._shards)
        self._steps = [call if isinstance(call, bytes) else self._place(builder, call) for call in self._calls]
        self.parts = builder.parts()

    def complete(self, values: dict[int, bytes], now_ms: int) -> None:
        """Replace the parts by the final ones, given the answers to the queries."""

    def layout(self) -> bytes:
        """Return how to build the reply (:mod:`raftkv.server.shards.transactions.replies`)."""
        return encode_layout(self._steps, is_multi=self._transaction.is_multi)

    def _place(self, builder: PartsBuilder, call: Call) -> Step:
        if call.spans_shards:
            raise UnsupportedError(f"the keys are on several shards; {HASH_TAG_ADVICE}")
        if call.split is None:
            step = Merged([builder.add(self._shards[-1], call.database, call.argv)])
        else:
            step = builder.add_split(call.database, call.split, writes=call.command is not None and call.command.write)
        return b":0\r\n" if call.command is None else step
