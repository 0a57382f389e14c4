"""C collects the same parts of a database as Python does."""

from __future__ import annotations

from itertools import product
from types import SimpleNamespace

import pytest

from raftkv.fast import FORM, database_parts
from raftkv.store.database.fast_path import FAST_REPLY_BYTES_MAX
from raftkv.store.database.savepoint import Savepoint
from raftkv.store.keyspace import Keyspace
from tests.unit.eventual.eventual_nodes import DATABASE, Node, WallClock


@pytest.mark.parametrize("name", ["watched", "on_change", "collections", "awaited", "ledger", "key_filter", "_base"])
def test_the_parts_are_those_of_python(name):
    for database in (Keyspace()[0], Node(WallClock(), 1).store.views[DATABASE]):
        database.set(b"key", b"value")
        setattr(database, name, SimpleNamespace(prefixes=(b"k",)))
        for states, writes in product((None, bytearray(1)), (False, True)):
            expected = database._fast_path_args([b"changed"], states, writes=writes) if FORM == "c" else None
            assert database_parts(database, [b"changed"], states, writes, FAST_REPLY_BYTES_MAX) == expected
            Savepoint(database._keyspace)
            database._keyspace.slot_states = bytearray(2)


def test_a_database_without_tables_is_left_to_python():
    assert database_parts(Keyspace()[0], [], None, True, FAST_REPLY_BYTES_MAX) is None
