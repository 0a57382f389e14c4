"""Chooses keys to evict when applying a log entry would exceed ``maxmemory`` (:mod:`raftkv.machine.growth`).

Every replica must choose the same keys, so the choice uses only replicated state. LRU and LFU statistics are local to
each node; only the ordinary evictions, which the leader proposes, can use them. Under a ``volatile-`` policy this
module picks the keys that expire soonest. Otherwise it picks the keys of consecutive hash slots, starting at a random
slot. It skips the slots that have a lock or are being copied to another shard.
"""

from __future__ import annotations

from collections.abc import Iterator
from heapq import merge
from itertools import chain, filterfalse
from random import Random

from raftkv.commands.random_draws import draw
from raftkv.commands.registry import Context
from raftkv.store.keyspace import Database
from raftkv.store.sizes import KEY_BYTES, direct_bytes, is_container, total_bytes
from raftkv.store.slots import SLOTS


def choose_victims(context: Context, wanted: int, *, expiring: bool) -> tuple[dict[int, list[bytes]], int]:
    """Choose keys to evict that free at least ``wanted`` bytes, or all evictable keys if those free less.

    Return the keys by database number, and their total size. With ``expiring``, only keys with a TTL are evictable.
    """
    databases = context.keyspace.databases
    victims: dict[int, list[bytes]] = {}
    freed = 0
    for number, key in in_common_order(databases, context.rng, wanted // KEY_BYTES + 1, expiring=expiring):
        victims.setdefault(number, []).append(key)
        value = databases[number].stored(key)
        freed += total_bytes(key, databases[number].raw(key)) if is_container(value) else direct_bytes(key, value)
        if freed >= wanted:
            break
    return victims, freed


def in_common_order(
    databases: list[Database], rng: Random, limit: int, *, expiring: bool
) -> Iterator[tuple[int, bytes]]:
    """Yield at least the first ``limit`` evictable keys as (database, key), in the same order on every replica."""
    return _by_deadline(databases, limit) if expiring else _by_slot(databases, rng)


def _by_slot(databases: list[Database], rng: Random) -> Iterator[tuple[int, bytes]]:
    used = [(number, database) for number, database in enumerate(databases) if database.size and database.evictable]
    first = draw(rng, SLOTS)
    pinned = databases[0].pinned_slots
    for slot in filterfalse(pinned.__contains__, chain(range(first, SLOTS), range(first))):
        for number, database in used:
            for key in database.bucket(slot):
                if not (pinned and database.slot_of(key) in pinned):  # a placed key is not in its slot's bucket
                    yield number, key


def _by_deadline(databases: list[Database], limit: int) -> Iterator[tuple[int, bytes]]:
    def soonest(number: int) -> Iterator[tuple[int, int, bytes]]:
        database = databases[number]
        pinned = database.pinned_slots if database.expires_count else range(0)
        keys = database.soonest_keys(limit + sum(len(database.bucket(slot)) for slot in pinned))
        return (
            (database.expiries[key], number, key) for key in keys if not (pinned and database.slot_of(key) in pinned)
        )

    evictable = [number for number, database in enumerate(databases) if database.evictable]
    return ((number, key) for _, number, key in merge(*map(soonest, evictable)))
