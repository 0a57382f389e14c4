"""With a bug in a command, a real cluster keeps serving, stays consistent and loses no acknowledged write."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from chaos.cluster import wait_until
from raftkv.offline.points import RestoreTarget, from_archive, load_point
from tests.forks import FORKS
from tests.injected.buggy_command import BROKEN, WORKING
from tests.integration.wire import Wire

WHEN = ("before", "during", "after")


@pytest.fixture
def buggy(make_cluster):
    def make(broken=(0, 1, 2), nodes=3, **settings):
        cluster = make_cluster(nodes, start=False, request_timeout_ms=30_000, **settings)
        cluster.patches = {place: BROKEN if place in broken else WORKING for place in range(nodes)}
        cluster.start_all()
        cluster.wait_ready()
        return cluster

    return make


def client(cluster, place):
    return redis.Redis(port=cluster.ports[place], socket_timeout=60, retry=Retry(NoBackoff(), 0), protocol=2)


def run_between_increments(db, key, *, atomic=False):
    """Run the buggy command between two increments of ``n``, and return the three replies."""
    return db.pipeline(transaction=atomic).incr("n").incrbyfloat(key, 1).incr("n").execute(raise_on_error=False)


def is_internal(reply):
    return isinstance(reply, redis.ResponseError) and str(reply).startswith("internal error")


def http_status(cluster, place, path):
    try:
        with urlopen(f"http://127.0.0.1:{cluster.http_ports[place]}{path}", timeout=30) as response:
            return response.status
    except HTTPError as error:
        with error:
            return error.code


def test_command_that_fails_on_all_replicas_gets_an_error_and_the_rest_continue(buggy):
    cluster = buggy()
    leader, count = cluster.leader(), 0
    for place, when, how in zip((leader, (leader + 1) % 3, leader), WHEN, ("raise", "raise", "memory"), strict=True):
        db, key = client(cluster, place), f"bug:{when}:{how}"
        first, error, last = run_between_increments(db, key)
        count += 2
        assert (first, last) == (count - 1, count)
        assert is_internal(error)
        assert db.mget(key, f"{key}:copy") == [None, None]

    # Three aborts quarantine all calls of the command, until the quarantine expires or an operator clears it.
    with pytest.raises(redis.ResponseError, match=r"internal error.*RAFT\.QUARANTINE"):
        db.incrbyfloat("harmless", 1)
    assert any(b"any arguments" in row for row in db.execute_command("RAFT.QUARANTINE", "LIST"))
    assert db.execute_command("RAFT.QUARANTINE", "CLEAR") == 4
    assert db.incrbyfloat("harmless", 1) == 1

    with pytest.raises(redis.ResponseError, match="internal error"):
        run_between_increments(db, "bug:during:raise:transaction", atomic=True)
    with pytest.raises(redis.ResponseError, match="internal error"):
        db.eval("redis.call('INCR', 'n') redis.pcall('INCRBYFLOAT', KEYS[1], 1)", 1, "bug:during:raise:script")
    assert db.eval("return redis.call('GET', 'n')", 0) == b"%d" % count

    digest = cluster.wait_converged()
    assert 'raftkv_internal_errors_total{where="apply"} 0' not in db.execute_command("RAFT.METRICS").decode()
    assert "buggy_command.py" in cluster.members[leader].log.read_text()
    cluster.kill(0, 1, 2)
    cluster.patches = dict.fromkeys(range(3), WORKING)  # an upgrade that fixes the bug must not undo the aborts
    cluster.start_all()
    cluster.wait_ready()
    assert cluster.wait_converged() == digest


def test_blocked_clients_subscribers_and_watchers_see_nothing_of_an_aborted_transaction(buggy):
    cluster = buggy()
    leader = cluster.leader()
    db, other = client(cluster, leader), client(cluster, (leader + 1) % 3)
    start = int(cluster.status(leader)["applied_index"]) + 1
    listener = db.pubsub()
    listener.subscribe("news")
    assert listener.get_message(timeout=30)
    publish = "redis.call('PUBLISH', 'news', ARGV[1])"
    with ThreadPoolExecutor() as pool:
        popped = pool.submit(other.blpop, "jobs", 60)
        wait_until(lambda: other.info("clients")["blocked_clients"], "a blocked client")
        with pytest.raises(redis.ResponseError, match="internal error"):
            db.pipeline().rpush("jobs", "aborted").eval(publish, 0, "aborted").incrbyfloat(
                "bug:after:raise", 1
            ).execute()
        batch = db.pipeline(transaction=False).eval(publish, 0, "once").rpush("jobs", "real").set("jobs:done", 1)
        assert is_internal(batch.incrbyfloat("bug:during:raise", 1).execute(raise_on_error=False)[-1])
        assert popped.result() == (b"jobs", b"real")
    db.publish("news", "end")
    assert [listener.get_message(timeout=30)["data"] for _ in range(2)] == [b"once", b"end"]

    with Wire(cluster.ports[leader]) as watcher:
        watcher.do("HELLO", 3)
        watcher.do("RAFT.WATCH", "PREFIX", "bug", "KEY", "jobs:done", "FROM", start)
        changes = wait_until(lambda: watcher.read()[1][2][1], "the replayed changes")
    assert [row[1][0][1] for row in changes] == [b"jobs:done"]


def test_command_that_fails_on_one_replica_is_kept_and_the_replica_is_repaired(buggy):
    cluster = buggy(broken=(0,))
    db = client(cluster, 1)
    for number, when in enumerate(WHEN):
        wanted = "n1" if number else "n2"  # the broken replica follows once and leads twice
        wait_until(lambda wanted=wanted: transfer(cluster, wanted), "the wanted leader")
        key = f"bug:{when}:raise"
        assert run_between_increments(db, key) == [2 * number + 1, 1, 2 * number + 2]
        assert client(cluster, 0).mget(key, f"{key}:copy") == [b"1", b"1"]
    cluster.wait_converged()
    assert cluster.members[0].log.read_text().count("state repaired") == len(WHEN)


def transfer(cluster, node_id):
    with cluster.connect(cluster.leader()) as connection:
        connection.call("RAFT.TRANSFER", node_id)
    return cluster.members[cluster.leader()].node_id == node_id


def test_entry_that_kills_every_process_is_aborted(buggy):
    cluster = buggy()
    db = client(cluster, cluster.leader())
    db.set("before", "acknowledged")
    with pytest.raises(redis.ConnectionError):
        run_between_increments(db, "bug:during:kill")

    def supervise():
        for place, process in enumerate(cluster.processes):
            if process.poll() is not None:
                cluster.start(place)
        return all("was aborted" in member.log.read_text() for member in cluster.members)

    wait_until(supervise, "the abort", 120)
    cluster.wait_ready()
    assert client(cluster, 0).mget("before", "n", "bug:during:kill") == [b"acknowledged", b"2", None]
    cluster.wait_converged()


def test_raft_abort_skips_the_entry_while_a_voter_is_down(buggy, tmp_path):
    cluster = buggy()
    leader = cluster.leader()
    away, other = (leader + 1) % 3, (leader + 2) % 3
    db = client(cluster, leader)
    db.set("before", "acknowledged")
    cluster.kill(away)
    with ThreadPoolExecutor() as pool:
        replies = pool.submit(run_between_increments, client(cluster, leader), "bug:during:raise")
        name = cluster.members[away].node_id.encode()
        wait_until(lambda: db.execute_command("RAFT.STATUS", "waiting_for")[1] == [name], "the report of the other")
        index = int(cluster.status(leader)["failed_index"])
        assert (http_status(cluster, leader, "/health"), http_status(cluster, leader, "/ready")) == (200, 503)
        assert "raftkv_raft_apply_paused 1" in db.execute_command("RAFT.METRICS").decode()
        backup = tmp_path / "backup"
        wait_until(lambda: can_save(cluster, leader), "a snapshot of the rebuilt state")
        assert FORKS.run("backup", "-o", str(backup), "--stale", "-p", str(cluster.ports[leader])).returncode == 0
        assert load_point(str(backup)).databases[0].get(b"before") == b"acknowledged"

        with pytest.raises(redis.ResponseError, match="is not the leader"):
            client(cluster, other).execute_command("RAFT.ABORT", index)
        with pytest.raises(redis.ResponseError, match="is not waiting for a decision"):
            db.execute_command("RAFT.ABORT", index + 1)
        assert db.execute_command("RAFT.ABORT", index) == b"OK"
        assert is_internal(replies.result()[1])
    cluster.start(away)
    cluster.wait_ready()
    cluster.wait_converged()


def can_save(cluster, place):
    with cluster.connect(place) as connection:
        return connection.call("SAVE") == "OK"


def test_archives_and_stopped_nodes_honour_an_abort(buggy, tmp_path):
    archive = tmp_path / "archive"
    cluster = buggy(nodes=1, archive_dir=archive, archive_file_s=1)
    db = client(cluster, 0)
    db.set("before", 1)
    assert is_internal(run_between_increments(db, "bug:during:raise")[1])
    db.set("after", 1)
    digest = cluster.wait_converged()
    last = cluster.applied(0)
    wait_until(lambda: db.info("persistence")["archive_index"] >= last, "the archive")
    cluster.stop(0)
    data = cluster.members[0].data
    for snapshot in (data / "snapshots").iterdir():
        snapshot.unlink()
    rows = [*map(json.loads, FORKS.run("wal", "dump", str(data), "--json").stdout.splitlines())]
    (failed,) = (row["index"] for row in rows if "bug:during:raise" in str(row.get("groups")))

    # This process does not have the bug, so only the abort record stops it from applying the command.
    assert load_point(str(data)).machine.digest()[0] == from_archive(str(archive)).machine.digest()[0] == digest
    between = from_archive(str(archive), RestoreTarget(index=failed)).databases[0]
    assert (int(between.get(b"n")), between.get(b"bug:during:raise")) == (2, None)
    assert [row["aborted_index"] for row in rows if row.get("entry") == "abort"] == [failed]
