"""A large collection is packed, loaded and hashed in chunks, with the same result."""

import tracemalloc
from operator import eq
from random import Random

import pytest

from raftkv.fast import ListValue
from raftkv.store import parts
from raftkv.store.cold import value_digest
from raftkv.store.dump import dump
from raftkv.store.loader import load
from raftkv.store.value_types.lists import LIST
from tests.unit.history.command_node import Node


@pytest.mark.parametrize("count", [0, 3, 4, 5, 8, 101])
def test_chunks_change_no_byte(monkeypatch, count):
    rng = Random(count)
    items = [rng.randbytes(rng.choice((0, 1, 20, 900))) for _ in range(count)]
    packed, hashed = parts.pack_parts(items), parts.hash_parts(items)
    monkeypatch.setattr(parts, "CHUNK_PARTS", 4)
    assert (parts.pack_parts(items), parts.hash_parts(items), [*parts.each_part(packed)]) == (packed, hashed, items)
    assert b"".join(parts.compacted(items)) == b"".join(items)


@pytest.mark.parametrize("work", [LIST.pack, LIST.write_rdb, value_digest])
def test_a_long_list_needs_no_object_for_each_element(work):
    value = ListValue([b"abc"] * 50_000)
    tracemalloc.start()
    try:
        work(value)
        assert tracemalloc.get_traced_memory()[1] < 20 * len(value)
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("add", ["RPUSH k", "SADD k", "ZADD k 1", "XADD k * f"])
def test_a_snapshot_needs_one_copy_of_a_large_collection(add):
    node, size = Node(), 40_000 * 450  # more than a dump copies to avoid copy-on-write
    node.apply(*([*add.encode().split(), b"x%449d" % number] for number in range(40_000)))
    chunks = [*dump(node.machine.keyspace)]
    tracemalloc.start()
    try:
        assert all(map(eq, dump(node.machine.keyspace), chunks))
        dumping = tracemalloc.get_traced_memory()[1]
        loaded = load(chunks)
        kept, loading = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert max(dumping, loading - kept) < 1.9 * size
    assert all(map(eq, dump(loaded), chunks))
