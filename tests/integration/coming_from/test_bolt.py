"""Bolt's client calls and commands work against raftkv once names and addresses are changed."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
from contextlib import suppress
from pathlib import Path
from urllib.request import urlopen

import pytest
from typer.main import get_command

from chaos.cluster import Cluster, wait_until
from raftkv.cli.app import app
from raftkv.client import AsyncBoltClient, BoltClient, RaftKV
from raftkv.errors import AuthError, RaftKVError
from raftkv.tls.authority import Authority
from tests.certificates import node_files
from tests.forks import FORKS
from tests.ports import free_layout

ADMIN = {"username": "admin", "password": "open sesame"}


def accepts_admin(port):
    with suppress(RaftKVError), BoltClient(port=port, db="shared", **ADMIN) as client:
        return client.execute("CGET", "nothing") == 0
    return False


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    """A cluster started with the command line's environment variables also set."""
    members = free_layout(3, tmp_path_factory.mktemp("bolt"))
    cluster = Cluster(
        members,
        admin_password=ADMIN["password"],
        databases="sessions=1,shared=2",
        eventual=2,
        persist="true",
        high_perf="true",
        max_memory="50%",
        eviction_policy="allkeys-lru",
        memory_warning_threshold=80,
        max_connections=1000,
        host="127.0.0.1",
        port=members[0].client_port,
        user="admin",
        password=ADMIN["password"],
    )
    cluster.start_all()
    try:
        wait_until(lambda: cluster.assert_alive() or all(map(accepts_admin, cluster.ports)), "every node serves admin")
        yield cluster
    finally:
        cluster.kill(*cluster.running)


@pytest.fixture
def client(nodes):
    with BoltClient(host="127.0.0.1", port=nodes.ports[0], **ADMIN) as client:
        client.flushdb()
        yield client


@pytest.fixture
def ctl(nodes, client, monkeypatch, capsys):
    raftkv = get_command(app)
    given = {"HOST": "127.0.0.1", "PORT": nodes.ports[1], "USER": ADMIN["username"], "PASSWORD": ADMIN["password"]}
    for name, value in given.items():
        monkeypatch.setenv(f"RAFTKV_{name}", str(value))
    monkeypatch.delenv("REDISCLI_AUTH", raising=False)

    def run(line, code=0):
        with pytest.raises(SystemExit) as ended:
            raftkv(["ctl", *shlex.split(line)])
        shown = "".join(capsys.readouterr()).strip()
        assert ended.value.code == code, (line, shown)
        return shown

    return run


def test_strings_batches_and_counters(client):
    client.put("name", "Zoë")
    assert (client.get("name"), client.exists("name")) == ("Zoë", True)
    client.delete("name")
    assert client.exists("name") is False
    client.mset({"a": "1", "b": "2", "c": "3"})
    assert client.mget(["a", "b", "c"]) == ["1", "2", "3"]
    assert client.mdel(["a", "b", "c"]) == 3
    client.put("views", "0")
    assert [client.incr("views"), client.incrby("views", 10), client.decr("views")] == [1, 11, 10]


def test_lists_and_sets(client):
    client.rpush("jobs", "x", "y", "z")
    assert (client.llen("jobs"), client.lrange("jobs", 0, -1), client.lpop("jobs")) == (3, ["x", "y", "z"], "x")
    client.sadd("tags", "red", "blue")
    assert (client.sismember("tags", "red"), client.scard("tags")) == (True, 2)
    client.srem("tags", "red")
    assert client.smembers("tags") == ["blue"]


def test_a_session_or_a_cached_result_is_stored_and_extended(client):
    assert client.get("session") is None
    client.setex("session", json.dumps({"cart": [1, 2]}), 300)
    assert 200 < client.ttl("session") <= 300
    client.setex("session", client.get("session"), 1800)
    assert client.ttl("session") > 300
    assert json.loads(client.get("session")) == {"cart": [1, 2]}


def test_a_rate_limiter_whose_first_count_looks_like_seconds(client, nodes):
    client.setex("calls", "1", 600)
    assert (client.incr("calls"), int(client.get("calls"))) == (2, 2)
    assert client.ttl("calls") > 500
    with RaftKV(port=nodes.ports[0], **ADMIN) as ours:
        ours.setex("calls", "600", 1)
        assert ours.get("calls") == b"1", "Redis' order, whatever the types"


def test_a_leaderboard_that_makes_keys_of_members(client):
    for player, points in (("red", 100), ("blue", 85), ("red", 25)):
        if not client.exists(f"score:{player}"):
            client.put(f"score:{player}", "0")
            client.sadd("players", player)
        client.incrby(f"score:{player}", points)
    assert {smember: int(client.get(f"score:{smember}")) for smember in client.smembers("players")} == {
        "red": 125,
        "blue": 85,
    }


def test_connect_raises_on_a_wrong_password(nodes):
    with BoltClient(port=nodes.ports[0], username="admin", password="no") as client, pytest.raises(AuthError):
        client.connect()


