"""Shards whose nodes all start again with old copies of their directories."""

from __future__ import annotations

import json
import shutil

import pytest

from chaos.cluster import wait_until
from chaos.patches import Patch
from tests.injected import shard_gossip
from tests.repetition import in_soak


@pytest.mark.parametrize("old", [0, 1], ids=["source", "target"])
def test_a_shard_that_has_forgotten_a_move_refuses_until_its_disk_is_back(make_sharded, tmp_path, old):
    cluster = make_sharded(2, fsync="no")
    key, shard = cluster.key_in(0), cluster[old]
    data = shard.members[0].data
    shard.kill(0)
    shutil.copytree(data, tmp_path / "old")
    shard.heal()
    slot = cluster.move_key(key, 1)["plan"][0]["first"]
    with cluster.connect(1) as target:
        target.request("SET", key, "new")

    shard.kill(0)
    shutil.move(data, tmp_path / "new")
    shutil.move(tmp_path / "old", data)
    shard.start_patched(0, Patch.of(shard_gossip.ignore_updates))  # so that only the check at the start can notice it
    wait_until(lambda: (shard.status(0) or {}).get("leader_id"), "the shard has a leader")
    cause = f"has lost a move of slot {slot}"
    with cluster.connect(old) as direct, cluster.connect(1 - old) as other:
        assert cause in str(direct.call("SET", key, "forked"))
        assert cause in json.loads(other.request("RAFT.SHARDS", "STATUS"))["shards"][old]["error"]
        assert other.request("DEL", "{b}" if old else "{a}") == 0

    cluster[1 - old].kill(0)
    shard.kill(0)
    shard.heal()
    with cluster.connect(old) as direct:
        assert cause in direct.call("SET", key, "forked")
        health = json.loads(direct.request("HEALTH"))
        assert (health["status"], cause in health["problems"][0]) == ("unavailable", True)

    shard.kill(0)
    shutil.rmtree(data)
    shutil.move(tmp_path / "new", data)
    for number in (0, 1):
        cluster[number].heal()
    with cluster.connect(1) as target:
        assert target.request("GET", key) == b"new"
        assert not json.loads(target.request("RAFT.SHARDS", "STATUS"))["errors"]


@pytest.mark.parametrize("old", [0, in_soak(1)])
def test_half_a_transaction_degrades_the_cluster_until_the_disk_is_back(make_sharded, tmp_path, old):
    cluster = make_sharded(2, fsync="no")
    shard, data = cluster[old], cluster[old].members[0].data
    shard.kill(0)
    shutil.copytree(data, tmp_path / "old")
    shard.heal()
    with cluster.connect(old) as client:
        client.request("RAFT.KEYSPACE", "ALL")
        client.request("MSET", cluster.key_in(0), 1, cluster.key_in(1), 1)

    def swap(out, back):
        shard.kill(0)
        shutil.move(data, tmp_path / out)
        shutil.move(tmp_path / back, data)
        shard.heal()

    def other():
        return cluster.status()["shards"][1 - old]

    swap("new", "old")
    wait_until(lambda: f"at least 1 on shard {old}" in str(other()["reasons"]), "the report of the loss")
    assert other()["health"] == "degraded"
    swap("old", "new")
    wait_until(lambda: other()["health"] == "healthy", "the end of the report")
