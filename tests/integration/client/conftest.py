"""A sharded cluster that the tests of one module share."""

from __future__ import annotations

import pytest

from chaos.shards import ShardedCluster
from tests.integration.conftest import SHORT_SEGMENTS, assert_no_internal_errors, kill_cluster
from tests.ports import free_ports


@pytest.fixture(scope="module")
def sharded(tmp_path_factory):
    """Three single-node shards. Database 1 is eventual."""
    cluster = ShardedCluster(tmp_path_factory.mktemp("sharded"), ports=free_ports, fsync="no", **SHORT_SEGMENTS)
    try:
        cluster.prepare().extra_env[0] = {"RAFTKV_EVENTUAL": "1"}
        cluster.start(3)
        yield cluster
    finally:
        for shard in cluster.shards:
            kill_cluster(shard)
    for shard in cluster.shards:
        assert_no_internal_errors(shard)
