"""A pipeline of the Python client neither fails nor is reordered if a node refuses some of its commands."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from chaos.patches import Patch
from chaos.trouble import limit_memory
from raftkv.client import AsyncRaftKV, RaftKV
from tests.integration.conftest import wait_for_version

OVERLOADED = {"max_pending_bytes": "1mb", "max_batch_bytes": "64kb"}
COUNT, LOADERS = 24, "abcdef"


def value(at):
    """A small write still fits where a large one has been refused."""
    return "x" * (400_000 if at % 2 else 1)


def in_parallel(load):
    with ThreadPoolExecutor(len(LOADERS)) as threads:
        list(threads.map(load, LOADERS))


@pytest.mark.parametrize("nodes", [1, 3])
def test_an_overload_keeps_the_order_across_keys(make_cluster, nodes):
    cluster = make_cluster(nodes, **OVERLOADED)
    wait_for_version(cluster)

    def load(name):
        pipeline = db.pipeline(transaction=False)
        for at in range(COUNT):
            pipeline.eval("return redis.call('INCR', ARGV[1])", 1, f"{name}{at}", name, value(at))
        assert pipeline.execute() == [*range(1, COUNT + 1)]

    with RaftKV(cluster.addresses, deadline_s=60) as db:
        in_parallel(load)
        assert "errorstat_TRYAGAIN" in db.info("errorstats")


def test_an_overload_fails_no_write_to_one_key(make_cluster):
    cluster = make_cluster(1, **OVERLOADED)

    async def load(db, name):
        pipeline = db.pipeline(transaction=False)
        for at in range(COUNT):
            pipeline.rpush(name, value(at))
        assert await pipeline.execute() == [*range(1, COUNT + 1)]

    async def scenario():
        async with AsyncRaftKV(cluster.addresses, deadline_s=60) as db:
            await asyncio.gather(*[load(db, name) for name in LOADERS])

    asyncio.run(scenario())


def test_a_bulk_load_outlasts_an_overload_of_shards(make_sharded):
    sharded = make_sharded(2, **OVERLOADED)

    def load(name):
        with RaftKV(sharded.addresses, deadline_s=60) as db:
            pipeline = db.pipeline(transaction=False)
            for at in range(COUNT):
                pipeline.set(f"{name}{at}", value(at))
            assert pipeline.execute() == [True] * COUNT

    in_parallel(load)


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_a_failover_keeps_the_order_of_reads_and_writes(cluster, wait_until, fault):
    rounds, stop = dict.fromkeys(LOADERS, 0), threading.Event()

    def load(name):
        while not stop.is_set():
            pipeline, first = db.pipeline(transaction=False), rounds[name] * COUNT + 1
            for at in range(COUNT):
                pipeline.eval("return redis.call('INCR', ARGV[1])", 1, f"{name}{at}", name).get(name)
            assert [*map(int, pipeline.execute())] == sorted([*range(first, first + COUNT)] * 2)
            rounds[name] += 1

    with RaftKV(cluster.addresses, deadline_s=60) as db, ThreadPoolExecutor(1) as thread:
        loading = thread.submit(in_parallel, load)
        try:
            wait_until(lambda: all(rounds.values()), "the first pipelines")
            getattr(cluster, fault)(cluster.leader())
        finally:
            stop.set()
        loading.result()


def test_large_values_are_read_before_they_are_deleted(make_cluster):
    """Sessions have no room for these replies, and a node would go on to DEL after it had refused a GET for that."""
    cluster, count, size = make_cluster(1, start=False, fsync="no", maxmemory="200mb"), 60, 1 << 20
    cluster.start_patched(0, Patch.of(limit_memory, 384 << 20))
    cluster.wait_ready()
    wait_for_version(cluster)
    with RaftKV(cluster.addresses, deadline_s=60) as db:
        pipeline = db.pipeline(transaction=False)
        for key in range(count):
            db.setrange(key, size - 1, "x")
            pipeline.get(key).delete(key)
        assert [*map(len, pipeline.execute()[::2])] == [size] * count
