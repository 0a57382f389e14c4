"""A majority restarts with empty data directories. It must never replace the data of the remaining member."""

from __future__ import annotations

from contextlib import closing
from http.client import HTTPConnection
from shutil import rmtree

import pytest

from chaos.patches import Patch
from raftkv.versions import V9
from tests.forks import FORKS
from tests.injected import faults, founding


def field(cluster, node, name):
    return (cluster.status(node) or {}).get(name, "")


def call(cluster, node, *command):
    with cluster.connect(node) as connection:
        return connection.call(*command)


def ready_status(cluster, node):
    with closing(HTTPConnection("127.0.0.1", cluster.http_ports[node], timeout=10)) as connection:
        connection.request("GET", "/ready")
        return connection.getresponse().status


def force_new_cluster(cluster, node, cluster_id):
    options = ("--force-new-cluster", "--cluster-id", cluster_id, "--yes-i-accept-data-loss")
    done = FORKS.run("recover", "--data", str(cluster.members[node].data), *options)
    assert done.returncode == 0, done.stderr
    cluster.extra_args[node] = ["--cluster-id", cluster_id]
    cluster.start(node)


def lose_majority(cluster):
    """Write a key, stop all nodes, and wipe the last two."""
    call(cluster, 0, "SET", "kept", "1")
    cluster.wait_converged()
    cluster.stop(0)
    cluster.kill(1, 2)
    for node in (1, 2):
        rmtree(cluster.members[node].data)


def has_recorded_members(cluster, node):
    return " members members=" in cluster.log(node, 1000).rpartition("http listening")[2]


def found_again(cluster, has_id=True):
    cluster.start(1)
    cluster.start(2)
    call(cluster, cluster.leader(), "SET", "other", "1")
    # Until the founders' disks are in the log, the survivor takes them for single wiped members.
    cluster.wait_until(lambda: all(has_recorded_members(cluster, node) for node in (1, 2)), "the founders are recorded")
    if has_id:
        cluster.wait_until(lambda: all(field(cluster, node, "incarnation") for node in (1, 2)), "they have an ID")


@pytest.mark.parametrize("settings", [{}, {"max_cluster_version": V9}], ids=["with an ID", "without"])
def test_the_survivor_refuses_the_new_cluster_and_can_be_recovered(make_cluster, wait_until, settings):
    cluster = make_cluster(**settings)
    old = field(cluster, 0, "incarnation")
    assert len(old) == (0 if settings else 32)
    lose_majority(cluster)
    found_again(cluster, has_id=not settings)
    for _ in range(2):
        cluster.start(0)
        wait_until(lambda: "runs on n2, n3" in field(cluster, 0, "incarnation_conflict"), "the survivor refuses")
        assert [field(cluster, 0, name) for name in ("incarnation", "leader_id", "halted")] == [old, "", ""]
        wait_until(lambda: b"runs on n1" in call(cluster, 1, "HEALTH"), "the new cluster reports it")
        wait_until(lambda: all("second incarnation" in field(cluster, node, "halted") for node in (1, 2)), "it halts")
        assert ready_status(cluster, 1) == 503
        cluster.kill(0)
    assert "raftkv recover" in cluster.log(0, 100)

    cluster.kill(1, 2)
    force_new_cluster(cluster, 0, "again")
    assert call(cluster, cluster.leader(), "MGET", "kept", "other") == [b"1", None]
    if old:
        assert wait_until(lambda: field(cluster, 0, "incarnation"), "a new ID") != old


def test_a_second_incarnation_halts_as_a_whole_and_can_be_kept_by_a_forced_recovery(make_cluster, wait_until):
    cluster = make_cluster()
    lose_majority(cluster)
    found_again(cluster)
    cluster.wait_converged()
    cluster.kill(2)
    cluster.start(0)
    wait_until(lambda: "reported by n1" in field(cluster, 1, "halted"), "the survivor halts one founder")
    cluster.kill(0)
    cluster.start(2)
    wait_until(lambda: "reported by n2" in field(cluster, 2, "halted"), "that founder halts the other")

    cluster.kill(1)
    force_new_cluster(cluster, 1, "kept")
    cluster.start(0)
    wait_until(lambda: "belongs to 'kept'" in cluster.log(0, 100), "the old member has dialled it")
    wait_until(lambda: call(cluster, 1, "GET", "other") == b"1", "it serves")


def test_a_damaged_survivor_is_not_repaired_from_the_new_cluster(cluster, wait_until):
    call(cluster, 0, "SAVE")
    lose_majority(cluster)
    rmtree(cluster.members[0].data / "log")
    found_again(cluster)
    cluster.start(0)
    wait_until(lambda: "runs on n2, n3" in field(cluster, 0, "incarnation_conflict"), "the survivor refuses")
    assert field(cluster, 0, "repairing")


def test_wiped_founders_wait_for_the_survivor_and_remember_its_refusal(make_cluster, wait_until):
    cluster = make_cluster(bootstrap="all")
    lose_majority(cluster)
    cluster.start(1)
    cluster.start(2)
    wait_until(lambda: "start n1." in field(cluster, 1, "bootstrapping"), "it names the missing founder")
    cluster.start(0)
    wait_until(lambda: all(field(cluster, node, "halted") for node in (1, 2)), "both are refused")
    cluster.kill(0, 1, 2)
    cluster.start(1)
    wait_until(lambda: "n1 knows this node with another" in field(cluster, 1, "halted"), "it stays halted")


@pytest.mark.parametrize("survivor", ["loading", "late"])
def test_wiped_founders_wait_for_a_survivor_that_is_starting(cluster, wait_until, tmp_path, survivor):
    call(cluster, 0, "SAVE")
    lose_majority(cluster)
    gate, mark = tmp_path / "gate", tmp_path / "pre-votes"
    if survivor == "loading":
        cluster.start_patched(0, Patch.of(faults.hold_recovery, str(gate)))
        wait_until(lambda: "recovering phase=snapshot" in cluster.log(0, 1), "the survivor is loading")
    for node in (1, 2):
        patch = Patch.of(founding.wait_for_founders, 0 if survivor == "loading" else 600)
        cluster.start_patched(node, patch + Patch.of(founding.count_pre_votes, str(mark)))
    wait_until(
        lambda: (mark.exists() and mark.stat().st_size >= 3) or field(cluster, 1, "leader_id"), "three pre-votes"
    )
    assert [field(cluster, node, "term") for node in (1, 2)] == ["0", "0"]
    if survivor == "loading":
        assert "waits until n1 has loaded" in field(cluster, 1, "bootstrapping")
        gate.touch()
    else:
        cluster.start(0)
    for node in (1, 2):
        wait_until(lambda node=node: "knows this node with another" in field(cluster, node, "halted"), "it is refused")


def test_a_cluster_that_is_founded_again_leaves_the_archive_alone(make_cluster, wait_until, tmp_path):
    archive = tmp_path / "archive"
    cluster = make_cluster(1, archive_dir=archive, archive_file_s=1)
    call(cluster, 0, "SET", "kept", "1")
    wait_until((archive / "incarnation").exists, "the archive records the incarnation")
    wait_until(lambda: [*archive.glob("*/*.entries")], "archived entries")
    cluster.stop(0)
    files = sorted(archive.rglob("*"))
    rmtree(cluster.members[0].data)
    cluster.heal()
    for number in range(40):
        call(cluster, 0, "SET", number, "new")
    wait_until(lambda: b"belongs to incarnation" in call(cluster, 0, "INFO", "persistence"), "the archive's error")
    cluster.stop(0)
    assert sorted(archive.rglob("*")) == files
