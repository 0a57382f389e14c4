"""Turns some requests of a case into the parts of transactions across slots, for :mod:`chaos.fuzz.sharded`.

The orders follow no protocol: a shard must stay deterministic and respect its locks whichever arrive, also if they are
repeated or damaged.
"""

from __future__ import annotations

from collections.abc import Iterator
from random import Random
from typing import Final, Literal

from msgspec.structs import replace

from chaos.fuzz.cases import Step
from chaos.fuzz.checks import CheckError
from chaos.fuzz.contents import Contents, differences, stored_contents
from raftkv.commands.slots import data_command, slot_keys
from raftkv.machine import batch
from raftkv.machine.batch import Group, commands_in
from raftkv.machine.components import control_group
from raftkv.machine.idempotency import DIGEST_BYTES
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards import transaction_orders as orders
from raftkv.machine.shards.transaction_orders import Once, Part, TransactionId, TransactionOrder
from raftkv.machine.shards.transactions import Prepared
from raftkv.serialization import encode_msgpack
from raftkv.store.slots import LOCKED, OWNED, key_slot
from raftkv.versions import OPEN_ROUNDS

_ORIGIN: Final = b"fuzzer"
_DAMAGED_SHARE: Final = 0.05
_PARTS_MAX: Final = 4
"""The most parts that begin in one entry."""
_COMMANDS_MAX: Final = 3
"""The most commands that a part takes from one request."""
_PROTOCOLS: Final[tuple[Literal[2, 3], ...]] = (2, 3)


def transaction_groups(machine: StateMachine, step: Step, shard: int) -> list[Group]:
    """Return the records that begin, advance and end transactions on one shard."""
    rng = Random(f"{step.position}/{shard}")  # noqa: S311 -- seeded on purpose
    return [_group(order, rng) for order in _orders(machine, step, rng)]


def _orders(machine: StateMachine, step: Step, rng: Random) -> Iterator[TransactionOrder]:
    state, requests = machine.transactions, [item for item in step.groups if item.kind in {batch.PLAIN, batch.TXN}]
    for transaction, prepared in state.prepared.items():
        if (choice := rng.random()) < 0.45:
            yield rng.choice((orders.Commit, orders.Commit, orders.Abort, orders.Resolve))(transaction)
        elif choice < 0.55:
            yield replace(prepared.order, round=2, at_ms=prepared.time_ms + rng.choice((0, 1, 5000)))
        elif choice < 0.65:
            yield _decision(prepared.order, requests, rng, is_prepared=True)
        elif prepared.order.round == orders.OPEN:  # another trial, which must leave no trace
            yield replace(prepared.order, at_ms=prepared.time_ms)
    if state.decisions and rng.random() < 0.7:
        yield orders.Confirm([(transaction, b"+OK\r\n") for transaction in state.decisions])
    served = [item for item in requests if _is_served(machine, item)]
    for number in range(rng.randint(0, _PARTS_MAX) if requests else 0):
        candidates = served if served and rng.random() < 0.8 else requests  # a refused part locks nothing
        chosen = rng.sample(candidates, min(len(candidates), rng.randint(1, 2)))
        commands = [argv for group in chosen for argv in commands_in(group)[:_COMMANDS_MAX]]
        part = Part(chosen[0].database, commands, all_or_nothing=rng.random() < 0.2, watches=chosen[0].watches)
        sequence, finished_below = (max(0, step.position - age) * _PARTS_MAX for age in (rng.choice((0, 0, 0, 2)), 8))
        transaction = TransactionId(_ORIGIN, sequence + number, step.timestamp_ms)
        revision, proto = machine.shards.directory.revision, rng.choice(_PROTOCOLS)
        order = orders.Prepare(transaction, finished_below, part, proto, 1, 0, revision=revision)
        if machine.cluster_version in OPEN_ROUNDS and rng.random() < 0.2:
            order = replace(order, round=orders.OPEN)
        yield order if rng.random() < 0.7 else _decision(order, requests, rng, is_prepared=False)


def _is_served(machine: StateMachine, group: Group) -> bool:
    states, commands = machine.keyspace.slot_states, commands_in(group)[:_COMMANDS_MAX]
    slots = [key_slot(key) for argv in commands for key in slot_keys(data_command(argv), argv)]
    return bool(states and slots and all(states[slot] in {OWNED, LOCKED} for slot in slots))


def _decision(order: orders.Prepare, requests: list[Group], rng: Random, *, is_prepared: bool) -> orders.Decide:
    session = next((group.run for group in requests if group.run is not None), None)
    name = bytes([rng.randrange(8)]) * DIGEST_BYTES
    once = Once(name, name, 1000, 1 << 20, key_slot(b"{a}")) if session is None and rng.random() < 0.3 else None
    fields = order.id, order.finished_below, order.part, order.proto, (1,), b"", is_prepared, order.at_ms
    delegation = orders.Delegation(replace(order.id, origin=name, sequence=rng.randrange(4)), rng.randrange(2), 1)
    return orders.Decide(*fields, order.revision, session, once, (delegation,) if rng.random() < 0.2 else ())


def _group(order: TransactionOrder, rng: Random) -> Group:
    data = bytearray(encode_msgpack(order))
    if rng.random() < _DAMAGED_SHARE:
        data[rng.randrange(len(data))] = rng.randrange(256)
    return control_group(orders.TRANSACTIONS, bytes(data))


def locked_contents(machine: StateMachine, held: dict[TransactionId, Prepared]) -> dict[TransactionId, Contents]:
    """Return the keys that each of some prepared parts has locked, including those that have expired."""
    found = {}
    for transaction, prepared in held.items():
        slots = prepared.slots
        if slots is None:
            slots = [slot for database in machine.keyspace.databases if database.size for slot in database.used_slots()]
        stored, keys = stored_contents(machine.keyspace, {*slots}), prepared.keys
        found[transaction] = {
            location: item for location, item in stored.items() if keys is None or location[1] in keys
        }
    return found


def check_locks_held(
    before: dict[TransactionId, Contents], machine: StateMachine, held: dict[TransactionId, Prepared]
) -> None:
    """Check that no key has changed under a lock that was held when :func:`locked_contents` returned ``before``."""
    for transaction, contents in locked_contents(machine, held).items():  # a later round may have locked more
        if transaction in machine.transactions.prepared and (changed := differences(before[transaction], contents)):
            raise CheckError("a locked key has changed", str(changed))
