"""The proxy port has the client port's TLS and users, and reaches other shards over the peers' TLS."""

from __future__ import annotations

import pytest
import redis

from chaos.shards import ShardedCluster
from raftkv.admin import tls
from raftkv.admin.connection import Connection
from raftkv.tls.authority import Authority
from tests.certificates import node_files
from tests.integration.conftest import SHORT_SEGMENTS, assert_no_internal_errors, kill_cluster
from tests.ports import free_ports


def test_tls_and_passwords(tmp_path):
    authority = Authority(tmp_path)
    settings = SHORT_SEGMENTS | {"requirepass": "secret", "fsync": "no"}
    sharded = ShardedCluster(tmp_path / "nodes", ports=free_ports, proxy=True, **settings)
    for shard in (sharded.prepare(), sharded.prepare()):
        files = node_files(authority, shard.members[0].node_id) | {"tls_peers": "yes"}
        shard.extra_env[0] |= {f"RAFTKV_{name.upper()}": str(value) for name, value in files.items()}
    port = sharded.proxy_ports[0][0]
    try:
        with tls.override(cacert=authority.file):
            sharded.start(2)
            key, value = sharded.key_in(1), bytes(300_000)
            with Connection("127.0.0.1", port, timeout_s=10) as connection:
                assert connection.call("GET", key).startswith("NOAUTH")
                assert connection.call("AUTH", "wrong").startswith("WRONGPASS")
                connection.request("AUTH", "secret")
                connection.request("SET", key, value)
                assert connection.request("GET", key) == value
                assert connection.request("BLPOP", f"{{{key}}}list", "0.01") is None
        with (
            redis.Redis(port=port, password="secret", retry=None) as plain,
            pytest.raises(redis.RedisError, match="TLS"),
        ):
            plain.get(key)
    finally:
        for shard in sharded.shards:
            kill_cluster(shard)
    for shard in sharded.shards:
        assert_no_internal_errors(shard)
