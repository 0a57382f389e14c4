"""Eventual databases on clusters that mix an earlier release with the current one."""

from __future__ import annotations

import pytest

from raftkv.versions import V4
from tests.integration.eventual.nodes import (
    clients,
    cluster_wait,
    converged_value,
    wait_on_all_nodes,
    wait_served,
)
from tests.integration.releases import CURRENT, SECOND
from tests.repetition import in_soak


@pytest.mark.parametrize("size", [2, in_soak(3)])
def test_old_and_new_nodes_give_each_other_a_full_sync(make_cluster, releases, size):
    cluster = make_cluster(size, start=False, eventual="1", faults="yes", pending_drain_threshold=10)
    releases.found(cluster, SECOND)
    releases.restart(cluster, 0, CURRENT)
    wait_served(cluster)
    nodes = clients(cluster)
    nodes[0].execute_command("FAULT", "CUT", "*")
    for start in range(0, 2000, 50):
        nodes[start // 50 % 2].sadd("set", *range(start, start + 50))
        nodes[start // 50 % 2].incr(f"count{start % 3}")
    nodes[0].execute_command("FAULT", "HEAL")
    wait_on_all_nodes(cluster, lambda item: item.scard("set") == 2000)
    wait_on_all_nodes(cluster, lambda item: item.mget("count0", "count1", "count2") == ["14", "13", "13"])


def test_old_and_new_nodes_converge_during_a_rolling_upgrade(make_cluster, releases):
    cluster = releases.found(make_cluster(start=False, eventual="1", faults="yes"), SECOND)
    wait_served(cluster)
    nodes = clients(cluster)
    written = []

    def write_everywhere():
        wait_served(cluster)
        for node in nodes:
            written.append(str(len(written)))
            node.pipeline().hset("cart", written[-1], 1).expire("cart", 1000).rpush("jobs", written[-1]).execute()
            node.incr("count")
        wait_on_all_nodes(
            cluster, lambda item: item.get("count") == str(len(written)) and item.hlen("cart") == len(written)
        )
        wait_on_all_nodes(
            cluster, lambda item: sorted(item.lrange("jobs", 0, -1), key=int) == written and item.ttl("cart") > 0
        )
        converged_value(cluster, lambda item: (item.lrange("jobs", 0, -1), item.pexpiretime("cart")))

    for index, release in ((0, CURRENT), (0, SECOND), (0, CURRENT), (1, CURRENT), (2, CURRENT)):
        releases.restart(cluster, index, release)
        write_everywhere()
    cluster_wait(lambda: int(cluster.status(0, "cluster_version")["cluster_version"]) >= V4, "cluster version 4")
    nodes[2].execute_command("FAULT", "CUT", "*")
    nodes[0].expire("cart", 5000)
    nodes[2].hset("cart", mapping=dict.fromkeys(written, 2))
    nodes[2].execute_command("FAULT", "HEAL")
    wait_on_all_nodes(cluster, lambda item: item.hget("cart", "0") == "2" and item.ttl("cart") > 4000)
