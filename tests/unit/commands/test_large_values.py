"""Commands that touch a small part of a large value, and what scripts pay for them before and from cluster version 10."""

from __future__ import annotations

from random import Random
from zlib import crc32

import pytest

from raftkv.commands.registry import Context, lookup
from raftkv.commands.request_memory import RequestMemory, elements_max
from raftkv.commands.traits import ExecutedCommand
from raftkv.errors import LimitError
from raftkv.fast import HashValue, IndexedSet, ZSet
from raftkv.machine.batch import header, plain
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_command
from raftkv.store.keyspace import Keyspace
from raftkv.store.stream import ID_MAX, Stream, id_of
from raftkv.versions import V9, V10

SIZE = 20_000
NAMES = [b"m%d" % number for number in range(SIZE)]


def context(value, version):
    ctx = Context(Keyspace(), version=version)
    ctx.db.set(b"k", value)
    return ctx


def run(ctx, line):
    """Return the reply, and the steps that a script pays."""
    argv, size = line.encode().split(), len(ctx.db.get(b"k"))
    command, ctx.examined = lookup(argv), 0
    reply = command.function(ctx, argv)
    return reply, command.script_cost(ExecutedCommand(ctx.db, argv, reply, size, ctx.examined, ctx.version))


def collection(name):
    return HashValue(dict.fromkeys(NAMES, b"1")) if name == "HSCAN" else ZSet(dict.fromkeys(NAMES, 1.0))


@pytest.mark.parametrize("name", ["HSCAN", "ZSCAN"])
def test_pages_have_about_count_names(name):
    ctx, cursor, pages = context(collection(name), V10), 0, []
    while cursor or not pages:
        (cursor, page), steps = run(ctx, f"{name} k {cursor} COUNT 20")
        cursor = int(cursor)
        pages.append(page[::2])
        assert steps < 5000
    assert sorted(found for page in pages for found in page) == sorted(NAMES)
    assert max(map(len, pages)) <= 50
    assert len(pages) <= SIZE // 20 + 1


@pytest.mark.parametrize("name", ["HSCAN", "ZSCAN"])
def test_old_entries_get_a_64th_and_pay_for_all(name):
    (cursor, page), steps = run(context(collection(name), V9), f"{name} k 0 COUNT 20")
    assert int(cursor) == 2**32 * 313 // SIZE
    assert page[::2] == sorted(found for found in NAMES if crc32(found) < int(cursor))
    assert steps == 500 + 12 * SIZE


