"""The keys that an exported file hides from Redis."""

from io import BytesIO
from random import Random

import pytest

from raftkv.migration.live import exporter
from raftkv.store.rdb import hiding, reader, writer
from raftkv.store.rdb.primitives import MODULE
from raftkv.store.value_types.registry import BY_NUMBER
from tests.unit.migration.module_values import Node


def events(content):
    return [*reader.RdbReader(reader.Source(BytesIO(content), "the file"))]


@pytest.mark.parametrize("read_bytes", [7, reader.READ_BYTES])
@pytest.mark.parametrize("seed", range(3))
def test_raftkv_reads_what_redis_skips(tmp_path, monkeypatch, seed, read_bytes):
    rng, node = Random(seed), Node()
    for number in range(30):
        node(*rng.choice([("SET", number, "x" * 300), ("TS.ADD", number, 1, 1), ("RPUSH", number, *range(2000))]))
        if rng.random() < 0.5:
            node("PEXPIREAT", number, 2**50)
    node("MOVE", 7, 3)
    plain = b"".join(writer.dump(node.context.keyspace.databases, {"ctime": "1"}))
    monkeypatch.setattr(hiding, "READ_BYTES", read_bytes)
    with (tmp_path / "dump.rdb").open("w+b") as file:
        file.write(plain)
        chosen = {piece.key: record for piece, record in hiding.records(file) if rng.random() < 0.5}
        hiding.hide(file, [*chosen.values()])
    content = (tmp_path / "dump.rdb").read_bytes()
    assert events(content) == events(plain)
    monkeypatch.setattr(reader, "HIDDEN_KEY", None)  # as for Redis
    assert events(content) == [piece for piece in events(plain) if piece.key not in chosen]


def test_the_layout_of_a_hidden_key_stays_readable():
    content = b"REDIS0009\xfe\0\xfa\x0craftkv-key-1\x0e\xfc\0\0\0\0\0\0\4\0\0\1k\1v\xff" + bytes(8)
    node = Node().load(content)
    assert (node("GET", "k"), node("PEXPIRETIME", "k")) == (b"v", 2**50)


def test_every_module_type_can_be_hidden():
    types = {item for item in BY_NUMBER.values() if item.rdb_type == MODULE and item.__module__.startswith("raftkv.")}
    assert types == exporter._MODULE_TYPES.keys()
