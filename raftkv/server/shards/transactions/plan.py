"""Decides what each shard does for a transaction, and how their replies become the client's.

Most transactions take one round: each command goes to the shard of its keys, whole or split (:mod:`.splitting`).
A command such as RENAME or a script may need values from several shards. The first round then only locks and reads
(:mod:`.gathering`), the coordinator runs the command (:mod:`.evaluation`), and the second round commits its effects.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from typing import TYPE_CHECKING

from msgspec.structs import replace

from raftkv.server.shards.transactions.calls import Call, Resolver
from raftkv.server.shards.transactions.evaluation import Evaluation
from raftkv.server.shards.transactions.gathering import Gathering
from raftkv.server.shards.transactions.parts import PartsBuilder
from raftkv.server.shards.transactions.replies import Merged, Step, encode_layout
from raftkv.server.shards.transactions.request import Transaction
from raftkv.server.shards.transactions.values import Need, encode_query

if TYPE_CHECKING:
    from raftkv.machine.machine import StateMachine
    from raftkv.machine.shards.transaction_orders import Part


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
        """``owner`` returns the shard of a slot, and ``machine`` is the coordinator's, which is only read.

        Raises CommandError if the transaction cannot run across shards.
        """
        self._transaction, self._machine = transaction, machine
        self._resolver = Resolver(owner, shards)
        self._calls = self._resolver.resolve_all(transaction, machine.keyspace)
        calls = [call for call in self._calls if isinstance(call, Call)]
        self._shards = sorted({shard for call in calls for shard in call.shards} or {home})
        self._steps: list[Step] = []
        self.parts: dict[int, Part]
        """By shard, without watches. A transaction that needs no shard has an empty part on ``home``."""
        self.queries: dict[int, bytes] = {}
        """By shard, the query for :func:`.values.read_values`. If there is any, the parts are only for locking."""
        self.result_bytes = 0
        """The size of the effects and replies that :meth:`complete` has computed."""
        self.only_reads = all(call.command is not None and "readonly" in call.command.flags for call in calls)
        self.locks_everything = any(call.command and call.shards and not call.keys for call in calls)
        builder = PartsBuilder(transaction.database, self._shards)
        if any(call.spans_shards for call in calls):
            self._gathering = Gathering(self._calls, machine.keyspace)
            self._plan_first_round(builder, calls)
        else:
            self._steps = [_place(builder, call) for call in self._calls]
            self.parts = builder.parts()

    def _plan_first_round(self, builder: PartsBuilder, calls: list[Call]) -> None:
        for call in calls:
            if not call.spans_shards:
                _place(builder, call)
        self.parts = builder.parts()
        needs: dict[int, list[Need]] = {}
        for need in self._gathering.needs.values():
            needs.setdefault(self._resolver.shard_of(need.key), []).append(need)
        for shard, wanted in needs.items():
            keys = [*dict.fromkeys(need.key for need in wanted)]
            writes = not self._gathering.written.isdisjoint(keys)
            self.parts[shard] = replace(self.parts[shard], keys=keys, writes=writes)
            self.queries[shard] = encode_query(wanted)

    def may_miss_code(self, revision: int) -> bool:
        """Return whether the coordinator would run a stored script or function, and its replica may lag behind the
        shards, which have that ``revision`` of the catalog.
        """
        machine = self._machine
        is_behind = machine.catalog.revision < revision or not machine.shards.is_valid
        for argv in (call.unwrapped for call in self._calls if isinstance(call, Call) and call.is_script):
            name = argv[0].upper()
            if name.startswith((b"EVALSHA", b"FCALL")) and is_behind:
                return True
            if name.startswith(b"EVALSHA") and argv[1].lower() not in machine.keyspace.library.scripts:
                return True
        return False

    def complete(self, values: Mapping[int, bytes], now_ms: int) -> None:
        """Replace the parts by the final ones, which must run at ``now_ms``. ``values`` answers the queries.

        Raises CommandError.
        """
        transaction, gathering = self._transaction, self._gathering
        builder = PartsBuilder(transaction.database, self._shards)
        with closing(Evaluation(self._machine, self._resolver, builder, now_ms, transaction.proto)) as evaluation:
            databases = {database for database, _ in gathering.needs}
            evaluation.load([values[shard] for shard in self.queries], databases, transaction.commands)
            self._steps = [
                evaluation.run(call) if at in gathering.computed and isinstance(call, Call) else _place(builder, call)
                for at, call in enumerate(self._calls)
            ]
        self.parts, self.result_bytes = builder.parts(), evaluation.result_bytes

    def layout(self) -> bytes:
        """Return how to build the reply from those of the final parts (:mod:`.replies`)."""
        return encode_layout(self._steps, is_multi=self._transaction.is_multi)


def _place(builder: PartsBuilder, call: Call | bytes) -> Step:
    """Add a call to the parts of the shards that have its keys, and return its reply."""
    if isinstance(call, bytes):
        return call
    if call.split is None:
        step = Merged([builder.add(builder.highest_shard, call.database, call.argv)])
    else:
        step = builder.add_split(call.database, call.split, writes=call.command is not None and call.command.write)
    return b":0\r\n" if call.command is None else step
