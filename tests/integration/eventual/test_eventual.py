"""Eventual databases with real processes: kill -9, restarts, full syncs and failures of the log."""

from __future__ import annotations

import os

import pytest
import redis

from chaos.cluster import wait_until
from chaos.patches import Patch
from raftkv.errors import RaftKVError
from raftkv.server.disk.failure import EXIT_DISK
from raftkv.versions import V4
from tests.forks import FORKS
from tests.injected import bugs
from tests.integration.disks import wait_for_exit
from tests.integration.eventual.nodes import (
    clients,
    cluster_wait,
    converged_value,
    wait_on_all_nodes,
    wait_served,
)


@pytest.fixture
def eventual(make_cluster):
    cluster = make_cluster(eventual="1", faults="yes", request_timeout_ms=1500)
    wait_served(cluster)
    return cluster


def test_no_write_is_lost_after_a_kill_or_without_a_majority(eventual):
    nodes = clients(eventual)
    for first in range(0, 300, 10):
        with nodes[0].pipeline(transaction=False) as pipe:
            for number in range(first, first + 10):
                pipe.incr("n").set(f"k{number}", number)
            pipe.execute()
    eventual.kill(1, 2)
    assert nodes[0].incr("n") == 301
    eventual.kill(0)
    eventual.start(0)
    cluster_wait(lambda: nodes[0].get("n") == "301", "the log of the killed node")
    assert nodes[0].incr("n") == 302
    eventual.start(1)
    eventual.start(2)
    assert converged_value(eventual, lambda node: node.get("n")) == "302"
    assert converged_value(eventual, lambda node: node.dbsize()) == 302
    eventual.wait_ready()


def test_long_absent_member_gets_a_full_sync(make_cluster):
    cluster = make_cluster(eventual="1", pending_drain_threshold=100)
    wait_served(cluster)
    nodes = clients(cluster)
    nodes[2].set("gone", "soon")
    converged_value(cluster, lambda node: node.get("gone"))
    cluster.kill(2)
    with nodes[0].pipeline(transaction=False) as pipe:
        for number in range(2000):
            pipe.set(f"key:{number}", number)
        pipe.delete("gone").execute()
    cluster.start(2)
    assert converged_value(cluster, lambda node: (node.dbsize(), node.get("gone"), node.get("key:1999"))) == (
        2001,
        None,
        "1999",
    )


def test_large_values_arrive_in_chunks_while_all_nodes_write_to_them(make_cluster):
    cluster = make_cluster(eventual="1", faults="yes", pending_drain_threshold=10)
    wait_served(cluster)
    nodes, size = clients(cluster), 5000
    for index in range(3):
        cluster_wait(lambda at=index: int(cluster.status(at, "cluster_version")["cluster_version"]) >= V4, "version 4")
    nodes[2].execute_command("FAULT", "CUT", "*")
    for start in range(0, size, 100):
        nodes[0].sadd("set", *range(start, start + 100))
        nodes[0].rpush("list", *range(start, start + 100))
    cluster_wait(lambda: nodes[1].llen("list") == size, "the values on the second node")
    nodes[2].execute_command("FAULT", "HEAL")
    added, removed = [], []

    def write_and_look():
        for node in nodes:
            added.append(str(size + len(added)))
            node.pipeline().sadd("set", added[-1]).rpush("list", added[-1]).execute()
        removed.append(str(len(removed)))
        nodes[0].srem("set", removed[-1])
        return nodes[2].sismember("set", size - 1) and nodes[2].llen("list") >= size

    wait_until(write_and_look, "the values on the node that was cut off")
    written = {*map(str, range(size)), *added}

    def complete(node):
        return node.smembers("set") == written - {*removed} and sorted(node.lrange("list", 0, -1)) == sorted(written)

    wait_on_all_nodes(cluster, complete)
    converged_value(cluster, lambda node: node.lrange("list", 0, -1))
    for index in range(3):
        cluster.kill(index)
    cluster.start(2)  # started alone, so its data comes from the chunks in its log
    cluster_wait(lambda: nodes[2].sismember("set", size - 1) and nodes[2].llen("list") >= size, "the replayed log")


def test_a_database_with_keys_does_not_become_eventual(make_cluster):
    cluster = make_cluster()
    clients(cluster)[0].set("k", "v")
    for index in range(3):
        cluster.stop(index)
        cluster.extra_env[index] = {"RAFTKV_EVENTUAL": "1,2"}
    for index in range(3):
        cluster.start(index)
    for index in range(3):
        cluster_wait(
            lambda index=index: "only an empty one can become eventual" in cluster.log(index, 100), "the refusal"
        )
    for node in clients(cluster):  # nodes without the setting are unaffected
        assert cluster_wait(lambda node=node: node.get("k"), "the key") == "v"
    clients(cluster, 2)[0].set("other", 1)
    assert clients(cluster, 2)[0].execute_command("CRDT.INFO", "other")["writes"] == 1


def increment_until_the_log_fails(cluster, power, fails):
    """Return the last value that node 0 acknowledged, and the error that followed it."""
    cluster.wait_ready()
    wait_served(cluster)
    with cluster.connect(0) as client:
        assert client.call(b"SELECT", b"1") == "OK"
        known = int(client.request("GET", "n") or 0)
        power.fail(f"1 EIO {fails} /eventual-log/*.wal")
        with pytest.raises(RaftKVError) as caught:
            while True:
                known = client.request("INCR", "n")
    return known, caught.value


