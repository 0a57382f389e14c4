"""A replay of the commands with which RedisInsight opens a database. The program itself is not run."""

from __future__ import annotations

import pytest
import redis


@pytest.mark.parametrize("who", ["leader", "follower"])
def test_start_up(shared_cluster, who):
    port = shared_cluster.ports[getattr(shared_cluster, who)()]
    with redis.Redis("127.0.0.1", port, protocol=2, decode_responses=True, single_connection_client=True) as client:
        client.set("k", "v" * 1000)
        assert client.client_setname("redisinsight-common")
        assert client.client_setinfo("LIB-NAME", "ioredis")
        info = client.info()
        assert info["redis_version"].startswith("8.")
        assert info["role"] == ("master" if who == "leader" else "slave")
        assert info["used_memory"] > 0
        assert client.cluster("INFO")["cluster_state"] == "ok"
        modules = {module["name"] for module in client.module_list()}
        assert modules == {"ReJSON", "bf", "search", "timeseries", "vectorset"}
        known, of_a_module = client.execute_command("COMMAND INFO", "get", "graph.query")
        assert (known[:2], of_a_module) == (["get", 2], None)
        assert client.config_get("databases") == {"databases": "16"}
        assert ("redisinsight-common", "ioredis") in {(item["name"], item["lib-name"]) for item in client.client_list()}
        assert client.dbsize() == 1
        assert client.memory_usage("k", samples=0) >= 1000
        assert isinstance(client.slowlog_get(), list)
        assert {"flushall", "keys", "get"} & set(client.acl_cat("dangerous")) == {"flushall", "keys"}
