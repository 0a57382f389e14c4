"""Reads and changes a hash in either representation (:mod:`raftkv.store.expiring_hash`)."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final, TypeAlias

from raftkv.commands.registry import Context
from raftkv.errors import WrongTypeError
from raftkv.fast import HashValue
from raftkv.store.expiring_hash import ExpiringHash, LiveFields
from raftkv.store.paged_containers import PagedHash
from raftkv.store.value_types.hashes import HASH

Hash: TypeAlias = HashValue | ExpiringHash
"""A ``PagedHash`` passes for a ``HashValue``."""
_HASH_CLASSES: Final[tuple[type, ...]] = HashValue, ExpiringHash, PagedHash


def hash_at(ctx: Context, key: bytes) -> Hash | None:
    """Return the stored hash, or None if the key is missing. Raises WrongTypeError."""
    value: Hash | None = ctx.db.get(key)
    if value is None or isinstance(value, _HASH_CLASSES):
        return value
    raise WrongTypeError


def fields_of(ctx: Context, value: Hash | None) -> HashValue | LiveFields:
    """Return the unexpired fields of a result of :func:`hash_at`."""
    return HashValue() if value is None else ctx.db.live_fields(value)


def fields_at(ctx: Context, key: bytes) -> HashValue | LiveFields:
    """Return the unexpired fields at ``key``, which are none if it is missing. Raises WrongTypeError."""
    value = hash_at(ctx, key)
    return value if type(value) is HashValue else fields_of(ctx, value)


def deadlines_of(value: Hash | None) -> Mapping[bytes, int]:
    """Return the field deadlines of a result of :func:`hash_at`, including those of expired fields."""
    return value.deadlines if isinstance(value, ExpiringHash) else {}


def put(ctx: Context, key: bytes, value: Hash | None, changes: dict[bytes, bytes], *, keep_ttl: bool = False) -> int:
    """Write ``changes`` to the hash at ``key``, creating it if ``value`` is None. Return the number of new fields."""
    if value is None:
        ctx.db.set(key, HashValue(changes))
        return len(changes)
    if not isinstance(value, ExpiringHash):
        before = len(value)
        value.update(changes)
        ctx.db.touch(key)
        return len(value) - before
    # An expired field is new again, and goes to the end whether or not it had been removed already.
    live = ctx.db.live_fields(value)
    added = [name for name in changes if name not in live]
    value.remove(added)
    if not keep_ttl:
        value.persist(changes)
    value.fields.update(changes)
    ctx.db.update_hash(key, value)
    return len(added)


def remove(ctx: Context, key: bytes, value: Hash | None, names: Collection[bytes]) -> int:
    """Remove fields, and the key if none is left. Return the number of fields that existed."""
    if value is None:
        return 0
    before = len(value)
    if isinstance(value, ExpiringHash):
        live = ctx.db.live_fields(value)
        value.remove([name for name in names if name in live])
        if len(value) < before:
            ctx.db.update_hash(key, value)
    else:
        for name in names:
            value.pop(name, None)
        if len(value) < before:
            ctx.db.touch_or_drop(key, value)
    return before - len(value)


def expire(ctx: Context, key: bytes, value: Hash | None, names: Collection[bytes], at_ms: int) -> None:
    """Set the deadline of existing fields. A deadline that is not in the future removes them."""
    if at_ms <= ctx.keyspace.now_ms:
        remove(ctx, key, value, names)
    elif value is not None and names:
        # The fields return from their pages, because expiry must not wait for the disk.
        expiring = value if isinstance(value, ExpiringHash) else ExpiringHash(HASH.in_memory(value), {})
        expiring.set_deadline(names, max(at_ms, 1))  # 0 means no deadline, and is in the future while an AOF loads
        ctx.db.update_hash(key, expiring)


def persist(ctx: Context, key: bytes, value: Hash | None, names: Collection[bytes]) -> None:
    """Remove the deadlines of existing fields."""
    if isinstance(value, ExpiringHash) and any(name in value.deadlines for name in names):
        value.persist(names)
        ctx.db.update_hash(key, value)
