"""Point-in-time restore of eventual databases, with real processes."""

import json
import os
import shutil

import pytest

from chaos.cluster import wait_until
from chaos.patches import Patch
from persistence.storage import Storage
from raftkv.offline.eventual_archive import EventualArchive
from raftkv.offline.restorable import restorable, stored_clusters
from tests.injected.backups import archive_no_eventual_writes
from tests.integration.backups.helpers import contents, info, moment, new_key, run
from tests.integration.eventual.nodes import clients, wait_served


def wait_stored(source, time, field="complete_ms"):
    def is_stored():
        storage, time_ms = Storage(), 1000 * float(time)
        log = next((item.log(item.groups[0]) for item in stored_clusters(str(source), storage)), str(source))
        reached = (getattr(copy.progress, field) > time_ms for copy in EventualArchive(log, storage).copies)
        return any(reached) and restorable(log, storage).last_ms > time_ms

    wait_until(is_stored, "the archive of eventual databases", 60)
    return time


def count(source, data, *words):
    """Return the restored counter, and whether the restore is complete."""
    report = json.loads(run("restore", source, "--data", data, "--json", *words))
    return int(contents(data, 1).get("n", 0)), report["complete"]


def test_a_shared_archive_outlasts_a_partition_and_a_killed_leader(make_cluster, store, tmp_path):
    prefix, key = store.url("eventual"), ("--identity", tmp_path / "key")
    settings = {"archive_file_s": 1, "backup_recipients": new_key(key[1])}
    cluster = make_cluster(archive_dir=prefix, eventual=1, faults="yes", **settings)
    wait_served(cluster)
    wait_stored(prefix, moment())
    nodes, cut = clients(cluster), cluster.follower()
    nodes[cut].execute_command("FAULT", "CUT", "*")
    for node in nodes:
        node.incr("n")
    apart = ("--to-time", wait_stored(prefix, moment(), "reached_ms"), *key)
    wait_stored(prefix, moment(), "reached_ms")
    refusal = run("restore", prefix, "--data", tmp_path / "a", "--strict", *apart, code=2)
    assert f"not caught up with n{cut + 1}" in refusal
    assert count(prefix, tmp_path / "a", *apart) == (2, False)

    nodes[cut].incrby("n", 10)
    nodes[cut].execute_command("FAULT", "HEAL")
    wait_stored(prefix, moment())
    assert count(prefix, tmp_path / "b", *apart) == (3, True)

    nodes[leader := cluster.leader()].incrby("n", 100)
    before_kill = moment()
    cluster.kill(leader)
    nodes[cluster.leader()].incrby("n", 1000)
    cluster.start(leader)
    wait_stored(prefix, moment())
    cluster.kill(*cluster.running)
    assert count(prefix, tmp_path / "c", "--to-time", before_kill, *key) == (113, True)
    assert count(prefix, tmp_path / "d", *key)[0] == 1113
    assert "eventual databases from" in run("archive", "verify", prefix, *key)


def test_the_status_shows_the_writes_of_a_member_that_is_cut_off(make_cluster, tmp_path):
    prefix = tmp_path / "prefix"
    cluster = make_cluster(archive_dir=prefix, backup_to=prefix, archive_file_s=1, eventual=1, faults="yes")
    wait_served(cluster)
    nodes, leader, cut = clients(cluster), cluster.leader(), cluster.follower()

    def number(node, field):
        return float(info(cluster, node)[field])

    def listed_s():
        return json.loads(run("archive", "ls", prefix, "--json"))[-1]["last_restorable_ms"] / 1000

    wait_until(lambda: number(leader, "restorable_last_time"), "a restorable time", 60)
    nodes[cut].execute_command("FAULT", "CUT", "*")
    nodes[cut].incr("n")
    written = float(moment())
    wait_stored(prefix, written + 4, "reached_ms")
    assert max(listed_s(), number(leader, "restorable_last_time")) < written
    assert number(cut, "archive_lag_seconds") > 3
    assert f"without the latest writes of n{cut + 1}" in run("archive", "ls", prefix)

    nodes[cut].execute_command("FAULT", "HEAL")
    wait_until(lambda: number(cut, "restorable_last_time") > written, "a later time", 60)
    wait_until(lambda: not any(number(node, "archive_lag_seconds") for node in range(3)), "no lag", 60)
    assert count(prefix, tmp_path / "new", "--strict", "--to-time", listed_s()) == (1, True)

    cluster.kill(*cluster.running)
    shutil.rmtree(*prefix.glob("*/log/eventual"))
    assert "nothing is restorable" in run("archive", "ls", prefix)


