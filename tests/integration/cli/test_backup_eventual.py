"""Backup, restore and readiness of eventual databases, with real processes."""

from __future__ import annotations

import json
from contextlib import closing
from http.client import HTTPConnection

import pytest
import redis

from chaos.patches import Patch
from raftkv.offline.points import from_backup
from raftkv.versions import LATEST
from tests.injected import bugs
from tests.integration.cli.test_backup import address_flags, as_json, empty_cluster, run
from tests.integration.eventual.nodes import clients, wait_served
from tests.integration.releases import SECOND


def readiness(cluster, place, path="/ready/eventual"):
    """Return the readiness endpoint's (status, reason). The status is 0 while the port is closed."""
    try:
        with closing(HTTPConnection("127.0.0.1", cluster.http_ports[place], timeout=30)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, json.load(response).get("reason", "")
    except OSError:
        return 0, ""


def content(client):
    return (
        client.get("n"),
        client.get("text"),
        client.lrange("list", 0, -1),
        set(client.smembers("set")),
        client.hgetall("hash"),
        client.zscore("zset", "m"),
        client.pexpiretime("text"),
        client.pexpiretime("hash"),
        client.dbsize(),
    )


def test_a_backup_has_every_members_writes_and_becomes_a_cluster(make_cluster, tmp_path):
    # Small, delayed batches: a member that was cut off needs a while to deliver its writes.
    old = make_cluster(eventual="1", faults="yes", pending_drain_batch_size=10, pending_drain_batch_delay_ms=100)
    wait_served(old)
    old.wait_until(
        lambda: all(old.status(n)["cluster_version"] == str(LATEST) for n in range(3)), "the latest cluster version"
    )
    old.wait_until(lambda: all(readiness(old, n)[0] == 200 for n in range(3)), "the first exchange")
    one, two, three = clients(old)
    one.set("text", "a", ex=10_000)
    one.rpush("list", "a", "b")
    two.sadd("set", "x")
    two.hincrby("hash", "f", 4)
    two.expire("hash", 20_000)
    one.zincrby("zset", 1.5, "m")
    one.incrby("n", 2)
    three.execute_command("FAULT", "CUT", "*")
    three.mset({f"k{number}": number for number in range(200)})
    three.incrby("n", 3)

    old.wait_until(lambda: readiness(old, 2, "/ready")[0] == 503 and readiness(old, 0, "/ready")[0] == 200, "the cut")
    assert readiness(old, 2) == (200, "")
    partial, file = tmp_path / "partial", tmp_path / "whole"
    assert "may lack the latest writes of n3" in run("backup", *address_flags(old, 0), "-o", partial, code=3).stderr
    assert as_json("backup", "info", partial)["eventual"]["missing"] == "n3"

    three.execute_command("FAULT", "HEAL")
    old.wait_until(lambda: all(peer[b"connected"] for peer in peers_of(old, 0)), "the links")
    assert as_json("backup", *address_flags(old, 0), "-o", file)["eventual"]["missing"] == ""
    expected = content(one)
    assert (expected[0], expected[-1]) == ("5", 207)
    assert not (old.members[0].data / "eventual-backup").exists()
    assert "db1: 200 added, 0 removed, 1 changed" in run("diff", partial, file, code=1).stdout
    run("backup", *address_flags(old, 0), "-o", tmp_path / "without", "--no-eventual")
    assert "not compared: eventual databases (1)" in run("diff", file, tmp_path / "without").stderr
    assert "(1) will be empty" in run("restore", tmp_path / "without", "--data", tmp_path / "empty").stderr
    run("restore", tmp_path / "without", "--data", tmp_path / "refused", "--strict", code=2)

    old.kill(0, 1, 2)
    (old.members[0].data / "eventual-fenced").touch()
    old.start(0)
    old.wait_until(lambda: "leaving the cluster" in readiness(old, 0)[1], "a fenced node that is not ready")
    assert readiness(old, 0)[0] == 503
    old.kill(0)

    new = empty_cluster(make_cluster, 2)
    peers = ",".join(f"{member.node_id}=127.0.0.1:{member.peer_port}" for member in new.members)
    for place, member in enumerate(new.members):
        restored = as_json(
            "restore", file, "--data", member.data, "--id", member.node_id, "--peers", peers, "--cluster-id", "new"
        )
        assert restored["eventual_keys"] == 207
        new.extra_args[place] = ["--cluster-id", restored["cluster_id"]]
    new.start_all()
    new.wait_ready()
    for client in clients(new):
        assert content(client) == expected
    for client in clients(new):
        client.incrby("n", 10)
    new.wait_until(lambda: [client.get("n") for client in clients(new)] == ["25", "25"], "both increments")
    assert new.stop(0) == 0
    new.kill(1)
    new.start(0)
    new.wait_until(lambda: readiness(new, 0)[0] == 200, "readiness after a start without a leader")
    assert content(clients(new)[0]) == ("25", *expected[1:])
    assert as_json("backup", *address_flags(new, 0), "-o", tmp_path / "stale", "--stale")["eventual"]["missing"] == "n2"


def test_a_backup_omits_only_the_quarantined_key(make_cluster, tmp_path):
    cluster = make_cluster(1, start=False, eventual="1")
    cluster.patches[0] = Patch.of(bugs.break_eventual_keys)
    cluster.start(0)
    wait_served(cluster)
    cluster.wait_until(lambda: cluster.status(0)["cluster_version"] == str(LATEST), "the latest cluster version")
    (client,), file = clients(cluster), tmp_path / "backup"
    clients(cluster, 0)[0].set("order", 1)
    client.incr("{unloggable}same stripe")
    with pytest.raises(redis.ResponseError, match="internal error"):
        client.sadd("unloggable", "x")

    assert "lack 1 key(s) quarantined on n1" in run("backup", *address_flags(cluster, 0), "-o", file, code=3).stderr
    report = json.loads(run("backup", "verify", file, "--json", code=3).stdout)
    assert (report["eventual"]["quarantined"], report["complete"]) == (1, False)
    assert "quarantined" in run("restore", file, "--data", tmp_path / "new", "--strict", code=2).stderr
    assert not as_json("restore", file, "--data", tmp_path / "new")["complete"]
    assert as_json("restore", file, "--data", tmp_path / "rest", "--strict", "--no-eventual")["complete"]
    databases = from_backup(str(file)).databases
    assert (set(databases[0].keys()), set(databases[1].keys())) == ({b"order"}, {b"served", b"{unloggable}same stripe"})
    with pytest.raises(redis.ResponseError, match="quarantined"):
        client.smembers("unloggable")


def peers_of(cluster, place):
    with cluster.connect(place) as connection:
        rows = connection.request("CRDT.STATUS")
    return [row if isinstance(row, dict) else dict(zip(row[::2], row[1::2], strict=True)) for row in rows]


@pytest.mark.soak
@pytest.mark.parametrize("former", [True, False])
def test_below_cluster_version_4_a_backup_names_what_it_leaves_out(make_cluster, releases, tmp_path, former):
    if former:
        cluster = releases.found(make_cluster(1, start=False, eventual="1"), SECOND)
    else:
        cluster = make_cluster(1, eventual="1", max_cluster_version=3)
    wait_served(cluster)
    assert (
        "not included: eventual databases (1)" in run("backup", *address_flags(cluster, 0), "-o", tmp_path / "b").stderr
    )
    assert (tmp_path / "b").read_bytes()[12] == 1, "format 1"
