"""What search indexes cost: the memory of their definitions, and what a script or a merge pays for their updates.

The actual work depends on a node's index builds and cold values, so the cost is derived from the documents instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import chain, zip_longest
from typing import Any, Final

from raftkv.commands.registry import Context
from raftkv.commands.request_memory import check_definitions
from raftkv.indexes.definitions import AnyDefinition, definitions_of
from raftkv.indexes.search_definition import SearchDefinition
from raftkv.store.keyspace import Database
from raftkv.store.sizes import total_bytes
from raftkv.work import INDEX_FILTER

_DOCUMENT_STEPS: Final = 3000
_FIELD_STEPS: Final = 500
_READ_BYTES_PER_STEP: Final = 2
_CHANGED_BYTE_STEPS: Final = 30
_INVALID_BYTE_STEPS: Final = 20
"""Reading a JSON array can fail at its last value, and then has no size."""


def has_search_indexes(db: Database) -> bool:
    """Return whether writes to ``db`` may have an :class:`IndexCost`."""
    return db.collections is not None and bool(db.collections.search_indexes)


class IndexCost:
    """Create an instance before a write to ``keys``, which loads cold documents, and give :meth:`steps` the new values."""

    def __init__(self, db: Database, keys: Iterable[bytes]) -> None:
        assert db.collections is not None
        self._before = [
            (index, key, index.read(db.raw(key)), index.placement(key, db.raw(key)))
            for key in dict.fromkeys(keys)
            for index in db.collections.search_indexes.values()
            if key.startswith(index.prefixes)
        ]

    def steps(self, value_at: Callable[[bytes], Any]) -> int:
        """Return the cost of reading all indexed fields, and of replacing those that have changed."""
        steps = 0
        for index, key, before, was in self._before:
            after, now = index.read(value_at(key)), index.placement(key, value_at(key))
            is_moved = (was.is_accepted, was.language) != (now.is_accepted, now.language)
            steps += INDEX_FILTER.unit_steps * (was.steps + now.steps)
            if after.failure is not None and index.on_json and index.schema.format > 1:
                steps += _INVALID_BYTE_STEPS * total_bytes(key, value_at(key))
            steps += _DOCUMENT_STEPS + (before.size + after.size) // _READ_BYTES_PER_STEP
            pairs = zip_longest(before.values, after.values, fillvalue=())
            for field, (old, new) in zip(index.fields.values(), pairs, strict=False):
                steps += _FIELD_STEPS
                if is_moved or old != new:
                    steps += _CHANGED_BYTE_STEPS * (field.size_of(old) + field.size_of(new))
        return steps


def admit_indexes(ctx: Context, added: Iterable[AnyDefinition], replaced: SearchDefinition | None = None) -> None:
    """Raise LimitError unless the RAM can hold these definitions besides all others."""

    def size() -> int:
        everything = chain(added, *(definitions_of(database.collections) for database in ctx.keyspace.databases))
        total = sum(item.memory_bytes for item in everything)
        return total - (0 if replaced is None else replaced.memory_bytes)

    check_definitions(ctx, "index definitions", size)