def test_cluster_stats_and_status(nodes):
    client = BoltClient.cluster(nodes=nodes.addresses, **ADMIN)
    client.connect()
    before = client.stats()
    client.put("counted", "v")
    client.get("counted")
    after, status = client.stats(), client.cluster_status()
    client.close()
    assert [after[name] - before[name] for name in ("total_puts", "total_gets", "keys_total")] == [1, 1, 1]
    assert after["active_connections"] >= 1
    assert status["role"] == "leader"
    assert sorted(item["node_id"] for item in [status, *status["peers"]]) == ["n1", "n2", "n3"]


def test_async_client(nodes):
    async def scenario():
        async with await AsyncBoltClient.cluster(nodes=nodes.addresses, **ADMIN).connect() as client:
            await client.setex("k", "1", 600)
            assert (await client.mget(["k"]), await client.mdel(["k"]), await client.exists("k")) == (["1"], 1, False)
            assert len((await client.cluster_status())["peers"]) == 2

    asyncio.run(scenario())


def test_ctl_data_verbs(ctl):
    session = """
        put doc '{"a": 1}' -> OK; get doc -> {"a": 1}; type doc -> string; keys d* -> doc; ttl doc -> -1
        exists doc -> 1; del doc -> 1; mset a 1 b 2 -> OK; mget a b -> 1 2; mdel a b -> 2
        incr n -> 1; incrby n -5 -> -4; decr n -> -5; rpush q b c -> 2; lpush q a -> 3; lrange q 0 -1 -> a b c
        lpop q -> a; rpop q -> c; llen q -> 1; sadd s x y -> 2; srem s y -> 1; smembers s -> x; scard s -> 1
        sismember s x -> 1; cincr c shared -> 1; cdecr c shared -> 0; cget c shared -> 0
    """
    for step in re.split(r"[;\n]", session.strip()):
        line, answer = step.split("->")
        assert ctl(line).split() == answer.split(), line


def test_ctl_reads_a_trailing_argument_as_a_database_not_a_key(ctl, client):
    client.mset({"k": "stays", "sessions": "too"})
    ctl("setex k 3600 goes sessions")
    assert ctl("mget k --db 1") == "goes"
    assert ctl("del k sessions") == "1"
    assert "there is no database 'other'" in ctl("del k other", 1)
    assert FORKS.run("ctl", "mget", "k", "sessions").stdout == "stays\ntoo\n"


def test_ctl_user_verbs(ctl):
    assert ctl("whoami") == "admin"
    ctl("useradd reader first readonly")
    assert re.search(r"reader .*readonly", ctl("users"))
    assert "NOPERM" in ctl("--user reader -a first put k v", 1)
    ctl("useradd reader again admin", 1)
    ctl("passwd reader second")
    assert "WRONGPASS" in ctl("--user reader -a first whoami", 1)
    assert ctl("--user reader -a second whoami") == "reader"
    ctl("userdel reader")
    assert "reader" not in ctl("users")


def test_ctl_server_verbs(ctl):
    assert json.loads(ctl("--format json stats"))["active_connections"] >= 1
    assert sorted(re.findall(r"n\d +(\w+)", ctl("cluster"))) == ["follower", "follower", "leader"]
    assert re.search(r'^raftkv_build_info\{.*node="n2"', ctl("metrics"), re.MULTILINE)


def test_a_single_node_with_a_certificate_and_its_key(make_cluster, tmp_path):
    authority = Authority(tmp_path)
    files = node_files(authority, "n1")
    given = {"tls_cert": files["tls_cert_file"], "tls_key": files["tls_key_file"], "admin_password": ADMIN["password"]}
    (port,) = make_cluster(1, wait=False, **given).ports
    with BoltClient(port=port, ssl=True, ssl_ca_certs=str(authority.file), deadline_s=60, **ADMIN) as client:
        client.put("k", "v")
        with client.subscribe("news") as messages:
            assert (client.publish("news", "sealed"), next(messages).data) == (1, "sealed")
    options = ["-p", str(port), "--cacert", str(authority.file), "--user", "admin", "-a", ADMIN["password"]]
    assert FORKS.run("ctl", *options, "get", "k").stdout == "v\n"


def test_bolt_settings_are_applied(client):
    assert client.config_get("maxclients", "maxmemory-policy") == {
        "maxclients": "1000",
        "maxmemory-policy": "allkeys-lru",
    }
    assert int(client.info("memory")["maxmemory"]) > 0


def test_routes_serve_every_documented_metric(nodes, client):
    for route in ("health", "ready?sync", "metrics"):
        with urlopen(f"http://127.0.0.1:{nodes.http_ports[0]}/{route}", timeout=30) as response:
            body = response.read().decode()
    page = (Path(__file__).parents[3] / "docs" / "reference" / "migration.md").read_text(encoding="utf-8")
    named = set(re.findall(r"`(raftkv_\w+)`", page.partition("## DiskDB")[0]))
    assert len(named) >= 9
    assert named <= set(re.findall(r"^\w+", body, re.MULTILINE))
