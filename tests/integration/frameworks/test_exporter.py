"""redis_exporter reads a node, and shows a failover."""

from __future__ import annotations

from contextlib import closing
from http.client import HTTPConnection

import pytest
from prometheus_client.parser import text_string_to_metric_families

from chaos.cluster import wait_until
from tests.integration.frameworks.driving import AppHost
from tests.integration.frameworks.installing import debian_packages
from tests.ports import free_ports

pytestmark = pytest.mark.soak

OPTIONS = ("-check-keys=list", "-check-streams=stream", "-export-client-list", "-include-config-metrics")


def _scrape(port: int, target: str):
    """Scrape once and return a lookup ``values(name, **labels)``, or None if the exporter is not listening yet."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
        try:
            connection.request("GET", f"/scrape?target=redis://{target}")
        except ConnectionRefusedError:
            return None
        families = text_string_to_metric_families(connection.getresponse().read().decode())
    samples = [sample for family in families for sample in family.samples]
    return lambda name, /, **labels: [
        sample.value for sample in samples if sample.name == f"redis_{name}" and labels.items() <= sample.labels.items()
    ]


def _assert_shows_every_node(port: int, cluster) -> None:
    cluster.wait_converged()
    leader = cluster.leader()
    for place in cluster.running:
        values = _scrape(port, cluster.addresses[place])
        assert values("up") == values("cluster_state") == [1]
        assert values("exporter_last_scrape_error") == [0]
        assert values("instance_info", role="master" if place == leader else "slave") == [1]
        assert values("db_keys", db="db0") == [2]
        assert values("key_size", key="list") == [3]
        assert values("stream_length", stream="stream") == values("stream_groups") == [1]
        assert values("config_maxclients")[0] > 0
        assert values("commands_total", cmd="client|setname")[0] > 0
        assert values("connected_clients_details", name="redis_exporter")
        assert values("slowlog_length")
        if place == leader:
            assert values("connected_slaves") == [len(cluster.running) - 1]
        else:
            assert values("master_link_up", master_port=str(cluster.ports[leader])) == [1]


def test_before_and_after_a_failover(make_cluster, tmp_path):
    debian_packages()
    cluster = make_cluster()
    with cluster.connect(0) as connection:
        connection.request("RPUSH", "list", 1, 2, 3)
        connection.request("XADD", "stream", "*", "field", "value")
        connection.request("XGROUP", "CREATE", "stream", "group", 0)
    [port] = free_ports(1)
    with closing(AppHost(cluster, "follower", tmp_path)) as site:
        exporter = site.start(
            "prometheus-redis-exporter", "-redis.addr=", f"-web.listen-address=127.0.0.1:{port}", *OPTIONS
        )
        wait_until(lambda: _scrape(port, cluster.addresses[0]), "the exporter listens")
        _assert_shows_every_node(port, cluster)
        site.fail_over()
        _assert_shows_every_node(port, cluster)
        assert "level=error" not in site.output(exporter)
        assert _scrape(port, cluster.addresses[site.leader])("up") == [0]
