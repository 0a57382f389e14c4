"""``prefer_nearest`` on real clusters, whose nodes the client reaches through proxies that add latency."""

from __future__ import annotations

import asyncio
import itertools
import threading

import pytest

from chaos.cluster import wait_until
from chaos.toxiproxy.launch import start_server
from chaos.toxiproxy.mesh import CLIENTS, Mesh
from raftkv.admin import tls
from raftkv.client import AsyncRaftKV, RaftKV, nearest
from raftkv.tls.authority import Authority
from tests.certificates import node_files
from tests.integration.releases import BEFORE_AUTOPILOT
from tests.ports import free_ports

FAR_MS = 100
PATIENT = {"prefer_nearest": True, "deadline_s": 90, "attempt_timeout_s": 30}
WITHIN_S = 90


@pytest.fixture(autouse=True)
def frequent_probes(monkeypatch):
    monkeypatch.setattr(nearest, "PROBE_INTERVAL_S", 0.3)
    monkeypatch.setattr(nearest, "SUSPENSION_S_MAX", 1.0)


class Network:
    """Makes the nodes of clusters that have not started advertise the addresses of proxies."""

    def __init__(self, url, clusters):
        self._ids = [member.node_id for cluster in clusters for member in cluster.members]
        ports = free_ports(len(self._ids))
        self.seed = f"127.0.0.1:{ports[0]}"
        addresses = [address for cluster in clusters for address in cluster.addresses]
        self._mesh = Mesh(url, {}, dict(zip(self._ids, addresses, strict=True)), ports=ports)
        places = [(cluster, node) for cluster in clusters for node in range(len(cluster.members))]
        for (cluster, node), port in zip(places, ports, strict=True):
            cluster.extra_env.setdefault(node, {})["RAFTKV_ADVERTISE"] = f"127.0.0.1:{port}"

    def keep_near(self, *members):
        for name in set(self._ids) - {member.node_id for member in members}:
            self._mesh.slow(CLIENTS, name, FAR_MS)


@pytest.fixture
def network(tmp_path):
    process, url = start_server(tmp_path)
    yield lambda *clusters: Network(url, clusters)
    process.kill()
    process.wait()


def hits(cluster, node):
    with cluster.connect(node, WITHIN_S) as connection:
        return int(connection.request("INFO", "stats").partition(b"keyspace_hits:")[2].split()[0])


def wait_for_reads_at(cluster, node, read):
    """Call ``read`` until ``node`` has answered five calls in a row, which round-robin order cannot explain."""

    def answers_all():
        before = hits(cluster, node)
        return all(read() and hits(cluster, node) == before + count for count in range(1, 6))

    wait_until(answers_all, f"node {node} answers the reads", WITHIN_S)


def wait_for_own_writes_at(cluster, node, client, key="k"):
    """Wait for reads at ``node``, and check meanwhile that each sees the write before it."""
    values = itertools.count()

    def read():
        client.set(key, value := next(values))
        client.read_after(client.token())
        assert client.get(key) == b"%d" % value
        return True

    wait_for_reads_at(cluster, node, read)


@pytest.mark.parametrize("release", [None, pytest.param(BEFORE_AUTOPILOT, marks=pytest.mark.soak)])
def test_reads_leave_the_nearest_node_while_it_is_down_and_stay_fresh(make_cluster, releases, network, release):
    cluster = make_cluster(start=False, fsync="no")
    links = network(cluster)
    if release:
        releases.found(cluster, release)
    cluster.heal()
    near = cluster.follower()
    links.keep_near(cluster.members[near])
    with RaftKV([links.seed], **PATIENT) as client:
        wait_for_own_writes_at(cluster, near, client)
        cluster.kill(near)
        client.set("k", "later")
        assert client.get("k") == b"later"
        if release:
            releases.start(cluster, near, release)
        cluster.heal()
        wait_for_reads_at(cluster, near, lambda: client.get("k"))
    wait_until(lambda: all(thread.name != "raftkv-probe" for thread in threading.enumerate()), "the probes end")


def test_local_reads_of_a_restricted_user_with_tls_leave_an_isolated_node(make_cluster, network, tmp_path):
    authority = Authority(tmp_path)
    cluster = make_cluster(start=False, fsync="no", faults="yes", requirepass="secret")
    for node, member in enumerate(cluster.members):
        files = node_files(authority, member.node_id)
        cluster.extra_env[node] = {f"RAFTKV_{name.upper()}": str(value) for name, value in files.items()}
    links = network(cluster)
    options = {"ssl": True, "ssl_ca_certs": str(authority.file), **PATIENT}
    with tls.override(cacert=authority.file), asyncio.Runner() as runner:
        cluster.heal()
        near = cluster.follower()
        links.keep_near(cluster.members[near])
        with RaftKV([links.seed], password="secret", **options) as admin:
            wait_until(lambda: (cluster.status(near) or {}).get("incarnation"), "the cluster version is raised")
            admin.execute("ACL", "SETUSER", "app", "on", ">word", "~k", "+get")
            admin.set("k", "old")
            cluster.wait_ready()
            client = AsyncRaftKV([links.seed], username="app", password="word", reads="local", **options)

            async def read():
                await asyncio.sleep(0.02)  # the probes run only while the loop does
                return await client.get("k")

            async def read_until(value):
                while [await read() for _ in range(5)] != [value] * 5:
                    pass

            runner.run(asyncio.wait_for(read_until(b"old"), WITHIN_S))
            wait_for_reads_at(cluster, near, lambda: runner.run(read()))
            with cluster.connect(near) as connection:
                connection.request("FAULT", "CUT", "*")
            admin.set("k", "new")
            runner.run(asyncio.wait_for(read_until(b"new"), WITHIN_S))
            runner.run(client.close())


@pytest.mark.soak
@pytest.mark.parametrize("reads", ["linearizable", "token"])
def test_reads_follow_a_key_to_the_nearest_node_of_its_new_shard(make_sharded, network, reads):
    cluster = make_sharded(0, nodes=3, fsync="no")
    links = network(cluster.prepare(), cluster.prepare())
    cluster.start(2)
    near = [shard.follower() for shard in cluster.shards]
    links.keep_near(*(shard.members[node] for shard, node in zip(cluster.shards, near, strict=True)))
    with RaftKV([links.seed], reads=reads, **PATIENT) as client:
        for shard in (0, 1):
            if cluster.owner("k") != shard:
                cluster.move_key("k", shard)
            wait_for_own_writes_at(cluster[shard], near[shard], client)
        assert client.keys() == list(client.scan_iter()) == [b"k"]


@pytest.mark.soak
def test_reads_go_to_the_leader_when_followers_redirect_and_after_a_removal(make_cluster, network):
    cluster = make_cluster(start=False, fsync="no")
    links = network(cluster)
    cluster.heal()
    near = cluster.follower()
    links.keep_near(cluster.members[near])
    with RaftKV([links.seed], **PATIENT) as client:
        for redirect in ("moved", "forward"):
            for node in cluster.running:
                with cluster.connect(node) as connection:
                    connection.request("CONFIG", "SET", "redirect", redirect)
            wait_for_own_writes_at(cluster, cluster.leader() if redirect == "moved" else near, client)
        client.transaction(lambda tx: tx.multi().set("k", tx.get("k") + b"!").execute(), "k")
        assert client.get("k").endswith(b"!")
        client.execute("RAFT.REMOVE", cluster.members[near].node_id)
        for value in range(10):
            client.set("k", value)
            assert client.get("k") == b"%d" % value
