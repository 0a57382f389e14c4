"""Imports of Bloom and cuckoo filters that are too large for one command."""

import pytest

from raftkv.store.rdb import rebuild
from raftkv.store.rdb.rebuild import PIECE_BYTES_MAX
from tests.unit.migration.module_values import Node


@pytest.mark.parametrize("reserve", ["BF.RESERVE k 0.001 2000000", "CF.RESERVE k 3000000"])
def test_a_large_filter_goes_in_parts(reserve):
    node = Node()
    node(*reserve.split())
    node(f"{reserve[:2]}.INSERT", "k", "ITEMS", *range(200))
    for piece in rebuild.key_pieces(0, b"copy", node.context.db.get(b"k"), None):
        for argv in rebuild.commands(piece):
            assert max(map(len, argv)) <= PIECE_BYTES_MAX
            node(*argv)
    assert node("DUMP", "copy") == node("DUMP", "k")
