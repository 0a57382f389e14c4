"""The cluster clients of redis-py and go-redis see no error while replicated shards are added and removed."""

from __future__ import annotations

from contextlib import closing

import pytest
from redis.cluster import RedisCluster

from tests.integration.frameworks.driving import AppHost, Program
from tests.integration.frameworks.installing import command
from tests.integration.resharding import assert_old_keys, grow_and_shrink, redis_py_load, upgraded

pytestmark = pytest.mark.soak

OLD_KEYS = 20_000


def test_cluster_clients_run_through_growing_and_shrinking(make_sharded, releases, tmp_path):
    words = command("with_go_redis_cluster.go")
    sharded = make_sharded(0, nodes=3)
    upgraded(sharded, releases, OLD_KEYS)
    port = sharded[0].ports[0]
    with closing(AppHost(sharded[0], "cluster", tmp_path)) as site:
        go_redis = Program(site, *words)
        with go_redis.putting() as wait_for_go_redis, redis_py_load(port, names=200) as wait_for_redis_py:
            grow_and_shrink(sharded, lambda: (wait_for_go_redis(), wait_for_redis_py()))
        assert go_redis.errors == []
        assert go_redis.missing(go_redis.acknowledged) == []
    with RedisCluster("127.0.0.1", port) as db:
        assert_old_keys(db, OLD_KEYS)
