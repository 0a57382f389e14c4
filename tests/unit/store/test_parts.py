"""A large collection is packed, loaded and hashed in chunks, with the same result."""

import tracemalloc
from random import Random

import pytest

from raftkv.fast import ListValue, plain_parts
from raftkv.store import parts, pieces
from raftkv.store.cold import value_digest
from raftkv.store.value_types.lists import LIST


@pytest.mark.parametrize("count", [0, 3, 4, 5, 8, 101])
def test_chunks_change_no_byte(monkeypatch, count):
    rng = Random(count)
    items = [rng.randbytes(rng.choice((0, 1, 20, 900))) for _ in range(count)]
    packed, hashed = parts.pack_parts(items), parts.hash_parts(items)
    for module in (plain_parts, parts, pieces):
        monkeypatch.setattr(module, "CHUNK_PARTS", 4)
    assert (plain_parts.pack_parts(items), [*parts.each_part(packed)]) == (packed, items)
    for large_bytes in (0, 1000, pieces.LARGE_BYTES):
        monkeypatch.setattr(pieces, "LARGE_BYTES", large_bytes)
        assert (b"".join(pieces.pack_generated(lambda: items)), pieces.hash_generated(iter, items)) == (packed, hashed)
    assert b"".join(parts.compacted(items)) == b"".join(items)


@pytest.mark.parametrize("work", [LIST.pack, lambda value: [*LIST.write_rdb(value)], value_digest])
def test_a_long_list_needs_no_object_for_each_element(work):
    value = ListValue([b"abc"] * 50_000)
    tracemalloc.start()
    try:
        work(value)
        assert tracemalloc.get_traced_memory()[1] < 20 * len(value)
    finally:
        tracemalloc.stop()
