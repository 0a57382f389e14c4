"""A large value is saved, loaded and hashed in pieces, with the same result and without a second copy."""

import math
import tracemalloc
from array import array
from itertools import chain
from operator import eq
from random import Random
from unittest.mock import Mock

import pytest

from chaos.tier import MemoryEngine
from raftkv.documents import pieces as json_pieces
from raftkv.documents.document import Document
from raftkv.errors import InvariantError
from raftkv.fast import FORM
from raftkv.store import consumers, pieces
from raftkv.store.cold import ColdStore, Placement, is_cold, pack, value_digest
from raftkv.store.dump import CHUNK_BYTES, dump
from raftkv.store.dump_format import FRAME
from raftkv.store.loader import load
from raftkv.store.rdb import writer
from raftkv.store.value_types.registry import BY_NUMBER, value_type_of
from raftkv.versions import V10, V11
from tests.golden import write as golden
from tests.unit.history.command_node import Node

MIB = 1 << 20


def frames(chunks):
    data, at = b"".join(chunks), 0
    while at < len(data):
        yield data[at : (at := at + FRAME.size + FRAME.unpack_from(data, at)[0])]


def kinds(chunks):
    return b"".join(frame[FRAME.size :][:1] for frame in frames(chunks))


def test_every_type_is_the_same_after_loading_its_pieces():
    keyspace = golden.machine_with_every_type().keyspace
    assert {value_type_of(value).number for _, value in keyspace[0].items()} == BY_NUMBER.keys()
    split = [*dump(keyspace, 0)]
    assert kinds(split).count(b"L") == keyspace[0].size
    assert [*dump(load(split))] == [*dump(keyspace)]


def test_a_stream_of_many_blocks_is_the_same_after_loading_its_pieces():
    keyspace = golden.machine_with_long_stream(4000).keyspace
    split = [*dump(keyspace, 0)]
    assert 3 < kinds(split).count(b"M") < len(keyspace[0].get(b"stream").blocks)
    assert [*dump(load(split))] == [*dump(keyspace)]


def test_a_snapshot_that_lacks_any_piece_is_refused():
    split = [*frames(dump(golden.machine_with_every_type().keyspace, 0))]
    ends = [at for at in range(1, len(split)) if kinds(split[at - 1 : at + 1]) in {b"ML", b"MX"}]
    for at in ends:
        with pytest.raises(InvariantError):
            load([*split[: at - 1], *split[at:]])
    assert len(ends) > len(BY_NUMBER)


def test_digests_do_not_depend_on_what_counts_as_large(monkeypatch):
    values = [value for _, value in golden.machine_with_every_type().keyspace[0].items()]
    whole = [*map(value_digest, values)]
    monkeypatch.setattr(pieces, "_SORTED_AT_ONCE", 0)
    for module in (pieces, consumers):
        monkeypatch.setattr(module, "LARGE_BYTES", 0)
    for kind in BY_NUMBER.values():
        monkeypatch.setattr(type(kind), "is_large", lambda *_: True)
        monkeypatch.setattr(type(kind), "spill_length_max", -1)
    assert [*map(value_digest, values)] == whole


@pytest.mark.parametrize(("version", "is_split"), [(V10, False), (V11, True)])
def test_a_member_of_the_previous_release_is_sent_no_pieces(version, is_split):
    node = Node()
    node.write("SETRANGE k 5000000 x", version=version)
    assert (b"L" in kinds([*node.machine.dump()][1:])) == is_split


def random_json(rng, depth):
    def text():
        return "".join(rng.choices(':"[]{},\\aé\n😀', k=rng.choice((0, 1, 2, 90))))

    kind, count = rng.randrange(5 if depth else 3), rng.choice((0, 1, 6))
    if kind < 3:
        return text() if kind else rng.choice((None, True, 2**64 - 1, -0.0, 1e300))
    items = [random_json(rng, depth - 1) for _ in range(count)]
    return items if kind == 3 else {text(): item for item in items}


@pytest.mark.parametrize("piece_bytes", [20, 70, 300])
def test_the_pieces_of_a_document_are_its_text(monkeypatch, piece_bytes):
    monkeypatch.setattr(json_pieces, "PIECE_BYTES", piece_bytes)
    for seed in range(150):
        document = Document.unpack(b"T" + Document.of(random_json(Random(seed), 3)).text())
        *first, last = document.split()
        assert b"".join([*first, last]) == document.pack()
        joining = Document.join()
        assert not any(map(joining.send, [None, *first]))
        with pytest.raises(StopIteration) as done:
            joining.send(last)
        joined = done.value.value
        assert (joined.pack(), joined.memory, joined.strings) == (document.pack(), document.memory, document.strings)


