"""Shards whose nodes start again with empty directories."""

from __future__ import annotations

import asyncio
import json
import shutil
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from chaos.cluster import wait_until
from raftkv.client import AsyncRaftKV, NoLeaderError, RaftKV


def restart_empty(shard):
    shard.kill(0)
    shutil.rmtree(shard.members[0].data)
    shard.start(0)
    shard.wait_ready()


def test_an_emptied_shard_answers_nobody(make_sharded):
    cluster = make_sharded(2, proxy=True, fsync="no")
    kept, lost = cluster.key_in(0), cluster.key_in(1)

    async def read_with_new_client():
        async with AsyncRaftKV(cluster[0].addresses, deadline_s=1) as client:
            await client.get(lost)

    with RaftKV(cluster[0].addresses, deadline_s=2) as client, cluster.connect_proxy() as proxy:
        wait_until(lambda: len(client.execute_command("RAFT.SLOTS")[b"incarnations"]) == 2, "both are recorded")
        assert client.set(lost, "first")
        restart_empty(cluster[1])
        with pytest.raises(NoLeaderError, match="not in a shard"):
            client.set(lost, "second", nx=True)
        with pytest.raises(NoLeaderError, match="not in a shard"):
            asyncio.run(read_with_new_client())
        assert client.set(kept, 1)
        proxy.request("CONFIG", "SET", "request_timeout_ms", 500)
        assert "not in shard 1 of this cluster" in proxy.call("GET", lost)
    with cluster.connect(1) as direct, cluster.connect_proxy(1) as own_proxy:
        assert "whose data it lacks" in wait_until(lambda: direct.call("GET", lost), "the node refuses")
        assert own_proxy.call("SET", lost, "second").startswith("CLUSTERDOWN")


def test_a_removed_and_emptied_shard_takes_no_writes_until_it_is_added_again(make_sharded):
    cluster = make_sharded(2, fsync="no")
    key = cluster.key_in(1)
    with RaftKV(cluster[0].addresses) as stale, RaftKV(cluster[0].addresses) as staler:
        assert (stale.incr(key), staler.incr(key)) == (1, 2)
        cluster.remove(1)
        cluster.remove(1, "FORCE")
        cluster[1].extra_env[0] = {"RAFTKV_SHARD_ONLY": "yes"}
        restart_empty(cluster[1])
        with cluster.connect(1) as direct:
            assert "shard_only" in direct.call("INCR", key)
            assert stale.incr(key) == 3
            cluster.add(1)
            assert direct.request("SET", cluster.key_in(2, "other"), 1) == "OK"
        assert staler.incr(key) == 4


def test_an_emptied_shard_keeps_refusing_after_a_restart(make_sharded):
    cluster = make_sharded(2, fsync="no")
    restart_empty(cluster[0])
    with cluster.connect(0) as direct:
        wait_until(lambda: direct.call("GET", "key"), "the node refuses")
    cluster[1].kill(0)
    cluster[0].kill(0)
    cluster[0].heal()
    with cluster.connect(0) as direct:
        assert "whose data it lacks" in direct.call("SET", "key", 1)
        health = json.loads(direct.request("HEALTH"))
        assert (health["status"], "whose data it lacks" in health["problems"][0]) == ("unavailable", True)
    with pytest.raises(HTTPError, match="503") as refusal:
        urlopen(f"http://127.0.0.1:{cluster[0].http_ports[0]}/ready")
    with refusal.value as response:
        assert "whose data it lacks" in json.load(response)["reason"]
