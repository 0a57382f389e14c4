"""A cluster behind toxiproxy, with a separate proxy for every peer link and client link."""

from __future__ import annotations

import pytest

from chaos.toxiproxy.launch import start_server
from chaos.toxiproxy.mesh import Mesh
from raftkv.admin.connection import Connection
from tests.ports import free_ports

LOOPBACK = "127.0.0.1"


@pytest.fixture
def behind_proxies(make_cluster, tmp_path):
    """A three-node cluster and the mesh of its proxies."""
    cluster = make_cluster(start=False)
    names = [member.node_id for member in cluster.members]
    peers = {member.node_id: f"{LOOPBACK}:{member.peer_port}" for member in cluster.members}
    process, url = start_server(tmp_path)
    try:
        mesh = Mesh(url, peers, dict(zip(names, cluster.addresses, strict=True)), ports=free_ports(9))
        cluster.extra_env = {node: {"RAFTKV_PEER_ROUTES": mesh.routes(name)} for node, name in enumerate(names)}
        cluster.start_all()
        cluster.wait_ready()
        yield cluster, mesh
        mesh.close()
    finally:
        process.terminate()
        process.wait()


def test_leader_with_cut_outgoing_links_is_replaced_and_becomes_a_follower(behind_proxies, wait_until):
    cluster, mesh = behind_proxies
    names = [member.node_id for member in cluster.members]

    def ask(node, *args):
        host, port = mesh.clients[names[node]].split(":")
        with Connection(host, int(port), timeout_s=10) as connection:
            return connection.request(*args)

    old = cluster.leader()
    others = [node for node in range(3) if node != old]
    assert ask(old, "SET", "a", "1") == "OK"
    for node in others:
        mesh.cut(names[old], names[node])
    new = wait_until(lambda: [node for node in others if cluster.leader() == node], "another leader")[0]
    for node in others:
        assert ask(node, "INCR", "a") == 2 + others.index(node)
    wait_until(lambda: cluster.status(old, "role") == {"role": "follower"}, "the old leader steps down")
    mesh.heal()
    cluster.wait_ready()
    cluster.wait_converged()
    assert (cluster.leader(), cluster.status(old, "role")) == (new, {"role": "follower"})
    assert ask(old, "GET", "a") == b"3"
