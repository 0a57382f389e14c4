"""Named databases that are created on first use."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

from raftkv.client import RaftKV
from raftkv.errors import RaftKVError
from tests.integration.cli.test_rollback import rollback


def test_nodes_agree_on_names_and_keep_them(make_cluster):
    cluster = make_cluster(3, create_databases=True, fsync="no")

    def count(turn):
        with cluster.connect(turn % 3) as connection:
            connection.request("SELECT", f"db{turn % 2}")
            return connection.request("INCR", "count")

    with ThreadPoolExecutor(6) as pool:
        assert sorted(pool.map(count, range(6))) == [1, 1, 2, 2, 3, 3]
    with cluster.connect(0) as connection:
        connection.request("SELECT", "empty")
        connection.request("SAVE")
    for node in range(3):
        cluster.stop(node)
    cluster.env["RAFTKV_DATABASES"] = "other=16"
    cluster.start_all()
    cluster.wait_ready()
    assert [count(turn) for turn in range(6)] == [4, 4, 5, 5, 6, 6]
    with cluster.connect(0) as connection:
        assert b"empty=18" in connection.request("INFO", "server")
        assert connection.request("BRANCH.CREATE", "trial") == 15
        with pytest.raises(RaftKVError, match="created for a name"):
            connection.request("BRANCH.CREATE", "second", "DB", 18)
        with pytest.raises(RaftKVError, match="contradicts"):
            connection.request("SELECT", "other")
    cluster.wait_converged()


def test_a_refused_name_writes_to_no_other_database(make_cluster):
    cluster = make_cluster(1, create_databases=True, databases=255)
    with cluster.connect(0) as connection:
        connection.request("SELECT", "last")
        connection.request("ACL", "SETUSER", "reader", "on", ">secret", "~*", "+@read", "+select")
        for line, expected in [
            ("MULTI", "OK"),
            ("SELECT more", "before MULTI"),
            ("EXEC", "EXECABORT"),
            ("SELECT more", "all 256 databases"),
            ("SET key value", "SELECT of a new database has failed"),
            ("SELECT a.b", "begins with a letter"),
            ("AUTH reader secret", "OK"),
            ("SELECT more", "NOPERM"),
            ("SELECT last", "OK"),
        ]:
            assert expected in str(connection.call(*line.split())), line


def test_names_hold_on_every_shard(make_sharded):
    sharded = make_sharded(1, spares=1, proxy=True, fsync="no", create_databases=True)
    keys = [f"key{n}" for n in range(20)]
    with RaftKV(sharded[0].addresses, db="before") as db:
        db.mset(dict.fromkeys(keys, "before"))
    sharded.add(1)
    with redis.Redis(port=sharded.proxy_ports[1][0], db="after") as proxy:
        proxy.mset(dict.fromkeys(keys, "after"))
    for name, value in (("before", b"before"), ("after", b"after"), ("new", None), (0, None)):
        with RaftKV(sharded[0].addresses, db=name) as db:
            assert [*map(db.get, keys)] == [value] * len(keys)


def test_a_node_that_awaits_its_shard_creates_no_name(make_cluster):
    cluster = make_cluster(1, create_databases=True, shard_only=True)
    with cluster.connect(0) as connection, pytest.raises(RaftKVError, match="shard_only"):
        connection.request("SELECT", "mine")


def test_a_group_with_its_own_names_cannot_become_a_shard(make_sharded):
    sharded = make_sharded(1, spares=1, fsync="no", create_databases=True)
    with sharded[1].connect(0) as connection:
        connection.request("SELECT", "mine")
    with pytest.raises(RaftKVError, match="created databases of its own"):
        sharded.add(1)


def test_a_rollback_creates_no_name(make_cluster):
    cluster = make_cluster(1, create_databases=True, databases="users=3")
    with cluster.connect(0) as connection:
        connection.request("SELECT", "orders")
        options = "--to-index", connection.request("RAFT.TOKEN"), "--all", "--db"
        assert "no database 'order'" in rollback(cluster, *options, "order", code=1).stderr
        assert b"order=" not in connection.request("INFO", "server")
        for name in ("orders", "users"):
            assert "Nothing to roll back" in rollback(cluster, *options, name).stdout
