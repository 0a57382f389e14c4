"""Brings cold values back into memory when tiering is turned off, and estimates beforehand how much that takes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Final

from raftkv.fast import ColdValue
from raftkv.machine.machine import StateMachine
from raftkv.store.cold import ColdStore, in_batches
from raftkv.store.cold_memory import loaded_bytes, loaded_page_bytes
from raftkv.store.keyspace import Database
from raftkv.store.pages import Pageable
from raftkv.store.slots import SLOTS

SLOTS_PER_TURN: Final = 32


async def load_back(machine: StateMachine, store: ColdStore) -> None:
    """Make one pass over the keys, and load every page and cold value. The latter are read on a thread.

    Values that commands move meanwhile may be missed, so repeat this until no stub is left.
    """
    for database, slots in _slots(machine):
        for slot in slots if store.pager.count else ():
            for value in database.family_paged(slot):
                while value.paged_bytes:
                    value.page_in()
                    await asyncio.sleep(0)
            database.unwrap_paged(slot)
        for batch in in_batches(_stubs(database, slots)):
            records = await asyncio.to_thread(store.read, [stub for _, stub in batch])
            if database in machine.keyspace.databases:  # a snapshot may have replaced it
                for (key, stub), record in zip(batch, records, strict=True):
                    database.install_in_family(key, stub, store.decode(stub, record))
        await asyncio.sleep(0)


async def loaded_size(machine: StateMachine) -> int:
    """Estimate the memory that the cold values would use."""
    total = 0
    for database, slots in _slots(machine):
        total += sum([loaded_bytes(stub) for _, stub in _stubs(database, slots)])
        total += sum(map(loaded_page_bytes, _paged(database, slots)))
        await asyncio.sleep(0)
    return total


def _stubs(database: Database, slots: range) -> list[tuple[bytes, ColdValue]]:
    return [pair for slot in slots for pair in database.family_stubs(slot)]


def _paged(database: Database, slots: range) -> list[Pageable]:
    return [value for slot in slots for value in database.family_paged(slot)]


def _slots(machine: StateMachine) -> Iterator[tuple[Database, range]]:
    """Yield the databases, a few slots at a time. The data may change between steps."""
    for number in range(len(machine.keyspace.databases)):
        for first in range(0, SLOTS, SLOTS_PER_TURN):
            database = machine.keyspace.databases[number]
            if not (database.size or database.family):
                break
            yield database, range(first, first + SLOTS_PER_TURN)
