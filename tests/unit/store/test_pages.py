"""Collections with pages on disk behave like those in memory, and stay on disk whatever commands do."""

from __future__ import annotations

import errno
import math
import tracemalloc
from array import array
from itertools import chain
from random import Random

import pytest

from chaos.fuzz.replicated import _reload
from chaos.fuzz.spilling import EagerTier
from chaos.tier import MemoryEngine
from raftkv.access.scripts import as_unrestricted
from raftkv.branches import fingerprints
from raftkv.errors import ColdReadError, CommandError, LimitError
from raftkv.machine import memory
from raftkv.machine.batch import PLAIN, TXN, Group, encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.machine.tier import FixedTier
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.store.cold import ColdStore, is_cold, is_on_disk, paged_bytes, value_digest
from raftkv.store.digest import digest_of
from raftkv.store.dump import dump
from raftkv.store.jobs import JobLimits
from raftkv.store.loader import IncrementalLoader
from raftkv.store.parts import little_endian
from raftkv.store.spilling import Spiller
from raftkv.store.stream import ID_MAX, ID_MIN, Stream, id_text
from raftkv.store.timeseries import bucket_values
from raftkv.store.timeseries.aggregation import AGGREGATORS, aggregate
from raftkv.store.timeseries.samples import Samples
from raftkv.store.usage import KeyspaceUsage
from raftkv.store.value_types.registry import value_type_of
from raftkv.versions import LATEST
from raftkv.work import SERIES_SAMPLES
from tests.repetition import scaled, soak_after
from tests.unit.commands.json_nodes import to_argv
from tests.unit.hooks.hook_node import library
from tests.unit.rollback.twins import LIMIT, script

KIB, MIB = 1 << 10, 1 << 20
BRANCH = 15


class Node:
    def __init__(self, tier=None, request_bytes=1 << 30):
        self.machine = StateMachine()
        self.machine.tier = tier
        self.apply(memory.ceiling_group(0, 1 << 40))
        self.apply(memory.jobs_group(JobLimits(False, (), 1 << 30, 1 << 30, request_bytes)))

    def apply(self, group):
        index = self.machine.index + 1
        return self.machine.apply(index, header(index, LATEST) + encode_group(group))[0]

    def send(self, calls, kind=PLAIN, database=0):
        calls = [as_unrestricted(call.encode().split() if isinstance(call, str) else call) for call in calls]
        return self.apply(Group(kind, database, len(calls), encode_commands(calls)))

    def run_fast(self, calls):
        """Apply commands as a follower does, which is in C where possible."""
        self.machine._collect_replies = False
        self.send(calls)
        self.machine._collect_replies = True

    def value(self, key=b"k"):
        return self.machine.keyspace.databases[0].stored(key)


# ------------------------------------------------------------------ the same results
def list_calls(rng, _now):
    def element():
        return str(rng.randrange(30)) + "x" * rng.choice((0, 0, 0, 3, 300))

    side, at, other = rng.choice("LR"), rng.randint(-150, 150), rng.randint(-150, 150)
    push = [f"{side}PUSH k {' '.join(element() for _ in range(rng.choice((1, 20, 90))))}"]
    return rng.choice(
        [
            *[push] * 4,
            [f"{side}POP k"] * rng.randint(1, 30),
            [f"{side}POP k {abs(at) // 3}"],
            [f"LRANGE k {at} {other}", f"LINDEX k {at}", "LLEN k"],
            [f"LSET k {at} {element()}"],
            [f"LTRIM k {abs(at) // 8} {-1 - abs(other) // 8}"],
            [f"LTRIM k {at} {other}" if at % 5 == 0 else "LRANGE k 0 -1"],
            [f"LREM k {at // 40} {element()}"],
            [f"LINSERT k {rng.choice(('BEFORE', 'AFTER'))} {element()} {element()}"],
            [f"LPOS k {element()} RANK {at // 50 or 1} COUNT {other % 4} MAXLEN {abs(other)}"],
            [f"LMOVE k {rng.choice('kc')} {rng.choice(('LEFT RIGHT', 'RIGHT LEFT'))}"] * 5,
            [f"SORT k ALPHA LIMIT {at} 5", f"SORT k BY nosort LIMIT {at} {other} DESC"],
        ]
    )


