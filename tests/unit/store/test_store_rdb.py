"""Round trips of the keyspace through the RDB writer and reader. tests/integration/server/test_redis_replicas.py loads such files
into Redis.
"""

from __future__ import annotations

import io

import pytest

from raftkv.store.keyspace import Keyspace, type_name
from raftkv.store.rdb import writer
from raftkv.store.rdb.reader import RdbReader, Source
from raftkv.store.rdb.rebuild import elements_of
from tests.unit.store.test_dump import populated_keyspace


def read(data: bytes) -> dict:
    """Read an RDB file into a dict from (database, key) to type, elements and deadline."""
    found: dict = {}
    for piece in RdbReader(Source(io.BytesIO(data), "file")):
        kind, elements, at_ms = found.setdefault((piece.database, piece.key), (piece.kind, [], piece.expire_at_ms))
        assert (kind, at_ms) == (piece.kind, piece.expire_at_ms)
        elements += piece.elements
    return found


def content(keyspace: Keyspace) -> dict:
    return {
        (number, key): (type_name(value), list(elements_of(value)), database.expiries.get(key))
        for number, database in enumerate(keyspace.databases)
        for key, value in database.items()
    }


@pytest.mark.parametrize("seed", range(5))
def test_keyspace_round_trips(seed):
    keyspace = populated_keyspace(seed, keys=500)
    data = b"".join(writer.dump(keyspace.databases, {"raftkv-ver": "1"}))
    assert read(data) == content(keyspace)


@pytest.mark.parametrize("size", [0, 1, 63, 64, 16_383, 16_384, 70_000])
def test_every_length_encoding_round_trips(size):
    keyspace = Keyspace()
    keyspace[0].set(b"k" * size, b"v" * size)
    assert read(b"".join(writer.dump(keyspace.databases, {}))) == content(keyspace)


def test_expired_keys_are_omitted():
    keyspace = Keyspace()
    for number in range(10):
        keyspace[0].set(b"%d" % number, b"v")
        keyspace[0].set_expiry(b"%d" % number, 100 + number)
    keyspace.now_ms = 104
    assert {key for _, key in read(b"".join(writer.dump(keyspace.databases, {})))} == {b"5", b"6", b"7", b"8", b"9"}


def test_chunks_are_bounded_except_for_a_large_value():
    keyspace = Keyspace()
    for number in range(20_000):
        keyspace[0].set(b"%d" % number, b"v" * 100)
    keyspace[0].set(b"large", b"v" * 10_000_000)
    sizes = list(map(len, writer.dump(keyspace.databases, {})))
    assert len(sizes) > 5
    assert sum(size >= 10_000_000 for size in sizes) == 1
    assert max(size for size in sizes if size < 10_000_000) < 2 * writer.CHUNK_BYTES
