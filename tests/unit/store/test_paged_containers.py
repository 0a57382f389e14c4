"""Hashes, sets and sorted sets with pages behave like those in memory, and stay on disk whatever commands do."""

from __future__ import annotations

import asyncio
import math
from bisect import bisect_left, insort
from itertools import chain, count
from random import Random

import pytest

from chaos.fuzz.replicated import _reload
from chaos.fuzz.spilling import EagerTier
from chaos.tier import MemoryEngine
from raftkv.errors import ColdReadError, CommandError
from raftkv.fast import HashValue, IndexedSet, ZSet
from raftkv.machine import memory
from raftkv.machine.batch import PLAIN, TXN, Group, encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.machine.tier import FixedTier
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.server.tier.loading import load_back
from raftkv.store import paged_rows, paged_table
from raftkv.store.cold import ColdStore, paged_bytes, value_digest
from raftkv.store.digest import digest_of
from raftkv.store.jobs import JobLimits
from raftkv.store.paged_rows import PagedRows
from raftkv.store.value_types import tables
from raftkv.store.value_types.registry import value_type_of
from raftkv.util.garbage import without_gc
from raftkv.util.undo import undo
from raftkv.versions import V10, V11
from tests.repetition import scaled, soak_after
from tests.unit.rollback.twins import LIMIT, script
from tests.unit.store.test_pages import BRANCH, GENERIC, HOOK, KIB, MIB, Node, resident_bytes, with_branches, with_peak


def new_store(page_bytes):
    store = ColdStore(MemoryEngine())
    store.pager.page_bytes = page_bytes
    return store


@pytest.mark.parametrize("seed", soak_after(2, range(scaled(20))))
def test_paged_rows_are_a_sorted_set_that_can_be_rolled_back(seed, monkeypatch):
    monkeypatch.setattr(paged_rows, "_PAGE_ROWS_MAX", 16)
    monkeypatch.setattr(paged_rows, "_ADDED_ROWS_MAX", 30)
    rng, store, rows, model = Random(seed), new_store((60, 400)[seed % 2]), PagedRows(), []

    def some_row():
        return bytes(rng.choices(b"\0ab\xff", k=rng.choice((0, 2, 5, 5, 5, 5, 5, 90))))

    for step in range(200):
        saved = model[:] if rng.random() < 0.3 and rows.save(log := []) else None
        for _ in range(rng.randrange(60)):
            if model and rng.random() < (0.8 if step % 50 > 35 else 0.3):
                many = min(rng.choice((1, 1, 1, 9)), len(model))
                rows.remove([model.pop(rng.choice((0, rng.randrange(len(model))))) for _ in range(many)])
            elif (row := some_row()) not in model:
                rows.add(row)
                insort(model, row)
            assert rows.count_before(probe := some_row()) == (rank := bisect_left(model, probe))
            assert rows.has_fewer_before(probe, rank + 1)
            assert not rows.has_fewer_before(probe, rank)
        if saved is not None and step % 2:
            undo(log, 0)
            model = saved
        rows.stop_logging()
        while rng.random() < 0.8 and rows.next_bytes():
            rows.write_next(store.pager)
        if rows.paged_bytes and rng.random() < 0.2:
            rows.load_page()
        store.pager.flush()
        (low, high), (start, stop) = sorted([some_row(), some_row()]), sorted(rng.choices(range(len(model) + 1), k=2))
        assert sorted(rows.between(low, high)) == [row for row in model if low <= row < high]
        assert [*rows.span(start, stop)] == model[start:stop]
        assert ([*rows], [*rows.copy()], len(rows)) == (model, model, len(model))
    rows.remove(model)
    assert (rows.added_bytes, rows.paged_bytes, rows.fixed_bytes) == (0, 0, PagedRows().fixed_bytes)


# ------------------------------------------------------------------ the same results
def names(rng, most=(1, 5, 90)):
    return [str(number) + "x" * (0, 0, 3, 300)[number % 4] for number in rng.sample(range(400), rng.choice(most))]


