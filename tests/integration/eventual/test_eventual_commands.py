"""Commands, tools and partitions on one cluster with an eventual database, and the session in the quick start."""

from __future__ import annotations

import re
import shlex
import subprocess
from pathlib import Path

import pytest
import redis

from chaos.cluster import Cluster, wait_until
from raftkv.client import RaftKV
from tests.forks import FORKS
from tests.integration.conftest import kill_cluster, wait_for_version
from tests.integration.eventual.nodes import (
    clients,
    cluster_wait,
    converged_value,
    wait_on_all_nodes,
    wait_served,
)
from tests.ports import free_layout

ROOT = Path(__file__).resolve().parents[3]


QUICK_START = ROOT / "docs" / "quick-start.md"


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    """One cluster for the tests that leave all nodes up and connected. Each test begins with an empty database."""
    cluster = Cluster(
        free_layout(3, tmp_path_factory.mktemp("eventual")),
        eventual="1",
        databases="carts=1",
        faults="yes",
        request_timeout_ms=1500,
    )
    try:
        cluster.start_all()
        cluster.wait_ready()
        wait_for_version(cluster)
        wait_served(cluster)
        yield cluster
    finally:
        kill_cluster(cluster)


@pytest.fixture(autouse=True)
def empty(shared):
    for client in clients(shared, 0):
        client.execute_command("FAULT", "HEAL")  # a failed test may have left a partition behind
    cluster_wait(lambda: clients(shared, 0)[0].set("served", 1), "a leader: a test may have cut it off")
    clients(shared)[0].flushdb()
    wait_on_all_nodes(shared, lambda client: client.dbsize() == 0)


def has_noticed_isolation(client):
    try:
        client.get("order")
    except redis.RedisError as error:
        return "cannot reach a majority" in str(error)
    return False


def test_quick_start_session(shared, monkeypatch):
    section = QUICK_START.read_text("utf-8").partition("## On both sides of a partition\n")[2].partition("\n## ")[0]
    typed = re.findall(r"^\$ \.venv/bin/raftkv (cli .*)\n((?:(?!\$|```).*\n)*)", section, re.MULTILINE)
    assert len(typed) > 10
    monkeypatch.setenv("COLUMNS", "1000")
    for number, (line, shown) in enumerate(typed):
        args = line
        for index, port in enumerate(shared.ports):
            args = args.replace(f"-p {7379 + index} ", f"-p {port} ")
        if "MGET" in args and "MGET" not in typed[number - 1][0]:
            converged_value(shared, lambda client: client.mget("visits", "owner"))
        if shown.startswith("CLUSTERDOWN"):
            wait_until(lambda: has_noticed_isolation(clients(shared, 0)[2]), "the node notices its isolation")
        run = FORKS.run(*shlex.split(args))
        wanted = re.escape(shown).replace(re.escape("..."), ".*")
        assert re.fullmatch(wanted, run.stdout + run.stderr, re.DOTALL), args


@pytest.mark.quick
def test_isolated_nodes_accept_writes_and_converge(shared):
    nodes = clients(shared)
    for node in nodes:
        node.execute_command("FAULT", "CUT", "*")
    for number, node in enumerate(nodes):
        for _ in range(100):
            node.incr("visits")
        node.sadd("members", *(f"{number}-{item}" for item in range(50)))
        node.hset("cart", f"item-{number}", number)
        node.rpush("log", *"abc")
        node.zincrby("scores", number, "ada")
        with node.pipeline() as pipe:
            pipe.set(f"own-{number}", "x").incrby("visits", 10).execute()
    for node in nodes:
        node.execute_command("FAULT", "HEAL")
    found = converged_value(
        shared,
        lambda node: (
            node.get("visits"),
            node.scard("members"),
            node.hgetall("cart"),
            node.llen("log"),
            node.zscore("scores", "ada"),
            node.mget("own-0", "own-1", "own-2"),
        ),
    )
    assert found == ("330", 150, {"item-0": "0", "item-1": "1", "item-2": "2"}, 9, 3.0, ["x", "x", "x"])
    assert converged_value(shared, lambda node: node.lrange("log", 0, -1))


def test_a_refused_script_or_transaction_writes_and_publishes_nothing(shared):
    node = clients(shared)[0]
    script = "redis.call('INCR', 'n') redis.call('PUBLISH', 'news', ARGV[1]) return redis.call(ARGV[1], 'k', 'v')"
    with node.pubsub(ignore_subscribe_messages=True) as subscriber:
        subscriber.subscribe("news")
        subscriber.get_message(timeout=5)
        with pytest.raises(redis.ResponseError, match="eventual"):
            node.eval(script, 0, "SETNX")
        with pytest.raises(redis.exceptions.ExecAbortError, match="eventual"):
            node.pipeline().eval(script, 0, "APPEND").publish("news", "refused").setnx("lock", 1).execute()
        node.eval(script, 0, "SADD")
        assert subscriber.get_message(timeout=5)["data"] == "SADD"
    assert converged_value(shared, lambda node: (node.get("n"), node.smembers("k"))) == ("1", {"v"})


