"""A throwaway keyspace, in which a command can run on a few keys without touching the real ones."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from functools import partial
from typing import Any, cast

from raftkv.fast import KeyTable
from raftkv.store.database.savepoint import Savepoint
from raftkv.store.keyspace import Database, Keyspace
from raftkv.store.slots import SLOTS, key_slot


class SparseDatabase(Database):
    """Creates a slot on its first use, because even a list of all of them takes longer to create than a command."""

    __slots__ = ()

    def _allocate(self) -> None:
        self._use_buckets(cast("list[KeyTable]", defaultdict(KeyTable)))
        self._dirty = bytearray(SLOTS)

    def _save_key(self, savepoint: Savepoint, key: bytes) -> None:
        """:meth:`Savepoint.save_key` finds a key only in a list of all slots."""
        if key in (images := savepoint.keys_of(self)[0]):
            return
        if (value := self.stored(key)) is None:
            images.put(key, None)
            return
        images.put_shared(self._buckets[key_slot(key)], key)
        if type(value) is not bytes:
            savepoint.unsaved[id(value)] = value

    def _editable(self, key: bytes, value: Any) -> Any:
        if (savepoint := self._keyspace.savepoint) is not None:
            self._save_key(savepoint, key)
        return super()._editable(key, value)

    def drop_values(self) -> None:
        """Free the values of a database that is no longer used."""
        self._buckets.clear()


class ScratchKeyspace(Keyspace):
    """An empty keyspace whose databases are created on first use.

    They are quick to fill, but support only access by key: no iteration and no fast path.
    """

    __slots__ = ("_created",)

    def __init__(self, database_count: int, now_ms: int) -> None:
        super().__init__(0)
        self.now_ms = now_ms
        self._created: dict[int, SparseDatabase] = defaultdict(partial(SparseDatabase, self))
        self.databases = cast("list[Database]", _OnDemand(self._created, database_count))

    def drop_values(self) -> None:
        """Free the values now, because a keyspace has reference cycles and would wait for the garbage collector."""
        for database in self._created.values():
            database.drop_values()


class _OnDemand:
    """Presents a ``defaultdict`` of databases as a list of fixed length."""

    __slots__ = ("_databases", "_numbers")

    def __init__(self, databases: Mapping[int, Database], count: int) -> None:
        self._databases, self._numbers = databases, range(count)

    def __len__(self) -> int:
        return len(self._numbers)

    def __getitem__(self, number: int) -> Database:
        return self._databases[self._numbers[number]]
