"""More than 16 databases on real nodes: from the first command, across restarts, and with shards and imports."""

from __future__ import annotations

import pytest

from chaos.cluster import wait_until
from raftkv.admin.endpoint import Endpoint
from raftkv.errors import RaftKVError
from raftkv.migration.live import importer
from raftkv.protocol.encoder import encode_commands


def test_every_node_serves_the_databases_also_after_a_restart_without_the_setting(make_cluster):
    cluster = make_cluster(databases="256,jobs=200", eventual="255")
    for node in range(3):
        with cluster.connect(node) as client:
            assert client.request("CONFIG", "GET", "databases") == [b"databases", b"256"]
            assert client.call("SELECT", 256) == "ERR DB index is out of range"
            client.request("SELECT", "jobs")
            assert client.request("INCR", "n") == node + 1
            client.request("SELECT", 255)
            client.request("SADD", "nodes", node)
            assert client.request("CRDT.TOKEN")
    with cluster.connect(0) as client:
        client.request("SELECT", 255)
        wait_until(lambda: client.request("SCARD", "nodes") == 3, "the members converge")
        client.request("SAVE")
    cluster.kill(0, 1, 2)
    del cluster.env["RAFTKV_DATABASES"], cluster.env["RAFTKV_EVENTUAL"]
    cluster.heal()
    cluster.wait_converged()
    for node in range(3):
        with cluster.connect(node) as client:
            client.request("SELECT", 200)
            assert client.request("GET", "n") == b"3"
            assert b"db200:keys=1" in client.request("INFO", "keyspace")


def test_an_added_eventual_database_serves_after_a_restart_without_a_leader(make_cluster):
    cluster = make_cluster(databases=64, eventual=50, maxmemory="64mb")
    with cluster.connect(0) as client:
        client.request("SELECT", 50)
        client.request("SET", "k", "v")
    cluster.stop(0)
    cluster.kill(1, 2)
    cluster.start(0)
    wait_until(lambda: cluster.status(0), "the node has recovered")
    with cluster.connect(0) as client:
        client.request("SELECT", 50)
        assert (client.request("APPEND", "k", "w"), client.request("GET", "k")) == (2, b"vw")
        assert b"db50:keys=1" in client.request("INFO", "keyspace")


def test_a_failed_select_of_an_added_database_leaves_none_selected(make_cluster):
    cluster = make_cluster(nodes=1, databases=32, max_cluster_version=9)
    with cluster.connect(0) as client:
        assert "cluster version 10" in client.call("SELECT", 20)
        assert "no database" in client.call("SET", "k", "v")
        assert client.request("SELECT", 15) == "OK"


def test_keys_and_indexes_of_an_added_database_reach_a_new_shard(make_sharded):
    sharded = make_sharded(1, spares=1, databases=64, proxy=True)
    with sharded.connect_proxy() as client:
        client.request("SELECT", 63)
        client.request("JSON.INDEX", "ADD", "people", "$.age")
        for number in range(20):
            client.request("JSON.SET", f"people:{number}", "$", '{"age": 36}')
        sharded.add(1)
        assert client.request("JSON.FIND", "people", "@.age == 36", "COUNT") == 20
    with sharded.connect(1) as other:
        other.request("SELECT", 63)
        assert 0 < other.request("DBSIZE") < 20


def test_an_import_checks_the_number_of_databases_before_it_writes(make_cluster, tmp_path):
    cluster, file = make_cluster(nodes=1, databases=40), tmp_path / "appendonly.aof"
    node = Endpoint("127.0.0.1", cluster.ports[0])
    lines = ["SELECT 39", "SET k v", "SELECT 40", "SET k w"]
    file.write_bytes(encode_commands([line.encode().split() for line in lines]))
    with pytest.raises(RaftKVError, match="databases 0 to 39: start its nodes with --databases 41"):
        importer.run(str(file), node, skip_unsupported=False)
    with cluster.connect(0) as client:
        client.request("SELECT", 39)
        assert client.request("DBSIZE") == 0
        importer.run(str(file), node, skip_unsupported=False, databases={40: 39})
        assert client.request("GET", "k") == b"w"
