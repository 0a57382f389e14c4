"""A throwaway keyspace, in which a command can run on a few keys without touching the real ones."""

from __future__ import annotations

from collections import defaultdict
from typing import cast

from raftkv.fast import KeyTable
from raftkv.store.keyspace import Database, Keyspace
from raftkv.store.slots import SLOTS


class SparseDatabase(Database):
    """Creates a slot on its first use, because even a list of all of them takes longer to create than a command."""

    __slots__ = ()

    def _allocate(self) -> None:
        self._use_buckets(cast("list[KeyTable]", defaultdict(KeyTable)))
        self._dirty = bytearray(SLOTS)

    def drop_values(self) -> None:
        """Free the values of a database that is no longer used."""
        self._buckets.clear()


def scratch_keyspace(db_index: int, now_ms: int) -> Keyspace:
    """Return an empty keyspace whose clock shows ``now_ms``.

    Its database ``db_index`` is quick to fill, but supports only access by key: no iteration and no fast path.
    """
    keyspace = Keyspace()
    keyspace.now_ms = now_ms
    keyspace.grow(db_index + 1)
    keyspace.databases[db_index] = SparseDatabase(keyspace)
    return keyspace