def scan(command, rng):
    return f"{command} k {rng.choice((0, rng.getrandbits(33)))} COUNT {rng.choice((1, 40, 1000))}"


def hash_calls(rng):
    some, name, draws = " ".join(names(rng)), names(rng)[0], rng.randint(-20, 200)
    pairs = " ".join(f"{field} {rng.choice(('1', '7', 'v' * 200))}" for field in names(rng))
    return rng.choice(
        [
            *[[f"HSET k {pairs}"]] * 4,
            [f"HDEL k {some}"],
            [f"HGETDEL k FIELDS {len(some.split())} {some}"],
            [f"HMGET k {some}", f"HGET k {name}", f"HEXISTS k {name}", f"HSTRLEN k {name}", "HLEN k"],
            [f"HINCRBY k {name} 2", f"HSETNX k {name} new", f"HINCRBYFLOAT k {name} 0.5"],
            ["HGETALL k", "HKEYS k", "HVALS k"],
            ["HRANDFIELD k", f"HRANDFIELD k {draws}", f"HRANDFIELD k {draws} WITHVALUES"],
            [scan("HSCAN", rng)],
            [f"HPEXPIRE k 3 FIELDS 1 {name}", f"HTTL k FIELDS 1 {name}"],
        ]
    )


def set_calls(rng):
    some, name, draws = " ".join(names(rng)), names(rng)[0], rng.randint(-20, 200)
    return rng.choice(
        [
            *[[f"SADD k {some}"]] * 4,
            [f"SREM k {some}"],
            ["SPOP k", f"SPOP k {abs(draws) // 5}"],
            [f"SMISMEMBER k {some}", f"SISMEMBER k {name}", "SCARD k", "SMEMBERS k"],
            ["SRANDMEMBER k", f"SRANDMEMBER k {draws}", scan("SSCAN", rng)],
            [f"SMOVE k c {name}", f"SMOVE c k {name}", f"SADD c {some}"],
            ["SINTER k c", "SDIFF k c", "SDIFF c k", "SUNION c k", f"SINTERCARD 2 k c LIMIT {draws % 4}"],
            ["ZINTER 2 k c WITHSCORES", "SINTERSTORE d k c", "SORT k ALPHA LIMIT 3 5", "SORT k BY no LIMIT 9 5"],
        ]
    )


def sorted_set_calls(rng):
    some, name, at, other = " ".join(names(rng)), names(rng)[0], rng.randint(-150, 150), rng.randint(-150, 150)
    scores = rng.choice([("0",), ("-inf", "inf", "-0", "1e-320", *map(str, range(-20, 20)))])
    pairs = " ".join(f"{rng.choice(scores)} {member}" for member in names(rng))
    return rng.choice(
        [
            *[[f"ZADD {rng.choice('kkkc')} {rng.choice(('', 'GT CH', 'NX'))} {pairs}"]] * 6,
            [f"ZREM k {some}", f"ZINCRBY k 1.5 {name}"],
            [f"ZMSCORE k {some}", f"ZRANK k {name} WITHSCORE", f"ZREVRANK k {name}", "ZCARD k"],
            [f"ZRANGE k {at} {other} WITHSCORES", f"ZRANGE k ({at // 9} {other // 9} BYSCORE REV LIMIT 2 30"],
            [f"ZCOUNT k {at // 9} +inf", f"ZCOUNT k (-inf ({at // 9}", "ZCOUNT k -0 0"],
            [
                f"ZRANGE k [{abs(at)} ({abs(other)} BYLEX {rng.choice(('', 'REV', 'LIMIT 3 70'))}",
                f"ZLEXCOUNT k - [{name}",
            ],
            [f"ZPOPMIN k {at % 9}", "ZPOPMAX k", "ZMPOP 1 k MAX COUNT 3"],
            [f"ZREMRANGEBYRANK k {at} {at + 20}", f"ZREMRANGEBYSCORE k {other} {other}"],
            ["ZRANDMEMBER k", f"ZRANDMEMBER k {at} WITHSCORES", scan("ZSCAN", rng)],
            ["ZUNION 2 k c WITHSCORES", "ZDIFF 2 k c", "ZINTERSTORE d 2 k c", "DUMP d", "ZINTERCARD 2 k c LIMIT 1"],
            [f"ZRANGESTORE d k {at} {other}", "SORT k BY no LIMIT 9 5 DESC", "SORT k ALPHA LIMIT 3 5"],
            [
                f"GEOADD k {at / 100} {other / 100} {name}",
                "GEOSEARCH k FROMLONLAT 0 0 BYRADIUS 150 km COUNT 4 WITHDIST",
                "GEOSEARCHSTORE d k FROMLONLAT 0 0 BYBOX 200 150 km STOREDIST",
            ],
        ]
    )


