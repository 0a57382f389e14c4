"""What clients can see of a keyspace, in a form that can be kept and compared."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple, TypeAlias

from raftkv.store.expiring_hash import ExpiringHash
from raftkv.store.keyspace import Keyspace
from raftkv.store.value_types.registry import value_type_of

Location: TypeAlias = tuple[int, bytes]
"""A database number and a key."""


class Content(NamedTuple):
    """The value and the deadline of a key."""

    type_name: str
    packed: bytes
    expires_ms: int | None


Contents: TypeAlias = dict[Location, Content]


def live_contents(keyspace: Keyspace, now_ms: int, slots: Collection[int]) -> Contents:
    """Return the keys that are in ``slots`` and alive at ``now_ms``."""
    found = {}
    for number, database in enumerate(keyspace.databases):
        for slot in slots if database.size else ():
            for key, stored in database.loaded_bucket(slot).items():
                expires_ms, has_field_ttls = database.expiries.get(key), type(stored) is ExpiringHash
                if expires_ms is not None and expires_ms <= now_ms:
                    continue
                if has_field_ttls and not stored.has_live_fields(now_ms):
                    continue
                value = stored.without_expired(now_ms) if has_field_ttls else stored
                kind = value_type_of(value)
                found[number, key] = Content(kind.name, kind.pack(value), expires_ms)
    return found


def stored_contents(keyspace: Keyspace, slots: Collection[int]) -> Contents:
    """Return the keys that are in ``slots``, including those that have expired but are not removed yet."""
    return live_contents(keyspace, -1, slots)


def differences(one: Contents, other: Contents) -> list[Location]:
    """Return the keys that were added, changed or deleted."""
    return sorted({location for location, _ in one.items() ^ other.items()})
