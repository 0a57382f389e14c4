"""One shard loses its quorum to kill -9, and is recovered from a survivor while the other serves."""

from __future__ import annotations

import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

import pytest

from chaos.cluster import wait_until
from raftkv.client import RaftKV
from tests.forks import FORKS
from tests.integration.cli.test_recover import NEW, grow


def recover(cluster, lost, node):
    options = "--force-new-cluster", "--yes-i-accept-data-loss", "--cluster-id", NEW
    data, address = cluster[lost].members[node].data, cluster[1 - lost].addresses[0]
    return FORKS.run("recover", "--data", str(data), "--address", address, *options, timeout=60)


def start_recovered(shard, node):
    shard.extra_args[node] = ["--cluster-id", NEW]
    shard.start(node)
    shard.wait_ready()


@contextmanager
def serving(cluster, shard):
    """Assert that every write to a shard succeeds meanwhile."""
    key, stop = cluster.key_in(shard, "counter"), Event()

    def write():
        count = 0
        while not stop.wait(0.01):
            count += 1
            assert connection.request("INCR", key) == count
        return count

    with cluster.connect(shard) as connection, ThreadPoolExecutor() as pool:
        writes = pool.submit(write)
        try:
            yield
        finally:
            stop.set()
        assert writes.result()


@pytest.mark.parametrize("lost", [0, 1])
def test_a_shard_is_recovered_while_the_other_serves(make_sharded, tmp_path, lost):
    cluster = make_sharded(2, nodes=3, proxy=True)
    shard, keys = cluster[lost], [cluster.key_in(lost), cluster.key_in(1 - lost)]
    with serving(cluster, 1 - lost), cluster.connect_proxy(1 - lost) as proxy, RaftKV(cluster.addresses) as client:
        proxy.request("ACL", "SETUSER", "ada", "on", ">secret", "~a*", "~b*", "+get", "+set", "+@hash")
        proxy.request("FT.CREATE", "index", "PREFIX", 1, "doc:", "SCHEMA", "title", "TEXT", "tag", "TAG")
        proxy.request("SCHEMA.SET", "numbers", "n:*", '{"type":"integer"}')
        proxy.request("HISTORY.KEEP", "h:")
        proxy.request("BRANCH.CREATE", "trial")
        proxy.request("MSET", keys[0], 1, keys[1], 1)
        assert client.incr(keys[0]) == 2
        survivor = shard.leader()
        old = [node for node in range(3) if node != survivor]
        shard.kill(0, 1, 2)
        done = recover(cluster, lost, survivor)
        assert done.returncode == 0, done.stderr
        start_recovered(shard, survivor)
        assert proxy.request("MGET", *keys) == [b"2", b"1"]
        assert client.incr(keys[0]) == 3

        for node in old:  # they are a majority of the old group
            shard.start(node)
        wait_until(lambda: shard.status(old[0]), "an old member is up")
        with shard.connect(old[0]) as direct:
            assert direct.call("SET", keys[0], "forked").startswith("CLUSTERDOWN")
        for node in old:
            wait_until(lambda node=node: "has replaced" in shard.log(node, 1000), "the old member is fenced off")
            with shard.connect(node) as direct, cluster.connect_proxy(lost, node) as old_proxy:
                wait_until(lambda: "has replaced" in str(direct.call("GET", keys[0])), "it refuses its clients")
                assert "has replaced" in old_proxy.call("SET", keys[1], "forked")
                assert "has replaced" in old_proxy.call("MSET", keys[0], "forked", keys[1], "forked")
        assert proxy.request("MGET", *keys) == [b"3", b"1"]
        shard.kill(*old)
        for node in old:
            shutil.rmtree(shard.members[node].data)

        grow(shard, survivor, old, wait_until)
        shard.wait_converged()
        wait_until(lambda: all(item["health"] == "healthy" for item in cluster.status()["shards"]), "full health")
        proxy.request("ACL", "SETUSER", "bob")
        shard.kill(survivor)
        shard.wait_ready()
        proxy.request("MSET", keys[0], 4, keys[1], 4)
        assert client.incr(keys[0]) == 5
        cluster.move_key(keys[0], 1 - lost)
        assert proxy.request("MGET", *keys) == [b"5", b"4"]
    cluster.assert_one_owner_per_slot()
    done = FORKS.run("backup", "--address", cluster[1 - lost].addresses[0], "-o", str(tmp_path / "backup"), timeout=60)
    assert done.returncode == 0, done.stderr


def test_a_transaction_in_doubt_ends_once_its_decider_is_recovered(make_sharded):
    cluster = make_sharded(2, proxy=True, request_timeout_ms=2000)
    keys = cluster.key_in(0), cluster.key_in(1)
    with cluster.connect_proxy(0) as proxy:
        proxy.request("MSET", keys[0], 1, keys[1], 1)
        cluster[1].pause(0)
        assert "may have committed" in proxy.call("MSET", keys[0], 2, keys[1], 2)
        cluster[1].kill(0)
        wait_until(lambda: cluster.status()["shards"][0]["in_doubt"], "the report of the transaction")
        for _ in range(2):  # the second run is refused, and must leave the first intact
            done = recover(cluster, 1, 0)
        assert "the old one" in done.stderr
        start_recovered(cluster[1], 0)
        wait_until(lambda: not cluster.status()["shards"][0]["in_doubt"], "the end of the transaction")
        assert proxy.request("MGET", *keys) == [b"1", b"1"]


def test_a_stale_survivor_is_refused_and_nothing_changes(make_sharded, tmp_path):
    cluster = make_sharded(2, proxy=True)
    shard, data, keys = cluster[0], cluster[0].members[0].data, [cluster.key_in(0), cluster.key_in(1)]
    with cluster.connect_proxy(1) as proxy:
        changes = {
            "transaction(s) that shard 0 lacks": lambda: proxy.request("MSET", keys[0], 1, keys[1], 1),
            "users, scripts or definitions": lambda: proxy.request("ACL", "SETUSER", "ada"),
            "missed the move of slot": lambda: cluster.move_key(keys[0], 1),
        }
        for cause, change in changes.items():
            shard.kill(0)
            shutil.copytree(data, tmp_path / "old")
            shard.heal()
            change()
            shard.kill(0)
            shutil.move(data, tmp_path / "new")
            shutil.move(tmp_path / "old", data)
            identity = (data / "identity").read_bytes()
            done = recover(cluster, 0, 0)
            assert (done.returncode, (data / "identity").read_bytes()) == (2, identity)
            assert all(text in done.stderr for text in (cause, "backup combine", "Nothing was changed")), done.stderr
            shutil.rmtree(data)
            shutil.move(tmp_path / "new", data)
            shard.heal()
            assert proxy.request("MGET", *keys) == [b"1", b"1"]
