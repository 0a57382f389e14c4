"""Switches that each break one rule of transactions across shards, to prove that the simulator can detect it."""

from __future__ import annotations

from collections.abc import Hashable
from functools import partial
from inspect import getmodule
from typing import Any, Final
from unittest import mock

from msgspec.structs import replace

from chaos.sim.faults.guards import GuardSwitch
from raftkv.commands.registry import Context
from raftkv.errors import RaftKVError
from raftkv.fast import ExpiryIndex
from raftkv.machine.runner import Runner
from raftkv.machine.shards import guard, transactions
from raftkv.machine.shards import transaction_orders as orders
from raftkv.machine.shards.locks import Claim, Locks
from raftkv.machine.shards.outcomes import Outcomes
from raftkv.machine.shards.state import ShardState
from raftkv.machine.shards.transaction_orders import Decision, Outcome, Part, TransactionId
from raftkv.machine.shards.transactions import TransactionState
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import NIL_ARRAY
from raftkv.server.shards import (
    Completion,
    Recovery,
    TransactionCoordinator,
    delegation,
    groups,
    optimistic_reads,
    reads,
)
from raftkv.store.keyspace import Database, Keyspace
from raftkv.store.slots import LOCKED, OWNED
from raftkv.util.callbacks import ignore

_refuses = Locks.refuses
_claim_of_part = transactions.claim_of_part
_admit = TransactionState._admit
_apply = TransactionState.apply
_commit = TransactionState._commit
_confirm = TransactionState._confirm
_keep = TransactionState._keep
_restore = TransactionState.restore
_complete = Completion.commit
_find = Outcomes.find
_joined = groups._joined


# -- locks
def _refuses_no_read(self: Locks, keyspace: Keyspace, claim: Claim, own: Hashable = None) -> bool:
    return (own is not None or claim.writes) and _refuses(self, keyspace, claim, own)


def _refuses_no_write(self: Locks, keyspace: Keyspace, claim: Claim, own: Hashable = None) -> bool:
    return (own is not None or not claim.writes) and _refuses(self, keyspace, claim, own)


def _refuses_no_transaction(self: Locks, keyspace: Keyspace, claim: Claim, own: Hashable = None) -> bool:
    return own is None and _refuses(self, keyspace, claim, own)


def _no_blockers(_self: Locks, _claim: Claim) -> dict[Hashable, Claim]:
    return {}


def _claim_without_watches(keyspace: Keyspace, part: Part, version: int) -> Claim:
    return _claim_of_part(keyspace, replace(part, watches=()), version)


def _uses_only_decisions(self: TransactionState, slots: range) -> bool:
    return any(slot in slots for decision in self.decisions.values() for slot in decision.slots)


def _uses_only_locks(self: TransactionState, slots: range) -> bool:
    return any(slot in slots for slot in self.locks.by_slot)


def _all_are_or_locked(self: ShardState, state: int, first: int, last: int) -> bool:
    return {*self._states[first : last + 1]} <= ({state, LOCKED} if state == OWNED else {state})


def _restore_nothing(self: TransactionState, _packed: bytes, keyspace: Keyspace) -> None:
    _restore(self, b"", keyspace)


# -- participants
def _admit_without_watches(
    self: TransactionState, context: Context, order: orders.Prepare | orders.Decide, claim: Claim, time_ms: int
) -> Outcome | None:
    return _admit(self, context, replace(order, part=replace(order.part, watches=())), claim, time_ms)


def _commit_now(self: TransactionState, context: Context, transaction: TransactionId) -> Outcome:
    if (prepared := self.prepared.get(transaction)) is not None:
        prepared.time_ms = context.now_ms
    return _commit(self, context, transaction)


def _commit_under_alarm(self: TransactionState, context: Context, transaction: TransactionId) -> Outcome:
    with mock.patch.object(Runner, "set_refusal", ignore):
        return _commit(self, context, transaction)


def _find_only_forgotten(self: Outcomes, transaction: TransactionId, now_ms: int) -> Outcome | None:
    found = _find(self, transaction, now_ms)
    return found if found is not None and found.state == "forgotten" else None


