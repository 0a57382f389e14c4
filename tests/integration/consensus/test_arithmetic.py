"""Real nodes with different arithmetic fingerprints: only scripts below cluster version 11 make that matter."""

from __future__ import annotations

import pytest

from chaos.cluster import wait_until
from chaos.patches import Patch
from raftkv.versions import V10, V11
from tests.injected import bugs

WARNING = "a member computes differently"


@pytest.mark.parametrize("version", [V10, V11])
def test_members_and_directories_of_another_architecture(make_cluster, version):
    cluster = make_cluster(2, start=False, max_cluster_version=version)
    cluster.patches[0] = Patch.of(bugs.change_fingerprint)
    cluster.start_all()
    cluster.wait_ready()
    with cluster.connect(cluster.leader()) as connection:
        assert connection.call("EVAL", "return redis.call('SET', 'key', 10 % 3)", 0) == "OK"
    cluster.wait_converged()
    if version == V10:
        wait_until(lambda: all(WARNING in cluster.log(node, 1000) for node in (0, 1)), "both warn")
    cluster.stop(0)
    cluster.patches.clear()
    if version == V10:
        cluster.start(0)
        wait_until(lambda: "another processor architecture" in cluster.log(0) and 0 not in cluster.running, "a refusal")
        cluster.kill(0)
        (cluster.members[0].data / "arithmetic").unlink()
    cluster.start(0)
    cluster.wait_ready()
    cluster.wait_converged()
    assert (WARNING in cluster.log(1, 1000)) == (version == V10)
