"""Helpers for tests of eventual databases with real processes."""

from __future__ import annotations

import redis

from chaos.cluster import wait_until


def clients(cluster, database=1):
    return [
        redis.Redis(port=port, db=database, decode_responses=True, socket_timeout=10, protocol=3)
        for port in cluster.ports
    ]


def wait_served(cluster):
    for client in [clients(cluster)[index] for index in cluster.running]:
        cluster_wait(lambda client=client: client.set("served", 1), "a write to an eventual database")


def cluster_wait(condition, what):
    def tried():
        try:
            return condition()
        except redis.RedisError:
            return None

    return wait_until(tried, what)


def converged_value(cluster, read):
    """Wait until ``read`` returns the same value on all nodes, and return that value."""

    def same():
        found = [read(client) for client in clients(cluster)]
        return (found[0],) if all(item == found[0] for item in found) else None

    return cluster_wait(same, "nodes that agree")[0]


def wait_on_all_nodes(cluster, holds):
    """Wait until ``holds`` is true on all nodes."""
    cluster_wait(lambda: all(holds(client) for client in clients(cluster)), "the same on all nodes")
