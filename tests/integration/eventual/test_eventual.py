"""Eventual databases with real processes: partitions, kill -9, restarts, and the example session in the README."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import threading
import time
from pathlib import Path

import pytest
import redis

from chaos.cluster import Cluster, wait_until
from raftkv.client import RaftKV
from raftkv.errors import RaftKVError
from raftkv.server.disk.failure import EXIT_DISK
from raftkv.versions import V4
from tests.forks import FORKS
from tests.integration.disks import wait_for_exit
from tests.integration.releases import CURRENT, SECOND
from tests.ports import free_layout

ROOT = Path(__file__).resolve().parents[3]
QUICK_START = ROOT / "docs" / "quick-start.md"


def clients(cluster, database=1):
    return [
        redis.Redis(port=port, db=database, decode_responses=True, socket_timeout=10, protocol=3)
        for port in cluster.ports
    ]


@pytest.fixture
def eventual(make_cluster):
    cluster = make_cluster(eventual="1", faults="yes", request_timeout_ms=1500)
    wait_served(cluster)
    return cluster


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
        wait_served(cluster)
        yield cluster
    finally:
        cluster.close()


@pytest.fixture(autouse=True)
def empty(request):
    if "shared" in request.fixturenames:
        cluster = request.getfixturevalue("shared")
        for client in clients(cluster, 0):
            client.execute_command("FAULT", "HEAL")  # a failed test may have left a partition behind
        cluster_wait(lambda: clients(cluster, 0)[0].set("served", 1), "a leader: a test may have cut it off")
        clients(cluster)[0].flushdb()
        wait_on_all_nodes(cluster, lambda client: client.dbsize() == 0)


def try_membership_change(cluster, *args):
    """Try a membership change. Return False if another is in progress, as when a new cluster records its disks."""
    with redis.Redis(port=cluster.ports[cluster.leader()]) as client:
        try:
            client.execute_command(*args)
        except redis.exceptions.TryAgainError:
            return False
    return True


def wait_served(cluster):
    for client in [clients(cluster)[index] for index in cluster.running]:
        cluster_wait(lambda client=client: client.set("served", 1), "a write to an eventual database")


def cluster_wait(condition, what):
    def tried():
        try:
            return condition()
        except redis.RedisError:
            return None

    return wait_until(tried, what)


def converged_value(cluster, read):
    """Wait until ``read`` returns the same value on all nodes, and return that value."""

    def same():
        found = [read(client) for client in clients(cluster)]
        return (found[0],) if all(item == found[0] for item in found) else None

    return cluster_wait(same, "nodes that agree")[0]


def wait_on_all_nodes(cluster, holds):
    """Wait until ``holds`` is true on all nodes."""
    cluster_wait(lambda: all(holds(client) for client in clients(cluster)), "the same on all nodes")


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


def test_no_write_is_lost_after_a_kill_or_without_a_majority(eventual):
    nodes = clients(eventual)
    for number in range(300):
        nodes[0].incr("n")
        nodes[0].set(f"k{number}", number)
    eventual.kill(1, 2)
    assert nodes[0].incr("n") == 301
    eventual.kill(0)
    eventual.start(0)
    cluster_wait(lambda: nodes[0].get("n") == "301", "the log of the killed node")
    assert nodes[0].incr("n") == 302
    eventual.start(1)
    eventual.start(2)
    assert converged_value(eventual, lambda node: node.get("n")) == "302"
    assert converged_value(eventual, lambda node: node.dbsize()) == 302
    eventual.wait_ready()


def test_long_absent_member_gets_a_full_sync(make_cluster):
    cluster = make_cluster(eventual="1", pending_drain_threshold=100)
    wait_served(cluster)
    nodes = clients(cluster)
    nodes[2].set("gone", "soon")
    converged_value(cluster, lambda node: node.get("gone"))
    cluster.kill(2)
    with nodes[0].pipeline(transaction=False) as pipe:
        for number in range(2000):
            pipe.set(f"key:{number}", number)
        pipe.delete("gone").execute()
    cluster.start(2)
    assert converged_value(cluster, lambda node: (node.dbsize(), node.get("gone"), node.get("key:1999"))) == (
        2001,
        None,
        "1999",
    )


def test_large_values_arrive_in_chunks_while_all_nodes_write_to_them(make_cluster):
    cluster = make_cluster(eventual="1", faults="yes", pending_drain_threshold=10)
    wait_served(cluster)
    nodes, size = clients(cluster), 5000
    for index in range(3):
        cluster_wait(lambda at=index: int(cluster.status(at, "cluster_version")["cluster_version"]) >= V4, "version 4")
    nodes[2].execute_command("FAULT", "CUT", "*")
    for start in range(0, size, 100):
        nodes[0].sadd("set", *range(start, start + 100))
        nodes[0].rpush("list", *range(start, start + 100))
    cluster_wait(lambda: nodes[1].llen("list") == size, "the values on the second node")
    nodes[2].execute_command("FAULT", "HEAL")
    added, removed = [], []

    def write_and_look():
        for node in nodes:
            added.append(str(size + len(added)))
            node.pipeline().sadd("set", added[-1]).rpush("list", added[-1]).execute()
        removed.append(str(len(removed)))
        nodes[0].srem("set", removed[-1])
        return nodes[2].sismember("set", size - 1) and nodes[2].llen("list") >= size

    wait_until(write_and_look, "the values on the node that was cut off")
    written = {*map(str, range(size)), *added}

    def complete(node):
        return node.smembers("set") == written - {*removed} and sorted(node.lrange("list", 0, -1)) == sorted(written)

    wait_on_all_nodes(cluster, complete)
    converged_value(cluster, lambda node: node.lrange("list", 0, -1))
    for index in range(3):
        cluster.kill(index)
    cluster.start(2)  # started alone, so its data comes from the chunks in its log
    cluster_wait(lambda: nodes[2].sismember("set", size - 1) and nodes[2].llen("list") >= size, "the replayed log")


def test_commands_that_need_consensus_are_refused(shared):
    node = clients(shared)[0]
    for args in (
        ("SETNX", "k", "v"),
        ("SET", "k", "v", "NX"),
        ("set", "k", "v", "ex", "5", "nx"),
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


def test_a_database_with_keys_does_not_become_eventual(make_cluster):
    cluster = make_cluster()
    clients(cluster)[0].set("k", "v")
    for index in range(3):
        cluster.stop(index)
        cluster.extra_env[index] = {"RAFTKV_EVENTUAL": "1,2"}
    for index in range(3):
        cluster.start(index)
    for index in range(3):
        cluster_wait(
            lambda index=index: "only an empty one can become eventual" in cluster.log(index, 100), "the refusal"
        )
    for node in clients(cluster):  # nodes without the setting are unaffected
        assert cluster_wait(lambda node=node: node.get("k"), "the key") == "v"
    clients(cluster, 2)[0].set("other", 1)
    assert clients(cluster, 2)[0].execute_command("CRDT.INFO", "other")["writes"] == 1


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


@pytest.mark.parametrize(("fsync", "fails"), [("always", "write+sync"), ("everysec", "sync")])
def test_log_write_failure_gives_an_unknown_outcome(powered, fsync, fails):
    """The write may have reached the peers. The process exits, as it does when the Raft log fails."""
    cluster, powers = powered(3, eventual="1", eventual_fsync=fsync)
    cluster.start_all()
    cluster.wait_ready()
    wait_served(cluster)
    known = 0
    with cluster.connect(0) as client:
        assert client.call(b"SELECT", b"1") == "OK"
        powers[0].fail(f"1 EIO {fails} /eventual-log/*.wal")
        with pytest.raises(RaftKVError) as caught:
            while True:
                known = client.request("INCR", "n")
    assert caught.value.code == "UNKNOWN"
    assert "the log of eventual databases cannot be written" in str(caught.value)
    assert wait_for_exit(cluster, 0) == EXIT_DISK
    cluster.start(0)
    assert int(converged_value(cluster, lambda node: node.get("n")) or 0) in (known, known + 1)


def test_new_member_gets_the_data_and_a_damaged_log_is_reported(make_cluster):
    cluster = make_cluster(spares=1, eventual="1")
    wait_served(cluster)
    with clients(cluster)[0].pipeline(transaction=False) as pipe:
        for number in range(500):
            pipe.hset(f"h{number}", mapping={"f": number, "g": "x"})
        pipe.execute()
    cluster.join(3)
    name, port = cluster.members[3].node_id, cluster.members[3].peer_port
    wait_until(lambda: try_membership_change(cluster, "RAFT.ADD", name, f"127.0.0.1:{port}"), "it is added")
    new = clients(cluster)[3]
    cluster_wait(lambda: new.dbsize() == 501, "all keys at the new member")
    assert new.hgetall("h499") == {"f": "499", "g": "x"}

    cluster.kill(3)
    log = next((cluster.members[3].directory / "data" / "eventual-log").glob("*.wal"))
    damaged = bytearray(log.read_bytes())
    damaged[20] ^= 1  # in the header: damage at the end could be a torn write
    log.write_bytes(damaged)
    cluster.start(3)
    cluster_wait(lambda: 3 not in cluster.running, "the end of the start")
    assert "The other members have this data" in cluster.log(3, 50)
    for name in ("eventual-log", "eventual-snapshots"):
        (cluster.members[3].directory / "data" / name).rename(cluster.members[3].directory / name)
    cluster.start(3)
    cluster_wait(lambda: new.dbsize() == 501, "all keys again")


def test_log_is_compacted_after_a_snapshot(make_cluster):
    cluster = make_cluster(nodes=1, eventual="1", snapshot_log_bytes="1mb", segment_bytes="1mb")
    wait_served(cluster)
    node = clients(cluster)[0]
    data = cluster.members[0].directory / "data"
    for _ in range(8):
        with node.pipeline(transaction=False) as pipe:
            for number in range(1000):
                pipe.set(f"k{number}", os.urandom(250).hex()).incr(f"n{number % 10}")
            pipe.execute()
    cluster_wait(lambda: list((data / "eventual-snapshots").glob("*.snap")), "a snapshot")
    cluster_wait(lambda: not (data / "eventual-log" / "00000000000000000001.wal").exists(), "a log that was cut")
    cluster.kill(0)
    cluster.start(0)
    cluster_wait(lambda: node.dbsize() == 1011, "all keys")
    assert node.get("n3") == "800"


def test_node_without_the_setting_follows_the_cluster(make_cluster):
    cluster = make_cluster(start=False)
    cluster.extra_env[0] = {"RAFTKV_EVENTUAL": "1"}
    cluster.start_all()
    cluster.wait_ready()
    nodes = clients(cluster)
    cluster_wait(lambda: all("database is eventual" in cluster.log(index, 100) for index in range(3)), "the agreement")
    for number, node in enumerate(nodes):
        assert node.set(f"k{number}", number)
    assert converged_value(cluster, lambda node: node.mget("k0", "k1", "k2")) == ["0", "1", "2"]
    cluster.kill(1)
    cluster.start(1)
    assert converged_value(cluster, lambda node: node.dbsize()) == 3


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
    with pytest.raises(redis.ResponseError, match="select one, or use INCR"):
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


def test_diff_compares_the_data_of_stopped_nodes(eventual):
    one, _, three = clients(eventual)
    one.hset("hash", "f", "v")
    wait_on_all_nodes(eventual, lambda client: client.hlen("hash") == 1)
    three.execute_command("FAULT", "CUT", "*")
    three.set("k", "there")
    one.incr("n")
    for index in range(3):
        eventual.stop(index)
    done = FORKS.run("diff", str(eventual.members[0].data), str(eventual.members[2].data))
    assert done.returncode == 1, done.stderr
    assert '+ 1 k  string of 5 bytes "there"' in done.stdout
    assert '- 1 n  string of 1 bytes "1"' in done.stdout
    assert "hash" not in done.stdout


def test_removed_member_has_replicated_all_its_writes(make_cluster, wait_until):
    """The member is killed, and its disk lost, as soon as its removal is acknowledged."""
    cluster = make_cluster(eventual="1")
    wait_served(cluster)
    leader, leaving = cluster.leader(), cluster.follower()
    staying = next(index for index in range(3) if index not in {leader, leaving})
    written = 0
    stop = threading.Event()

    def write():
        nonlocal written
        client = redis.Redis(port=cluster.ports[leaving], db=1)
        while not stop.is_set():
            try:
                pipe = client.pipeline(transaction=False)
                for _ in range(200):
                    pipe.incr("count")
                written += sum(isinstance(item, int) for item in pipe.execute(raise_on_error=False))
            except redis.RedisError:
                return

    writer = threading.Thread(target=write)
    writer.start()
    wait_until(lambda: written > 500, "it takes writes")
    wait_until(lambda: try_membership_change(cluster, "RAFT.REMOVE", f"n{leaving + 1}"), "it is removed")
    cluster.kill(leaving)
    stop.set()
    writer.join()
    with redis.Redis(port=cluster.ports[staying], db=1) as client:
        wait_until(lambda: int(client.get("count")) == written, "nothing that was acknowledged is lost")


BUGS = """
import raftkv.eventual.capture as capture, raftkv.eventual.contents as contents
shown, commit = contents.visible_value, capture.Capture.commit
contents.visible_value = lambda cell, numbers: 1 / 0 if cell.sums and b"poison" in cell.writes.values() else shown(cell, numbers)
capture.Capture.commit = lambda self, *rest: 1 / 0 if self.key == b"unloggable" else commit(self, *rest)
"""


def test_a_bug_in_a_merge_or_a_capture_costs_one_key(make_cluster):
    cluster = make_cluster(eventual="1", faults="yes")
    wait_served(cluster)
    one, _, three = clients(cluster)
    three.execute_command("FAULT", "CUT", "*")
    one.set("k", "poison")
    three.incr("k")
    three.execute_command("FAULT", "HEAL")
    wait_on_all_nodes(cluster, lambda client: client.execute_command("CRDT.INFO", "k") and client.get("k") == "poison")
    cluster_wait(lambda: one.execute_command("CRDT.INFO", "k")["sums"], "the increment")
    cluster.kill(0)
    cluster.start_patched(0, BUGS)
    wait_served(cluster)
    with pytest.raises(redis.ResponseError, match="internal error: a key of this command is quarantined"):
        one.get("k")
    with pytest.raises(redis.ResponseError, match="UNKNOWN internal error"):
        one.sadd("unloggable", "x")
    assert {found["key"] for found in one.execute_command("CRDT.CONFLICTS")} == {"k", "unloggable"}
    cluster_wait(lambda: "a key is quarantined" in cluster.log(0, 500), "the log line")
    assert "ZeroDivisionError" in cluster.log(0, 500)
    assert one.delete("k") == 1
    wait_on_all_nodes(cluster, lambda client: client.exists("k", "unloggable") == 0)
    cluster.wait_ready()


def refuses_writes(client):
    try:
        client.sadd("lost", "x")
    except redis.exceptions.ClusterDownError:
        return True
    return False


def first_reply_to_a_write(client):
    """Return whether a starting node refuses the first write that it replies to."""
    deadline = time.monotonic() + 30
    while True:
        try:
            return refuses_writes(client)
        except redis.ConnectionError:  # redis-py raises this for LOADING too
            if time.monotonic() > deadline:
                raise


@pytest.mark.parametrize("down", [False, True], ids=["running", "down"])
def test_removed_member_refuses_writes_permanently(make_cluster, wait_until, down):
    cluster = make_cluster(eventual="1")
    wait_served(cluster)
    leaving = cluster.follower()
    client = clients(cluster)[leaving]
    wait_on_all_nodes(cluster, lambda item: item.execute_command("CRDT.STATUS")[0]["connected"])
    if down:
        cluster.kill(leaving)
    wait_until(lambda: try_membership_change(cluster, "RAFT.REMOVE", f"n{leaving + 1}"), "it is removed")
    if down:
        cluster.start(leaving)
    assert first_reply_to_a_write(client)
    wait_until(lambda: "no longer accepts writes" in cluster.log(leaving, 500), "the fence")
    cluster.kill(*cluster.running)  # no member is left to notify it again
    cluster.start(leaving)
    assert first_reply_to_a_write(client)
    assert client.get("served") == "1"


def test_old_and_new_nodes_give_each_other_a_full_sync(make_cluster, releases):
    cluster = releases.found(make_cluster(start=False, eventual="1", faults="yes", pending_drain_threshold=10), SECOND)
    releases.restart(cluster, 0, CURRENT)
    wait_served(cluster)
    nodes = clients(cluster)
    nodes[0].execute_command("FAULT", "CUT", "*")
    for start in range(0, 2000, 50):
        nodes[start // 50 % 2].sadd("set", *range(start, start + 50))
        nodes[start // 50 % 2].incr(f"count{start % 3}")
    nodes[0].execute_command("FAULT", "HEAL")
    wait_on_all_nodes(cluster, lambda item: item.scard("set") == 2000)
    wait_on_all_nodes(cluster, lambda item: item.mget("count0", "count1", "count2") == ["14", "13", "13"])


def test_old_and_new_nodes_converge_during_a_rolling_upgrade(make_cluster, releases):
    cluster = releases.found(make_cluster(start=False, eventual="1", faults="yes"), SECOND)
    wait_served(cluster)
    nodes = clients(cluster)
    written = []

    def write_everywhere():
        wait_served(cluster)
        for node in nodes:
            written.append(str(len(written)))
            node.pipeline().hset("cart", written[-1], 1).expire("cart", 1000).rpush("jobs", written[-1]).execute()
            node.incr("count")
        wait_on_all_nodes(
            cluster, lambda item: item.get("count") == str(len(written)) and item.hlen("cart") == len(written)
        )
        wait_on_all_nodes(
            cluster, lambda item: sorted(item.lrange("jobs", 0, -1), key=int) == written and item.ttl("cart") > 0
        )
        converged_value(cluster, lambda item: (item.lrange("jobs", 0, -1), item.pexpiretime("cart")))

    for index, release in ((0, CURRENT), (0, SECOND), (0, CURRENT), (1, CURRENT), (2, CURRENT)):
        releases.restart(cluster, index, release)
        write_everywhere()
    cluster_wait(lambda: int(cluster.status(0, "cluster_version")["cluster_version"]) >= V4, "cluster version 4")
    nodes[2].execute_command("FAULT", "CUT", "*")
    nodes[0].expire("cart", 5000)
    nodes[2].hset("cart", mapping=dict.fromkeys(written, 2))
    nodes[2].execute_command("FAULT", "HEAL")
    wait_on_all_nodes(cluster, lambda item: item.hget("cart", "0") == "2" and item.ttl("cart") > 4000)
