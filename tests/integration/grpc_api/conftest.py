"""One node with both APIs, shared by the tests of this folder."""

from __future__ import annotations

import pytest

from chaos.cluster import Cluster
from tests.integration.conftest import SHORT_SEGMENTS, assert_no_internal_errors, kill_cluster, wait_for_version
from tests.integration.grpc_api.calls import connect, with_grpc
from tests.integration.web import ApiClient, ask
from tests.ports import free_layout, free_ports

SETTINGS = {"fsync": "no", "eventual": "1", "databases": "carts=1,other=2", "api_max_body_bytes": "2mb"}


@pytest.fixture(scope="module")
def _running(tmp_path_factory):
    cluster = Cluster(free_layout(1, tmp_path_factory.mktemp("grpc")), **SHORT_SEGMENTS | SETTINGS)
    (address,), web = with_grpc(cluster), ApiClient(free_ports(1)[0])
    cluster.extra_args[0] += ["--api-listen", f"127.0.0.1:{web.port}"]
    try:
        cluster.heal()
        wait_for_version(cluster)
        yield cluster, address, web
    finally:
        kill_cluster(cluster)


@pytest.fixture
def node(_running):
    cluster = _running[0]
    ask(cluster, "FLUSHALL")
    yield cluster
    assert_no_internal_errors(cluster)
    assert "event loop" not in cluster.log(0, 10_000)


@pytest.fixture
def address(_running, node):
    return _running[1]


@pytest.fixture
def web(_running):
    return _running[2]


@pytest.fixture
def db(address):
    with connect(address) as client:
        yield client
