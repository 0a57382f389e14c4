"""Snapshots and full syncs need little memory beside the data, and a snapshot loads completely or not at all."""

from __future__ import annotations

import tracemalloc
from collections import deque
from random import Random

import pytest

from raftkv.errors import InvariantError
from raftkv.eventual import disk_format
from raftkv.eventual.backlog import ReplicationBacklog
from raftkv.eventual.chunks import StripeTransfer, decode_chunk, scan
from raftkv.eventual.contents import LIST
from raftkv.eventual.disk_format import VERSION, dump, load
from raftkv.eventual.merging import stage
from raftkv.eventual.operations import encode
from raftkv.eventual.stripes import stripe_of
from tests.unit.eventual.eventual_nodes import DATABASE, Node, WallClock

KIB = 1024
DATA_BYTES = 4096 * KIB
SHAPES = {
    "hash": (KIB, lambda number, value: ("HSET", "k", number, value)),
    "packed hash": (64 * KIB, lambda number, value: ("HSET", "k", number, value)),
    "set": (KIB, lambda _, value: ("SADD", "k", value)),
    "zset": (KIB, lambda number, value: ("ZADD", "k", number, value)),
    "list": (KIB, lambda _, value: ("RPUSH", "k", value)),
    "hash tag": (KIB, lambda number, value: ("SET", f"{{k}}{number}", value)),
}


def filled(shape):
    node, rng, (size, add) = Node(WallClock()), Random(1), SHAPES[shape]
    node.transaction([add(number, rng.randbytes(size)) for number in range(DATA_BYTES // size)])
    return node


def extra_bytes(work):
    """Return the most memory that ``work`` holds beyond what it leaves behind."""
    tracemalloc.start()
    try:
        work()
        kept, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    return peak - kept


def pieces(data, size):
    return [data[at : at + size] for at in range(0, len(data), size)]


def assert_equal(copy, node):
    assert copy.content() == node.content()
    assert copy.store.seen == node.store.seen
    assert copy.digests() == node.digests()


@pytest.mark.parametrize("shape", SHAPES)
def test_a_snapshot_is_written_and_loaded_in_pieces(shape):
    node, copy = filled(shape), Node(WallClock(), 1)
    assert extra_bytes(lambda: deque(dump(node.store), 0)) < DATA_BYTES / 2
    content = pieces(b"".join(dump(node.store)), 64 * KIB)
    assert extra_bytes(lambda: load(copy.store, content)) < DATA_BYTES / 2
    assert_equal(copy, node)


def transfer(node):
    """Yield the encoded chunks of a full sync of the stripe of ``k``."""
    sender = StripeTransfer(node.store, ReplicationBacklog(), stripe_of(b"k"), 100)
    while (chunk := sender.next()).vector is None:
        yield encode(chunk)
    yield encode(chunk)


def receive(node, messages):
    for message in messages:
        merge = stage(node.store, decode_chunk(message), 100)
    while merge.step():
        pass


def test_a_full_sync_does_not_copy_a_whole_list():
    node = Node(WallClock())
    node.run("RPUSH", "k", *(b"%200d" % number for number in range(5000)))
    assert extra_bytes(lambda: deque(transfer(node), 0)) < 5000 * 200 / 2


def test_a_scan_of_a_changing_list_yields_each_remaining_element_once_and_ends():
    node, found = Node(WallClock()), []
    node.run("RPUSH", "k", *range(200))
    view = node.store.views[DATABASE]
    for _, cell in scan(lambda: node.store.load_entry(view, b"k", stripe_of(b"k")), LIST):
        found += map(int, cell.writes.values())
        node.run(*(("LPOP", "k") if len(found) % 3 else ("LPUSH", "k", -1)))
        node.run("RPUSH", "k", -2)
    assert found == list(range(200))


def test_the_receiver_of_a_full_sync_does_not_keep_packed_keys_as_rows():
    node, copy = Node(WallClock()), Node(WallClock(), 1)
    node.transaction([("RPUSH", f"{{k}}{number}", *["element"] * 30) for number in range(400)])
    messages = list(transfer(node))
    assert extra_bytes(lambda: receive(copy, messages)) < sum(map(len, messages)) / 3
    assert_equal(copy, node)


def test_the_receiver_of_a_full_sync_needs_little_memory_per_key():
    node, copy = Node(WallClock()), Node(WallClock(), 1)
    node.transaction([("SET", f"{{k}}{number}", "v") for number in range(5000)])
    messages = list(transfer(node))
    assert extra_bytes(lambda: receive(copy, messages)) < 5000 * 130
    assert_equal(copy, node)


def varied(form):
    """Return a node with counters, deadlines, tombstones and a key of two types."""
    wall = WallClock()
    node, other = Node(wall, 1, form=form), Node(wall, 2, form=form)
    node.run("HSET", "k", *range(12))
    node.run("HINCRBY", "k", "n", 2)
    node.run("HINCRBY", "k", "gone", 2)
    node.run("HDEL", "k", "gone")
    node.run("EXPIRE", "k", 100)
    node.run("RPUSH", "{k}list", *range(5))
    node.run("LINSERT", "{k}list", "BEFORE", 2, "x")
    node.run("EXPIRE", "{k}list", 100)
    node.run("SET", "elsewhere", "v", "EX", 100)
    other.run("SADD", "k", *range(5))
    node.replicate_from(other)
    return node


@pytest.mark.parametrize("form", [1, 3, 4, VERSION])
@pytest.mark.parametrize("cells", [1, 2, 3, 100])
def test_a_snapshot_may_be_split_anywhere(monkeypatch, form, cells):
    monkeypatch.setattr(disk_format, "CELLS", cells)
    node, copy = varied(form), Node(WallClock(), 3, form=1)
    load(copy.store, [b"", *pieces(b"".join(dump(node.store)), cells)])
    assert copy.store.format == form
    assert_equal(copy, node)
    assert copy.store.clock.next() > max(stamp for vector in node.store.seen for stamp in vector.values())


def test_a_truncated_or_extended_snapshot_is_an_error(monkeypatch):
    monkeypatch.setattr(disk_format, "CELLS", 1)
    node = Node(WallClock())
    node.run("HSET", "k", *range(4))
    node.run("SET", "l", "v")
    data = b"".join(dump(node.store))
    for damaged in [data + data[1:], *(data[:end] for end in range(len(data)))]:
        with pytest.raises(InvariantError):
            load(Node(WallClock()).store, [damaged])
