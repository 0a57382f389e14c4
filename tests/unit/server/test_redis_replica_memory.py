"""RDB files and the stream to a Redis replica never hold a copy of a large value."""

import asyncio
import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from xxhash import xxh3_64

from raftkv.fast import FORM
from raftkv.fast.plain_key_table import COPY_BYTES_MAX
from raftkv.machine.rdb_export import export_rdb
from raftkv.protocol.encoder import encode_command
from raftkv.server.redis_replicas import stream
from raftkv.store.rdb import writer
from raftkv.util.callbacks import ignore
from raftkv.util.forked import Loan
from tests.unit.commands.test_json_memory import MIB, OTHER_TYPES, SHAPES, peak_of, stored
from tests.unit.history.command_node import Node
from tests.unit.server.test_cold_copies import spill
from tests.unit.store.test_pages import filled

FIELDS = [b"%0100d" % number for number in range(50_000)]
HASH = [b"HSET", b"k", *(word for name in FIELDS for word in (name, name))]
VALUES = (
    OTHER_TYPES
    | {
        "string": lambda: [f"SETRANGE k {COPY_BYTES_MAX} x"],  # a child reads smaller values from a copy
        "list": lambda: [[b"RPUSH", b"k", *[bytes(200)] * (COPY_BYTES_MAX // 200)]],
        "hash": lambda: [HASH],
        "field TTLs": lambda: [HASH, [b"HEXPIRE", b"k", b"1000", b"FIELDS", b"2000", *FIELDS[:2000]]],
        "sorted set": lambda: [[b"ZADD", b"k", *(word for name in FIELDS for word in (b"1", 2 * name))]],
        "document": lambda: [stored(SHAPES["objects"]()), "RENAME d:1 k"],
        "shared names": lambda: [stored(SHAPES["shared names"]()), "RENAME d:1 k"],
    }
)
PEAK_MAX = 6 * MIB


@pytest.fixture(autouse=True)
def small_process(monkeypatch):
    monkeypatch.setattr(stream, "read_resident_bytes", lambda: 0)


def follow(keyspace, keys, write):
    """Mark (database, key) pairs as changed, and stream until all have been passed to ``write``."""

    async def drained(*_):
        return True

    async def run():
        task = asyncio.create_task(replica.follow())
        while replica.pending and not task.done():  # noqa: ASYNC110 -- no event signals that
            await asyncio.sleep(0.01)
        client.closing = True
        await task

    client = SimpleNamespace(closing=False, wait_drained=drained, write=write)
    replica = stream.ReplicaStream(client, lambda: keyspace, time.monotonic, modules="none")
    for number, key in keys:
        replica.changed(number, key)
    asyncio.run(run())
    return replica.offset


@pytest.mark.extended
@pytest.mark.parametrize("kind", VALUES)
def test_a_large_value_is_sent_without_a_copy(kind, monkeypatch):
    machine = Node(*VALUES[kind]()).machine
    is_marshalled = (kind, FORM) == ("string", "python")  # as a slot of strings is, to avoid copy-on-write
    for modules in () if is_marshalled else ("all", "none"):
        assert peak_of(sum, map(len, export_rdb(machine, {}, modules=modules)))[1] < PEAK_MAX
    assert peak_of(follow, machine.keyspace, [(0, b"k")], (forked := xxh3_64()).update)[1] < PEAK_MAX
    monkeypatch.setattr(stream, "LARGE_BYTES", 1 << 40)
    follow(machine.keyspace, [(0, b"k")], (whole := xxh3_64()).update)
    assert forked.digest() == whole.digest()


def test_a_batch_ends_at_a_size():
    keys = [(0, b"%d" % number) for number in range(20)]
    keyspace = Node(*(["SETRANGE", key, MIB, "x"] for _, key in keys)).machine.keyspace
    assert peak_of(follow, keyspace, keys, len)[1] < PEAK_MAX


@pytest.mark.parametrize("is_cold", [False, True])
def test_the_child_sends_the_current_state_to_the_right_databases(is_cold):
    node, sent, large = Node(), [], bytes(5 * MIB)
    keyspace = node.machine.keyspace
    for number, key, value in (0, b"gone", large), (0, b"large", large), (1, b"small", b"1"):
        node.write([b"SET", key, value, b"PXAT", b"9000"], database=number)
    if is_cold:
        spill(keyspace)

    def write(data):
        sent.append(data)
        keyspace[0].delete(b"gone")

    offset = follow(keyspace, [(0, b"gone"), (0, b"large"), (1, b"small")], write)
    commands = [
        [b"SELECT", b"0"],
        [b"SELECT", b"1"],
        [b"RESTORE", b"small", b"9000", writer.payload(b"1"), b"REPLACE", b"ABSTTL"],
        [b"SELECT", b"0"],
        [b"DEL", b"gone"],
        [b"RESTORE", b"large", b"9000", writer.payload(large), b"REPLACE", b"ABSTTL"],
    ]
    assert b"".join(sent) == b"".join(map(encode_command, commands))
    assert offset == sum(map(len, sent))


def test_the_child_can_read_the_pages_of_a_value(monkeypatch):
    node, _ = filled("stream")
    lend = Mock(return_value=Loan(0, ignore, ignore))
    monkeypatch.setattr("raftkv.util.forked.lenders", [lend])
    assert follow(node.machine.keyspace, [(0, b"k")], len) > 10 * MIB
    lend.assert_called_once()


def test_a_child_that_fails_ends_the_stream(monkeypatch):
    monkeypatch.setattr(writer, "long_payload", None)
    with pytest.raises(ChildProcessError):
        follow(Node(*VALUES["string"]()).machine.keyspace, [(0, b"k")], len)
