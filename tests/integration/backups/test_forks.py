"""Timelines, encryption and restore tests with real nodes, in a shared directory."""

import json
import shutil
import time

import pytest

from chaos.cluster import wait_until
from chaos.patches import Patch
from tests.injected.backups import live_in_another_network, never_test_restores, stall_backups
from tests.integration.backups.helpers import ask, contents, info, new_key, restored, run, wait_archived, wait_backed_up
from tests.repetition import in_soak


def shared(prefix, **more):
    return {"archive_dir": prefix, "backup_to": prefix, "archive_file_s": 1, "fsync": "no", **more}


def copy_disks(cluster):
    cluster.kill(*cluster.running)
    for member in cluster.members:
        shutil.copytree(member.data, f"{member.data}.copy")
    cluster.heal()


def return_to_copies(cluster):
    cluster.kill(*cluster.running)
    for member in cluster.members:
        shutil.rmtree(member.data)
        shutil.move(f"{member.data}.copy", member.data)
    cluster.heal()


def wait_for_time(field, *clusters):
    """Wait until every node reports a time after this call."""
    now = time.time()
    wait_until(lambda: all(int(info(one, node)[field]) > now for one in clusters for node in one.running), field, 90)


def test_a_cluster_that_returns_to_a_snapshot_keeps_both_histories(make_cluster, tmp_path):
    prefix = tmp_path / "prefix"
    cluster = make_cluster(3, **shared(prefix))
    ask(cluster, "SET", "common", 1)
    wait_backed_up(cluster)
    copy_disks(cluster)
    ask(cluster, "SET", "lost", 1)
    wait_archived(cluster)
    (first,) = prefix.iterdir()
    (stalled := tmp_path / "stalled").touch()
    cluster.patches = dict.fromkeys(range(3), Patch.of(stall_backups, str(stalled)))
    return_to_copies(cluster)
    ask(cluster, "SET", "new", 1)
    wait_for_time("restorable_last_time", cluster)
    wait_until(lambda: not any(info(cluster, node)["backup_error"] for node in cluster.running), "no stale error")
    stalled.unlink()
    wait_backed_up(cluster)
    (timeline,) = {info(cluster, node)["timeline"] for node in cluster.running}
    cluster.kill(*cluster.running)
    assert restored(first, tmp_path / "old").keys() == {"common", "lost"}
    assert restored(f"{first}_{timeline}", tmp_path / "new").keys() == {"common", "new"}


def test_all_shards_follow_one_that_has_forked(make_sharded, tmp_path):
    prefix = tmp_path / "prefix"
    sharded = make_sharded(2, **shared(prefix, restore_test_interval_s=3600))
    ask(sharded[0], "SET", "{b}common", 1)
    copy_disks(sharded[1])
    ask(sharded[1], "SET", "{a}lost", 1)
    wait_archived(sharded[1])
    return_to_copies(sharded[1])
    ask(sharded[1], "SET", "{a}new", 1)
    wait_for_time("restorable_last_time", *sharded.shards)
    wait_until(lambda: info(sharded[1], 0)["restore_test_last_success_time"] != "0", "tests of both shards", 90)
    (timeline,) = {info(shard, 0)["timeline"] for shard in sharded.shards}
    folders = {json.loads(path.read_text())["shard"]: path.parent for path in prefix.glob(f"*_{timeline}/group.json")}
    for shard in sharded.shards:
        shard.kill(0)
    layout = ["--shard=0:a=h:1", "--shard=1:b=h:2", "--cluster-id", "again"]
    for node in "ab":
        run("restore", folders[0], "--data", tmp_path / node, "--id", node, *layout)
    assert (contents(tmp_path / "a") | contents(tmp_path / "b")).keys() == {"{b}common", "{a}new"}


@pytest.mark.parametrize("idle", [0, in_soak(1)])
def test_a_sharded_copy_leaves_the_directory_of_an_idle_shard_alone(make_sharded, tmp_path, idle):
    prefix, busy = tmp_path / "prefix", 1 - idle
    production, copy = make_sharded(2, **shared(prefix)), make_sharded(0, **shared(prefix))
    pairs = [(shard, copy.prepare()) for shard in production.shards]
    ports = [(shard.members[0].peer_port, twin.members[0].peer_port) for shard, twin in pairs]
    wait_for_time("restorable_last_time", *production.shards)
    for shard, twin in pairs:
        shard.pause(0)
        shutil.copytree(shard.members[0].data, twin.members[0].data)
        shard.resume(0)
        twin.founders, twin.patches[0] = shard.founders, Patch.of(live_in_another_network, ports)
        twin.extra_env[0] = {"RAFTKV_PEER_ADVERTISE": f"127.0.0.1:{shard.members[0].peer_port}"}
    ask(production[busy], "SET", production.key_in(busy), 1)
    wait_archived(production[busy])

    copy[idle].heal()
    wait_until(lambda: f"until shard {busy} has confirmed" in info(copy[idle], 0)["archive_error"], "the wait")
    copy[busy].heal()
    wait_for_time("restorable_last_time", *production.shards, *copy.shards)
    assert [info(shard, 0)["timeline"] for shard in production.shards] == ["", ""]
    assert info(copy[0], 0)["timeline"] == info(copy[1], 0)["timeline"] != ""
    assert len([*prefix.iterdir()]) == 4


