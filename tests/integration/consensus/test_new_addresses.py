"""Members that restart at another IP address rejoin while DNS keeps its old answers. Here it keeps them forever."""

from __future__ import annotations

import json
import sys
from functools import partial
from itertools import count

import pytest

from chaos.cluster import wait_until
from chaos.patches import Patch
from chaos.shards import ShardedCluster
from tests.injected.dns import HANGS, use_dns
from tests.integration.conftest import CLUSTERS, SHORT_SEGMENTS, assert_no_internal_errors, kill_cluster
from tests.ports import free_ports

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs all of 127.0.0.0/8")
WITHIN_S = 20


class Network:
    """Gives each node a name and a loopback address of its own."""

    def __init__(self, folder):
        self._file, self._table, self._numbers = folder / "dns.json", {}, count(2)

    def add(self, cluster):
        for place, member in enumerate(cluster.members):
            self.answer(member, self.move(cluster, place))

    def move(self, cluster, place):
        """Give a node a new address from its next start, without telling DNS."""
        host, member = f"127.0.0.{next(self._numbers)}", cluster.members[place]
        peers = ",".join(f"{item.node_id}={address_of(item)}" for item in cluster.members)
        listen = f"{host}:{member.peer_port}"
        cluster.extra_args[place] = ["--peers", peers, "--peer-listen", listen, "--peer-advertise", address_of(member)]
        cluster.patches[place] = Patch.of(use_dns, str(self._file), host)
        return host

    def answer(self, member, host):
        self._table[f"{member.node_id}.test"] = host
        self._file.with_suffix(".new").write_text(json.dumps(self._table))
        self._file.with_suffix(".new").replace(self._file)


def address_of(member):
    return f"{member.node_id}.test:{member.peer_port}"


@pytest.fixture
def network(tmp_path):
    return Network(tmp_path)


@pytest.fixture
def named(make_cluster, network):
    cluster = make_cluster(start=False)
    network.add(cluster)
    cluster.start_all()
    cluster.wait_founded()
    yield cluster
    assert_no_errors(cluster)


def assert_no_errors(cluster):
    cluster.patches.clear()  # patched nodes are exempt from the check
    assert_no_internal_errors(cluster)


def test_a_member_rejoins_whatever_dns_says_of_it(named, network):
    place = named.follower()
    for answer in ("stale", None, HANGS):
        named.kill(place)
        network.move(named, place)
        if answer != "stale":
            network.answer(named.members[place], answer)
        named.start(place)
        named.wait_ready(WITHIN_S)


def test_after_all_have_moved_one_current_name_connects_every_pair(named, network):
    named.kill(0, 1, 2)
    network.answer(named.members[0], network.move(named, 0))
    network.move(named, 1)
    network.move(named, 2)
    named.start_all()
    named.wait_ready(WITHIN_S)

    def is_linked(place):
        with named.connect(place) as connection:
            return b"raft_connected_peers:2" in connection.request("INFO", "raft")

    wait_until(lambda: all(map(is_linked, range(3))), "every pair is linked", WITHIN_S)


@pytest.fixture
def sharded(tmp_path, network, request):
    """Three shards of one node. Shards 1 and 2 report to shard 0, and need not dial each other."""
    cluster = ShardedCluster(tmp_path / "sharded", ports=free_ports, proxy=True, **SHORT_SEGMENTS)
    for _ in range(3):
        network.add(cluster.prepare())
    request.node.stash.setdefault(CLUSTERS, []).extend(cluster.shards)
    try:
        cluster.start(1, spares=2)
        for shard in cluster.shards[1:]:
            cluster.admin("ADD", shard.status(0)["cluster"], shard.members[0].node_id, address_of(shard.members[0]))
            cluster.wait_idle()
        yield cluster
    finally:
        for shard in cluster.shards:
            kill_cluster(shard)
    for shard in cluster.shards:
        assert_no_errors(shard)


def test_other_shards_find_a_node_that_has_moved(sharded, network):
    key = sharded.key_in(2)
    sharded[2].kill(0)
    network.move(sharded[2], 0)
    sharded[2].heal()

    def is_written_through(shard):
        with sharded.connect_proxy(shard) as connection:
            return connection.call("SET", key, shard) == "OK"

    for shard in (0, 1):
        wait_until(partial(is_written_through, shard), f"shard {shard} reaches shard 2", WITHIN_S)