def stream_calls(rng, now):
    def entry():
        return f"{rng.choice('fffg')} {'v' * rng.choice((1, 900, 900, 1500, 1500, 5000, 40_000))}"

    ms, count, about = max(now - rng.randrange(40), 0), rng.randint(1, 40), rng.choice("=~")
    ids = [f"{ms + at // 12}-{at % 12}" for at in range(rng.randrange(4), 4 + 3 * count)]
    return rng.choice(
        [
            *[[f"XADD k * {entry()}" for _ in range(12)] + ["XGROUP CREATE k g 0"]] * 7,
            [f"XADD k MAXLEN {about} {5 * count} * {entry()}"] * 4,
            [f"XRANGE k {ms}-3 + COUNT {count}", f"XREVRANGE k {ms}-3 {max(ms - count, 0)}", f"XREAD STREAMS k {ms}"],
            [f"XDEL k {' '.join(ids)}"],
            [f"XDEL k {' '.join(f'{max(now - at // 12, 0)}-{at % 12}' for at in range(60))}"],
            [f"XTRIM k MAXLEN {about} {5 * count - 5} {rng.choice(('', 'ACKED', 'DELREF'))}"],
            [f"XTRIM k MINID {rng.choice(('=', '~'))} {max(ms - 20, 0)}-5", f"XTRIM k MINID ~ {ms} LIMIT {count}"],
            [f"XREADGROUP GROUP g a COUNT {count} STREAMS k {rng.choice('>>0')}"],
            [f"XACKDEL k g IDS {len(ids[::3])} {' '.join(ids[::3])}", f"XACK k g {' '.join(ids)}"],
            [f"XAUTOCLAIM k g b 0 {ms} COUNT {count}", f"XCLAIM k g a 0 {' '.join(ids)}"],
            ["XINFO STREAM k", f"XINFO STREAM k FULL COUNT {count}", "XINFO GROUPS k"],
        ]
    )


def series_calls(rng, now):
    at, span = max(2000 * now - rng.randrange(60_000), 0), rng.choice((1, 500, 9000))
    return rng.choice(
        [
            *[
                [
                    "TS.CREATE k DUPLICATE_POLICY SUM",
                    "TS.MADD " + " ".join(f"k {2000 * now + 3 * step} {step}" for step in range(600)),
                ]
            ]
            * 4,
            [f"TS.ADD k {at + step} 0.5" for step in range(4)] + [f"TS.ADD k {2000 * now} 1"],
            [f"TS.DEL k {at} {at + span}"],
            [f"TS.DEL k {max(2000 * now - span, 0)} +"],
            [f"TS.RANGE k {at} {at + span}", f"TS.REVRANGE k - {at} COUNT 3", "TS.GET k", "TS.INFO k"],
            [f"TS.RANGE k {at} + COUNT 5 AGGREGATION {rng.choice(AGGREGATORS)} {span}"],
            [f"TS.ALTER k RETENTION {rng.choice((0, 50_000))}"],
            ["TS.CREATE d", "TS.CREATERULE k d AGGREGATION twa 7000", "TS.RANGE d - + LATEST"],
        ]
    )


GENERIC = ["DUMP k", "MEMORY USAGE k", "COPY k c REPLACE", "RENAME c k", "TYPE k", "OBJECT ENCODING k"]
HOOK = [to_argv(library("pages", accept="return true")), "HOOK.ADD nested k* CHECK accept"]


def compare_random_calls(generate, page_sizes, steps, seed):
    """Return the most pages that the value had."""
    rng, tier = Random(seed), EagerTier(page_bytes=page_sizes[seed % 3], accounts=True)
    budget = rng.choice((1 << 30, 900 * KIB))
    plain, paged, most_pages = Node(None, budget), Node(tier, budget), 0
    for step in range(steps):
        now, kind, database = plain.machine.index + 1, PLAIN, 0
        calls = [*chain(*[generate(rng, now) for _ in range(rng.randint(1, 3))])]
        calls = [call.encode().split() for call in calls + rng.sample(GENERIC, rng.random() < 0.15)]
        if (draw := rng.random()) < 0.4:
            calls += [LIMIT] * rng.randrange(2)
            calls, kind = (calls, TXN) if draw < 0.25 else ([script(calls)], PLAIN)
        if step == steps // 2:  # hooks nest savepoints, and a branch shares pages
            calls, kind = HOOK if seed % 2 else [f"BRANCH.CREATE b DB {BRANCH}"], PLAIN
        elif step > steps // 2 and step % 4 == 0:
            database = BRANCH
        if draw > 0.8:
            plain.send(calls)
            paged.run_fast(calls)
        else:
            assert encode(paged.send(calls, kind, database), 3) == encode(plain.send(calls, kind, database), 3), step
        if rng.random() < 0.6:
            tier.spill(paged.machine.keyspace)
        if rng.random() < 0.05 and paged_bytes(paged.value()):
            paged.value().page_in()
        if rng.random() < 0.03:
            _reload(paged.machine, [*paged.machine.dump(rng.choice((1, math.inf)))])
        assert value_digest(paged.value() or b"") == value_digest(plain.value() or b""), step
        most_pages = max(most_pages, tier.store.pager.stubs)
    assert digest_of(paged.machine.keyspace) == digest_of(plain.machine.keyspace)
    return most_pages


@pytest.mark.parametrize("seed", soak_after(3, range(scaled(24))))
@pytest.mark.parametrize(
    ("generate", "page_sizes", "steps"),
    [(list_calls, (1, 20, 700), 400), (stream_calls, (1, 12_000, 60_000), 150), (series_calls, (64, 9000, 300), 40)],
    ids=["list", "stream", "series"],
)
def test_no_reply_refusal_or_digest_reveals_pages(generate, page_sizes, steps, seed):
    """With a few seeds, the value never gets pages. Another then takes their place."""
    assert any(compare_random_calls(generate, page_sizes, steps, seed + 600 * turn) > 1 for turn in range(3))


