"""When one shard may answer a query without the proxy."""

from __future__ import annotations

import pytest

from raftkv.store.slots import FOREIGN, OWNED, SLOTS
from raftkv.versions import LATEST, V9
from tests.unit.history.command_node import Node, error_of


@pytest.mark.parametrize(
    ("query", "version"), [("FT.SEARCH i *", LATEST), ("FT.AGGREGATE i * LOAD 1 n", LATEST), ("FT.SEARCH i *", V9)]
)
def test_a_query_that_is_in_flight_when_the_cluster_becomes_sharded_is_answered(query, version):
    """The proxy port passes queries on unchanged until it learns of the change."""
    node = Node()
    node.apply("FT.CREATE i SCHEMA n NUMERIC", "HSET k n 1", version=version)
    unsharded = node.read(query)
    assert error_of(unsharded).startswith("no error")
    states = node.machine.keyspace.slot_states = bytearray([OWNED]) * SLOTS
    assert node.read(query) == unsharded
    assert "needs every shard" in error_of(node.write(query, version=version)), "logged entries keep their meaning"
    states[0] = FOREIGN
    assert "needs every shard" in error_of(node.read(query))