def _find_only_kept(self: Outcomes, transaction: TransactionId, now_ms: int) -> Outcome | None:
    found = _find(self, transaction, now_ms)
    return None if found is not None and found.state == "forgotten" else found


# -- the decision
def _resolve_without_record(self: TransactionState, context: Context, args: list[bytes]) -> Any:
    if not isinstance(orders.decode_order(args[0]), orders.Resolve):
        return _apply(self, context, args)
    with mock.patch.object(Outcomes, "record", ignore):
        return _apply(self, context, args)


async def _abort_unasked(self: Recovery, transaction: TransactionId, _decider: int) -> None:
    await self._replica.commit_group(orders.transaction_group(orders.Abort(transaction)))


async def _presume_abort(_self: TransactionCoordinator, _attempt: object) -> Outcome:
    return Outcome("aborted")


async def _confirm_first(self: Completion, decider: int, decision: Decision, *times: float) -> bytes:
    self.confirm(decider, decision, b"", ignore)
    return await _complete(self, decider, decision, *times)


# -- retries
def _keep_without_request(self: TransactionState, decision: Decision) -> None:
    _keep(self, decision)
    self._by_request.clear()


def _confirm_without_reply(self: TransactionState, context: Context, order: orders.Confirm) -> Outcome:
    host = self._host
    with (
        mock.patch.object(type(host.sessions), "store_late_reply", ignore),
        mock.patch.object(type(host.idempotency), "add", ignore),
    ):
        return _confirm(self, context, order)


async def _refuse_unasked(_self: TransactionCoordinator, attempt: Any, refusal: RaftKVError) -> bytes:
    return encode(refusal if refusal.message else NIL_ARRAY, attempt.transaction.proto)


async def _skip(*_args: object) -> None:
    return None


def _due_even_if_locked(self: Database, index: ExpiryIndex, limit: int) -> list[bytes]:
    return index.due(self.now_ms, limit)


# -- groups
def _joined_backwards(members: list[Any]) -> tuple[bytes, int]:
    return _joined(members[::-1])


def _always(*_args: object) -> bool:
    return True


def _confirm_without_delegations(self: TransactionState, context: Context, order: orders.Confirm) -> Outcome:
    with mock.patch.object(Outcomes, "record", ignore):
        return _confirm(self, context, order)


def _none(*_args: object) -> list[int]:
    return []