@pytest.mark.parametrize("name", AGGREGATORS)
def test_a_long_bucket_is_aggregated_to_the_same_value_without_being_held(name, monkeypatch):
    rng, samples = Random(1), Samples()
    for at in range(20_000):
        samples.put(3 * at, math.nan if at % 999 == 1 else rng.uniform(-1, 1) * 10 ** rng.randrange(20))
    expected = aggregate(name, samples, 2, 59_000, 58_999)
    monkeypatch.setattr(bucket_values, "HELD_SAMPLES_MAX", 100)
    found, peak = with_peak(lambda: aggregate(name, samples, 2, 59_000, 58_999))
    assert found == expected
    assert peak < 300 * KIB


# ------------------------------------------------------------------ bounded memory
COUNT, WIDTH = 600, 20_000
FILLS = {
    "list": lambda at: [b"RPUSH", b"k", (b"%d" % at).zfill(WIDTH)],
    "stream": lambda at: [b"XADD", b"k", b"%d-1" % at, b"f", bytes(WIDTH)],
    "series": lambda at: [
        b"TS.LOADCHUNK",
        b"k",
        little_endian(array("q", range(1250 * at, 1250 * at + 1250))),
        bytes(WIDTH // 2),
    ],
}


def with_peak(work):
    tracemalloc.start()
    try:
        return work(), tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def filled(kind):
    """Return a node with a value of 12 MB, of which at most 256 KiB are in memory."""
    tier = FixedTier(ColdStore(MemoryEngine()), 256 * KIB)
    node = Node(tier, 4 * MIB)
    node.send(["TS.CREATE k"] * (kind == "series") + [*map(FILLS[kind], range(COUNT))])
    assert resident_bytes(node) < 256 * KIB < COUNT * WIDTH * 0.95 < paged_bytes(node.value())
    return node, tier.store


def resident_bytes(node, key=b"k"):
    return value_type_of(value := node.value(key)).measure_memory(value, 0) - paged_bytes(value)


@pytest.mark.parametrize("kind", FILLS)
def test_a_snapshot_is_loaded_into_pages_and_deleting_the_key_frees_them(kind):
    node, store = filled(kind)
    copy = Node(FixedTier(ColdStore(MemoryEngine()), 256 * KIB))
    copy.machine.tier.store.request_bytes_max = 4 * MIB
    copy.machine.load(node.machine.dump())
    assert resident_bytes(copy) < 512 * KIB
    assert copy.machine.tier.store.pager.resident_bytes < 2 * MIB
    assert value_digest(copy.value()) == value_digest(node.value())
    untiered = IncrementalLoader()
    for chunk in dump(node.machine.keyspace):
        untiered.feed(chunk)
    assert untiered.tiered_bytes >= COUNT * WIDTH
    node.send(["DEL k"])
    assert store.is_empty
    assert (store.engine.records, store.memory) == ({}, 0)


@pytest.mark.parametrize("add", ["RPUSH k", "XADD k * f"])
def test_a_few_long_elements_after_many_short_ones_are_noticed(add):
    node = Node(FixedTier(ColdStore(MemoryEngine()), 2 * MIB))
    node.run_fast([f"{add} x"] * 11_000)
    for _ in range(30):
        node.send([f"{add} {'x' * 200_000}"])
        assert resident_bytes(node) < 2.5 * MIB


@pytest.mark.parametrize(
    ("add", "count", "width"), [("RPUSH k", 10_001, 4), ("RPUSH k", 3, MIB), ("XADD k * f", 3, MIB)]
)
def test_little_of_a_collection_is_left_after_paging_all_of_it(add, count, width):
    node, store = Node(), ColdStore(MemoryEngine())
    node.run_fast([f"{add} {'x' * width}"] * count)
    while node.machine.keyspace.databases[0].page_out(store, b"k", MIB):
        pass
    assert resident_bytes(node) < 8 * KIB


@pytest.mark.parametrize("kind", FILLS)
def test_a_value_with_pages_keeps_them_in_a_tool_with_ample_memory(kind):
    copy = Node(FixedTier(ColdStore(MemoryEngine()), 1 << 30))
    copy.machine.load(filled(kind)[0].machine.dump())
    assert is_on_disk(copy.value())


@pytest.mark.parametrize("kind", FILLS)
def test_a_value_that_a_branch_and_its_parent_both_count_is_spilled_once(kind):
    node, usage, spiller = Node(), KeyspaceUsage(Random(0)), Spiller(ColdStore(MemoryEngine()))
    keyspace = node.machine.keyspace
    node.send(["TS.CREATE k"] * (kind == "series") + [*map(FILLS[kind], range(100)), f"BRANCH.CREATE b DB {BRANCH}"])
    usage.refresh(keyspace.databases, 1, spills=True, pages=True)
    node.send(["DEL k", LIMIT], TXN, BRANCH)  # the rollback enters the shared value in the branch's ledger
    before = digest_of(keyspace)
    for now_ms in (2, 60_000):  # it gets pages while in use, and moves whole once it is idle
        usage.refresh(keyspace.databases, now_ms, spills=True, pages=True)
        while spiller.spill(usage.databases.values(), MIB):
            pass
    assert is_cold(node.value())
    assert digest_of(keyspace) == before


@pytest.mark.parametrize(("side", "step"), [("L", 1), ("R", -1)])
def test_a_long_queue_loads_several_pages_at_once(side, step):
    node, store, elements = Node(), ColdStore(MemoryEngine()), [b"%d" % at for at in range(3000)]
    store.pager.page_bytes = 8
    node.send([[b"RPUSH", b"k", *elements]])
    while node.machine.keyspace.databases[0].page_out(store, b"k", MIB):
        store.pager.flush()
    assert node.send([f"{side}POP k"] * 2) == elements[::step][:2]
    assert store.reads == 3
    assert node.send([f"{side}POP k"] * 2999) == [*elements[::step][2:], None]


def test_short_lists_of_long_elements_leave_nothing_pinned():
    node = Node(FixedTier(ColdStore(MemoryEngine()), MIB))
    keys = [b"%d" % number for number in range(10)]
    for key in keys:
        node.send([[b"RPUSH", key, *[key * 600_000] * 3]])
    assert sum([resident_bytes(node, key) for key in keys if not is_cold(node.value(key))]) <= MIB
    assert node.send([[b"LINDEX", key, b"1"] for key in keys]) == [key * 600_000 for key in keys]


class CountingEngine(MemoryEngine):
    read_bytes = 0

    def read(self, ids, /):
        records = super().read(ids)
        self.read_bytes += sum(map(len, records))
        return records


@pytest.mark.parametrize("kind", FILLS)
def test_a_full_node_does_not_load_a_whole_collection_for_each_write(kind):
    engine = CountingEngine()
    node = Node(FixedTier(ColdStore(engine), 0))
    node.send(["TS.CREATE k"] * (kind == "series") + [*map(FILLS[kind], range(190))])
    engine.read_bytes = 0
    for at in range(190, 200):
        node.send([FILLS[kind](at)])
    assert engine.read_bytes < MIB


def test_collections_with_pages_move_whole_once_they_are_idle_although_another_stays_in_use():
    node, spiller = Node(), Spiller(ColdStore(MemoryEngine()))
    keys = [b"busy", b"deleted", b"idle", b"also idle"]
    for key in keys:
        node.send([[b"ZADD", key, b"%d" % at, (b"%d" % at).zfill(2000)] for at in range(1000)])
        spiller.trim(node.machine.keyspace, 0)
    assert all(paged_bytes(node.value(key)) for key in keys)
    node.send(["DEL deleted"])
    for now_ms in range(100, 2000, 100):
        node.send(["ZCOUNT busy 1 2"])
        spiller.trim(node.machine.keyspace, 0, now_ms)
    assert [is_cold(node.value(key)) for key in keys] == [False, False, True, True]


@pytest.mark.parametrize(
    ("kind", "read"), [("list", "LINDEX k 70"), ("stream", "XRANGE k 70 70"), ("series", "TS.RANGE k 70 70")]
)
def test_a_large_cold_value_is_not_loaded_whole_for_each_read(kind, read):
    engine, node = CountingEngine(), Node()
    store = ColdStore(engine)
    node.send(["TS.CREATE k"] * (kind == "series") + [*map(FILLS[kind], range(190))])
    expected = node.send([read])
    assert node.machine.keyspace.databases[0].spill(store, [b"k"])
    node.machine.tier = FixedTier(store, MIB)
    node.send(["PING"])
    assert [node.send([read]) for _ in range(10)] == [expected] * 10
    assert engine.read_bytes < 2 * 190 * WIDTH


@pytest.mark.parametrize("kind", FILLS)
def test_pieces_that_are_being_read_do_not_change_with_paging(kind):
    node, store = Node(), ColdStore(MemoryEngine())
    node.send(["TS.CREATE k"] * (kind == "series") + [*map(FILLS[kind], range(100))])
    value_type, database = value_type_of(node.value()), node.machine.keyspace.databases[0]
    next(joining := value_type.join())

    def transfer():
        for piece in value_type.split(node.value()):
            database.page_out(store, b"k", 400 * KIB)
            joining.send(piece)

    with pytest.raises(StopIteration) as done:
        transfer()
    assert value_digest(done.value.value) == value_digest(node.value())


@pytest.mark.parametrize(
    ("kind", "calls"),
    [
        (
            "list",
            "LRANGE k 0 -1; LPOP k 500; RPOP k 500; LMPOP 1 k LEFT COUNT 500; SORT k; SORT k BY no STORE c; DUMP k",
        ),
        ("stream", "XRANGE k - +; XREVRANGE k + - COUNT 99; XREAD STREAMS k 0; XINFO STREAM k FULL COUNT 0; DUMP k"),
        (
            "stream",
            (
                "XREADGROUP GROUP g a STREAMS k >; XREADGROUP GROUP g a STREAMS k 0; XAUTOCLAIM k g b 0 0; "
                "XREADGROUP GROUP g b COUNT 99 CLAIM 0 STREAMS k >; XCLAIM k g b 0 "
                + " ".join(f"{at}-1" for at in range(200))
            ),
        ),
        ("series", "DUMP k"),
    ],
    ids=["list", "stream", "group", "series"],
)
def test_a_command_that_needs_too_many_pages_is_refused(kind, calls):
    node, _ = filled(kind)
    node.send(["XGROUP CREATE k g 0", *["XREADGROUP GROUP g a COUNT 20 STREAMS k >"] * 10])
    before = value_digest(node.value())
    replies, peak = with_peak(lambda: [node.send([call])[0].code for call in calls.split(";")])
    assert set(replies) == {"OOM"}
    assert peak < 4 * MIB
    assert value_digest(node.value()) == before


@pytest.mark.parametrize("is_full", [False, True])
@pytest.mark.parametrize(
    ("kind", "edit"), [("list", "LSET k {} x"), ("stream", "XDEL k {}-1"), ("series", "TS.DEL k {0}000 {0}001")]
)
def test_edited_pages_return_to_disk_unless_it_is_full(kind, edit, is_full, monkeypatch):
    def refuse(_records):
        raise OSError(errno.ENOSPC, "No space left on device")

    (node, store), plain = filled(kind), Node()
    plain.machine.load(node.machine.dump())
    node.machine.tier = None
    calls = [edit.format(at) for at in range(1, COUNT, 2)]
    with monkeypatch.context() as patch:
        if is_full:
            patch.setattr(store.engine, "write", refuse)
        assert node.send(calls, TXN) == plain.send(calls, TXN)
    assert (resident_bytes(node) + store.pager.resident_bytes > 5 * MIB) == is_full
    store.pager.flush()
    assert store.pager.resident_bytes == 0
    assert value_digest(node.value()) == value_digest(plain.value())


@pytest.mark.parametrize(
    ("kind", "call"),
    [
        ("list", "LINDEX k 300"),
        ("list", "LTRIM k 250 350"),
        ("stream", "XRANGE k 300 + COUNT 2"),
        ("stream", "XTRIM k MAXLEN 101"),
        ("series", "TS.RANGE k 300000 300001"),
        ("series", "TS.DEL k 0 500000"),
    ],
)
def test_a_command_reads_only_its_own_pages_and_never_answers_from_a_damaged_one(kind, call):
    node, store = filled(kind)
    node.send([call])
    assert 0 < store.reads <= 6
    node, store = filled(kind)
    store.engine.records = {number: record[:-1] + b"!" for number, record in store.engine.records.items()}
    with pytest.raises(ColdReadError):
        node.send([call])


# ------------------------------------------------------------------ a lack of memory
def movable_values(kind, pager):
    """Yield values with a call that moves one page, at each place where that can happen."""
    node = Node()
    fills = [f"RPUSH k {at:0300}" for at in range(12)] if kind == "list" else map(FILLS[kind], range(3))
    node.send(["TS.CREATE k"] * (kind == "series") + [*fills])
    pager.page_bytes = 700 if kind == "list" else 9000
    value = value_type_of(node.value()).pageable(node.value())
    yield value, "page_out", (pager, 1)
    while value.page_out(pager, MIB):
        pass
    yield value, "page_in", ()
    if kind == "list":
        value.extendleft(value.slice(0, 9))
        yield value, "page_out", (pager, 1)


@pytest.mark.parametrize("kind", FILLS)
def test_a_failed_allocation_while_pages_move_changes_no_element(kind, allocation_hooks):
    store, failures = ColdStore(MemoryEngine()), 0
    for value, name, args in movable_values(kind, store.pager):
        value_type = value_type_of(value)
        packed = value_type.pack(value)
        for allowed in range(200):
            move = getattr(copy := value_type.clone(value), name)
            allocation_hooks.set_nomemory(allowed, allowed + 1)
            try:
                move(*args)
            except (MemoryError, SystemError):  # CPython reports some failures as the latter
                failures += 1
            finally:
                allocation_hooks.remove_mem_hooks()
            assert (len(copy), value_type.pack(copy)) == (len(value), packed), (name, allowed)
            for _ in range(9):
                if copy.paged_bytes:
                    copy.page_in()
            assert (copy.paged_bytes, copy.paged_length, value_type.pack(copy)) == (0, 0, packed), (name, allowed)
    assert failures > 20


# ------------------------------------------------------------------ bounded work
def with_limits(node, scan_bytes, request_bytes=4 * MIB):
    node.apply(memory.jobs_group(JobLimits(False, (), 1 << 30, scan_bytes, request_bytes)))
    return node


def twins(kind, setup):
    """Return a node with pages, its store, and a node without. Their commands may examine 2 MB."""
    (node, store), plain = filled(kind), Node()
    node.send(setup)
    plain.machine.load(node.machine.dump())
    return with_limits(node, 2_000_000), store, with_limits(plain, 2_000_000)


RULE = ["TS.CREATE d", "TS.CREATERULE k d AGGREGATION twa 500000", "TS.ALTER k DUPLICATE_POLICY LAST"]
GROUP = ["XGROUP CREATE k g 0", *["XREADGROUP GROUP g a COUNT 20 STREAMS k >"] * 25]


@pytest.mark.parametrize(
    ("kind", "setup", "refused", "allowed"),
    [
        (
            "list",
            [f"RPUSH k {word}" for word in "xxyz"],
            "LREM k 0 x; LREM k 1 x; LREM k -3 x; LPOS k x; LPOS k x RANK -1 COUNT 0; LINSERT k BEFORE x y",
            "LPOS k x MAXLEN 99; LPOS k x RANK -2; LPOS k w RANK -1 MAXLEN 99; LREM k -2 x",
        ),
        (
            "stream",
            GROUP,
            "XTRIM k MAXLEN 9 DELREF; XTRIM k MINID ~ 400 DELREF; XTRIM k MAXLEN 590 ACKED; XADD k DELREF MAXLEN 9 * f v",
            "XTRIM k MINID 50 ACKED; XTRIM k MAXLEN ~ 9 LIMIT 50 DELREF; XADD k DELREF MINID 99 * f v; XTRIM k MAXLEN 9",
        ),
        (
            "series",
            RULE,
            "TS.ADD k 7 1; TS.DEL k 7 9; TS.ADD k 500000 1; TS.ADD k 1000000 1; TS.INCRBY k 1 TIMESTAMP 1000000",
            "TS.ADD k 600000 1; TS.ADD k 999999 1; TS.DEL k 600000 600009; TS.DEL k 0 400000; TS.ADD k 7 1",
        ),
    ],
    ids=["list", "stream", "series"],
)
def test_a_command_that_would_examine_too_much_is_refused_wherever_the_elements_are(kind, setup, refused, allowed):
    node, store, plain = twins(kind, setup)
    before = digest_of(node.machine.keyspace)
    for call in refused.split(";"):
        reads = store.reads
        for one in (node, plain):
            assert "one command may examine 1953 KiB" in str(one.send([call])[0]), call
        assert store.reads - reads < 70
    assert digest_of(node.machine.keyspace) == before
    for call in allowed.split(";"):
        assert not isinstance((replies := node.send([call]))[0], CommandError), call
        assert plain.send([call])[0] == replies[0] or "*" in call
    assert not isinstance(with_limits(plain, 0).send([refused.partition(";")[0]])[0], CommandError)


def test_the_limit_of_a_search_is_exact_and_a_script_pays_for_it():
    node, _, plain = twins("list", ["LLEN k"])
    for one in (node, plain):
        assert one.send([[b"LPOS", b"k", (b"%d" % 99).zfill(WIDTH)], "LPOS k x RANK -1 MAXLEN 100"]) == [99, None]
        assert isinstance(one.send([[b"LPOS", b"k", (b"%d" % 100).zfill(WIDTH)]])[0], LimitError)
    loop = b"for i = 1, 5000 do redis.call('LPOS', 'k', 'x', 'MAXLEN', 100) end"
    assert "steps" in str(plain.send([[b"EVAL", loop, b"1", b"k"]])[0])


def test_the_samples_of_one_command_share_the_limit_on_buckets():
    node, _, plain = twins("series", [*RULE[::2], "TS.CREATERULE k d AGGREGATION sum 50000"])
    for one in (node, plain):
        (replies,) = one.send(["TS.MADD k 1 1 k 50001 1 k 2 1 k 100001 1 k 3 1 k 749000 1"])
        assert [type(reply) for reply in replies] == [int, int, int, LimitError, int, int]
    assert value_digest(node.value(b"d")) == value_digest(plain.value(b"d"))


def test_latest_is_refused_before_its_bucket_is_read(monkeypatch):
    node, store, _ = twins("series", RULE)
    monkeypatch.setattr(SERIES_SAMPLES, "units", 1000)
    reads = store.reads
    assert isinstance(node.send(["TS.GET d LATEST"])[0], LimitError)
    assert store.reads - reads <= 1


@pytest.mark.parametrize(
    ("read", "start"),
    [("XREAD COUNT 1", "0"), ("XREAD", "0"), ("XREADGROUP GROUP new a COUNT 1", ">"), ("XREADGROUP GROUP old a", "0")],
)
def test_the_first_entries_of_many_streams_must_fit_together(read, start):
    node, keys = Node(None, 4 * MIB), "abcdefghijklmnopqrst"
    for key in keys:
        node.send([[b"XADD", key.encode(), b"*", b"f", bytes(100_000)], f"XGROUP CREATE {key} new 0"])
        node.send([f"XGROUP CREATE {key} old 0", f"XREADGROUP GROUP old a STREAMS {key} >"])
    before = digest_of(node.machine.keyspace)
    assert node.send([f"{read} STREAMS {' '.join(keys)}" + f" {start}" * 20])[0].code == "OOM"
    assert digest_of(node.machine.keyspace) == before
    assert len(node.send([f"{read} STREAMS {' '.join(keys[:10])}" + f" {start}" * 10])[0]) == 10


# ------------------------------------------------------------------ branches
EDITS = {"list": "LPOP k", "stream": "XTRIM k MAXLEN 599", "series": "TS.DEL k 0 0"}


def with_branches(node, count=1):
    """Leave 4 MiB for copies."""
    node.send([f"BRANCH.CREATE b{number} DB {number}" for number in range(1, count + 1)])
    node.apply(memory.ceiling_group(0, node.machine.runner.growth.grown))
    return node


@pytest.mark.parametrize("kind", FILLS)
def test_a_branch_does_not_pay_for_the_pages_that_it_shares(kind):
    node, _, plain = twins(kind, ["EXISTS k"])
    for one in (node, plain):
        with_branches(one, 2)
        assert "OOM" in str(one.send([EDITS[kind], "SELECT 2", EDITS[kind]], TXN, 1))
        for database, group in (0, PLAIN), (1, PLAIN), (2, TXN):  # the parent has no reservation
            assert not isinstance(one.send([EDITS[kind]], group, database)[0], CommandError)
    assert digest_of(node.machine.keyspace) == digest_of(plain.machine.keyspace)


@pytest.mark.parametrize("kind", FILLS)
def test_a_value_that_is_too_long_to_compare_is_not_read_and_counts_as_a_conflict(kind, monkeypatch):
    monkeypatch.setattr(fingerprints, "_READ_BYTES_MIN", 0, raising=False)
    node, store, plain = twins(kind, ["EXISTS k"])
    reads, conflict = store.reads, {b"key": b"k", b"change": b"changed", b"conflict": 1}
    for one in (node, plain):
        one.send(["BRANCH.CREATE b1 DB 1"])
        one.send([EDITS[kind]], database=1)
        edited = one.machine.keyspace.databases[1].stored(b"k")
        assert one.send(["BRANCH.DIFF b1"]) == [[b"0", [conflict]]]
        assert one.send(["BRANCH.DROP b1 IFUNCHANGED"])[0].code == "CONFLICT"
        assert "too large to compare" in str(one.send(["BRANCH.MERGE b1"])[0])
        assert one.send(["BRANCH.MERGE b1 THEIRS"])[0][b"changed"] == 1
        assert len(one.value()) == len(edited)
        one.send(["DEL k"], database=1)
        one.send(["DEL k"])
        assert one.send(["BRANCH.DIFF b1"]) == [[b"0", []]]
    assert store.reads - reads < 10
    assert digest_of(node.machine.keyspace) == digest_of(plain.machine.keyspace)


@pytest.mark.parametrize("kind", FILLS)
def test_a_paged_value_within_the_limit_on_examined_elements_is_compared(kind, monkeypatch):
    monkeypatch.setattr(fingerprints, "_READ_BYTES_MIN", 0, raising=False)
    node, _ = filled(kind)
    node.send(["BRANCH.CREATE b1 DB 1"])
    node.send([EDITS[kind]], database=1)
    assert node.send(["BRANCH.MERGE b1"])[0][b"changed"] == 1


def test_one_database_of_each_request_may_copy_into_the_reserve():
    node = with_branches(filled("list")[0], 2)
    pop, index = [b"LPOP", b"k"], node.machine.index + 1
    groups = (
        Group(TXN, 1, 3, encode_commands([pop, [b"SELECT", b"2"], pop])),
        Group(PLAIN, 2, 1, encode_commands([pop])),
    )
    refused, replies = node.machine.apply(index, header(index, LATEST) + b"".join(map(encode_group, groups)))
    assert "OOM" in str(refused)
    assert replies == [FILLS["list"](0)[2]]  # the rollback has released the reserve


def test_the_tier_makes_room_between_the_copies_of_one_entry(monkeypatch):
    tier, sizes = FixedTier(ColdStore(MemoryEngine()), 3 * MIB), []
    node, make_room = Node(tier, 24 * MIB), tier.after_entry
    node.run_fast([f"RPUSH k {'x' * 200}"] * 12_000)
    with_branches(node, 5).machine.spills = True

    def after_entry(machine):
        values = {id(value): value for database in machine.keyspace.databases if (value := database.stored(b"k"))}
        sizes.append(sum([value.memory(0) - paged_bytes(value) for value in values.values()]))
        make_room(machine)

    monkeypatch.setattr(tier, "after_entry", after_entry)
    pop, index = encode_commands([[b"LPOP", b"k"]]), node.machine.index + 1
    groups = [encode_group(Group(PLAIN, number, 1, pop)) for number in range(1, 6)]
    assert node.machine.apply(index, header(index, LATEST) + b"".join(groups)) == [[b"x" * 200]] * 5
    assert 4 * MIB < max(sizes) < 7 * MIB


@pytest.mark.parametrize(
    "fill", [[b"SET", b"k", bytes(MIB)], [b"RPUSH", b"k", *[bytes(KIB)] * KIB]], ids=["string", "list"]
)
def test_a_shared_value_counts_once_after_a_rollback_in_the_branch(fill):
    node, usage = Node(), KeyspaceUsage(Random(0))
    node.send([fill, f"BRANCH.CREATE b DB {BRANCH}"])
    usage.refresh(node.machine.keyspace.databases, 1, spills=True, pages=True)
    node.send(["DEL k", LIMIT], TXN, BRANCH)
    usage.refresh(node.machine.keyspace.databases, 2, spills=True, pages=True)
    assert MIB < usage.used < 1.5 * MIB


@pytest.mark.parametrize("kind", FILLS)
def test_what_only_a_base_holds_is_paged_in_short_steps(kind):
    node, store, usage = Node(), ColdStore(MemoryEngine()), KeyspaceUsage(Random(0))
    node.send(["TS.CREATE k"] * (kind == "series") + [*map(FILLS[kind], range(COUNT))])
    node.machine.keyspace.databases[0].page_out(store, b"k", 1)
    value, usage.pager, steps = node.value(), store.pager, []
    node.send([f"BRANCH.CREATE b DB {BRANCH}", "DEL k"])
    assert node.send(["DEL k"], database=BRANCH) == [1]
    for second in range(1, 50):
        before = value.paged_bytes
        usage.refresh(node.machine.keyspace.databases, 1000 * second, spills=True, pages=True)
        steps.append(value.paged_bytes - before)
    assert max(steps) < 5 * MIB < 0.95 * COUNT * WIDTH < value.paged_bytes
    assert usage.used < MIB


# ------------------------------------------------------------------ the gap at the front of a stream
@pytest.mark.parametrize("page_bytes", [0, 12_000])
def test_trimming_a_stream_rarely_shifts_its_blocks_and_no_reply_reveals_that(page_bytes):
    rng, tier, gaps = Random(page_bytes), EagerTier(page_bytes=page_bytes or 1), set()
    node, reloaded, add = Node(), Node(), f"XADD k MAXLEN ~ 400 * f {'v' * 1500}"
    for one in (node, reloaded):
        one.send([add] * 400 + ["XGROUP CREATE k g 0"])
    for step in range(60):
        calls = [add] * rng.randrange(9) + [f"XTRIM k MAXLEN {400 - step % 9} {rng.choice(('', 'DELREF', 'ACKED'))}"]
        for one in (node, reloaded):
            one.run_fast(calls[: len(calls) - step % 2])
        gaps.add(len(node.value().blocks) - node.value().block_count)
        if page_bytes and step % 7 == 0:
            node.machine.keyspace.databases[0].page_out(tier.store, b"k", MIB)
        reloaded.machine.keyspace.databases[0].set(b"k", Stream.unpack(node.value().pack()))
        calls = ["XINFO STREAM k", "XRANGE k - + COUNT 3", "XREVRANGE k + - COUNT 999", "MEMORY USAGE k", "COPY k c"]
        calls += [
            "XREADGROUP GROUP g a COUNT 9 NOACK STREAMS k >",
            f"XDEL k {id_text(node.value().first_entry_id).decode()}",
        ]
        for kind, sent in [(PLAIN, calls), (TXN, ["XADD k * f v", add, add, add, LIMIT])][: 1 + (step % 20 == 19)]:
            assert encode(node.send(sent, kind), 3) == encode(reloaded.send(sent, kind), 3), step
        assert value_digest(node.value()) == value_digest(reloaded.value()), step
    assert len(gaps) > 10
    assert max(gaps) <= 30


@pytest.mark.parametrize("has_hook", [False, True])
@pytest.mark.parametrize("page_bytes", [0, 12_000])
def test_a_trim_in_a_savepoint_leaves_a_gap_and_is_rolled_back(page_bytes, has_hook):
    rng, tier, gaps = Random(page_bytes), EagerTier(page_bytes=page_bytes or 1), set()
    node, committed, add = Node(), Node(), f"XADD k MAXLEN ~ 400 * f {'v' * 1500}"
    for one in (node, committed):
        one.send([add] * 400 + HOOK * has_hook)
    for step in range(150):
        if page_bytes and step % 7 == 0:
            node.machine.keyspace.databases[0].page_out(tier.store, b"k", MIB)
        fails = rng.random() < 0.5
        length = rng.choice((0, 9, 360, 395)) if fails else 395
        ids = [id_text(entry_id).decode() for entry_id in node.value().ids_between(ID_MIN, ID_MAX, None)]
        calls = [
            *[add] * rng.randrange(9),
            f"XTRIM k MAXLEN {length}",
            f"XDEL k {' '.join(ids[200 : 200 + step % 5 + 1])}",
        ]
        calls += [add] * rng.choice((0, 3, 450 * fails))
        rng.shuffle(calls)
        node.send(calls + [LIMIT] * fails, TXN)
        committed.send(["EXISTS k"] if fails else calls)
        assert node.value() == committed.value(), step
        gaps.add(len(node.value().blocks) - node.value().block_count)
    assert len(gaps) > 10
    assert max(gaps) <= 30
