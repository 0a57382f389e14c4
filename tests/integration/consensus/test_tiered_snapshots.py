"""Snapshots of a state larger than memory: how often they are taken, and their transfer to a follower."""

from __future__ import annotations

from random import Random

import pytest

from chaos.patches import Patch
from raftkv.versions import LATEST
from tests.injected import faults

MIB = 1 << 20
VALUE_BYTES = 64 << 10
KEYS = 256


def value(number):
    return Random(number).randbytes(VALUE_BYTES)


def test_a_leader_serves_while_its_disk_holds_up_an_outgoing_snapshot(make_cluster, tmp_path):
    cluster, gate = make_cluster(1, spares=1, start=False), tmp_path / "gate"
    cluster.start_patched(0, Patch.of(faults.hold_snapshot_reads, str(gate)))
    cluster.wait_ready()
    learner = cluster.members[1]
    with cluster.connect(0) as client:
        for number in range(80):
            assert client.call("SET", f"key{number}", value(number)) == "OK"
        client.request("COMPACT")
        gate.touch()
        cluster.join(1)
        cluster.wait_until(lambda: cluster.status(1), "the learner listens")
        client.request("RAFT.ADD", learner.node_id, f"127.0.0.1:{learner.peer_port}", "LEARNER")
        cluster.wait_until(gate.with_suffix(".reached").exists, "a read of the snapshot")
        assert client.call("INCR", "served") == 1
    gate.unlink()
    cluster.wait_converged()


@pytest.mark.soak
def test_a_tiered_state_is_snapshotted_by_its_size_and_reaches_a_follower(make_cluster):
    cluster = make_cluster(3, start=False)
    for place in range(3):
        cluster.extra_args[place] = ["--maxmemory", "8mb", "--maxmemory-policy", "tier", "--fsync", "no"]
        cluster.extra_args[place] += ["--snapshot-log-bytes", "1mb", "--log-retain-bytes", "0"]
        cluster.start(place)
    cluster.wait_ready()
    leader = cluster.leader()
    behind = (leader + 1) % 3
    cluster.wait_until(lambda: cluster.status(leader)["cluster_version"] == str(LATEST), "the latest cluster version")
    cluster.kill(behind)
    with cluster.connect(leader) as client:

        def write(numbers):
            for number in numbers:
                assert client.call("SET", f"key{number % KEYS}", value(number)) == "OK"

        def compact():
            cluster.wait_until(lambda: isinstance(client.call("COMPACT"), list), "no other snapshot is being written")

        write(range(KEYS))
        compact()
        taken = cluster.status(leader)["snapshot_index"]
        write(range(KEYS, KEYS + 8 * MIB // VALUE_BYTES))
        assert cluster.status(leader)["snapshot_index"] == taken
        assert b"rdb_bgsave_in_progress:0" in client.call("INFO", "persistence")
        write(range(KEYS + 8 * MIB // VALUE_BYTES, 3 * KEYS))  # beyond what is retained for the follower
        compact()
    cluster.start(behind)
    cluster.wait_until(lambda: "installed the leader's" in cluster.log(behind, 100), "a transfer")
    cluster.wait_converged()
    with cluster.connect(behind) as client:
        assert client.call("READ", "LOCAL") == "OK"
        assert all(client.call("GET", f"key{number}") == value(2 * KEYS + number) for number in range(KEYS))