TRANSACTION_GUARDS: Final[dict[str, GuardSwitch]] = {
    "lock-read": GuardSwitch(
        "a read sees a transaction on its decider, and then misses it on another shard",
        (Locks, "refuses", _refuses_no_read),
    ),
    "lock-write": GuardSwitch(
        "a command changes a key that a transaction has prepared", (Locks, "refuses", _refuses_no_write)
    ),
    "lock-conflict": GuardSwitch(
        "two transactions hold conflicting locks",
        (Locks, "refuses", _refuses_no_transaction),
        (Locks, "blockers", _no_blockers),
    ),
    "lock-order": GuardSwitch(
        "two transactions can wait for each other's locks",
        (getmodule(TransactionCoordinator), "sorted", partial(sorted, reverse=True)),
    ),
    "lock-watch": GuardSwitch(
        "a watched key changes between PREPARE and the decision",
        (transactions, "claim_of_part", _claim_without_watches),
    ),
    "lock-expiry": GuardSwitch("expiry removes a locked key", (Database, "_due_and_unlocked", _due_even_if_locked)),
    "lock-eviction": GuardSwitch("eviction removes a locked key", (Database, "is_pinned", ignore)),
    "lock-flush": GuardSwitch(
        "FLUSHDB removes a locked key", (guard, "writes_all_shards", ignore), (guard, "check_flush", ignore)
    ),
    "lock-move": GuardSwitch(
        "a slot moves away from its prepared part",
        (TransactionState, "uses", _uses_only_decisions),
        (Locks, "blockers", _no_blockers),
        (ShardState, "_all_are", _all_are_or_locked),
    ),
    "lock-snapshot": GuardSwitch(
        "a restart from a snapshot loses prepared parts and decisions", (TransactionState, "restore", _restore_nothing)
    ),
    "prepare-owner": GuardSwitch(
        "a part runs on a shard that has given away its keys", (TransactionState, "_unserved", ignore)
    ),
    "prepare-watch": GuardSwitch(
        "a transaction commits although a watched key has changed", (TransactionState, "_admit", _admit_without_watches)
    ),
    "outcome-kept": GuardSwitch(
        "a late PREPARE or DECIDE runs a transaction that has ended", (Outcomes, "find", _find_only_forgotten)
    ),
    "outcome-dropped": GuardSwitch(
        "a late order runs a transaction whose outcome has been dropped", (Outcomes, "find", _find_only_kept)
    ),
    "commit-time": GuardSwitch(
        "a key that PREPARE has seen expires before its part runs", (TransactionState, "_commit", _commit_now)
    ),
    "commit-alarm": GuardSwitch(
        "a full disk refuses one part of a decided transaction", (TransactionState, "_commit", _commit_under_alarm)
    ),
    "resolve-record": GuardSwitch(
        "a late DECIDE commits a transaction that RESOLVE has reported as aborted",
        (TransactionState, "apply", _resolve_without_record),
    ),
    "resolve-participant": GuardSwitch(
        "a participant that tires of waiting aborts a decided transaction", (Recovery, "_resolve", _abort_unasked)
    ),
    "resolve-coordinator": GuardSwitch(
        "a coordinator aborts a transaction because its DECIDE was not answered",
        (TransactionCoordinator, "_resolve", _presume_abort),
    ),
    "resolve-read": GuardSwitch(
        "a transaction that only reads goes on after its first locks have ended", (reads, "has_ended", ignore)
    ),
    "confirm-last": GuardSwitch(
        "the decider forgets a decision that a participant still needs", (Completion, "commit", _confirm_first)
    ),
    "decision-move": GuardSwitch(
        "an idempotency key moves away from its decision, and a retry runs again",
        (TransactionState, "uses", _uses_only_locks),
    ),
    "retry-decision": GuardSwitch(
        "a retry runs again while the first attempt is unconfirmed", (TransactionState, "_keep", _keep_without_request)
    ),
    "retry-reply": GuardSwitch(
        "a retry runs again after the first attempt is confirmed",
        (TransactionState, "_confirm", _confirm_without_reply),
    ),
    "retry-error": GuardSwitch(
        "a retry reports an error that its own first attempt has caused",
        (TransactionCoordinator, "_refuse", _refuse_unasked),
    ),
    "group-order": GuardSwitch(
        "the members of a group run in another order than that of their replies", (groups, "_joined", _joined_backwards)
    ),
    "delegation-late": GuardSwitch(
        "a leader commits a group that its node has given up and run by itself",
        (TransactionState, "_are_open", _always),
    ),
    "delegation-resolve": GuardSwitch(
        "a node runs a group again because the leader did not answer", (delegation.Delegator, "_resolve", _skip)
    ),
    "delegation-reply": GuardSwitch(
        "a delegated group runs again after it is confirmed",
        (TransactionState, "_confirm", _confirm_without_delegations),
    ),
    "read-changed": GuardSwitch(
        "a read without locks sees a write, but not an earlier one to another shard",
        (optimistic_reads, "_changed", _none),
    ),
    "read-locked": GuardSwitch(
        "a read without locks sees a transaction on its decider, but not its prepared part",
        (optimistic_reads, "_locked", _none),
    ),
    "read-expired": GuardSwitch(
        "a read without locks sees an expiry, but not an earlier write to another shard",
        (optimistic_reads, "_expired", _none),
    ),
    "recover-locks": GuardSwitch("the locks of a dead coordinator stay", (Recovery, "_resolve", _skip)),
    "recover-decision": GuardSwitch("the decision of a dead coordinator stays", (Recovery, "_finish", _skip)),
}