def test_a_restore_test_compares_eventual_databases(make_cluster, tmp_path):
    prefix, flag = tmp_path / "prefix", tmp_path / "flag"
    settings = {"archive_dir": prefix, "backup_to": prefix, "archive_file_s": 1, "restore_test_interval_s": 1}
    cluster = make_cluster(1, start=False, eventual=1, **settings)
    cluster.patches[0] = Patch.of(archive_no_eventual_writes, str(flag))
    cluster.start(0)
    wait_served(cluster)
    (node,) = clients(cluster)
    node.incr("n")
    stored = float(wait_stored(prefix, moment()))

    def passed_s():
        node.pipeline().sadd("set", moment()).set("brief", 1, px=50).execute()
        fields = info(cluster, 0)
        assert not fields["restore_test_error"]
        return int(fields["restore_test_last_success_time"])

    first = wait_until(lambda: (time := passed_s()) > stored and time, "a test", 60)
    wait_until(lambda: passed_s() > first, "a test that began after the writes", 60)
    flag.touch()
    node.incr("n")
    wait_until(lambda: "and the eventual databases to" in info(cluster, 0)["restore_test_error"], "the error", 60)


def test_a_nodes_own_archive_restores_prunes_and_refuses_after_a_loss(make_cluster, tmp_path):
    archive = tmp_path / "archive"
    cluster = make_cluster(1, archive_dir=archive, archive_file_s=1, eventual=1)
    wait_served(cluster)
    (node,) = clients(cluster)
    wait_stored(archive, moment())
    shutil.move(archive / "eventual", tmp_path / "gone")
    wait_until(lambda: "was deleted" in info(cluster, 0)["archive_error"], "the error")
    wait_until(lambda: not info(cluster, 0)["archive_error"], "a new copy")
    node.incr("n")
    first = moment()
    cluster.kill(0)
    cluster.start(0)
    wait_served(cluster)
    node.incr("n")
    second = wait_stored(archive, moment())
    node.flushdb()
    assert cluster.stop(0) == 0
    assert count(archive, tmp_path / "a", "--to-time", first) == (1, True)
    assert count(archive, tmp_path / "b") == (0, True)

    run("archive", "prune", archive, "--keep-from", second)
    (copy,) = (archive / "eventual").iterdir()
    assert "no gaps" in run("archive", "verify", archive)
    assert "with eventual databases, restorable from" in run("archive", "ls", archive)
    assert count(archive, tmp_path / "c", "--to-time", second) == (2, True)
    for lost in (max(copy.glob("*.entries")), copy / "progress.json"):
        lost.unlink()
        assert "missing" in run("archive", "verify", archive, code=1)
        assert "eventual databases cannot be restored" in run("restore", archive, "--data", tmp_path / "d", code=2)
    shutil.rmtree(archive / "eventual")
    assert "with eventual databases, nothing is restorable" in run("archive", "ls", archive)
    assert "eventual: it is damaged or missing\n1 problems" in run("archive", "verify", archive, code=1)
    assert "eventual databases cannot be restored" in run("restore", archive, "--data", tmp_path / "d", code=2)
    run("restore", archive, "--data", tmp_path / "d", "--no-eventual")


@pytest.mark.soak
def test_leaders_begin_with_snapshots_and_retention_deletes_their_predecessors(make_cluster, store, tmp_path):
    prefix, key = store.url("eventual-bases"), ("--identity", tmp_path / "key")
    settings = {"snapshot_log_bytes": 1 << 20, "backup_keep": 2, "backup_interval_s": 6, "archive_file_s": 1}
    cluster = make_cluster(
        archive_dir=prefix, backup_to=prefix, eventual=1, backup_recipients=new_key(key[1]), **settings
    )
    for _ in range(3):
        wait_served(cluster)
        for node in clients(cluster):
            node.set("large", os.urandom(1 << 20))
            node.incr("n")
            wait_stored(prefix, moment())
        cluster.kill(leader := cluster.leader())
        cluster.leader()
        cluster.start(leader)
    wait_stored(prefix, moment())
    wait_until(lambda: run("archive", "ls", prefix).count("eventual databases from") == 1, "retention", 90)
    end = wait_stored(prefix, moment())
    cluster.kill(*cluster.running)
    assert "from the start" not in run("archive", "verify", prefix, *key)
    assert count(prefix, tmp_path / "new", "--to-time", end, *key) == (9, True)