def compare_random_calls(generate, seed):
    """Return the most pages that the value had."""
    rng, tier = Random(seed), EagerTier(page_bytes=(100, 700, 5000)[seed % 3], accounts=True)
    budget, steps = rng.choice((1 << 30, 900 * KIB)), 150
    plain, paged, most_pages = Node(None, budget), Node(tier, budget), 0
    for step in range(steps):
        kind, database = PLAIN, 0
        calls = [*chain(*[generate(rng) for _ in range(rng.randint(1, 3))])]
        calls = [call.encode().split() for call in calls + rng.sample(GENERIC, rng.random() < 0.15)]
        if (draw := rng.random()) < 0.4:
            calls += [LIMIT] * rng.randrange(2)
            calls, kind = (calls, TXN) if draw < 0.25 else ([script(calls)], PLAIN)
        if step == steps // 2:  # hooks nest savepoints, and a branch shares pages
            calls, kind = HOOK if seed % 2 else [f"BRANCH.CREATE b DB {BRANCH}"], PLAIN
        elif step > steps // 2 and step % 4 == 0:
            database = BRANCH
        if draw > 0.8:  # in C on the replica without pages
            plain.run_fast(calls)
            paged.send(calls)
        else:
            assert encode(paged.send(calls, kind, database), 3) == encode(plain.send(calls, kind, database), 3), step
        if rng.random() < 0.6:
            tier.spill(paged.machine.keyspace)
        while rng.random() < (0.97 if step % 30 == 0 else 0.1) and paged_bytes(paged.value()):
            paged.value().page_in()
        if rng.random() < 0.05:
            _reload(paged.machine, [*paged.machine.dump(rng.choice((1, math.inf)))])
        assert value_digest(paged.value() or b"") == value_digest(plain.value() or b""), step
        most_pages = max(most_pages, tier.store.pager.stubs)
    assert digest_of(paged.machine.keyspace) == digest_of(plain.machine.keyspace)
    return most_pages


@pytest.mark.parametrize("seed", soak_after(3, range(scaled(24))))
@pytest.mark.parametrize("generate", [hash_calls, set_calls, sorted_set_calls])
def test_no_reply_refusal_or_digest_reveals_pages(generate, seed):
    """With a few seeds, the value never gets pages. Another then takes their place."""
    assert any(compare_random_calls(generate, seed + 600 * turn) > 1 for turn in range(3))


def test_names_with_the_same_checksum_are_told_apart():
    first, second = b"plumless", b"buckeroo"
    assert paged_table.crc32(first) == paged_table.crc32(second)
    node, store = Node(), new_store(100)
    node.send([[b"HSET", b"k", first, b"1", b"other", b"0"]])
    node.machine.keyspace.databases[0].page_out(store, b"k", MIB)
    calls = "HGET k buckeroo; HSET k buckeroo 2; HMGET k plumless buckeroo; HDEL k plumless; HGETALL k"
    assert node.send(calls.split(";")) == [None, 1, [b"1", b"2"], 1, {b"other": b"0", second: b"2"}]


# ------------------------------------------------------------------ bounded memory
COUNT, WIDTH = 600, 20_000


def long_name(at):
    return (b"%d" % at).ljust(WIDTH, b".")


FILLS = {
    "hash": lambda at: [b"HSET", b"k", b"%d" % at, long_name(at)],
    "set": lambda at: [b"SADD", b"k", long_name(at)],
    "zset": lambda at: [b"ZADD", b"k", b"%d" % (at * 7 % COUNT), long_name(at)],
}


