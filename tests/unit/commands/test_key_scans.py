"""SCAN within slots that hash tags have filled."""

from __future__ import annotations

from random import Random

import pytest

from raftkv.commands.registry import Context
from raftkv.commands.scan_cursors import inner_cursor, merge_pages
from raftkv.store.keyspace import Keyspace
from raftkv.store.slots import SLOTS
from raftkv.versions import LATEST, V10
from tests.unit.commands.test_keys import run, scan_all

NAMES = [b"{%d}:%d" % (number % 3, number) for number in range(3000)] + [b"%d" % number for number in range(100)]


def holding(names, version=LATEST):
    ctx = Context(Keyspace())
    ctx.keyspace.set_cluster_version(version)
    for name in names:
        ctx.db.set(name, b"")
    return ctx


@pytest.mark.parametrize("count", [1, 10, 100, 1500])
@pytest.mark.parametrize("deletes", [False, True])
def test_pages_are_near_count_and_any_node_continues_them(count, deletes):
    rng, nodes = Random(count), [holding(NAMES), holding(NAMES[::-1])]
    cursor, found = None, []
    while cursor != b"0":
        cursor, page = run(rng.choice(nodes), "SCAN", cursor or 0, "COUNT", count)
        assert int(cursor) < 2**53
        assert (0 if cursor == b"0" else count // 2) <= len(page) <= 2 * count + 32
        found += page
        for node in nodes:
            run(node, "SET", b"{1}new%d" % rng.randrange(500), "")
            run(node, "DEL", b"{1}new%d" % rng.randrange(500), *(page if deletes else ()))
    assert sorted(name for name in found if b"new" not in name) == sorted(NAMES)


def test_expired_keys_are_hidden():
    ctx = holding(NAMES)
    for name in NAMES[::2]:
        run(ctx, "PEXPIRE", name, 5)
    ctx.keyspace.now_ms += 5
    assert sorted(scan_all(ctx)) == sorted(NAMES[1::2])


def test_pages_of_shards_that_share_slots_are_merged():
    shards = [holding(NAMES[:20]), holding(NAMES[20:500]), holding(NAMES[500:])]
    cursor, found = None, []
    while cursor != b"0":
        cursor, page = merge_pages([run(shard, "SCAN", cursor or 0, "COUNT", 200) for shard in shards])
        found += page
    assert sorted(found) == sorted(NAMES)


def test_no_inner_cursor_is_offered_where_an_earlier_release_could_get_it():
    old, shard = holding(NAMES[:3000], V10), holding(NAMES[:3000])
    shard.keyspace.slot_states = bytearray(SLOTS)
    for ctx in old, shard:
        assert len(run(ctx, "SCAN", 0)[1]) == 1000
        assert 5 <= len(run(ctx, "SCAN", inner_cursor(0))[1]) <= 20


def test_old_entries_get_whole_slots_in_insertion_order():
    ctx = holding(NAMES[:3000:3], V10)
    ctx.version = V10
    assert run(ctx, "SCAN", 0)[1] == NAMES[:3000:3]
    assert run(ctx, "SCAN", inner_cursor(0)) == [b"0", []]
