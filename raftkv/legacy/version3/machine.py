"""Expiry of a fixed number of keys per entry, whatever their size and however many the entry added."""

from __future__ import annotations

from typing import Final

from raftkv.legacy import replaces
from raftkv.machine.expiry import Expiry
from raftkv.store.keyspace import Keyspace

KEYS_BEFORE_V4: Final = 200
"""The number of expired keys that an entry removes from each database."""


@replaces(Expiry.before)
def _expire(expiry: Expiry, keyspace: Keyspace, _version: int) -> int:
    expiry.has_backlog = False
    if due := keyspace.overdue():
        keyspace.cause = b"expired"
    return sum(expiry._remove(keyspace, database, database.due_keys(KEYS_BEFORE_V4)) for database in due)