def filled(kind):
    """Return a node with a value of 12 MB, of which at most 1 MiB are in memory."""
    tier = FixedTier(ColdStore(MemoryEngine()), MIB)
    node = Node(tier, 4 * MIB)
    node.send([*map(FILLS[kind], range(COUNT))])
    assert resident_bytes(node) < MIB < COUNT * WIDTH - MIB < paged_bytes(node.value())
    return node, tier.store


@pytest.mark.parametrize("kind", FILLS)
def test_a_snapshot_is_loaded_into_pages_and_deleting_the_key_frees_them(kind):
    node, store = filled(kind)
    copy = Node(FixedTier(ColdStore(MemoryEngine()), 256 * KIB))
    copy.machine.tier.store.request_bytes_max = 2 * MIB
    copy.machine.load(node.machine.dump())
    assert resident_bytes(copy) < 512 * KIB
    assert copy.machine.tier.store.pager.resident_bytes < 2 * MIB
    assert value_digest(copy.value()) == value_digest(node.value())
    node.send(["DEL k"])
    assert (store.engine.records, store.memory) == ({}, 0)


def test_an_error_that_has_replaced_another_does_not_keep_pages():
    node, store = filled("set")
    with without_gc():
        reply, _ = node.send(["DELEX k IFEQ x", "DEL k"])
        assert isinstance(reply, CommandError)
        assert store.is_empty


@pytest.mark.parametrize("kind", FILLS)
def test_digests_snapshots_and_rdb_files_hold_few_pages_at_once(kind, monkeypatch):
    monkeypatch.setattr(tables, "_SORTED_BYTES_MAX", MIB)
    node, _ = filled(kind)
    value, value_type = node.value(), value_type_of(node.value())
    digest, peak = with_peak(lambda: value_digest(value))
    assert digest == value_digest(value_type.in_memory(value))
    assert peak < 4 * MIB
    for parts in (value_type.split, value_type.write_rdb):
        size, peak = with_peak(lambda parts=parts: sum(map(len, parts(value))))
        assert peak < 4 * MIB < COUNT * WIDTH < size


@pytest.mark.parametrize("kind", FILLS)
def test_a_branch_shares_the_pages_of_its_parent(kind):
    node, store = filled(kind)
    before, written = value_digest(node.value()), store.writes
    assert with_branches(node, 1).send([FILLS[kind](COUNT)], PLAIN, 1) == [1]
    assert value_digest(node.value()) == before
    assert store.writes - written < COUNT // 4


ALL = " ".join(map(str, range(COUNT)))
TOO_LARGE = {
    "hash": f"HGETALL k; HVALS k; HMGET k {ALL}; HGETDEL k FIELDS {COUNT} {ALL}; HGETEX k FIELDS {COUNT} {ALL}; "
    "HRANDFIELD k 500 WITHVALUES; HRANDFIELD k -500 WITHVALUES; HSCAN k 0 COUNT 500; HEXPIRE k 100 FIELDS 1 5; "
    "HSETEX k EX 100 FIELDS 1 a b; DUMP k; FT.SEARCH i *",
    "set": "SMEMBERS k; SPOP k 500; SPOP k 999; SRANDMEMBER k 500; SRANDMEMBER k -500; SSCAN k 0 COUNT 500; SINTER k k; "
    "SUNIONSTORE c k; SDIFF k c; ZUNION 1 k; SORT k ALPHA; SORT k BY no; DUMP k",
    "zset": "ZRANGE k 0 -1; ZRANGEBYSCORE k 0 500; ZRANGESTORE c k 0 500; ZPOPMIN k 500; ZMPOP 1 k MAX COUNT 500; "
    "ZRANDMEMBER k 500; ZSCAN k 0 COUNT 500; ZINTERSTORE c 1 k; ZDIFF 1 k; SORT k BY no; SORT k ALPHA; DUMP k; "
    "GEOSEARCH k FROMLONLAT -179.9 -85 BYRADIUS 500 km",
}


