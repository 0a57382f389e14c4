"""The gRPC API with failures, shards and TLS, and the settings that turn it on."""

from __future__ import annotations

import re
import signal
import socket
import subprocess
from contextlib import ExitStack

import pytest

from chaos.cluster import wait_until
from chaos.patches import Patch
from chaos.shards import ShardedCluster
from raftkv.admin import tls
from raftkv.config import Settings
from raftkv.errors import ConfigError
from raftkv.tls.authority import CLIENT, Authority
from tests.certificates import client_context, node_files
from tests.forks import NEW_INTERPRETER
from tests.injected.machine import hide_packages
from tests.integration.cli.test_dev import Dev
from tests.integration.conftest import SHORT_SEGMENTS, kill_cluster, wait_for_version
from tests.integration.grpc_api.calls import changes, connect, failure, grpc, with_grpc
from tests.integration.grpc_api.toolchain import build_go_example
from tests.integration.web import ask
from tests.ports import free_fixed_layout, free_ports


def three_nodes(make_cluster):
    cluster = make_cluster(3, start=False, requirepass="secret", election_timeout_ms=500, heartbeat_ms=50)
    addresses = with_grpc(cluster)
    cluster.heal()
    wait_for_version(cluster)
    return cluster, addresses


def test_writes_and_watches_continue_on_another_node(make_cluster):
    cluster, addresses = three_nodes(make_cluster)
    with ExitStack() as stack:
        assert failure(stack.enter_context(connect(addresses[0])).get, b"n") == ("UNAUTHENTICATED", "NOAUTH", True)
        dbs = [stack.enter_context(connect(address, "Bearer secret")) for address in addresses]
        first = cluster.leader()
        watch = dbs[first].watch(keys=[b"n"])
        start = next(watch).index
        assert dbs[first].execute("INCR n", idempotency_key="a").replies[0].integer == 1
        assert cluster.stop(first) == 0
        status, code, _ = failure(list, watch)
        assert (status, code) in {("UNAVAILABLE", "CLOSED"), ("UNAVAILABLE", "CLUSTERDOWN")}

        leader, db = cluster.leader(), dbs[cluster.follower()]
        retried = db.execute("INCR n", idempotency_key="a")
        assert (retried.replayed, retried.replies[0].integer) == (True, 1)
        assert int(db.set(b"n", b"2").token) > int(retried.token)
        resumed = changes(db.watch(keys=[b"n"], after_index=start))
        assert [next(resumed)[1].value for _ in range(2)] == [b"1", b"2"]

        cluster.kill(cluster.follower())
        assert failure(dbs[leader].set, b"n", b"3") in {
            ("UNKNOWN", "UNKNOWN", False),
            ("UNAVAILABLE", "CLUSTERDOWN", True),
        }
        assert dbs[leader].get(b"n", consistency="local").value == b"2"


@pytest.mark.soak
def test_the_go_example_counts_exactly_once_through_a_leader_kill(make_cluster, tmp_path):
    program = build_go_example(tmp_path)
    cluster, addresses = three_nodes(make_cluster)
    leader = cluster.leader()
    command = [program, "-count", "1000", "-nodes", ",".join(addresses[leader:] + addresses[:leader])]
    with subprocess.Popen(command, env={"RAFTKV_PASSWORD": "secret"}, stdout=subprocess.PIPE, text=True) as counter:
        try:
            key = counter.stdout.readline().split()[0]
            cluster.kill(leader)
            output, _ = counter.communicate(timeout=120)
        finally:
            counter.kill()
    assert counter.returncode == 0
    assert re.search(r"1000 increments, each applied and seen once; [1-9]\d* writes and [1-9]\d* watches", output)
    assert ask(cluster, "GET", key, at=cluster.leader()) == b"1000"


def test_any_node_serves_the_keys_of_all_shards(tmp_path):
    sharded = ShardedCluster(tmp_path, ports=free_ports, fsync="no", **SHORT_SEGMENTS)
    try:
        (address,) = with_grpc(sharded.prepare())
        sharded.start(2)
        near, far = sharded.key_in(0), sharded.key_in(1)
        with connect(address) as db:
            token = db.set(far.encode(), b"1").token
            assert token.startswith("1:")
            assert db.get(far.encode(), consistency=f"at-least-{token}").value == b"1"
            both = db.execute(f"INCR {near}", f"INCR {far}", "NOSUCH")
            assert [reply.integer for reply in both.replies[:2]] == [1, 2]
            assert re.fullmatch(r"0:\d+,1:\d+", db.execute(f"GET {near}", f"GET {far}").token)
            assert [db.execute(f"INCR {far}", idempotency_key="a").replies[0].integer for _ in range(2)] == [3, 3]
            for is_retry in (False, True):
                both = db.execute(f"INCR {near}", f"INCR {far}", atomic=True, idempotency_key="b")
                assert ([reply.integer for reply in both.replies], both.replayed) == ([2, 4], is_retry)
            assert db.delete(near.encode(), far.encode()).deleted == 2
            assert failure(next, db.watch(prefixes=[b""])) == ("FAILED_PRECONDITION", "CONFLICT", True)
    finally:
        for shard in sharded.shards:
            kill_cluster(shard)