@pytest.mark.parametrize(("fsync", "fails"), [("always", "write+sync"), ("everysec", "sync")])
def test_log_write_failure_gives_an_unknown_outcome(powered, fsync, fails):
    """The write may have reached the peers. The process exits, as it does when the Raft log fails."""
    cluster, powers = powered(3, eventual="1", eventual_fsync=fsync)
    cluster.extra_env = {0: powers[0].environment()}  # a node with the library cannot be forked
    cluster.start_all()
    for _ in range(10):
        known, error = increment_until_the_log_fails(cluster, powers[0], fails)
        assert wait_for_exit(cluster, 0) == EXIT_DISK
        if (fsync, error.code) != ("everysec", "MISCONF"):
            break
        cluster.start(0)  # the periodic sync failed between two writes, so none was in flight
        assert int(converged_value(cluster, lambda node: node.get("n")) or 0) == known
    assert error.code == "UNKNOWN"
    assert "the log of eventual databases cannot be written" in str(error)
    cluster.extra_env = {}
    cluster.start(0)
    assert int(converged_value(cluster, lambda node: node.get("n")) or 0) in (known, known + 1)


def test_log_is_compacted_after_a_snapshot(make_cluster):
    cluster = make_cluster(nodes=1, eventual="1", snapshot_log_bytes="1mb", segment_bytes="1mb")
    wait_served(cluster)
    node = clients(cluster)[0]
    data = cluster.members[0].directory / "data"
    for _ in range(8):
        with node.pipeline(transaction=False) as pipe:
            for number in range(1000):
                pipe.set(f"k{number}", os.urandom(250).hex()).incr(f"n{number % 10}")
            pipe.execute()
    cluster_wait(lambda: list((data / "eventual-snapshots").glob("*.snap")), "a snapshot")
    cluster_wait(lambda: not (data / "eventual-log" / "00000000000000000001.wal").exists(), "a log that was cut")
    cluster.kill(0)
    cluster.start(0)
    cluster_wait(lambda: node.dbsize() == 1011, "all keys")
    assert node.get("n3") == "800"


def test_node_without_the_setting_follows_the_cluster(make_cluster):
    cluster = make_cluster(start=False)
    cluster.extra_env[0] = {"RAFTKV_EVENTUAL": "1"}
    cluster.start_all()
    cluster.wait_ready()
    nodes = clients(cluster)
    cluster_wait(
        lambda: all("database is eventual" in cluster.log(index, 100) for index in range(3)), "WATCH needs consensus"
    )
    for number, node in enumerate(nodes):
        assert node.set(f"k{number}", number)
    assert converged_value(cluster, lambda node: node.mget("k0", "k1", "k2")) == ["0", "1", "2"]
    cluster.kill(1)
    cluster.start(1)
    assert converged_value(cluster, lambda node: node.dbsize()) == 3


def test_diff_compares_the_data_of_stopped_nodes(eventual):
    one, _, three = clients(eventual)
    one.hset("hash", "f", "v")
    wait_on_all_nodes(eventual, lambda client: client.hlen("hash") == 1)
    three.execute_command("FAULT", "CUT", "*")
    three.set("k", "there")
    one.incr("n")
    for index in range(3):
        eventual.stop(index)
    done = FORKS.run("diff", str(eventual.members[0].data), str(eventual.members[2].data))
    assert done.returncode == 1, done.stderr
    assert '+ 1 k  string of 5 bytes "there"' in done.stdout
    assert '- 1 n  string of 1 bytes "1"' in done.stdout
    assert "hash" not in done.stdout


def test_a_bug_in_a_merge_or_a_capture_costs_one_key(make_cluster):
    cluster = make_cluster(eventual="1", faults="yes")
    wait_served(cluster)
    one, _, three = clients(cluster)
    three.execute_command("FAULT", "CUT", "*")
    one.set("k", "poison")
    three.incr("k")
    three.execute_command("FAULT", "HEAL")
    wait_on_all_nodes(cluster, lambda client: client.execute_command("CRDT.INFO", "k") and client.get("k") == "poison")
    cluster_wait(lambda: one.execute_command("CRDT.INFO", "k")["sums"], "the increment")
    cluster.kill(0)
    cluster.start_patched(0, Patch.of(bugs.break_eventual_keys))
    wait_served(cluster)
    with pytest.raises(redis.ResponseError, match="internal error: a key of this command is quarantined"):
        one.get("k")
    with pytest.raises(redis.ResponseError, match="UNKNOWN internal error"):
        one.sadd("unloggable", "x")
    assert {found["key"] for found in one.execute_command("CRDT.CONFLICTS")} == {"k", "unloggable"}
    cluster_wait(lambda: "a key is quarantined" in cluster.log(0, 500), "the log line")
    assert "ZeroDivisionError" in cluster.log(0, 500)
    assert one.delete("k") == 1
    wait_on_all_nodes(cluster, lambda client: client.exists("k", "unloggable") == 0)
    cluster.wait_ready()


def test_a_scan_of_one_slot_goes_on_at_any_node(eventual):
    nodes, names = clients(eventual), ["served", *(f"{{tag}}{number}" for number in range(600))]
    for at, node in enumerate(nodes):
        node.mset(dict.fromkeys(names[at :: len(nodes)], 1))
    cluster_wait(lambda: all(node.dbsize() == len(names) for node in nodes), "all keys")
    cursor, pages = None, []
    while cursor != 0:
        cursor, page = nodes[len(pages) % len(nodes)].scan(cursor or 0, count=20)
        pages.append(page)
    assert max(map(len, pages)) <= 40
    assert sorted(name for page in pages for name in page) == sorted(names)
