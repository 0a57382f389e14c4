"""A node without its cluster's users or data serves no client, over any route."""

from __future__ import annotations

from shutil import rmtree

import pytest

from raftkv.admin.connection import Connection
from raftkv.server.access.files import USER_CACHE_FILE, USERS_PENDING_FILE
from raftkv.server.access.without_users import runs_without_users
from raftkv.server.http_api.batches import UNAVAILABLE
from raftkv.server.http_api.routes.commands import runnable_commands
from tests.integration.consensus.test_incarnations import call, field, ready_status
from tests.integration.grpc_api.calls import connect
from tests.integration.server.test_every_route import FRAMING, User, with_apis
from tests.integration.web import ApiClient
from tests.ports import free_ports


def with_all_ports(cluster, node):
    (web_port, grpc_address), (proxy_port,) = with_apis(cluster)[node], free_ports(1)
    cluster.extra_args[node] += ["--proxy-listen", f"127.0.0.1:{proxy_port}"]
    return web_port, grpc_address, proxy_port


def assert_closed(cluster, node, ports, reason):
    web_port, grpc_address, proxy_port = ports
    with cluster.connect(node) as direct, Connection("127.0.0.1", proxy_port) as proxy, connect(grpc_address) as rpc:
        user = User(direct, ApiClient(web_port), rpc)
        for command in runnable_commands():
            name = command.full_name.encode().split()
            argv = name + [b""] * (abs(command.arity) - len(name))
            if command.full_name in FRAMING or runs_without_users(command, argv, has_password=False):
                continue
            assert reason in proxy.call(*argv), argv
            for route in (user.alone, user.transaction, user.http, user.grpc):
                reply = route(argv)
                is_unavailable = command.full_name in UNAVAILABLE or "needs a timeout" in reply
                assert reason in reply or (is_unavailable and "INVALID" in reply), (route, argv, reply)
    assert ready_status(cluster, node) == 503


def add_spare(cluster, wait_until):
    with cluster.connect(0) as connection:
        connection.request("RAFT.ADD", "n2", f"127.0.0.1:{cluster.members[1].peer_port}")
    wait_until(lambda: field(cluster, 1, "voters") == "2", "the spare votes")


def test_a_joining_node_serves_nobody_until_it_has_the_users(make_cluster, wait_until):
    cluster = make_cluster(1, 1, request_timeout_ms=1000)
    ports, data = with_all_ports(cluster, 1), cluster.members[1].data
    call(cluster, 0, "ACL", "SETUSER", "default", "-subscribe")
    cluster.extra_args[1] += ["--join", "--cluster-id", field(cluster, 0, "cluster")]
    cluster.start(1)
    wait_until(lambda: cluster.status(1), "the spare has started")
    assert_closed(cluster, 1, ports, "not a member of the cluster yet")
    assert (data / USERS_PENDING_FILE).exists()

    add_spare(cluster, wait_until)
    wait_until(lambda: not (data / USERS_PENDING_FILE).exists(), "the users are cached")

    def subscribe_after_restart():
        cluster.start(1)
        wait_until(lambda: cluster.status(1), "the member has started")
        return call(cluster, 1, "SUBSCRIBE", "news")

    cluster.kill(0, 1)
    assert subscribe_after_restart().startswith("NOPERM")
    cluster.kill(1)
    (data / USER_CACHE_FILE).unlink()  # as if it had crashed with the entries received, but not applied
    (data / USERS_PENDING_FILE).touch()
    assert subscribe_after_restart().startswith(("CLUSTERDOWN", "TRYAGAIN"))


def test_a_wiped_sole_founder_serves_nobody_once_it_has_met_its_cluster(make_cluster, wait_until):
    cluster = make_cluster(1, 1, eventual=1)
    ports = with_all_ports(cluster, 0)
    cluster.join(1)
    add_spare(cluster, wait_until)
    cluster.kill(0, 1)
    rmtree(cluster.members[0].data)
    cluster.start(0)
    cluster.leader()
    with cluster.connect(0) as eventual, cluster.connect(0) as local, cluster.connect(0) as subscriber:
        eventual.request("SELECT", 1)
        wait_until(lambda: eventual.call("CINCR", "key") == 1, "the database is eventual")
        local.request("READ", "LOCAL")
        assert local.call("GET", "key") is None
        subscriber.request("SUBSCRIBE", "news")
        cluster.start(1)
        wait_until(lambda: field(cluster, 0, "halted"), "the founder halts")
        assert all("second incarnation" in connection.call("GET", "key") for connection in (eventual, local))
        with pytest.raises(ConnectionError):
            subscriber.read()
    assert cluster.status(1)["halted"] == ""

    cluster.kill(0, 1)
    cluster.start(0)
    wait_until(lambda: cluster.status(0), "the founder has started")
    assert_closed(cluster, 0, ports, "start it with --join")