def test_a_restore_test_that_never_runs_is_reported(make_cluster, tmp_path):
    cluster = make_cluster(1, start=False, **shared(tmp_path / "prefix", restore_test_interval_s=1))
    cluster.patches[0] = Patch.of(never_test_restores)
    cluster.heal()
    wait_until(lambda: "no test has passed within 3 seconds" in str(ask(cluster, "RAFT.STATUS")), "the problem")


def test_a_leader_without_recipients_writes_nothing_and_the_next_one_catches_up(make_cluster, tmp_path):
    prefix, key = tmp_path / "prefix", tmp_path / "key"
    cluster = make_cluster(2, start=False, **shared(prefix))
    cluster.extra_args[1] = ["--backup-recipients", new_key(key)]
    cluster.heal()
    for node, is_refused in ((0, True), (1, False)):
        if cluster.leader() != node:
            ask(cluster, "RAFT.TRANSFER", cluster.members[node].node_id)
        ask(cluster, "SET", node, 1)
        if is_refused:
            wait_until(lambda: "no backup_recipients" in info(cluster, 1)["archive_error"], "the refusal")
    wait_archived(cluster)
    cluster.kill(0, 1)
    assert all(
        path.read_bytes().startswith(b"age-") for path in prefix.rglob("*") if path.suffix in {".entries", ".backup"}
    )
    assert restored(prefix, tmp_path / "new", "--identity", key).keys() == {"0", "1"}


def test_the_restore_test_passes_until_the_files_are_damaged(make_cluster, tmp_path):
    prefix, key = tmp_path / "prefix", tmp_path / "key"
    settings = shared(prefix, backup_recipients=new_key(key), restore_test_identity_file=key, restore_test_interval_s=1)
    cluster = make_cluster(1, **settings)
    wait_backed_up(cluster)
    ask(cluster, "SET", "k", "v", "EX", 1000)
    ask(cluster, "EVAL", "return redis.call('XADD', 's', '*', 'f', 1)", 0)
    ask(cluster, "ACL", "SETUSER", "reader", "on", ">secret")
    wait_for_time("restore_test_last_success_time", cluster)
    wait_for_time("restore_test_last_success_time", cluster)  # the first test may have begun before the writes
    for path in prefix.rglob("*.entries"):
        path.write_bytes(path.read_bytes()[:-1])
    wait_until(lambda: "cannot be decrypted" in info(cluster, 0)["restore_test_error"], "a failed test", 60)


def test_a_node_reports_what_its_own_archive_can_restore(make_cluster, tmp_path):
    began = time.time()
    cluster = make_cluster(1, archive_dir=tmp_path / "own", archive_file_s=1, fsync="no")
    ask(cluster, "SET", "k", "v")
    first = wait_until(lambda: int(info(cluster, 0)["restorable_first_time"]), "a survey", 60)
    assert began <= first <= int(info(cluster, 0)["restorable_last_time"]) <= time.time() + 1


def test_every_node_reports_a_listing_that_fails(make_cluster, tmp_path):
    prefix = tmp_path / "prefix"
    cluster = make_cluster(2, **shared(prefix))
    wait_backed_up(cluster)
    (folder,) = prefix.iterdir()
    (unreadable := folder / "restore-test.json").mkdir()  # only the listing reads it

    def errors():
        return [info(cluster, node)["restorable_error"] for node in cluster.running]

    def list_again():
        ask(cluster, "RAFT.TRANSFER", cluster.members[1 - cluster.leader()].node_id)

    list_again()
    wait_until(lambda: all(errors()), "the error", 60)
    assert "cannot be listed or pruned" in str(ask(cluster, "RAFT.STATUS"))
    unreadable.rmdir()
    list_again()
    wait_until(lambda: not any(errors()), "a listing that succeeds", 60)
