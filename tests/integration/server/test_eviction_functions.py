"""Eviction functions on real nodes."""

from __future__ import annotations

from urllib.request import urlopen

import pytest
import redis

from chaos.cluster import wait_until
from tests.integration.eventual.nodes import wait_served
from tests.unit.server.test_eviction_function import KEEP_LOCKS, library


def fill(db, prefix, count):
    for n in range(count):
        db.set(f"{prefix}{n}", b"v" * 10_000)


def test_a_shard_that_is_added_later_protects_keys(make_sharded):
    sharded = make_sharded(1, spares=1, proxy=True, fsync="no", maxmemory="1mb")
    with redis.Redis(port=sharded.proxy_ports[0][0]) as db:
        db.function_load(library(KEEP_LOCKS))
        db.config_set("maxmemory-policy", "function:keep")
        fill(db, "lock", 20)
        sharded.add(1)
        fill(db, "page", 300)
        assert len(db.keys("lock*")) == 20
        assert db.dbsize() < 250


@pytest.mark.parametrize(("locks_in", "pages_in"), [(0, 1), (1, 0)])
def test_protected_keys_displace_the_cache_in_the_other_kind_of_database(make_cluster, locks_in, pages_in):
    cluster = make_cluster(1, fsync="no", eventual=1, maxmemory="2mb", maxmemory_policy="function:keep")
    wait_served(cluster)
    with redis.Redis(port=cluster.ports[0]) as db, redis.Redis(port=cluster.ports[0], db=1) as eventual:
        wait_until(lambda: "eviction function failed" in cluster.log(0, 1000), "the warning")
        assert db.info("memory")["eviction_fallback"] == "noeviction"
        with urlopen(f"http://127.0.0.1:{cluster.http_ports[0]}/metrics") as metrics:
            assert b"raftkv_eviction_fallback 1" in metrics.read()
        db.function_load(library(KEEP_LOCKS))
        assert "eviction_fallback" not in db.info("memory")
        locks, pages = (db, eventual)[locks_in], (db, eventual)[pages_in]
        fill(locks, "lock", 150)
        fill(pages, "page", 200)
        wait_until(lambda: pages.dbsize() < 60, "the cache has shrunk")
        with pytest.raises(redis.OutOfMemoryError):
            fill(locks, "lock", 400)
        assert locks.exists(*(f"lock{n}" for n in range(150))) == 150


@pytest.mark.parametrize("shards", [1, 2])
def test_a_full_node_accepts_the_repair_of_its_function(make_sharded, shards):
    sharded = make_sharded(shards, proxy=True, fsync="no", maxmemory="1mb")
    with redis.Redis(port=sharded.proxy_ports[0][0]) as db:
        db.function_load(library("error('broken')"))
        db.config_set("maxmemory-policy", "function:keep")
        fill(db, "lock", 20)
        for shard in range(shards):
            with pytest.raises(redis.OutOfMemoryError):
                fill(db, f"{{{sharded.key_in(shard)}}}", 400)
        with pytest.raises(redis.OutOfMemoryError):
            db.function_load(library(KEEP_LOCKS))
        db.function_load(library(KEEP_LOCKS), replace=True)
        for shard in range(shards):
            with sharded.connect(shard) as node:
                key = sharded.key_in(shard)
                wait_until(lambda node=node, key=key: node.call("SET", key, 1) == "OK", "a write is accepted")
        fill(db, "page", 200)
        assert len(db.keys("lock*")) == 20
