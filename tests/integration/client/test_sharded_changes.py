"""A change stream delivers each key's changes once and in order, whichever shards the key passes through."""

from __future__ import annotations

import asyncio
from itertools import islice

import pytest

from chaos.cluster import wait_until
from raftkv.client import AsyncRaftKV, RaftKV
from raftkv.protocol.change_merge import ENDED


def wander(cluster, client, key, shards):
    """Increment ``key`` twice on each of ``shards``."""
    for shard in shards:
        if cluster.owner(key) != shard:
            cluster.move_key(key, shard)
        client.incr(key)
        client.incr(key)


def values(changes, count):
    return [(change.cause, int(change.value)) for change in islice(changes, count)]


def increments(first, last):
    return [("incr", value) for value in range(first, last + 1)]


def test_order_holds_through_moves_and_at_every_point_of_resumption(sharded):
    with RaftKV(sharded[2].addresses, decode_responses=True) as client:
        token = client.token()
        with client.changes("k") as changes:
            wander(sharded, client, "k", [2, 1, 0, 2])
            positions = []
            for expected in increments(1, 8):
                assert values(changes, 1) == [expected]
                positions.append(changes.index)
        for delivered, position in [(0, token), *enumerate(positions[:5], 1)]:
            with (
                RaftKV(sharded[1].addresses, decode_responses=True) as other,
                other.changes("k", after=position) as rest,
            ):
                assert values(rest, 8 - delivered) == increments(delivered + 1, 8)


def test_the_asyncio_client_merges_the_shards(sharded):
    async def follow():
        async with AsyncRaftKV(sharded[1].addresses) as reader, reader.changes(prefix="p:") as changes:
            with RaftKV(sharded[0].addresses) as writer:
                wander(sharded, writer, "p:1", [2, 0, 1])
            return [(change.shard, int(change.value)) for change in [await anext(changes) for _ in range(6)]]

    assert asyncio.run(follow()) == [(2, 1), (2, 2), (0, 3), (0, 4), (1, 5), (1, 6)]


def test_a_watch_without_moves_ends_instead_of_falling_silent(sharded):
    key = sharded.key_in(1, "plain")
    with sharded.connect(1) as connection:
        connection.request("HELLO", 3)
        assert connection.call("RAFT.WATCH", "PREFIX", "p").startswith("SHARDED")
        connection.request("RAFT.WATCH", "KEY", key)
        sharded.move_key(key, 0)
        while "unwatched" not in (message := str(connection.read())):
            assert key not in message
        assert "SHARDED" in message


@pytest.mark.parametrize("reads_live", [True, pytest.param(False, marks=pytest.mark.soak)])
def test_a_stream_outlives_adding_and_removing_a_shard(make_sharded, reads_live):
    cluster = make_sharded(1, spares=1, fsync="no", session_ttl_s=1)  # a shard retires with its last session
    with (
        RaftKV(cluster[0].addresses) as writer,
        RaftKV(cluster[0].addresses) as reader,
        reader.changes(prefix="") as changes,
    ):
        writer.incr("k")
        cluster.add(1)
        wander(cluster, writer, "k", [1, 0, 1])
        found = values(changes, 7) if reads_live else []
        cluster.remove(1)
        writer.incr("k")
        assert found + values(changes, 8 - len(found)) == increments(1, 8)

        def has_left_shard_1():
            writer.incr("k")
            next(changes)
            return changes.index.endswith(f"1:{ENDED}")

        wait_until(has_left_shard_1, "the stream of the removed shard has ended")
        cluster[1].kill(0)
        with reader.changes(prefix="", after=changes.index) as rest:
            writer.set("last", 1)
            assert next(rest).key == b"last"


def test_what_a_shard_did_before_it_was_added_is_not_a_change(make_sharded):
    cluster = make_sharded(1, spares=1, fsync="no")
    with cluster.connect(1) as spare:
        spare.request("SET", "k", 100)
        spare.request("DEL", "k")
    with RaftKV(cluster[0].addresses) as client, client.changes("k") as changes:
        client.incr("k")
        cluster.add(1)
        wander(cluster, client, "k", [1])
        assert values(changes, 3) == increments(1, 3)