def test_commands_that_need_consensus_are_refused(shared):
    node = clients(shared)[0]
    for args in (
        ("SETNX", "k", "v"),
        ("SET", "k", "v", "NX"),
        ("set", "k", "v", "ex", "5", "nx"),
        ("HEXPIRE", "k", "5", "FIELDS", "1", "f"),
        ("HGETEX", "k", "EX", "5", "FIELDS", "1", "f"),
        ("HSETEX", "k", "EX", "5", "FIELDS", "1", "f", "v"),
        ("HSETEX", "k", "FNX", "FIELDS", "1", "f", "v"),
        ("MOVE", "k", "2"),
        ("WATCH", "k"),
    ):
        with pytest.raises(redis.ResponseError, match="eventual"):
            node.execute_command(*args)
    plain = clients(shared, 0)[0]
    with pytest.raises(redis.ResponseError, match="eventual"):
        plain.pipeline().set("a", 1).execute_command("SELECT", 1).set("b", 1).execute()
    assert plain.get("a") is None
    plain.set("a", 1)
    with pytest.raises(redis.ResponseError, match="eventual"):
        plain.execute_command("SWAPDB", 0, 1)
    assert plain.get("a") == "1"


def test_raftkv_client_can_use_an_eventual_database(shared):
    with RaftKV([f"127.0.0.1:{port}" for port in shared.ports], db=1, decode_responses=True) as client:
        assert client.incr("mine") == 1
        assert client.set("who", "me")
        assert client.get("who") == "me"
    assert converged_value(shared, lambda node: node.get("mine")) == "1"


def test_wait_returns_the_number_of_replicas_with_the_write(shared):
    node = clients(shared)[0]
    node.set("k", "v")
    assert node.execute_command("WAIT", 2, 5000) == 2
    assert clients(shared)[1].get("k") == "v"
    node.execute_command("FAULT", "CUT", "*")
    node.set("k", "w")
    assert node.execute_command("WAIT", 2, 50) == 0
    node.execute_command("FAULT", "HEAL")
    assert node.execute_command("WAIT", 2, 20_000) == 2


def test_named_database_and_its_mode_are_visible_to_clients(shared):
    (first, *_), (plain, *_) = clients(shared), clients(shared, 0)
    with RaftKV(shared.addresses, db="carts") as named:
        named.set("k", "v")
        assert first.get("k") == "v"
    assert first.client_info()["read"] == "eventual"
    assert "read" not in plain.client_info()
    with pytest.raises(redis.ResponseError, match="eventual"):
        plain.pipeline().execute_command("SELECT", "carts").set("b", 1).execute()
    assert plain.execute_command("SELECT", "carts") is True
    shown = FORKS.run("cli", "-p", str(shared.ports[0]), "-n", "carts", "GET", "k")
    assert (shown.returncode, shown.stdout) == (0, "v\n"), shown.stderr
    status = FORKS.run("cluster", "status", "-p", str(shared.ports[0]))
    assert status.returncode == 0, status.stderr
    assert "eventual databases: 1" in status.stdout


def test_bolt_counter_commands(shared):
    one, two, _ = clients(shared)
    assert one.execute_command("CINCR", "n") == 1
    two.execute_command("CINCRBY", "n", 4)
    one.execute_command("CDECR", "n")
    wait_on_all_nodes(shared, lambda client: client.execute_command("CGET", "n") == 4)
    with pytest.raises(redis.ResponseError, match="CINCR needs an eventual database; use INCR here"):
        clients(shared, 0)[0].execute_command("CINCR", "n")


def test_rdb_saved_by_redis_cli_can_be_imported(shared, tmp_path):
    one, two, _ = clients(shared)
    one.set("text", "a", ex=1000)
    one.rpush("list", "a", "b")
    one.hset("hash", "f", "v")
    two.incr("counted")
    one.incr("counted")
    wait_on_all_nodes(shared, lambda client: client.get("counted") == "2")
    node = ["-p", str(shared.ports[0])]
    subprocess.run(["redis-cli", *node, "--rdb", str(tmp_path / "all.rdb")], check=True, capture_output=True)
    backup = FORKS.run("backup", *node, "--no-eventual", "-o", str(tmp_path / "b"))
    assert backup.returncode == 0, backup.stderr
    assert "not included: eventual databases (1)" in backup.stderr
    one.flushdb()
    assert one.dbsize() == 0
    imported = FORKS.run("import", str(tmp_path / "all.rdb"), "--to", shared.addresses[1])
    assert imported.returncode == 0, imported.stderr
    wait_on_all_nodes(shared, lambda client: client.dbsize() == 4)
    assert (one.get("text"), one.lrange("list", 0, -1), one.hgetall("hash")) == ("a", ["a", "b"], {"f": "v"})
    assert one.get("counted") == "2"
    assert 900 < one.ttl("text") <= 1000


def test_a_token_lets_a_client_read_its_writes_elsewhere(shared):
    one, two, _ = clients(shared)
    for number in range(20):
        one.set("k", number)
        token = one.execute_command("CRDT.TOKEN")
        assert two.execute_command("CRDT.WAIT", token, 10_000) == 1
        assert two.get("k") == str(number)
    one.execute_command("FAULT", "CUT", "*")
    try:
        one.set("k", "cut off")
        assert two.execute_command("CRDT.WAIT", one.execute_command("CRDT.TOKEN"), 300) == 0
    finally:
        one.execute_command("FAULT", "HEAL")
    assert two.execute_command("CRDT.WAIT", token, 0) == 1
    for bad in ("x", "n9:1", "n1:-1", "n1:" + "9" * 30):
        with pytest.raises(redis.ResponseError, match="token"):
            two.execute_command("CRDT.WAIT", bad, 1)
