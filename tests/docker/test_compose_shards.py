"""Grows the cluster of docker/compose.yaml to three shards with docker/compose.shards.yaml, as a user would."""

from __future__ import annotations

import json
import shutil

import pytest
from redis import Redis
from redis.cluster import RedisCluster

from chaos.cluster import wait_until
from tests.docker.compose import NODES, Compose, builder, run, succeeds
from tests.ports import free_ports

pytestmark = pytest.mark.soak
SHARDS = ("-f", "docker/compose.shards.yaml")
DATA = {f"key:{number}": str(number) for number in range(2000)}


@pytest.fixture
def compose():
    if not (shutil.which("docker") and succeeds("docker", "version")):
        pytest.skip("no Docker engine answers")
    compose = Compose()
    names = [f"S{shard}_{node.upper()}{kind}_PORT" for shard in (1, 2) for node in NODES for kind in ("", "_HTTP")]
    compose.env |= dict(zip(names, map(str, free_ports(len(names))), strict=True))
    try:
        compose("build", **builder())
        yield compose
    finally:
        compose(*SHARDS, "down", "--volumes", "--remove-orphans", "--timeout", "5")


def start_shards(compose):
    compose(*SHARDS, "up", "-d")
    container = compose(*SHARDS, "ps", "-a", "-q", "shards").strip()

    def added():
        return run("docker", "inspect", "--format", "{{.State.Status}} {{.State.ExitCode}}", container) == "exited 0\n"

    try:
        wait_until(added, "the shards are added", 300)
    except AssertionError as error:
        raise AssertionError(f"{error}\n{compose(*SHARDS, 'logs', '--tail', '20')}") from None


def test_a_cluster_with_data_grows_to_three_shards_and_restarts(compose):
    compose.start()
    compose.client("n1").mset(DATA)
    for _ in range(2):
        start_shards(compose)
        login = f"REDISCLI_AUTH={compose.password}"
        status = json.loads(compose(*SHARDS, "exec", "-T", "-e", login, "n1", "raftkv", "shards", "status", "--json"))
        assert [shard["state"] for shard in status["shards"]] == ["active"] * 3
        assert all(shard["keys"] > len(DATA) // 4 for shard in status["shards"])
        options = {"password": compose.password, "decode_responses": True, "socket_timeout": 10}
        with RedisCluster("127.0.0.1", compose.ports["n1"], **options) as client:
            assert client.mget_nonatomic(list(DATA)) == list(DATA.values())
        with Redis(port=int(compose.env["N2_PROXY_PORT"]), **options) as client:
            assert (client.dbsize(), client.get("key:7")) == (len(DATA), "7")
        compose(*SHARDS, "down")