@pytest.mark.parametrize("kind", FILLS)
def test_a_command_that_needs_too_many_pages_is_refused(kind):
    node, _ = filled(kind)
    node.send(["FT.CREATE i SCHEMA a TAG"])
    before = value_digest(node.value())
    for call in TOO_LARGE[kind].split(";"):
        (reply,), peak = with_peak(lambda call=call: node.send([call]))
        assert getattr(reply, "code", None) == "OOM", call[:40]
        assert peak < 5 * MIB, call[:40]
    assert value_digest(node.value()) == before


@pytest.mark.parametrize(
    ("kind", "call"), [("hash", f"HDEL k {ALL[2:]}"), ("zset", "ZREMRANGEBYRANK k 1 -1"), ("zset", "ZLEXCOUNT k - +")]
)
def test_a_transaction_holds_none_of_the_elements_that_it_passes_or_removes(kind, call):
    node, _ = filled(kind)
    before = value_digest(node.value())
    _, peak = with_peak(lambda: node.send([call, LIMIT], TXN))
    assert peak < 5 * MIB
    assert value_digest(node.value()) == before


def test_a_lexicographic_range_of_unequal_scores_examines_a_limited_size():
    node, _ = filled("zset")
    node.apply(memory.jobs_group(JobLimits(False, (), 1 << 30, 4 * MIB, 4 * MIB)))
    replies = node.send(["ZLEXCOUNT k - +", "ZREMRANGEBYLEX k - +", "ZRANGEBYLEX k - + LIMIT 0 1"])
    assert all("equal scores" in str(reply) for reply in replies)
    assert node.send(["ZLEXCOUNT k - [1", "ZCARD k"]) == [1, COUNT]


def test_with_tiering_one_command_visits_a_limited_number_of_members():
    node = Node(None, 4 * MIB)
    node.run_fast(
        [
            [b"ZADD", b"k", *chain(*[[b"%d" % at] * 2 for at in range(first, first + 500)])]
            for first in range(0, 30_000, 500)
        ]
    )
    node.apply(memory.jobs_group(JobLimits(False, (), 1 << 30, 512 * KIB, 2 * MIB)))
    assert "smaller search area" in str(node.send(["GEOSEARCH k FROMLONLAT -179.5 -85 BYRADIUS 90 km"])[0])
    assert node.send(["ZINTERCARD 2 k k"])[0].code == "OOM"
    assert "may look up or remove 10000" in str(node.send(["ZREMRANGEBYRANK k 0 -2"])[0])
    assert node.send(["ZINTERCARD 2 k k LIMIT 9", "ZREMRANGEBYRANK k 0 9999", "ZCARD k"]) == [9, 10_000, 20_000]


BULK = {
    "hash": "HRANDFIELD k 10001; HRANDFIELD k -10001; HRANDFIELD k 10001 WITHVALUES",
    "set": "SRANDMEMBER k 10001; SINTERSTORE c k k; SDIFF k k; SINTERCARD 2 k k; SUNION k k; SPOP k 10001",
    "zset": "ZRANDMEMBER k 10001; ZINTERCARD 2 k k; ZDIFFSTORE c 2 k k; ZPOPMIN k 10001; ZMPOP 1 k MAX COUNT 10001; "
    "ZREMRANGEBYSCORE k 3 90; ZREMRANGEBYRANK k 1 -1",
}


def with_short_elements(kind, store, maxmemory):
    node = Node()
    node.machine.keyspace.databases[0].set(b"k", short_elements(kind, range(12_000)))
    node.apply(memory.jobs_group(JobLimits(False, (), 1 << 30, maxmemory, 1 << 30)))
    if store is not None:
        node.machine.keyspace.databases[0].page_out(store, b"k", 1 << 30)
        store.pager.flush()
    return node


@pytest.mark.parametrize("kind", FILLS)
def test_lookups_in_a_collection_larger_than_memory_are_limited(kind):
    node = with_short_elements(kind, None, MIB)
    before = value_digest(node.value())
    assert all("may look up or remove 10000" in str(reply) for reply in node.send(BULK[kind].split(";")))
    assert value_digest(node.value()) == before


