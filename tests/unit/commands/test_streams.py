"""Tests the stream and consumer group structures against plain lists and dicts.

Command replies are compared with Redis in tests/differential.
"""

from __future__ import annotations

import struct
import tracemalloc
from contextlib import suppress
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.commands.registry import Context, lookup
from raftkv.errors import CommandError, InvariantError
from raftkv.fast import FORM, stream_node
from raftkv.machine.batch import header, plain
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_command
from raftkv.store import listpack as packing
from raftkv.store.consumers import Group
from raftkv.store.id_rows import CHUNK_ROWS, IdRows
from raftkv.store.keyspace import Keyspace
from raftkv.store.rdb.encodings import listpack
from raftkv.store.stream import BLOCK_ENTRIES, ID_MAX, ID_MIN, Stream, id_of, id_text
from raftkv.store.value_types.streams import STREAM
from raftkv.store.value_types.streams.rdb_writer import node
from tests.unit.eventual.eventual_nodes import DATABASE, Node, WallClock
from tests.unit.examples import examples

words = st.lists(st.sampled_from((b"f", b"g", b"", b"7", b"v" * 200)), min_size=2, max_size=2)
ids = st.integers(0, 400).map(lambda number: id_of(number // 3, number % 3))
steps = st.lists(
    st.one_of(
        st.tuples(st.just("append"), st.integers(1, 150), words),
        st.tuples(st.just("delete"), ids, st.none()),
        st.tuples(st.just("trim"), st.integers(0, 300), st.none()),
        st.tuples(st.just("below"), ids, st.none()),
    ),
    max_size=12,
)


# ------------------------------------------------------------------ entries
@settings(max_examples=examples(60), deadline=None)
@given(steps, ids, ids, st.integers(0, 250))
def test_a_stream_is_a_sorted_list_of_entries(changes, low, high, count):
    stream, model, last, added = Stream(), {}, 0, 0
    for name, number, entry in changes:
        if name == "append":
            for _ in range(number):
                last, added = last + 1, added + 1
                stream.append(id_of(last // 3, last % 3), entry)
                model[id_of(last // 3, last % 3)] = entry
        elif name == "delete":
            assert stream.delete(number) == (model.pop(number, None) is not None)
        elif name == "trim":
            gone = sorted(model)[: max(len(model) - number, 0)]
            assert stream.trim_to_length(number) == len(gone)
            model = {item: model[item] for item in model if item not in gone}
        else:
            assert stream.trim_below(number) == sum(item < number for item in model)
            model = {item: model[item] for item in model if item >= number}
    expected = sorted(model.items())
    assert (list(stream), len(stream), stream.added) == (expected, len(expected), added)
    assert [stream.first_entry_id, stream.last_entry_id] == (
        [expected[0][0], expected[-1][0]] if expected else [ID_MIN] * 2
    )
    found = [item for item in expected if low <= item[0] <= high]
    assert stream.between(low, high, count) == found[:count]
    assert stream.between(low, high, count, reverse=True) == found[::-1][:count]
    assert all(stream.get(item) == entry for item, entry in expected)
    loaded = Stream.unpack(stream.pack())
    assert loaded == stream == stream.copy()
    assert list(loaded.digest_parts()) == list(stream.digest_parts())


def test_approximate_trimming_removes_whole_blocks():
    stream = Stream()
    for number in range(1, 10 * BLOCK_ENTRIES + 1):
        stream.append(id_of(number, 0), [b"f", b"v"])
    assert stream.trim_to_length(BLOCK_ENTRIES + 1, 3 * BLOCK_ENTRIES) == 3 * BLOCK_ENTRIES
    assert stream.trim_to_length(BLOCK_ENTRIES + 1, 0) == 5 * BLOCK_ENTRIES
    assert stream.trim_below(id_of(8 * BLOCK_ENTRIES + 2, 0), 0) == 0
    assert stream.between(ID_MIN, ID_MAX, 1)[0][0] == id_of(8 * BLOCK_ENTRIES + 1, 0)


def test_corrupt_stream_raises_only_expected_errors():
    stream = Stream()
    for number in range(1, 4):
        stream.append(id_of(number, 0), [b"f", b"v" * number])
    stream.editable_groups()[b"g"] = group = Group(id_of(2, 0), 2)
    group.deliver(id_of(1, 0), group.consumer(b"c", 5), 5, 1)
    raw = stream.pack()
    for at in range(len(raw)):
        for bad in (raw[:at], raw[:at] + bytes([raw[at] ^ 0x15]) + raw[at + 1 :]):
            with suppress(
                InvariantError, ValueError, KeyError, struct.error
            ):  # the errors that the snapshot loader handles
                Stream.unpack(bad)


@settings(deadline=None)
@given(
    st.one_of(
        st.integers(-(1 << 63), (1 << 63) - 1).map(lambda item: b"%d" % item),
        st.binary(max_size=200),
        st.integers(0, 70_000).map(bytes),
    )
)
def test_listpack_elements_round_trip(word):
    made = packing.element(word)
    assert len(made) == packing.element_bytes(word)
    assert listpack(packing.listpack([made, packing.integer(-5), made])) == [word, b"-5", word]


@pytest.mark.skipif(FORM != "c", reason="the C extension is not built")
def test_c_and_python_write_the_same_nodes():
    texts = [
        b"",
        b"v",
        b"-0",
        b"01",
        b"99999999999999999999",
        *(b"w" * size for size in (63, 64, 126, 127, 4095, 4096, 17_000)),
    ]
    texts += [
        b"%d" % (sign * (1 << bits) + more)
        for bits in (0, 7, 12, 15, 23, 31, 62)
        for sign in (1, -1)
        for more in (-1, 0)
    ]
    stream = Stream()
    for number, word in enumerate(texts * 9, 1):
        names = (b"f", b"g", b"17")[: 1 + number % 7 % 3]
        stream.append(
            id_of(number << number % 40, number << 57 & (1 << 64) - 1),
            [part for name in names for part in (name, word)],
        )
    assert len(stream.blocks) > 20
    assert list(map(stream_node, stream.open_blocks())) == list(map(node, stream.open_blocks()))


# ------------------------------------------------------------------ groups
@settings(max_examples=examples(60), deadline=None)
@given(st.lists(st.tuples(st.booleans(), st.integers(0, 3 * CHUNK_ROWS)), max_size=60), st.integers(0, 800))
def test_rows_stay_in_the_order_of_their_ids(changes, start):
    model = {id_of(number, 0): b"old" for number in range(0, 2 * CHUNK_ROWS, 2)}
    rows = IdRows(19)
    for entry_id, rest in model.items():
        rows.put(entry_id, rest)
    for puts, number in changes:
        entry_id = id_of(number, 0)
        if puts:
            rows.put(entry_id, b"new")
            model[entry_id] = b"new"
        else:
            assert rows.remove(entry_id) == (model.pop(entry_id, None) is not None)
    expected = [entry_id + model[entry_id] for entry_id in sorted(model)]
    assert (list(rows.rows()), len(rows)) == (expected, len(expected))
    assert list(rows.rows(id_of(start, 0))) == [row for row in expected if row >= id_of(start, 0)]
    assert IdRows(19, rows.packed()).packed() == b"".join(expected)
    assert all(rows.get(entry_id) == rest for entry_id, rest in model.items())


def test_an_entry_is_pending_for_one_consumer():
    group = Group(ID_MIN, 0)
    consumer, other = group.consumer(b"one", 1), group.consumer(b"other", 1)
    for number in range(1, 600):
        group.deliver(id_of(number, 0), consumer, 7, 1)
    group.deliver(id_of(9, 0), other, 8, 2)
    assert (len(consumer.pending), len(other.pending), len(group)) == (598, 1, 599)
    assert [found[1:] for found in group.pending(consumer=other)] == [(other, 8, 2)]
    assert group.acknowledge(id_of(9, 0))
    assert not group.acknowledge(id_of(9, 0))
    assert group.drop(b"one") == 598
    assert (len(group), group.edges()) == (0, None)
    assert group.consumer(b"third", 1).number == 2


# ------------------------------------------------------------------ time
def run(machine: StateMachine, index: int, stamp_ms: int, row: str) -> object:
    argv = row.encode().split()
    [[reply]] = machine.apply(index, header(stamp_ms, 2) + b"".join(plain(0, 1, [encode_command(argv)])))
    return reply


def test_ids_increase_when_the_next_leader_has_an_earlier_clock():
    machine = StateMachine()
    replies = [run(machine, at, stamp, "XADD s * f v") for at, stamp in enumerate((5000, 5000, 3000, 6000, 100), 1)]
    assert replies == [b"5000-0", b"5000-1", b"5000-2", b"6000-0", b"6000-1"]


def test_idle_time_uses_log_timestamps():
    machine = StateMachine()
    for index, row in enumerate(("XADD s * f v", "XGROUP CREATE s g 0", "XREADGROUP GROUP g a STREAMS s >"), 1):
        run(machine, index, 1000, row)
    assert run(machine, 4, 1999, "XAUTOCLAIM s g b 1000 0") == [b"0-0", [], []]
    assert run(machine, 5, 2000, "XAUTOCLAIM s g b 1000 0") == [b"0-0", [[b"1000-0", [b"f", b"v"]]], []]


# ------------------------------------------------------------------ snapshots and eventual databases
def test_only_a_keyspace_that_had_a_stream_needs_a_newer_reader():
    keyspace = Keyspace()
    assert not keyspace.may_hold(STREAM)
    for row in (b"XADD s NOMKSTREAM * f v", b"XADD s 1 f v"):
        argv = row.split()
        lookup(argv).function(Context(keyspace), argv)
        assert keyspace.may_hold(STREAM) == (b"NOMKSTREAM" not in argv)


@pytest.mark.parametrize("row", ["XADD s * f v", "XLEN s", "XREAD STREAMS s 0", "XGROUP CREATE s g 0 MKSTREAM"])
def test_eventual_databases_refuse_streams(row):
    node = Node(WallClock())
    reply = node.run(*row.split())
    assert isinstance(reply, CommandError)
    assert f"database {DATABASE} is eventual and has no streams" in str(reply)


def test_ids_are_formatted_as_in_redis():
    assert id_text(ID_MAX) == b"18446744073709551615-18446744073709551615"


# ------------------------------------------------------------------ copies
@pytest.mark.parametrize("size", [3, BLOCK_ENTRIES, BLOCK_ENTRIES + 3])
@pytest.mark.parametrize(
    "row", ["XADD c * f v", "XADD c MAXLEN 2 * g v", "XDEL c 2", "XTRIM c MAXLEN 1", "XTRIM c MAXLEN ~ 0"]
)
def test_a_copy_changes_alike_on_a_replica_that_loaded_it_from_a_snapshot(size, row):
    live, loaded = StateMachine(), StateMachine()
    for index, step in enumerate([*(f"XADD s {ms + 1} f v" for ms in range(size)), "COPY s c"], 1):
        run(live, index, 1000, step)
    loaded.load(live.dump())
    source = live.keyspace[0].get(b"s").pack()

    def outcome(machine, step):
        context, raw = machine.read_context(1000, Random(0)), encode_command(step.encode().split())
        replies = machine.runner.run_encoded(context, raw, 1, 2, 1 << 20, writes=True).replies
        copy = machine.keyspace[0].get(b"c")
        return replies, list(copy.digest_parts()), STREAM.estimate_memory(copy, 0)

    for step in ("XRANGE c - +", row, "XADD c * f w", "XINFO STREAM c FULL"):
        assert outcome(live, step) == outcome(loaded, step)
    assert live.keyspace[0].get(b"s").pack() == source != live.keyspace[0].get(b"c").pack()


def test_restore_leaves_no_scratch_database_to_the_garbage_collector():
    context = Context(Keyspace())

    def call(*argv):
        return lookup([*argv]).function(context, [*argv])

    call(b"XADD", b"s", b"1", b"f", b"v")
    call(b"RESTORE", b"first", b"0", payload := bytes(call(b"DUMP", b"s")))
    tracemalloc.start()
    try:
        call(b"RESTORE", b"second", b"0", payload)
        assert tracemalloc.get_traced_memory()[0] < 32 * 1024
    finally:
        tracemalloc.stop()


def test_a_restored_stream_is_as_compact_as_a_copy_and_can_grow():
    context = Context(Keyspace())

    def call(*argv):
        return lookup([*argv]).function(context, [*argv])

    for number in range(1, 65):
        call(b"XADD", b"s", b"%d" % number, b"f", b"v")
    call(b"RESTORE", b"restored", b"0", bytes(call(b"DUMP", b"s")))
    assert context.db.raw(b"restored").measure(0) == context.db.raw(b"s").copy().measure(0)
    for key in b"s", b"restored":
        call(b"XADD", key, b"65", b"f", b"v")
    assert context.db.raw(b"restored") == context.db.raw(b"s")
