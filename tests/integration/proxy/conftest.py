"""Two shards of one node each, with proxy ports and the HTTP API, shared by the tests of this folder."""

from __future__ import annotations

import pytest

from chaos.shards import ShardedCluster
from tests.integration.conftest import SHORT_SEGMENTS, assert_no_internal_errors, kill_cluster
from tests.integration.web import ApiClient
from tests.ports import free_ports


@pytest.fixture(scope="package")
def _running(tmp_path_factory):
    settings = SHORT_SEGMENTS | {"fsync": "no"}
    sharded = ShardedCluster(tmp_path_factory.mktemp("proxy"), ports=free_ports, proxy=True, **settings)
    webs = [ApiClient(port) for port in free_ports(2)]
    try:
        for web in webs:
            sharded.prepare().extra_args[0] = ["--api-listen", f"127.0.0.1:{web.port}"]
        sharded[0].extra_args[0] += ["--eventual", "15"]
        sharded.start(2)
        yield sharded, webs
    finally:
        for shard in sharded.shards:
            kill_cluster(shard)


@pytest.fixture
def sharded(_running):
    cluster = _running[0]
    with cluster.connect_proxy() as connection:
        connection.request("FLUSHALL")
    yield cluster
    for shard in cluster.shards:
        assert_no_internal_errors(shard)


@pytest.fixture
def webs(_running, sharded):
    return _running[1]


@pytest.fixture
def proxy(sharded):
    """A connection to the proxy port of shard 0."""
    with sharded.connect_proxy() as connection:
        yield connection


@pytest.fixture
def other(sharded):
    """A connection to the proxy port of shard 1."""
    with sharded.connect_proxy(1) as connection:
        yield connection


@pytest.fixture(params=[0, 1], ids=["local", "remote"])
def key(request, sharded):
    """A key on the shard of ``proxy``, and one on the other."""
    return sharded.key_in(request.param).encode()