@pytest.mark.parametrize(("kind", "call"), [(kind, call) for kind, calls in BULK.items() for call in calls.split("; ")])
def test_the_lookups_of_one_command_share_their_reads(kind, call):
    store = new_store(2 * KIB)
    paged, plain = (with_short_elements(kind, each, 64 * MIB) for each in (store, None))
    pages = store.pager.stubs
    assert encode(paged.send([call]), 3) == encode(plain.send([call]), 3)
    assert not isinstance(plain.send([call])[0], CommandError)
    assert store.reads < 8 * pages < 10_000


@pytest.mark.parametrize("kind", FILLS)
def test_a_lookup_of_a_missing_name_seldom_reads_a_page(kind):
    value = with_short_elements(kind, store := new_store(2 * KIB), MIB).value()
    assert not any(b"missing %d" % at in value for at in range(1000))
    assert store.reads < 20


def test_removing_every_member_by_range_reads_no_page():
    node = with_short_elements("zset", store := new_store(2 * KIB), MIB)
    assert node.send(["ZREMRANGEBYRANK k 0 -1", "EXISTS k"]) == [12_000, 0]
    assert store.reads == 0


def test_a_pop_counts_the_long_members_that_would_fill_the_gaps():
    node = Node(None, 4 * MIB)
    node.send([f"SADD k {' '.join(map(str, range(50_000)))}", *map(FILLS["set"], range(300))])
    assert node.send(["SPOP k 300"])[0].code == "OOM"


@pytest.mark.parametrize(
    ("kind", "call"),
    [
        ("hash", [b"HGET", b"k", b"300"]),
        ("hash", [b"HSET", b"k", b"300", b"new"]),
        ("set", [b"SISMEMBER", b"k", long_name(300)]),
        ("set", [b"SREM", b"k", long_name(300)]),
        ("zset", [b"ZRANK", b"k", long_name(300)]),
        ("zset", [b"ZRANGEBYSCORE", b"k", b"300", b"301"]),
        ("zset", [b"ZPOPMIN", b"k"]),
    ],
    ids=lambda item: item[0] if isinstance(item, list) else "",
)
def test_a_command_reads_only_its_own_pages_and_never_answers_from_a_damaged_one(kind, call):
    node, store = filled(kind)
    node.machine.tier, store.reads = None, 0
    node.send([call])
    assert 0 < store.reads <= 6
    node, store = filled(kind)
    store.engine.records = {number: record[:-1] + b"!" for number, record in store.engine.records.items()}
    with pytest.raises(ColdReadError):
        node.send([call])


def short_elements(kind, numbers):
    if kind == "set":
        return IndexedSet(b"%d" % at for at in numbers)
    return (
        HashValue((b"%d" % at, b"v%d" % at) for at in numbers)
        if kind == "hash"
        else ZSet((b"%d" % at, at % 97) for at in numbers)
    )


@pytest.mark.parametrize("kind", FILLS)
def test_short_elements_leave_little_in_memory_and_all_return(kind):
    plain, store = short_elements(kind, range(12_000)), ColdStore(MemoryEngine())
    value_type = value_type_of(plain)
    value = value_type.pageable(plain.copy())
    while value.page_out(store.pager, 100 * KIB):
        store.pager.flush()
    assert value.memory(0) - value.paged_bytes + store.memory < 8 * len(plain)
    assert value_type.element_bytes(value) == value_type.element_bytes(plain)
    assert value_digest(value) == value_digest(plain)
    while value.paged_bytes:
        value.page_in()
    assert store.is_empty
    assert value_type.pack(value.head) == value_type.pack(plain)


@pytest.mark.parametrize("kind", FILLS)
def test_a_value_is_a_plain_container_again_after_tiering(kind):
    (node, store), plain = filled(kind), Node()
    plain.machine.load(node.machine.dump())
    node.machine.tier = None
    for each in (node, plain):
        each.send([f"BRANCH.CREATE b DB {BRANCH}"])
    asyncio.run(load_back(node.machine, store))
    assert store.is_empty
    assert type(node.value()) is type(plain.value())
    for each in (node, plain):
        each.send([FILLS[kind](COUNT)], PLAIN, BRANCH)
    assert digest_of(node.machine.keyspace) == digest_of(plain.machine.keyspace)


