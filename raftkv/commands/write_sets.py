"""Stores values that a command has computed in advance for keys that it does not name.

Such a command first collects all its changes as a *write set*, and then passes it to :func:`write_all`. So it can fail
at any point of the first step and leave nothing half done. It must declare ``growth=Growth.REPORTED`` and
``checks_writes=True``.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from typing import Any, NamedTuple

from raftkv.commands.index_costs import IndexCost, has_search_indexes
from raftkv.commands.registry import Context
from raftkv.rules import versioned
from raftkv.store.index_builds import deferred_indexing
from raftkv.store.keyspace import Database
from raftkv.store.sizes import total_bytes
from raftkv.store.value_types.registry import value_type_of


class KeyWrite(NamedTuple):
    """The new state of one key."""

    key: bytes
    value: Any = None
    """A value that nothing else refers to, or None to delete the key."""
    expire_at_ms: int | None = None
    """A deadline in the future, or None for no TTL."""


def write_steps(ctx: Context, db_index: int, write: KeyWrite) -> int:
    """Return the work that a write causes in indexes, schemas and hooks, for a command that sizes its own batches."""
    gate = ctx.keyspace.write_gate
    steps = _index_steps(ctx.keyspace.databases[db_index], write)
    return steps if gate is None else steps + int(gate.steps_of(ctx, db_index, write))


def _index_steps(db: Database, write: KeyWrite) -> int:
    return IndexCost(db, [write.key]).steps(lambda _key: write.value) if has_search_indexes(db) else 0


def check_writes(ctx: Context, db_index: int, writes: Sequence[KeyWrite]) -> None:
    """Raise CommandError if the write gate (:mod:`raftkv.commands.write_gate`) refuses one of ``writes``."""
    if ctx.keyspace.write_gate is not None:
        ctx.keyspace.write_gate.check_writes(ctx, db_index, writes)


@versioned
def write_all(ctx: Context, db_index: int, writes: Sequence[KeyWrite]) -> None:
    """Apply ``writes`` to a database, in order. The values that they replace are loaded if they are cold.

    Raises CommandError, with nothing changed, if one of them is refused.
    """
    if ctx.keyspace.copy_meter is not None:
        ctx.keyspace.copy_meter.before_writes(ctx, db_index, [write.key for write in writes])
    check_writes(ctx, db_index, writes)
    db = ctx.keyspace.databases[db_index]
    if ctx.in_script:
        ctx.charge(2 * sum([_index_steps(db, write) for write in writes]))  # this estimate, and the update
    # A script has paid for its index updates. Those of an atomic merge or revert could block the node for many seconds.
    with nullcontext() if ctx.in_script else deferred_indexing(db):
        _store(ctx, db, writes)


def _store(ctx: Context, db: Database, writes: Sequence[KeyWrite]) -> None:
    keyspace = ctx.keyspace
    for key, value, expire_at_ms in writes:
        ctx.added_bytes += total_bytes(key, value) - total_bytes(key, db.raw(key))
        if value is None:
            db.delete(key)
            continue
        keyspace.snapshot_version = max(keyspace.snapshot_version, value_type_of(value).snapshot_version_of(value))
        db.set(key, value)
        if expire_at_ms is not None:
            db.set_expiry(key, expire_at_ms)