def names(count, size=200):
    return [b"%0*d" % (size, number * 7919 % count) for number in range(count)]


def pairs(count):
    return chain.from_iterable((name, b"1") for name in names(count))


def appended(field, value, count):
    return [
        b"EVAL",
        b"for _ = 1, %d do redis.call('XADD', KEYS[1], '*', %b, %b) end" % (count, field, value),
        b"1",
        b"k",
    ]


LARGE = {
    "string": lambda: [[b"SET", b"k", bytes(20 * MIB)]],
    "list": lambda: [[b"RPUSH", b"k", *names(2000, 10_000)]],
    "set": lambda: [[b"SADD", b"k", *names(101_000)]],
    "hash": lambda: [[b"HSET", b"k", *pairs(101_000)]],
    "zset": lambda: [[b"ZADD", b"k", *reversed([*pairs(101_000)])]],
    "field TTLs": lambda: [[b"HSET", b"k", *pairs(101_000)], b"HEXPIRE k 99 FIELDS 1".split() + names(1)],
    "stream": lambda: [appended(b"'f'", b"string.rep('v', 2000)", 10_000)],
    "document": lambda: [[b"JSON.SET", b"k", b"$", b'{"a":["%b"]}' % b'","'.join(names(10_000, 2000))]],
    "time series": lambda: [
        "TS.CREATE k",
        *(
            [b"TS.LOADCHUNK", b"k", array("q", range(at, at + 50_000)).tobytes(), bytes(400_000)]
            for at in range(0, 1_300_000, 50_000)
        ),
    ],
    "vector set": lambda: [
        [b"VADD", b"k", b"VALUES", b"1", b"1", name, b"SETATTR", b'"%b"' % name] for name in names(1000, 10_000)
    ],
    "filter": lambda: [f"BF.RESERVE k 0.01 {15 * MIB}"],
    "top-k": lambda: ["TOPK.RESERVE k 2000 20000 4 0.9", *([b"TOPK.ADD", b"k", name] for name in names(2000, 10_000))],
}


@pytest.mark.extended
@pytest.mark.parametrize("shape", LARGE)
def test_a_large_value_is_never_copied(shape):
    """Each value takes about 20 MiB."""
    keyspace = Node(*LARGE[shape]()).machine.keyspace
    chunks = [*dump(keyspace)]
    tracemalloc.start()
    try:
        assert all(map(eq, dump(keyspace), chunks))
        value_digest(keyspace[0].raw(b"k"))
        saving = tracemalloc.get_traced_memory()[1]
        tracemalloc.reset_peak()
        loaded = load(chunks)
        kept, loading = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    is_marshalled = (shape, FORM) == ("string", "python")  # as a slot of strings is, to avoid copy-on-write
    assert saving < (28 if is_marshalled else 18) * MIB
    assert loading - kept < 8 * MIB
    assert all(map(eq, dump(loaded, math.inf), dump(keyspace, math.inf)))


def test_the_collections_of_one_slot_do_not_share_one_frame():
    node = Node(*([b"RPUSH", b"{tag}%d" % number, bytes(50_000)] for number in range(100)))
    assert max(map(len, frames(dump(node.machine.keyspace)))) < 3 * CHUNK_BYTES


def test_an_rdb_file_has_a_long_list_in_several_chunks():
    databases = Node([b"RPUSH", b"k", *names(300, 10_000)]).machine.keyspace.databases
    assert max(map(len, writer.dump(databases, {}))) < 2 * CHUNK_BYTES


def test_a_tiered_follower_without_free_memory_does_not_move_large_values():
    store = ColdStore(MemoryEngine())
    store.request_bytes_max = 4 * MIB
    keyspace = Node(*([b"SET", b"{k}%d" % number, bytes(5 * MIB)] for number in range(3))).machine.keyspace
    loaded = load(dump(keyspace), Placement(store, 0, pinned_bytes=8 * MIB))
    assert [is_cold(loaded[0].stored(b"{k}%d" % number)) for number in range(3)] == [False, False, True]


def test_a_document_whose_text_is_too_long_for_the_tier_is_not_packed(monkeypatch):
    document = Document.of([{"n" * 100_000: 0}] * 1100, parsed_bytes=MIB)
    monkeypatch.setattr(Document, "pack", packing := Mock(return_value=b""))
    assert len(document) < 2 * MIB
    assert (pack(b"k", document), packing.call_count) == (None, 0)
