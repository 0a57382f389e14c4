"""Slow but working disks: a leader with the only slow disk steps down, and all disks being slow only adds latency.

Failure classes covered: a slow leader that stalls the cluster, flapping leadership, an election that no slow node can
win, and an acknowledged write that is lost with the leader.
"""

from __future__ import annotations

import time
from typing import Any

import pytest

from chaos.cluster import wait_until
from chaos.trouble import FailingDisk
from tests.integration.disks import log_of, start_on
from tests.integration.load_checks import both_paces, check_load, describe


@pytest.fixture
def slowable(make_cluster, load_on, tmp_path):
    """A factory that returns a cluster under load, the control for its first ``places`` nodes' disks, and the load."""

    def make(places: int) -> tuple[Any, FailingDisk, Any]:
        cluster = make_cluster(start=False, election_timeout_ms=1500, heartbeat_ms=100)
        disk = FailingDisk(tmp_path / "orders")
        for place in range(3):
            if place < places:
                start_on(cluster, place, disk)
            else:
                cluster.start(place)
        cluster.wait_ready()
        return cluster, disk, load_on(cluster)

    return make


def leader_and_term(cluster: Any, place: int) -> tuple[str, str]:
    """Return the leader and term that this node sees, waiting until it knows a leader."""

    def known() -> tuple[str, str] | None:
        status = cluster.status(place) or {}
        return (status["leader_id"], status["term"]) if status.get("leader_id") else None

    return wait_until(known, "a leader is known", 60.0)


@both_paces
def test_leader_with_a_stalled_disk_transfers_leadership_once(slowable):
    """Each fsync on one node takes 3 s, and disk_stall_ms is 2000."""
    cluster, disk, load = slowable(1)
    node = cluster.members[0].node_id
    with cluster.connect(cluster.leader()) as client:
        assert client.call(b"RAFT.TRANSFER", node.encode()) == "OK"
    wait_until(lambda: cluster.leader() == 0, "the node leads")
    disk.inject("slow-sync 3")
    began = time.monotonic()
    wait_until(lambda: leader_and_term(cluster, 1)[0] != node, "another leads", 60.0)
    load.wait_acknowledged(50, 60.0)
    print(f"\nothers acknowledge {time.monotonic() - began:.1f} s after the disk became slow")
    after = leader_and_term(cluster, 1)
    wait_until(
        lambda: log_of(cluster, 0).count("the disk is responding again") >= 2,
        "it was stalled, and back, again and again",
        60.0,
    )
    load.wait_acknowledged(100, 60.0)
    assert leader_and_term(cluster, 1) == after, "the slow node must not disrupt the new leader"
    disk.heal()
    print(describe(check_load(cluster, load)))


def test_leader_with_a_slow_disk_transfers_leadership(slowable):
    """Each fsync on one node takes 0.8 s, so no write waits for disk_stall_ms."""
    cluster, disk, load = slowable(1)
    node = cluster.members[0].node_id
    with cluster.connect(cluster.leader()) as client:
        assert client.call(b"RAFT.TRANSFER", node.encode()) == "OK"
    wait_until(lambda: leader_and_term(cluster, 1)[0] == node, "the node leads")
    disk.inject("slow-sync 0.8")
    wait_until(lambda: leader_and_term(cluster, 1)[0] != node, "another leads", 120.0)
    load.wait_acknowledged(50, 60.0)
    disk.heal()
    print(describe(check_load(cluster, load)))


@both_paces
def test_uniformly_slow_disks_cause_no_leader_change(slowable):
    """Each sync takes half a second."""
    cluster, disk, load = slowable(3)
    place = cluster.leader()
    before = leader_and_term(cluster, place)
    disk.inject("slow-sync 0.5")
    began = time.monotonic()
    load.wait_acknowledged(100, 120.0)
    print(f"\n100 writes in {time.monotonic() - began:.1f} s", end="")
    assert leader_and_term(cluster, place) == before
    wait_until(lambda: "slow disk: syncs of the log took longer" in log_of(cluster, place), "it warns")

    cluster.kill(place)
    began = time.monotonic()
    load.wait_acknowledged(50, 120.0)
    print(f"; {time.monotonic() - began:.1f} s to the 50th write after the leader's death")
    disk.heal()
    start_on(cluster, place, disk)
    print(describe(check_load(cluster, load)))
