"""``raftkv shards`` against real shards."""

from __future__ import annotations

import json
import signal
from contextlib import closing

import pytest

from chaos.shards import slot_of
from raftkv.admin.endpoint import Endpoint
from raftkv.admin.shards import ShardAdmin, is_running
from raftkv.client import RaftKV
from tests.forks import FORKS

KEYS = 600


def shards(cluster, *words, via=0, code=0):
    done = FORKS.run("shards", *map(str, words), "--address", cluster[via].addresses[0])
    assert done.returncode == code, done.stdout + done.stderr
    assert "Traceback" not in done.stderr
    return done


def fill(cluster):
    with cluster.connect() as connection:
        connection.request("MSET", *(word for number in range(KEYS) for word in (f"key:{number}", "x" * 100)))


def sizes(cluster):
    found = []
    for index in range(len(cluster.shards)):
        with cluster.connect(index) as connection:
            found.append(connection.request("DBSIZE"))
    return found


def test_grow_move_rebalance_and_shrink(make_sharded):
    cluster = make_sharded(1, spares=2)
    second, third = cluster[1].addresses[0], cluster[2].addresses[0]
    fill(cluster)
    assert shards(cluster, "status").stdout.startswith("not sharded")
    assert "would move" in shards(cluster, "add", second, "--dry-run").stdout
    assert not cluster.status()["enabled"]

    assert "shard 2 is active" in shards(cluster, "add", second, third).stdout
    assert sum(sizes(cluster)) == KEYS
    assert min(sizes(cluster)) > KEYS // 4
    assert "is already shard 1" in shards(cluster, "add", second).stdout
    assert shards(cluster, "status", via=2).stdout.startswith("healthy: 3 shards")
    assert "; shard 2 " in FORKS.run("cluster", "status", "--address", third).stdout

    moved = json.loads(shards(cluster, "move", "0-16000", 2, "--json", via=1).stdout)
    assert moved["status"]["shards"][2]["slots"] > 16000
    assert moved["plans"][0]["keys"] > KEYS // 2
    shards(cluster, "rebalance")
    assert min(sizes(cluster)) > KEYS // 4

    assert "shard 0" in shards(cluster, "remove", 0, code=1).stderr
    assert "9" in shards(cluster, "remove", 9, code=1).stderr
    with RaftKV(cluster.addresses) as client:
        client.delete(cluster.key_in(1, "absent"))  # opens a session on shard 1
        for _ in range(2):
            assert "Keep its nodes running" in shards(cluster, "remove", 1).stdout
        advice = shards(cluster, "remove", 1, "--force").stdout
        assert "shard 1 is retired. Its nodes can be stopped" in advice
        assert "shard_only" in advice
    assert "stays removed" in shards(cluster, "add", second).stdout
    assert (sum(sizes(cluster)), sizes(cluster)[1]) == (KEYS, 0)
    assert set(cluster.assert_one_owner_per_slot()) == {0, 2}


def test_a_plan_outlives_the_command_and_the_nodes_and_can_be_cancelled(make_sharded, wait_until, tmp_path):
    cluster = make_sharded(2)
    key = cluster.key_in(0, "large")
    move = ("move", slot_of(key), 1)
    with cluster.connect() as connection:
        connection.request("SETRANGE", key, 20 << 20, "x")
    assert "allow the pause with --force" in shards(cluster, *move, code=1).stderr
    assert "no plan is running" in shards(cluster, "wait").stdout

    # A plan without FORCE waits at the large slot for as long as the test needs.
    output = tmp_path / "output"
    cluster.move_key(key, 1, wait=False)
    assert "a rebalance is in progress" in shards(cluster, "remove", 1, code=1).stderr
    assert "the plan is cancelled" in shards(cluster, "cancel").stdout
    cluster.move_key(key, 1, wait=False)
    with closing(ShardAdmin(Endpoint(*cluster[1].members[0].client))) as admin:
        admin.status()
        cluster[1].kill(0)
        assert is_running(admin.status()), "it goes on through another node"
    cluster[0].kill(0)
    cluster[0].heal()
    assert "shard 1 is unavailable" in shards(cluster, "status", code=1).stdout
    assert "not finished" in shards(cluster, "wait", "--wait-timeout", 0.1, code=3).stderr
    waiting = FORKS.start("shards", *map(str, move), "--address", cluster[0].addresses[0], output=output)
    wait_until(lambda: "already running" in output.read_text(), "the command has attached itself")
    waiting.send_signal(signal.SIGINT)
    assert waiting.wait(30) == 130

    cluster[1].heal()
    assert f"shard 1 owns slot {slot_of(key)}" in shards(cluster, *move, "--force").stdout
    assert "no plan is running" in shards(cluster, "cancel").stdout
    assert sizes(cluster) == [0, 1]
    cluster.assert_one_owner_per_slot()


def test_another_cluster_with_the_same_ids_is_not_taken_for_shard_0(make_sharded, make_cluster):
    assert "its own cluster_id" in shards(make_sharded(2), "add", make_cluster(1).addresses[0], code=1).stderr


@pytest.mark.parametrize(
    "words",
    [
        ("move", "5-4", "1"),
        ("move", "16384", "1"),
        ("add", "nonsense"),
        ("add", "127.0.0.1:1", "127.0.0.1:2", "--dry-run"),
    ],
)
def test_wrong_usage_is_refused_before_connecting(words):
    assert FORKS.run("shards", *words).returncode == 2
