"""Nodes that release 412f4ba left halted on a digest mismatch start, serve, and are repaired from the majority."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.cluster import wait_until
from persistence.snapshots import SnapshotStore
from raftkv.machine.machine import StateMachine
from tests.integration.consensus.test_digest import call, lead, metric
from tests.integration.releases import CURRENT, SECOND


def change_snapshot(data: Path) -> None:
    """Give ``key:0`` a value that no log entry wrote."""
    store, machine = SnapshotStore(str(data / "snapshots")), StateMachine()
    info = store.load_newest(machine.load)
    machine.keyspace[0].set(b"key:0", b"wrong")
    writer = store.begin(info.meta)
    for chunk in machine.dump():
        writer.write(chunk)
    writer.commit()


@pytest.mark.soak
@pytest.mark.parametrize("leader", [0, 1], ids=["leader", "follower"])
def test_halted_nodes_serve_again_with_every_acknowledged_write(make_cluster, releases, leader):
    """n1 has diverged. As the leader it makes the two healthy nodes halt; as a follower it halts itself."""
    cluster = releases.found(make_cluster(start=False, digest_interval=2), SECOND)
    cluster.may_diverge = True
    keys = [f"key:{number}" for number in range(20)]
    for key in keys:
        assert call(cluster, 1, "SET", key, key) == "OK"
    cluster.wait_converged()
    assert call(cluster, 0, "SAVE") == "OK"
    cluster.stop(0)
    change_snapshot(cluster.members[0].data)
    releases.start(cluster, 0, SECOND)
    cluster.wait_ready()
    lead(cluster, leader)
    halting, written = [0] if leader else [1, 2], [0]

    def halted() -> bool:
        with cluster.connect(leader, timeout_s=30) as connection:
            for _ in range(20):
                reply = connection.call("INCR", "counter")
                if not isinstance(reply, int):
                    break
                written[0] = reply
        return all("diverged" in cluster.status(place)["halted"] for place in halting)

    wait_until(halted, "the old release has halted", 120)
    cluster.kill(0, 1, 2)
    for place in range(3):
        releases.start(cluster, place, CURRENT)
    cluster.wait_ready()
    wait_until(lambda: metric(cluster, 0, "state_repairs_total"), "n1 is repaired", 60)
    cluster.wait_converged()
    for place in range(3):
        assert call(cluster, place, "MGET", *keys) == [key.encode() for key in keys]
        assert int(call(cluster, place, "GET", "counter")) >= written[0]
        assert call(cluster, place, "SET", "after", place) == "OK"
    assert [metric(cluster, place, "digest_mismatches_total") for place in range(3)] == [1, 0, 0]
