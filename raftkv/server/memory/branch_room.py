"""Keeps branches from taking the memory that a cache needs for its writes.

Eviction frees neither the keys of a branch nor those that its parent shares with it. So part of ``maxmemory`` must stay free
or evictable. Sizes differ between replicas, so the leader logs what to refuse (:class:`raftkv.store.jobs.JobLimits`).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from raftkv.fast import FORM
from raftkv.server.memory.eviction import EvictionSelector
from raftkv.store.memory import KEY_BYTES
from raftkv.store.slots import SLOTS
from raftkv.store.usage import MemoryUsage

CREATE_SHARE: Final = 4
WRITE_SHARE: Final = 8
"""A new branch, and writes in branches, must leave these fractions of the limit free or evictable."""
_ROW_BYTES: Final = KEY_BYTES if FORM == "c" else 2 * KEY_BYTES
"""In Python, a table has a second dict for its deadlines."""
_TABLE_BYTES: Final = 6 * _ROW_BYTES


def branch_limits(
    limit: int, free: int, usages: Mapping[int, MemoryUsage], selector: EvictionSelector
) -> tuple[tuple[int, ...], bool]:
    """Return the databases that cannot be branched, and whether the branches must stop growing."""
    room, costs = free, {}
    for number, evictable in selector.evictable_bytes():
        usage = usages[number]
        keys = usage.database.size
        tables = _ROW_BYTES * keys + _TABLE_BYTES * min(keys, SLOTS)  # a parent's writes copy its shared tables
        reserved = tables * (usage.used - evictable) // usage.used if usage.database.family else 0
        room += evictable - reserved
        costs[number] = evictable + tables - reserved
    unbranchable = tuple(number for number, cost in costs.items() if room - cost < limit // CREATE_SHARE)
    return unbranchable, room < limit // WRITE_SHARE
