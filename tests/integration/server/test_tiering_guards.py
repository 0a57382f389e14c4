"""Restarts, backups and mixed clusters in which the data is larger than the memory of a node."""

from __future__ import annotations

import pytest
import redis

from chaos.cluster import wait_until
from raftkv.admin.endpoint import Endpoint
from raftkv.backups import remote
from tests.integration.server.test_tiering import TIER, assert_holds_all, clients, fill

pytest.importorskip("rocksdict")


def test_a_restart_without_tiering_is_refused_unless_the_data_fits(make_cluster):
    cluster = make_cluster(1, **TIER)
    (client,) = clients(cluster)
    fill(client)
    client.save()
    cluster.stop(0)
    cluster.extra_env = {0: {"RAFTKV_MAXMEMORY_POLICY": "allkeys-lru"}}
    cluster.start(0)
    assert cluster.processes[0].wait(30) == 2
    assert "does not fit in maxmemory (2.00M) under maxmemory_policy allkeys-lru" in cluster.log(0, 1)
    cluster.extra_env[0]["RAFTKV_MAXMEMORY"] = "16mb"
    cluster.heal()
    assert_holds_all(client)


def test_a_backup_allows_more_time_for_cold_values(make_cluster, monkeypatch):
    cluster = make_cluster(1, **TIER)
    (client,) = clients(cluster)
    fill(client)
    connect = Endpoint.connect

    def connect_impatiently(endpoint, timeout_s):
        connection = connect(endpoint, 30)
        connection.stream.settimeout(timeout_s)
        return connection

    monkeypatch.setattr(Endpoint, "connect", connect_impatiently)
    monkeypatch.setattr(remote, "BEGIN_TIMEOUT_S", 0.001)
    monkeypatch.setattr(remote, "COLD_BYTES_PER_S", 100_000)
    with remote.RemoteSnapshot(Endpoint("127.0.0.1", cluster.ports[0]), stale=False) as snapshot:
        assert snapshot.read(0, 100)


def test_a_leader_that_does_not_tier_refuses_writes_while_a_tiering_member_is_full(make_cluster):
    cluster = make_cluster(2, start=False)
    cluster.extra_env = {1: {"RAFTKV_MAXMEMORY": "1mb", "RAFTKV_MAXMEMORY_POLICY": "tier"}}
    cluster.heal()
    resident, _ = clients(cluster)
    wait_until(lambda: "tiering is on" in cluster.log(1), "cluster version 8")
    clients(cluster)[cluster.leader()].execute_command("RAFT.TRANSFER", "n1")
    assert cluster.leader() == 0

    def is_refused():
        try:
            resident.set("probe", "x")
        except redis.OutOfMemoryError:
            return True
        return False

    assert not is_refused()
    resident.mset({f"small{n}": "x" * 100 for n in range(10_000)})
    wait_until(is_refused, "the refusal", 10)
    resident.flushall()
    wait_until(lambda: not is_refused(), "room for writes")
