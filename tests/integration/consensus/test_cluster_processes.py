"""Tests the multi-process cluster harness that other tests rely on: kill, stop, pause, start and converge."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import redis


def put(cluster, place: int, key: str, value: str) -> None:
    with cluster.connect(place) as connection:
        assert connection.request("SET", key, value) == "OK"


def get(cluster, place: int, key: str) -> object:
    with cluster.connect(place) as connection:
        return connection.request("GET", key)


@pytest.mark.quick
def test_killed_leader_is_replaced_and_rejoins(cluster):
    old = cluster.leader()
    put(cluster, old, "key", "before")
    cluster.kill(old)
    new = cluster.leader()
    assert new != old
    assert get(cluster, new, "key") == b"before"
    put(cluster, new, "key", "after")
    cluster.start(old)
    cluster.wait_ready()
    assert get(cluster, old, "key") == b"after"
    cluster.wait_converged()


def test_paused_leader_is_replaced_and_steps_down(cluster):
    old = cluster.leader()
    put(cluster, old, "key", "1")
    cluster.pause(old)
    new = cluster.leader()
    assert new != old
    put(cluster, new, "key", "2")
    cluster.resume(old)
    cluster.wait_ready()
    assert get(cluster, old, "key") == b"2"


def test_lone_survivor_reports_no_leader_until_a_peer_returns(make_cluster):
    cluster = make_cluster(request_timeout_ms=60_000)  # the write waits while a node starts
    leader = cluster.leader()
    survivor, other = (place for place in range(3) if place != leader)
    cluster.kill(leader, other)
    cluster.wait_until(lambda: cluster.status(survivor)["leader_id"] == "", "the dead leader is forgotten", within_s=10)
    with cluster.connect(survivor, timeout_s=60) as connection:
        assert connection.request("CLUSTER", "INFO").startswith(b"cluster_state:fail")
        cluster.start(other)

        def answer():
            """A node rejects writes after a second without a quorum, and queues them once it reaches a quorum again."""
            reply = connection.call("SET", "key", "1")
            return None if "has no leader and cannot reach a majority" in reply else reply

        assert cluster.wait_until(answer, "the other node is heard") == "OK"
        assert connection.request("CLUSTER", "INFO").startswith(b"cluster_state:ok")


def test_stopped_node_exits_with_zero(cluster):
    place = cluster.follower()
    assert cluster.stop(place) == 0
    put(cluster, cluster.leader(), "key", "1")
    cluster.start(place)
    cluster.wait_ready()
    assert get(cluster, place, "key") == b"1"


@pytest.mark.quick
def test_acknowledged_writes_survive_killing_all_nodes(cluster):
    put(cluster, cluster.leader(), "key", "1")
    cluster.kill(0, 1, 2)
    assert cluster.running == []
    cluster.start_all()
    cluster.wait_ready()
    assert get(cluster, cluster.follower(), "key") == b"1"


def test_single_node_cluster_receives_its_settings(make_cluster: Callable[..., object]):
    cluster = make_cluster(nodes=1, maxclients=77)
    with cluster.connect(0) as connection:
        assert connection.request("CONFIG", "GET", "maxclients") == [b"maxclients", b"77"]


def test_the_shared_cluster_is_empty(shared_cluster):
    with shared_cluster.connect(0) as connection:
        assert connection.request("DBSIZE") == 0
        connection.request("SET", "left", "behind")


def test_the_shared_cluster_is_empty_again(shared_cluster):
    with shared_cluster.connect(0) as connection:
        assert connection.request("DBSIZE") == 0


def test_node_without_cluster_mode_works_like_standalone_redis(make_cluster):
    """Clients that detect a cluster refuse to use other databases or multi-slot commands."""
    cluster = make_cluster(cluster_enabled="no")
    with redis.Redis(port=cluster.ports[cluster.follower()], db=3, decode_responses=True) as client:
        assert client.mset({"a": 1, "b": 2})
        assert client.mget("a", "b") == ["1", "2"]
        assert (client.info("server")["redis_mode"], client.info("cluster")["cluster_enabled"]) == ("standalone", 0)
        for words in ("SLOTS", "NODES", "SHARDS", "MYID", "REPLICAS x", "KEYSLOT k", "COUNTKEYSINSLOT 0", "HELP"):
            with pytest.raises(redis.ResponseError, match="This instance has cluster support disabled"):
                client.execute_command("CLUSTER", *words.split())
        with pytest.raises(redis.ResponseError, match="cluster support disabled"):
            client.execute_command("READONLY")
