"""The cached index of a table's keys by CRC-32 follows every change."""

from __future__ import annotations

from random import Random
from zlib import crc32

import pytest

from raftkv import fast
from raftkv.fast import plain_key_table


def check(table, rng):
    low = rng.randrange(2**32)
    for first, end in (0, 2**32), (low, low + 2 ** rng.randrange(34)):
        assert sorted(table.names_by_crc(first, end)) == sorted(key for key in table if first <= crc32(key) < end)


@pytest.mark.parametrize("module", [fast, plain_key_table])
@pytest.mark.parametrize("seed", range(3))
def test_changes_rollbacks_and_copies(module, seed):
    rng, table = Random(seed), module.KeyTable()
    for _ in range(30):
        for _ in range(rng.choice([3, 400])):
            table.put(rng.randbytes(rng.choice([2, 9, 300])), b"")
        table.hold_positions()
        removed = [(table.position(key), key) for key in rng.sample([*table], len(table) // rng.choice([1, 2, 9, 9]))]
        for _, key in removed:
            table.pop(key)
        check(table, rng)
        for position, key in removed if rng.randrange(3) else ():
            table.put_at(position, key, b"", None)
        table.release_positions()
        check(table, rng)
        check(table.copy(), rng)
    table.release(100)
    check(table, rng)


def test_more_tables_than_indexes():
    rng, tables = Random(1), [fast.KeyTable() for _ in range(40)]
    for table in tables * 2:
        for _ in range(300):
            table.put(rng.randbytes(5), b"")
        check(table, rng)
        check(rng.choice(tables), rng)