@pytest.mark.parametrize(("version", "calls"), [(V9, 64), (V10, SIZE // 10 + 1)])
def test_a_script_can_scan_a_large_hash(version, calls):
    script = b"local at, n = 0, 0 repeat at, n = redis.call('HSCAN', 'k', at)[1], n + 1 until at == '0' return n"
    machine = StateMachine()
    machine.keyspace[0].set(b"k", collection("HSCAN"))
    assert machine.apply(1, header(1, version) + b"".join(plain(0, 1, [encode_command([b"EVAL", script, b"0"])]))) == [
        [calls]
    ]


@pytest.mark.parametrize(("version", "steps"), [(V9, 1900 + 6 * SIZE // 32), (V10, 1900)])
def test_the_charge_for_a_field_ttl(version, steps):
    assert run(context(collection("HSCAN"), version), "HEXPIRE k 9 FIELDS 1 m1") == ([1], steps)


@pytest.mark.parametrize(("version", "examined"), [(V9, 300 + SIZE // 64), (V10, 300)])
def test_a_search_for_any_members_stops_early(version, examined):
    ctx = context(ZSet(dict.fromkeys(NAMES, 3479099956230698.0)), version)
    reply, _ = run(ctx, "GEOSEARCH k FROMMEMBER m1 BYRADIUS 1 km COUNT 300 ANY")
    assert (reply, ctx.examined) == (sorted(NAMES)[:300], examined)


def stream_of(size):
    stream = Stream()
    for number in range(1, size + 1):
        stream.append(id_of(number, 0), [b"f" if number % 7 else b"g", b"%d" % number])
    return stream


def test_the_radix_tree_and_memory_of_a_long_stream_are_extrapolated():
    stream = stream_of(SIZE)
    exact, estimate = (run(context(stream, at), "XINFO STREAM k")[0][b"radix-tree-nodes"] for at in (V9, V10))
    assert estimate == pytest.approx(exact, rel=0.1)
    db = context(stream, V10).db
    assert db.weigh(b"k", stream, 5) == pytest.approx(db.weigh(b"k", stream), rel=0.1)


def trim_one_by_one(stream, max_length, below, limit, acked):
    """The model of ``Stream.trim_with_groups``."""
    last, removed, examined = stream.read_by_all if acked else ID_MAX, 0, 0
    stream.blocks[:] = stream.open_blocks()
    for block in stream.blocks.copy():
        if len(stream) <= max_length or block.first > last or (limit and removed + block.live > limit):
            break
        is_whole = len(stream) - block.live >= max_length and (below is None or block.last < below)
        for entry_id, _ in block.entries(0, block.live):
            if len(stream) <= max_length or entry_id > last or (below is not None and entry_id >= below):
                break
            examined += 1
            if not acked or stream.is_acknowledged(entry_id):
                stream.drop_references(entry_id)
                block.remove(block.count_below(entry_id), block.count_up_to(entry_id))
                stream._grow(-1)
                removed += 1
        if not is_whole:
            break
        if not block.live:
            stream.blocks.remove(block)
    return removed, examined


@pytest.mark.parametrize("seed", range(30))
def test_trimming_by_blocks_equals_trimming_by_entries(seed):
    rng, stream = Random(seed), stream_of(700)
    ctx = context(stream, V10)
    for group in range(seed % 3):
        run(ctx, f"XGROUP CREATE k {group} 0")
        for consumer in "aba":
            run(ctx, f"XREADGROUP GROUP {group} {consumer} COUNT {rng.randrange(100, 300)} STREAMS k >")
        some = [str(number) for number in rng.sample(range(1, 701), rng.choice([30, 350, 690]))]
        run(ctx, f"XACK k {group} {' '.join(some[20:])}")
        run(ctx, f"XNACK k {group} FAIL IDS 10 {' '.join(some[:10])}")
        run(ctx, f"XDEL k {' '.join(some[5:25])}")
        run(ctx, f"XREADGROUP GROUP {group} c COUNT 1 CLAIM 0 STREAMS k >")
    model = stream.copy()
    for _ in range(3):
        max_length, below = rng.choice([(rng.randrange(700), None), (0, id_of(rng.randrange(700), 0))])
        limit, acked = rng.choice([0, 0, 250]), rng.random() < 0.5
        assert stream.trim_with_groups(max_length, below, limit, acked=acked) == trim_one_by_one(
            model, max_length, below, limit, acked
        )
        assert stream.pack() == model.pack()
        for ours, theirs in zip(stream.groups.values(), model.groups.values(), strict=True):
            idle = [[entry.entry_id for entry in group.by_idle_time(bool, ID_MAX)] for group in (ours, theirs)]
            assert idle[0] == idle[1]


@pytest.mark.parametrize("order", ["ASC", "DESC"])
@pytest.mark.parametrize("count", [1, 5, 100])
def test_a_stored_search_with_a_count_is_the_start_of_the_whole_search(order, count):
    ctx = context(ZSet((name, 3479099956230698 + at % 900) for at, name in enumerate(NAMES[:2000])), V10)
    search = f"k FROMMEMBER m400 BYRADIUS 1 km {order} STOREDIST"
    run(ctx, f"GEOSEARCHSTORE all {search}")
    assert run(ctx, f"GEOSEARCHSTORE some {search} COUNT {count}")[0] == count
    assert list(ctx.db.get(b"some").scores.items()) == list(ctx.db.get(b"all").scores.items())[:count]


@pytest.mark.parametrize("limit", [0, 1, 400, 1000, 5000, SIZE])
def test_the_size_of_an_intersection_up_to_a_limit(limit):
    ctx = context(IndexedSet(NAMES), V10)
    ctx.db.set(b"other", IndexedSet(name + b"x" * (at % 2) for at, name in enumerate(NAMES)))
    for name in "SINTERCARD", "ZINTERCARD":
        assert run(ctx, f"{name} 2 k other LIMIT {limit}")[0] == min(limit or SIZE, SIZE // 2)


def test_a_union_is_in_order_of_first_appearance():
    ctx = context(IndexedSet(NAMES[::2]), V10)
    ctx.db.set(b"other", IndexedSet(NAMES))
    assert run(ctx, "SUNION k other")[0] == run(ctx, "SUNION k other k")[0] == NAMES[::2] + NAMES[1::2]


@pytest.mark.parametrize("spare", [0, 5_000_000, 5_000_077])
def test_a_search_knows_where_the_memory_budget_ends(spare):
    ctx = Context(Keyspace())
    ctx.memory = RequestMemory(spare, 0, tiers=False)
    ctx.memory.hold(spare // 7)
    ctx.require_elements(most := elements_max(ctx, 100), 100)
    with pytest.raises(LimitError):
        ctx.require_elements(most + 1, 100)


def test_a_large_sample_begins_like_a_small_one():
    few, many = (run(context(collection("HSCAN"), V10), f"HRANDFIELD k {count}")[0] for count in (3000, 15_000))
    pairs, _ = run(context(collection("HSCAN"), V10), "HRANDFIELD k 15000 WITHVALUES")
    assert (many[:3000], len(set(many)), pairs) == (few, 15_000, [(name, b"1") for name in many])
