"""The moment in which a new cluster has a leader but has not raised its cluster version yet."""

import pytest

from chaos.patches import Patch
from chaos.shards import ShardedCluster
from raftkv.admin import probe
from raftkv.admin.topology import LOOPBACK
from raftkv.errors import RaftKVError
from raftkv.versions import LATEST, V6
from tests.injected import limits
from tests.integration.conftest import SHORT_SEGMENTS, kill_cluster
from tests.ports import free_ports


def start_without_raise(cluster):
    cluster.patches = dict.fromkeys(range(len(cluster.members)), Patch.of(limits.raise_version_only_on_writes))
    cluster.start_all()
    cluster.wait_ready()
    return cluster


def ready_report(cluster, node):
    def report():
        found = probe.readiness((LOOPBACK, cluster.http_ports[node]), tls=False)
        return found if found.get("status") == "ready" else None

    return cluster.wait_until(report, f"node {node} is ready")


@pytest.fixture
def sharded(tmp_path):
    made = ShardedCluster(tmp_path, ports=free_ports, **SHORT_SEGMENTS)
    yield made
    for shard in made.shards:
        kill_cluster(shard)


@pytest.mark.parametrize("nodes", [1, 2])
def test_a_node_is_ready_only_at_the_version_that_its_members_allow(make_cluster, nodes):
    cluster = start_without_raise(make_cluster(nodes, start=False))
    node = cluster.follower() if nodes > 1 else 0
    assert cluster.status(node)["cluster_version"] == "1"
    assert ready_report(cluster, node)["cluster_version"] == LATEST


def test_probes_write_nothing_more_while_a_member_holds_the_version_back(make_cluster):
    cluster = make_cluster(2, start=False)
    cluster.extra_args[1] = ["--max-cluster-version", str(V6)]
    start_without_raise(cluster)
    first = ready_report(cluster, 0)
    assert first["cluster_version"] == V6
    for _ in range(20):
        last = ready_report(cluster, 0)
    assert last["commit_index"] - first["commit_index"] < 10


def test_a_shard_can_be_added_as_soon_as_both_clusters_have_a_leader(sharded):
    for _ in range(2):
        assert start_without_raise(sharded.prepare()).status(0)["cluster_version"] == "1"
    assert sharded.add(1)["shard"] == 1


def test_a_shard_that_is_held_back_is_refused_with_the_version_that_it_allows(sharded):
    start_without_raise(sharded.prepare())
    held = sharded.prepare()
    held.extra_args[0] = ["--max-cluster-version", str(V6)]
    start_without_raise(held)
    with pytest.raises(RaftKVError, match=r"sharding needs cluster version 7, and .* is at version 6"):
        sharded.add(1)
