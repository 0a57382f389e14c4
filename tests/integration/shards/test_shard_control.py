"""RAFT.SHARDS on real processes: growing and shrinking, and what stops a move."""

from urllib.request import urlopen

import pytest

from chaos.cluster import wait_until
from chaos.patches import Patch
from chaos.shards import slot_of
from raftkv.errors import RaftKVError
from tests.injected import faults
from tests.integration.conftest import wait_for_version
from tests.ports import free_ports

CLOCK_AHEAD = Patch.of(faults.skew_clock, 3000)


def fill(cluster, keys, size=10):
    with cluster.connect(0) as connection:
        for start in range(0, keys, 1000):
            names = range(start, min(start + 1000, keys))
            connection.request("MSET", *(word for number in names for word in (f"k{number}", "x" * size)))


def wait_for_error(cluster, text, via=0):
    wait_until(lambda: any(text in error for error in cluster.status(via)["errors"]), f"STATUS says '{text}'")


def info(cluster, shard):
    with cluster.connect(shard) as connection:
        return dict(line.split(":") for line in connection.request("INFO", "sharding").decode().splitlines()[1:])


def test_a_cluster_grows_and_shrinks(make_sharded):
    cluster = make_sharded(shards=1, spares=2)
    fill(cluster, 200)
    assert info(cluster, 0) == {"sharding_enabled": "0"}
    for words, message in [
        (("MOVE", 0, 16384, 1), "the slot must be a number from 0 to 16383"),
        (("REMOVE", "x"), "the shard must be a number"),
        (("REBALANCE", "NOW"), "syntax error"),
        (("ADD", "c", "n9", "nowhere"), "host:port"),
        (("ADD", "wrong", "s1-n1", f"127.0.0.1:{cluster[1].members[0].peer_port}"), "belongs to node 's1-n1'"),
    ]:
        with pytest.raises(RaftKVError, match=message):
            cluster.admin(*words)
    for change in (lambda: cluster.add(1), lambda: cluster.add(2), lambda: cluster.remove(1)):
        change()
        cluster.assert_one_owner_per_slot()
    shards = cluster.status(2)["shards"]
    assert [shard["state"] for shard in shards] == ["active", "retired", "active"]
    assert sum(shard["keys"] for shard in shards) == 200
    figures = info(cluster, 0)
    assert (figures["shard_count"], figures["shard_slots"]) == ("2", str(shards[0]["slots"]))
    with urlopen(f"http://127.0.0.1:{cluster[0].http_ports[0]}/metrics") as response:
        assert f"raftkv_shard_moved_keys_total {figures['shard_moved_keys']}.0" in response.read().decode()


def test_a_shard_with_another_secret_is_refused_also_behind_a_route(make_sharded):
    cluster = make_sharded(shards=0)
    first, other = cluster.prepare(), cluster.prepare()
    first.extra_env[0] = {"RAFTKV_PEER_ROUTES": f"s1-n1=127.0.0.1:{other.members[0].peer_port}"}
    other.extra_env[0] = {"RAFTKV_PEER_SECRET": "another secret, just as long as the first"}
    cluster.start(shards=1, spares=1)
    with pytest.raises(RaftKVError, match=r"peer secret differs.*nothing was done"):
        cluster.admin("ADD", other.status(0)["cluster"], "s1-n1", f"127.0.0.1:{free_ports(1)[0]}")
    assert not cluster.status()["enabled"]


def test_a_large_slot_a_full_target_and_a_wrong_clock_each_leave_the_slot_where_it_is(make_sharded):
    cluster = make_sharded(shards=2)
    key = cluster.key_in(0)
    slot = slot_of(key)

    def assert_stopped_by(text):
        wait_for_error(cluster, text)
        assert cluster.assert_one_owner_per_slot()[slot] == 0
        with cluster.connect(0) as connection:
            assert connection.request("SETRANGE", key, 0, "x") == 17 << 20

    with cluster.connect(0) as source, cluster.connect(1) as target:
        source.request("SETRANGE", key, (17 << 20) - 1, "x")
        assert "above the limit of 16 MiB" in cluster.move_key(key, 1, wait=False)["warnings"][0]
        assert_stopped_by(f"slot {slot} holds about 17 MiB")
        target.request("CONFIG", "SET", "maxmemory", "8mb")
        cluster.rebalance("FORCE", wait=False)
        assert_stopped_by("shard 1 is full")
    cluster[1].kill(0)
    cluster[1].start_patched(0, CLOCK_AHEAD)
    with cluster.connect(1) as target:
        target.request("CONFIG", "SET", "maxmemory", "0")
    assert_stopped_by("s ahead, above the limit of 1 s")
    cluster[0].kill(0)
    cluster[0].start_patched(0, CLOCK_AHEAD)
    assert not cluster.wait_idle()["last_error"]
    assert cluster.assert_one_owner_per_slot()[slot] == 1
    with cluster.connect(1) as target:
        assert target.request("STRLEN", key) == 17 << 20


def test_a_rebalance_waits_for_a_shard_without_quorum_and_survives_failovers(make_sharded):
    cluster = make_sharded(shards=1, spares=1, nodes=3)
    fill(cluster, 20_000, 200)
    with cluster.connect(1) as target:
        target.request("CONFIG", "SET", "maxmemory", "1mb")  # so that the plan stops half way
    cluster.add(1, wait=False)
    wait_for_error(cluster, "shard 1 is full")
    leader = cluster[1].leader()
    cluster[1].kill(leader, (leader + 1) % 3)
    wait_for_error(cluster, "shard 1 has no reachable leader")
    shard = cluster.status()["shards"][1]
    assert (shard["leader"], sum(member["reachable"] for member in shard["members"])) == ("", 1)
    cluster[0].kill(cluster[0].leader())
    cluster[1].start_all()
    cluster[1].wait_ready()
    cluster.assert_one_owner_per_slot()
    with cluster.connect(1) as target:
        target.request("CONFIG", "SET", "maxmemory", "0")
    keys = [shard["keys"] for shard in cluster.wait_idle()["shards"]]
    assert (sum(keys), min(keys) > 9000) == (20_000, True)
    cluster.assert_one_owner_per_slot()
    chosen = cluster[1].members[cluster[1].follower()].node_id
    with cluster.connect(1) as target:
        target.request("RAFT.TRANSFER", chosen)
    wait_until(lambda: cluster.status()["shards"][1]["pinned_leader"] == chosen, "the chosen leader is recorded")


def test_history_from_before_the_first_added_shard_stays_readable(make_sharded):
    cluster, keys = make_sharded(shards=1, spares=1, proxy=True), [f"key{number}" for number in range(20)]
    for shard in cluster.shards:
        wait_for_version(shard)
    with cluster.connect(1) as spare:
        spare.request("HISTORY.KEEP", "k", "AGE", 1)
    with cluster.connect_proxy() as proxy:
        proxy.request("HISTORY.KEEP", "key")
        for value in ("old", "new"):
            proxy.request("MSET", *(word for key in keys for word in (key, value)))
        cluster.add(1)
        assert {cluster.owner(key) for key in keys} == {0, 1}
        _, (_, index, *_) = proxy.request("HISTORY.LIST", keys[0])
        assert proxy.request("HISTORY.AT", "INDEX", index, "MGET", *keys) == [b"old"] * len(keys)
        assert len(proxy.request("HISTORY.INFO")) == 1
