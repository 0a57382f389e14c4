"""In C, a keyspace reuses its outermost savepoint. Nothing of one request may reach the next."""

from __future__ import annotations

import sys

from raftkv.store.database.savepoint import Savepoint
from raftkv.store.keyspace import Keyspace


def test_a_rollback_keeps_what_the_previous_savepoint_committed():
    keyspace, old, effects = Keyspace(), bytes(1000), []
    database, references = keyspace[0], sys.getrefcount(old)
    database.set(b"deleted", old)
    database.set(b"long", bytes(20_000))
    Savepoint(keyspace)
    database.delete(b"deleted")
    database.patch(b"long", 1, [(0, b"x")])
    keyspace.after_commit(effects.append, 1)
    keyspace.commit_savepoints()
    assert sys.getrefcount(old) == references
    Savepoint(keyspace).commit()
    Savepoint(keyspace).roll_back()
    assert (database.get(b"deleted"), database.get(b"long")[:1], effects) == (None, b"x", [1])


def test_a_savepoint_that_has_ended_cannot_commit_a_later_one():
    keyspace = Keyspace()
    first = Savepoint(keyspace)
    first.commit()
    second = Savepoint(keyspace)
    first.commit()
    assert second.is_open