def test_a_watch_by_position_outlives_the_first_shard(tmp_path):
    sharded = ShardedCluster(tmp_path, ports=free_ports, fsync="no", **SHORT_SEGMENTS)
    try:
        (address,) = with_grpc(sharded.prepare())
        sharded.start(1, spares=1)
        with connect(address) as db:
            by_index, by_position = db.watch(prefixes=[b""]), db.watch(prefixes=[b""], after_position="")
            assert not next(by_index).position
            assert (start := next(by_position)).position == str(start.index)
            sharded.add(1)
            assert failure(list, by_index) == ("FAILED_PRECONDITION", "CONFLICT", True)
            responses, keys = [], [sharded.key_in(shard).encode() for shard in (1, 0)]
            for key in keys:
                db.set(key, b"1")
                responses.append(next(response for response in by_position if response.changes))
            assert [response.changes[0].key for response in responses] == keys
            resumed = db.watch(prefixes=[b""], after_position=responses[0].position)
            assert next(response for response in resumed if response.changes).changes == responses[1].changes
            both = db.watch(prefixes=[b""], after_position="", after_index=1)
            assert failure(next, both) == ("INVALID_ARGUMENT", "INVALID", True)
    finally:
        for shard in sharded.shards:
            kill_cluster(shard)


def test_tls_with_client_certificates_and_renewal(make_cluster, tmp_path):
    authority = Authority(tmp_path / "tls")
    files = node_files(authority)
    cluster = make_cluster(1, start=False, tls_auth_clients="yes", tls_auth_clients_user="CN", **files)
    (address,) = with_grpc(cluster)
    certificate, key = authority.issue("ada", usages=CLIENT)
    with tls.override(cacert=authority.file, cert=certificate, key=key):
        cluster.heal()
        ask(cluster, "ACL", "SETUSER", "ada", "on", "allkeys", "+@all")

    def served():
        context = client_context(authority, (certificate, key))
        context.set_alpn_protocols(["http/1.1", "h2"])
        host, port = address.split(":")
        with context.wrap_socket(socket.create_connection((host, int(port)), 30), server_hostname=host) as stream:
            assert stream.selected_alpn_protocol() == "h2"
            return stream.getpeercert()["serialNumber"]

    root = authority.file.read_bytes()
    with connect(address) as plain, connect(address, tls=grpc.ssl_channel_credentials(root)) as anonymous:
        assert failure(plain.get, b"k")[1:] == failure(anonymous.get, b"k")[1:] == (None, False)
    with connect(address, tls=grpc.ssl_channel_credentials(root, key.read_bytes(), certificate.read_bytes())) as ada:
        assert ada.execute("ACL WHOAMI").replies[0].blob == b"ada"
        before = served()
        node_files(authority, days=(-1, 30))
        wait_until(lambda: served() != before, "the new certificate is served")
        assert ada.set(b"k", bytes(3_000_000)).stored
        assert len(ada.get(b"k").value) == 3_000_000


def test_a_public_address_needs_a_password():
    with pytest.raises(ConfigError, match="grpc_listen is reachable from other machines"):
        Settings(grpc_listen="0.0.0.0:11379")


def test_the_extra_is_needed_only_with_the_setting(make_cluster):
    cluster = make_cluster(1, start=False)
    cluster.patches[0] = NEW_INTERPRETER + Patch.of(hide_packages, "grpclib", "google", "h2")
    cluster.heal()
    assert ask(cluster, "PING") == "PONG"
    cluster.kill(0)
    with_grpc(cluster)
    cluster.start(0)
    assert cluster.processes[0].wait(60) == 2
    assert "pip install '.[grpc]' in a clone" in cluster.log(0)


def test_dev_opens_the_ports_on_request(tmp_path):
    port, (grpc_port,) = free_fixed_layout(1, tmp_path), free_ports(1)
    dev = Dev(wait_until, tmp_path / "data", port, "--nodes", "1", "--api-port", "0", "--grpc-port", str(grpc_port))
    try:
        dev.wait_ready()
        assert dev.reason(f"grpc 127.0.0.1:{grpc_port}")
        with connect(f"127.0.0.1:{grpc_port}") as db:
            assert db.set(b"k", b"v").stored
    finally:
        code = dev.stop(signal.SIGTERM)
    assert code == 0
