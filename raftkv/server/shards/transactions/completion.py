"""Finishes a decided transaction: commits the other parts, builds the client's reply, and confirms the decision.

Any node may do this, and several at once. The coordinator does it first, and the decider's leader if that takes too long.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from raftkv.errors import NoLeaderError, RaftKVError, UnknownOutcomeError
from raftkv.machine.machine import SESSION_REPLY_BYTES_MAX
from raftkv.machine.shards import transaction_orders as orders
from raftkv.machine.shards.transaction_orders import Decision, Outcome, TransactionId
from raftkv.protocol.encoder import encode
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.rpc import Rpc
from raftkv.server.shards.tasks import Task, gather
from raftkv.server.shards.transactions.messages import CALL_S, SUBMIT, Submission
from raftkv.server.shards.transactions.replies import assemble
from raftkv.server.shards.view import ClusterView

RETRY_S: Final = 0.05
CONFIRM_S: Final = 0.02
"""How long confirmations are collected for one log entry."""
BUSY_CONFIRM_S: Final = 0.2
"""The same for delegated groups, of which more will follow."""
CONFIRM_BYTES_MAX: Final = 1024 * 1024
LOST: Final = encode(UnknownOutcomeError("the transaction was committed, but a shard no longer has its replies"), 2)
_TOO_LARGE: Final = encode(UnknownOutcomeError("the transaction was applied, but its reply was too large to keep"), 2)


class Completion:
    """Sends the orders that may be repeated until they are answered."""

    def __init__(self, replica: Replica, view: ClusterView, rpc: Rpc) -> None:
        self._replica, self._view, self._rpc = replica, view, rpc
        self._unconfirmed: dict[int, list[tuple[TransactionId, bytes, Callable[[bool], None]]]] = {}
        self._finished: dict[int, list[TransactionId]] = {}

    async def insist(
        self, shard: int, order: orders.TransactionOrder, deadline: float, call_s: float = CALL_S
    ) -> Outcome:
        """Send an order until it is answered. Raises the last error once the deadline has passed."""
        attempts = self._replica.attempts(RETRY_S, deadline)
        while True:
            try:
                return (await self._rpc.request(shard, SUBMIT, Submission(order), call_s, deadline)).outcome
            except RaftKVError:
                listed = self._view.directory.shard(shard)
                if listed is not None and listed.state == "retired":  # its slots could not leave with an open decision
                    return Outcome("forgotten")
                if not await attempts.again():
                    raise

    async def resolve(self, decider: int, name: TransactionId, deadline: float, call_s: float = CALL_S) -> Outcome:
        """Return the outcome of a transaction, which is aborted unless it has one. Raises UnknownOutcomeError."""
        try:
            outcome = await self.insist(decider, orders.Resolve(name), deadline, call_s)
        except RaftKVError as error:
            raise UnknownOutcomeError(f"{error.message}; the transaction may have committed") from None
        if outcome.state == "forgotten":
            raise UnknownOutcomeError(f"shard {decider} no longer knows whether the transaction has committed")
        return outcome

    async def commit(self, decider: int, decision: Decision, deadline: float, call_s: float = CALL_S) -> bytes:
        """Commit the other parts, and return the client's reply. Raises UnknownOutcomeError."""
        order, others = orders.Commit(decision.id, decision.commit_time), decision.others
        found: list[Outcome | RaftKVError]
        try:
            if len(others) == 1:  # this only saves time
                found = [await self.insist(others[0], order, deadline, call_s)]
            else:
                steps = (self.insist(shard, order, deadline, call_s) for shard in others)
                found = await gather(self._replica.call_later, steps)
        except RaftKVError as error:
            found = [error]
        replies: dict[int, list[bytes] | None] = {decider: decision.replies}
        for shard, outcome in zip(others, found, strict=True):
            if isinstance(outcome, RaftKVError):
                cause = outcome.message if outcome.code == NoLeaderError.code else f"shard {shard}: {outcome.message}"
                raise UnknownOutcomeError(f"the transaction is committed and will take effect, but {cause}")
            replies[shard] = outcome.replies
        complete = {shard: part for shard, part in replies.items() if part is not None}
        return assemble(decision.layout, complete) if len(complete) == len(replies) else LOST

    def confirm(self, decider: int, decision: Decision, reply: bytes, done: Callable[[bool], None]) -> None:
        """Tell the decider that all parts are committed. ``done`` learns whether that has succeeded."""
        if decider not in self._unconfirmed:
            can_wait = decision.delegations and not self._replica.machine.keyspace.rebalancing
            self._replica.call_later(BUSY_CONFIRM_S if can_wait else CONFIRM_S, partial(self._flush, decider))
        waiting = self._unconfirmed.setdefault(decider, [])
        kept = reply if len(reply) <= SESSION_REPLY_BYTES_MAX else _TOO_LARGE
        waiting.append((decision.id, kept if decision.session or decision.once or decision.delegations else b"", done))
        if len(reply) * len(waiting) > CONFIRM_BYTES_MAX:
            self._flush(decider)

    def forget(self, shard: int, transaction: TransactionId) -> None:
        """Let a shard drop large replies. Otherwise it keeps them until this node's next order, or until they expire."""
        if shard not in self._finished:
            self._replica.call_later(CONFIRM_S, partial(self._flush_finished, shard))
        self._finished.setdefault(shard, []).append(transaction)

    def _flush_finished(self, shard: int) -> None:
        Task(self._replica.call_later, self.insist(shard, orders.Forget(self._finished.pop(shard)), 0))

    def _flush(self, decider: int) -> None:
        if not (waiting := self._unconfirmed.pop(decider, None)):
            return

        def confirmed(_outcome: object, error: RaftKVError | None) -> None:
            for _, _, done in waiting:
                done(error is None)

        order = orders.Confirm([(transaction, reply) for transaction, reply, _ in waiting])
        Task(self._replica.call_later, self.insist(decider, order, 0), confirmed)
