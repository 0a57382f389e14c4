"""Runs a part that only reads on a shard's leader, outside the log.

This only saves entries. In any unusual case, the functions return None and the part goes through the log, which knows
how to refuse it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from random import Random
from typing import Final, TypeAlias

from raftkv.commands.registry import Argv, Context
from raftkv.commands.request_memory import new_budget
from raftkv.commands.slots import data_command
from raftkv.machine.machine import StateMachine
from raftkv.machine.modes import RemoteDatabase
from raftkv.machine.packed import is_packed, writes_in
from raftkv.machine.shards.locks import Claim
from raftkv.machine.shards.transaction_orders import Decide, Part, Prepare, TransactionId
from raftkv.machine.shards.transactions import REPLY_BYTES_MAX
from raftkv.machine.transactions import run_packed
from raftkv.protocol.encoder import encode
from raftkv.protocol.sizes import payload_bytes
from raftkv.store.cold import is_cold
from raftkv.store.slots import LOCKED, OWNED
from raftkv.util.callbacks import ignore

PACKED_BYTES_MAX: Final = 1024 * 1024
"""The replies to packed commands are encoded before their size is checked."""
SizeCheck: TypeAlias = Callable[[int], None]
"""Is told the size of the replies before they are encoded, and may raise an error."""


def read_prepared(
    machine: StateMachine, transaction: TransactionId, rng: Random, check_size: SizeCheck = ignore
) -> list[bytes] | None:
    """Return the replies that ``Commit`` would give."""
    prepared = machine.transactions.prepared.get(transaction)
    if prepared is None or (prepared.keys is None and not is_packed(prepared.order.part.commands)):
        return None
    context = machine.read_context(prepared.time_ms, rng)
    keyspace = context.keyspace
    later_ms, keyspace.now_ms = keyspace.now_ms, prepared.time_ms  # expiry leaves locked keys alone
    try:
        return _run(machine, context, prepared.order, prepared.keys or (), check_size)
    finally:
        keyspace.now_ms = later_ms


def read_last(
    machine: StateMachine, order: Decide, claim: Claim, now_ms: int, rng: Random, check_size: SizeCheck = ignore
) -> list[bytes] | None:
    """Return the replies that ``Decide`` would give. Call it after a read barrier, which gives ``now_ms``."""
    context, state = machine.read_context(now_ms, rng), machine.transactions
    keyspace, states = context.keyspace, context.keyspace.slot_states
    if claim.keys is None and not is_packed(order.part.commands):
        return None
    if states is None or any(states[slot] not in (OWNED, LOCKED) for slot in claim.slots):
        return None
    if state.locks.refuses(keyspace, claim) or has_ended(machine, order.id):
        return None
    return _run(machine, context, order, claim.keys or (), check_size)


def has_ended(machine: StateMachine, transaction: TransactionId) -> bool:
    """Return whether the decider may have answered ``Resolve``. Until then, the other shards hold their locks."""
    return machine.transactions.outcomes.find(transaction, machine.stamp_ms) is not None


def _run(
    machine: StateMachine, context: Context, order: Prepare | Decide, keys: Iterable[bytes], check_size: SizeCheck
) -> list[bytes] | None:
    part, runner, keyspace = order.part, machine.runner, context.keyspace
    if not machine.shards.is_valid or part.database >= machine.database_count:
        return None
    database = keyspace.databases[part.database]
    if isinstance(database, RemoteDatabase) or any(map(is_cold, map(database.stored, keys))):
        return None  # the log fetches cold values without blocking
    if is_packed(part.commands):
        return _run_packed(machine, context, part, check_size)
    if not all(command is not None and "readonly" in command.flags for command in map(data_command, part.commands)):
        return None
    memory = new_budget(context) if len(part.commands) > 1 else None
    context.has_other_parts = isinstance(order, Prepare) or bool(order.others)
    guard, runner.guard = runner.guard, None  # it allows only one slot
    try:
        replies, size = [], 0
        for argv in part.commands:
            replies += machine.run(context, part.database, [argv])
            check_size(size := size + payload_bytes(replies[-1]))
            if size > REPLY_BYTES_MAX or (memory is not None and memory.hold_replies(replies[-1:])):
                return None
    finally:
        runner.guard = guard
    if keyspace.observed_expiry_ms > machine.stamp_ms:
        return None  # a reply may reveal an expiry only once the log implies it
    return [encode(reply, order.proto) for reply in replies]


def _run_packed(machine: StateMachine, context: Context, part: Part, check_size: SizeCheck) -> list[bytes] | None:
    (packed,) = part.commands
    if writes_in(packed) or is_tiering(machine):
        return None
    reply = read_packed(machine, context, part.database, packed, PACKED_BYTES_MAX)
    if reply is None or context.keyspace.observed_expiry_ms > machine.stamp_ms:
        return None
    check_size(len(reply))
    return [reply]


def is_tiering(machine: StateMachine) -> bool:
    """Return whether packed commands may need cold values, which only the log fetches without blocking."""
    return bool(machine.spills) and machine.tier is not None


def read_packed(machine: StateMachine, context: Context, database: int, packed: Argv, bytes_max: int) -> bytes | None:
    """Return the array of replies to packed reads, or None if it is too large or one of them is refused."""
    runner, context.db_index = machine.runner, database
    guard, runner.guard = runner.guard, None
    try:
        reply = run_packed(runner, context, packed, bytes_max)
    finally:
        runner.guard = guard
    return bytes(reply) if isinstance(reply, bytes) else None
