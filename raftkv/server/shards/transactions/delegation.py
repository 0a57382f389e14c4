"""Lets the leader of a group's decider coordinate it, so that the groups of all nodes share their rounds.

A delegated group has an ID of its own, which ``Decide`` lists. The request is sent once. If its answer is lost, ``Resolve``
for that ID gives the outcome, as it does for the node's own attempts.
"""

from __future__ import annotations

from typing import Final, Literal

from msgspec import Struct

from raftkv.errors import RaftKVError
from raftkv.machine.shards.directory import Natural
from raftkv.machine.shards.transaction_orders import Delegation, TransactionId
from raftkv.server.shards.messages import Method
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.rpc import Rpc
from raftkv.server.shards.transactions.completion import LOST, Completion
from raftkv.server.shards.transactions.coordinator import TransactionCoordinator
from raftkv.server.shards.transactions.request import Transaction

WAIT_S: Final = 1.0
"""How long the leader tries to commit a group. Its node then still has time to run the group by itself."""
NOT_STARTED: Final = b""
"""The reply to a group that has spent that time behind others. By itself, it would only compete with those."""
_CALL_S: Final = 1.5


class DelegatedGroup(Struct, frozen=True, array_like=True):
    """Commands that can be packed."""

    delegation: Delegation
    database: Natural
    proto: Literal[2, 3]
    commands: bytes
    timeout_s: float
    queued_s: float = 0.0


DELEGATE: Final = Method[DelegatedGroup, bytes]("delegate", DelegatedGroup, bytes, leader_only=True, repeatable=False)


class Delegator:
    """Sends this node's groups."""

    def __init__(self, replica: Replica, rpc: Rpc, coordinator: TransactionCoordinator, completion: Completion) -> None:
        self._replica, self._rpc, self._coordinator, self._completion = replica, rpc, coordinator, completion

    async def run(self, decider: int, first: Transaction, commands: bytes, count: int) -> bytes | None:
        """Return the reply to a group that begins with ``first``, or None if it has not run and never will. Raises
        UnknownOutcomeError.
        """
        (origin, name), deadline = self._coordinator.open_id(), self._replica.clock.monotonic() + first.timeout_s
        delegation = Delegation(name, origin.finished_below, count)
        request = DelegatedGroup(
            delegation,
            first.database,
            first.proto,
            commands,
            first.outcome_timeout_s,
            first.outcome_timeout_s - first.timeout_s,
        )
        call_s, deadline = _CALL_S + 3 * self._coordinator.latency.delay_s, deadline + first.outcome_timeout_s
        try:
            return await self._rpc.request(decider, DELEGATE, request, call_s, deadline)
        except RaftKVError as error:
            return None if error.definite else await self._resolve(decider, name, deadline)
        finally:
            del origin.open[name.sequence]

    async def _resolve(self, decider: int, name: TransactionId, deadline: float) -> bytes | None:
        outcome = await self._completion.resolve(decider, name, deadline)
        if (decision := outcome.decision) is not None:
            if (reply := await self._completion.commit(decider, decision, deadline)) is not LOST:
                return decision.delegated_replies(reply)[name]
            outcome = await self._completion.resolve(decider, name, deadline)  # it has been confirmed meanwhile
        return None if outcome.state == "aborted" else outcome.replies[0] if outcome.replies else LOST
