"""Chooses the database in which a live import keeps its own keys (:mod:`raftkv.migration.live.target`).

An application would see or flush them, and a branch would carry them into its parent or drop them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Final

from raftkv.client import RaftKV
from raftkv.migration.live.definitions import BRANCH
from raftkv.protocol.decoder import ResponseError
from raftkv.store.import_keys import is_import_key
from raftkv.store.keyspace import DATABASES
from raftkv.store.rdb.reader import Skipped

_STATE_KEYS_MAX: Final = 100


def _holds_only_state(client: RaftKV[bytes]) -> bool:
    """Return whether a database is known to have no keys but those of imports."""
    try:
        size = client.dbsize()
        keys = client.scan_iter(count=20_000) if 0 < size <= _STATE_KEYS_MAX else ()
        return size == sum(map(is_import_key, keys))
    except ResponseError:
        return False


def rank_databases(
    client_of: Callable[[int], RaftKV[bytes]], definitions: Sequence[Skipped], targets: Collection[int]
) -> tuple[list[int], set[int]]:
    """Return databases 0 to 15, the most suitable first, and those of them that are in use.

    ``targets`` are the databases that the import writes to. Every client begins in database 0, so that is always in use.
    """
    branches = {item.database for item in definitions if item.kind == BRANCH}
    taken = {0, *targets, *(item.database for item in definitions)}
    used = {number for number in range(DATABASES) if number in taken or not _holds_only_state(client_of(number))}
    return sorted(range(DATABASES), key=lambda number: (number in branches, number in used, -number)), used