@pytest.mark.parametrize("kind", FILLS)
def test_pieces_that_are_being_read_do_not_change_with_paging(kind):
    plain, store = short_elements(kind, range(5000)), ColdStore(MemoryEngine())
    value_type = value_type_of(plain)
    value = value_type.pageable(plain.copy())
    value.page_out(store.pager, 30 * KIB)
    next(joining := value_type.join())

    def transfer():
        for piece in value_type.split(value):
            value.page_out(store.pager, 10 * KIB)
            joining.send(piece)

    with pytest.raises(StopIteration) as done:
        transfer()
    assert value_type.pack(done.value.value) == value_type.pack(plain) == value_type.pack(value)


@pytest.mark.parametrize("kind", FILLS)
def test_a_lack_of_memory_while_elements_move_changes_nothing(kind, monkeypatch):
    plain, store, changed = short_elements(kind, range(12)), new_store(60), PagedRows._changed
    value_type, calls = value_type_of(plain), count()
    value = value_type.pageable(plain.copy())

    def fail_at_last(*args):
        changed(*args)
        if next(calls) == failing:
            raise MemoryError

    monkeypatch.setattr(PagedRows, "_changed", fail_at_last)
    for move, is_done in (
        (lambda: value.page_out(store.pager, 100), lambda: not value.head),
        (value.page_in, lambda: not value.paged_bytes),
    ):
        failing = 0
        while not is_done():
            calls = count()
            try:
                move()
                failing = 0
            except MemoryError:
                failing += 1
            assert value_type.pack(value) == value_type.pack(plain)
            assert value_digest(value) == value_digest(plain)
            assert all(name in value for name in plain)


# ------------------------------------------------------------------ digests
@pytest.mark.parametrize("kind", FILLS)
def test_a_summed_digest_reads_no_page_but_a_snapshot_notices_a_lost_row(kind):
    value = with_short_elements(kind, store := new_store(2 * KIB), MIB).value()
    assert value_digest(value) == value_digest(short_elements(kind, range(12_000)))
    assert store.reads == 0
    value._by_order.remove(value._by_order.first_leaf()[:1])
    with pytest.raises(ValueError, match="do not match their digest"):
        [*value.pieces()]


@pytest.mark.parametrize("kind", FILLS)
def test_a_summed_digest_ignores_the_order_and_nothing_else(kind):
    numbers = range(10_001)
    values = [short_elements(kind, some) for some in (numbers, numbers[::-1], range(1, 10_002), range(10_002))]
    digests = [*map(value_digest, values)]
    assert digests[0] == digests[1]
    assert len({*digests, value_digest(values[0], sums=False)}) == 4
    if kind != "set":
        values[0].update({b"1": b"v2", b"2": b"v1"}) if kind == "hash" else [*map(values[0].add, (b"1", b"2"), (2, 1))]
        assert value_digest(values[0]) not in digests


@pytest.mark.parametrize("changes_parent", [False, True])
def test_a_branch_from_before_the_summed_digests_finds_only_real_conflicts(changes_parent):
    machine = StateMachine()

    def send(version, database, *calls):
        argvs = [call.encode().split() for call in calls]
        group = encode_group(Group(PLAIN, database, len(argvs), encode_commands(argvs)))
        return machine.apply(machine.index + 1, header(machine.index + 1, version) + group)[0]

    send(V10, 0, f"SADD k {' '.join(map(str, range(10_001)))}", f"BRANCH.CREATE b DB {BRANCH}")
    send(V10, BRANCH, "SADD k new")
    earlier = machine.digest()[0]
    send(V11, 0, "SADD k other" if changes_parent else "SCARD k")
    assert earlier != machine.digest()[0] == digest_of(machine.keyspace)
    _, is_merged = send(V11, 0, "BRANCH.MERGE b", "SISMEMBER k new")
    assert is_merged != changes_parent
