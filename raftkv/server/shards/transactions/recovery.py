"""Ends the transactions that a coordinator has left. Runs on every shard's leader, and keeps nothing for safety.

A part that has been prepared for too long is resolved at its decider, which aborts the transaction unless it has decided
it. A decision that has been unconfirmed for too long is finished as its coordinator would have.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from raftkv.access.scripts import unwrap_script
from raftkv.commands.slots import data_command, slot_keys
from raftkv.errors import CommandError, RaftKVError
from raftkv.machine.shards import transaction_orders as orders
from raftkv.machine.shards.transaction_orders import Decision, Part, TransactionId
from raftkv.server.shards.messages import InDoubt
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.tasks import Steps, Task
from raftkv.server.shards.transactions.completion import Completion
from raftkv.store.slots import SLOTS

PATIENCE_MS: Final = 1200
"""How long a small transaction may take before the leaders end it."""
INTERVAL_S: Final = 0.2
KEYS_LISTED: Final = 8
KEY_BYTES_LISTED: Final = 128


class Recovery:
    """Watches the age of this shard's prepared parts and decisions."""

    def __init__(self, replica: Replica, completion: Completion) -> None:
        self._replica, self._completion = replica, completion
        self._state = replica.machine.transactions
        self._seen: dict[TransactionId, float] = {}
        """When this node first saw each part or decision. A follower counts too, in case it becomes the leader."""
        self._busy: set[TransactionId] = set()
        self._errors: dict[TransactionId, str] = {}
        self.resolved = 0
        """How many parts this process has ended without their coordinator."""

    def is_in_doubt(self, transaction: object) -> bool:
        """Return whether a transaction has outlived its time."""
        if not isinstance(transaction, TransactionId) or (seen := self._seen.get(transaction)) is None:
            return False
        prepared = self._state.prepared.get(transaction)
        patience_ms = PATIENCE_MS if prepared is None else prepared.order.patience_ms
        return 1000 * (self._replica.clock.monotonic() - seen) >= patience_ms

    def in_doubt(self) -> list[InDoubt]:
        """Describe the parts that have outlived their time, oldest first."""
        now = self._replica.clock.monotonic()
        return [
            InDoubt(
                str(transaction),
                item.order.decider,
                int(1000 * (now - self._seen[transaction])),
                SLOTS if item.slots is None else len(item.slots),
                _first_keys(item.order.part),
                self._errors.get(transaction, ""),
            )
            for transaction, item in self._state.prepared.items()
            if self.is_in_doubt(transaction)
        ]

    async def run(self) -> None:
        """Run on every node."""
        replica, state = self._replica, self._state
        while True:
            if state.prepared or state.decisions or self._seen:
                now, seen = replica.clock.monotonic(), self._seen
                self._seen = {item: seen.get(item, now) for item in (*state.prepared, *state.decisions)}
                self._errors = {item: error for item, error in self._errors.items() if item in self._seen}
                overdue = [item for item in self._seen if item not in self._busy and self.is_in_doubt(item)]
                for transaction in overdue if overdue and replica.state.is_valid and replica.status().is_leader else ():
                    self._start(transaction)
            await replica.sleep(INTERVAL_S)

    def _start(self, transaction: TransactionId) -> None:
        def ended(_result: object, error: RaftKVError | None) -> None:
            self._busy.discard(transaction)
            if error is not None:
                self._errors[transaction] = error.message

        steps: Callable[[], Steps[None]]
        if (decision := self._state.decisions.get(transaction)) is not None:
            steps = partial(self._finish, decision)
        elif (prepared := self._state.prepared.get(transaction)) is not None:
            steps = partial(self._resolve, transaction, prepared.order.decider)
        else:
            return
        self._busy.add(transaction)
        Task(self._replica.call_later, steps(), ended)

    async def _resolve(self, transaction: TransactionId, decider: int) -> None:
        outcome = await self._completion.insist(decider, orders.Resolve(transaction), 0)
        order = (
            orders.Commit(transaction, outcome.commit_time)
            if outcome.state == "committed"
            else orders.Abort(transaction)
        )
        await self._replica.commit_group(orders.transaction_group(order))
        self.resolved += 1

    async def _finish(self, decision: Decision) -> None:
        own = self._replica.state.number or 0
        self._completion.confirm(own, decision, await self._completion.commit(own, decision, 0), lambda _: None)


def _first_keys(part: Part) -> list[str]:
    """Name some of a part's keys. Its lock names none if it covers whole slots."""
    keys = {*part.keys[:KEYS_LISTED], *(watched.key for watched in part.watches[:KEYS_LISTED])}
    for argv in map(unwrap_script, part.commands[:KEYS_LISTED]):
        with suppress(CommandError):
            keys.update(slot_keys(data_command(argv), argv)[:KEYS_LISTED])
    return [key[:KEY_BYTES_LISTED].decode(errors="backslashreplace") for key in sorted(keys)[:KEYS_LISTED]]
