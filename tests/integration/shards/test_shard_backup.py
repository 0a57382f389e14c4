"""``raftkv backup``, ``restore`` and ``recover`` on a sharded cluster."""

import json
import shutil
import time

import pytest

from chaos.cluster import wait_until
from chaos.shards import ShardedCluster, slot_of
from raftkv.admin.endpoint import Endpoint
from raftkv.admin.shard_hold import is_sharded
from raftkv.client import RaftKV
from tests.forks import FORKS
from tests.ports import free_ports

KEYS = [f"key{number}" for number in range(50)]


def run(*words, code=0):
    done = FORKS.run(*map(str, words))
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr if code else done.stdout


def on_owners(sharded, command, *args):
    """Run a command for each key on the shard that owns it."""
    claims = sharded.claims()
    with sharded.connect(0) as zero, sharded.connect(1) as one:
        return [(zero if slot_of(key) in claims[0] else one).request(command, key, *args) for key in KEYS]


def restore(backup, new):
    """Restore every node of a stopped cluster, and set its cluster id."""
    layout = [
        f"--shard={at}:" + ",".join(f"{member.node_id}=127.0.0.1:{member.peer_port}" for member in shard.members)
        for at, shard in enumerate(new.shards)
    ]
    for shard in new.shards:
        for node, member in enumerate(shard.members):
            member.data.parent.mkdir(parents=True, exist_ok=True)
            words = ["--data", member.data, "--id", member.node_id, "--cluster-id", "again", *layout, "--json"]
            shard.extra_args[node] = ["--cluster-id", json.loads(run("restore", backup, *words))["cluster_id"]]


def restore_and_check(backup, folder, value):
    """Restore to new addresses, and check that the result is a working sharded cluster with the data."""
    new = ShardedCluster(folder, ports=free_ports)
    for _ in range(2):
        new.prepare()
    restore(backup, new)
    try:
        new.heal()
        new.assert_one_owner_per_slot()
        new.move_key(KEYS[0], 1 - new.owner(KEYS[0]))
        assert on_owners(new, "GET") == [value] * len(KEYS)
        with new.connect(1) as one, new.connect(0) as other:
            one.request("ACL", "SETUSER", "bob")
            assert other.request("ACL", "USERS") == one.request("ACL", "USERS") == [b"ada", b"bob", b"default"]
    finally:
        new.close()


def test_a_backup_during_a_rebalance_and_the_directories_of_survivors_restore_to_new_clusters(make_sharded, tmp_path):
    sharded, backup = make_sharded(2), tmp_path / "backup"
    on_owners(sharded, "SET", "first")
    with sharded.connect(1) as connection:
        connection.request("ACL", "SETUSER", "ada")
    sharded.move(0, 12_000, 1, wait=False)
    run("backup", "-p", sharded[1].ports[0], "-o", backup)
    sharded.wait_idle()
    assert "verified" in run("backup", "verify", backup)
    assert "exists" in run("backup", "-p", sharded[1].ports[0], "-o", backup, code=1)
    assert "restored together" in run("restore", backup / "shard-1.backup", "--data", tmp_path / "one", code=2)
    assert "backup of a sharded cluster" in run("diff", backup, backup, code=2)
    on_owners(sharded, "SET", "second")
    sharded[0].kill(0)
    assert "shard 0: cannot connect" in run("backup", "-p", sharded[1].ports[0], "-o", tmp_path / "none", code=1)
    sharded[1].kill(0)
    restore_and_check(backup, tmp_path / "from-backup", b"first")

    survivors = [shard.members[0].data for shard in sharded.shards]
    force = ["--force-new-cluster", "--yes-i-accept-data-loss", "-p", sharded[0].ports[0]]
    assert "belongs to shard 1" in run("recover", "--data", survivors[1], *force, code=2)
    assert "shard 1 has no source" in run("backup", "combine", "-o", tmp_path / "combined", survivors[0], code=1)
    run("backup", "combine", "-o", tmp_path / "combined", *survivors)
    restore_and_check(tmp_path / "combined", tmp_path / "from-survivors", b"second")


def test_a_hold_postpones_moves_until_its_connection_closes_or_its_lease_ends(make_sharded):
    sharded = make_sharded(2)
    key = sharded.key_in(0)
    with sharded.connect(0) as holder:
        before = holder.request("RAFT.BACKUP", "HOLD", 600_000)
        sharded.move(slot_of(key), slot_of(key), 1, wait=False)
        wait_until(lambda: sharded.status()["phase"] == "moving", "the plan runs")
        sharded.admin("STATUS", via=1)
        assert holder.request("RAFT.BACKUP", "HOLD", 600_000) == before
    sharded.wait_idle(20)
    with sharded.connect(1) as holder:
        holder.request("RAFT.BACKUP", "HOLD", 300)
        sharded.move_key(key, 0)
    assert sharded.owner(key) == 0


@pytest.mark.soak
def test_the_archives_of_all_shards_restore_to_one_time(tmp_path):
    sharded, archives = ShardedCluster(tmp_path / "old", ports=free_ports, archive_file_s=1), []
    for number in range(2):
        archives.append(tmp_path / f"archive{number}")
        sharded.prepare().extra_env[0] = {"RAFTKV_ARCHIVE_DIR": str(archives[-1])}
    try:
        sharded.start(2)
        on_owners(sharded, "SET", "first")
        with sharded.connect(1) as connection:
            connection.request("ACL", "SETUSER", "ada")
        moment = time.time() + 0.01
        wait_until(lambda: time.time() > moment + 0.01, "a clock that has gone on")
        sharded.move(0, 12_000, 1)
        on_owners(sharded, "SET", "second")
        for shard in sharded.shards:
            shard.stop(0)
    finally:
        sharded.close()
    early = [f"{archive}@{moment:.3f}" for archive in archives]
    assert "they moved" in run(
        "backup", "combine", "-o", tmp_path / "then", sharded[0].members[0].data, early[1], code=1
    )
    run("backup", "combine", "-o", tmp_path / "then", *early)
    assert "verified" in run("backup", "verify", tmp_path / "then")
    restore_and_check(tmp_path / "then", tmp_path / "new", b"first")


@pytest.mark.soak
def test_the_runbook_recovers_from_a_lost_quorum_and_the_result_rebalances_and_is_backed_up(make_sharded, tmp_path):
    sharded = make_sharded(2, nodes=3)
    on_owners(sharded, "SET", "first")
    with sharded.connect(1) as connection:
        connection.request("ACL", "SETUSER", "ada")
    for shard in sharded.shards:
        shard.wait_converged()
        for node in shard.running:
            with shard.connect(node) as connection:
                connection.request("RAFT.SNAPSHOT")
    on_owners(sharded, "SET", "second")
    sharded[1].wait_converged()
    survivor = sharded[1].follower()
    sharded[1].kill(*{0, 1, 2} - {survivor})
    port = sharded[0].ports[0]
    assert "shard 1: " in run("backup", "-p", port, "-o", tmp_path / "stale", code=1)
    run("backup", "-p", port, "-o", tmp_path / "stale", "--stale")

    sharded[1].stop(survivor)
    for node in range(3):
        sharded[0].stop(node)
    for number, members in enumerate([sharded[0].members, [sharded[1].members[survivor]]]):
        reports = {member.data: json.loads(run("recover", "--data", member.data, "--json")) for member in members}
        _, _, best = max((report["last_term"], report["last_index"], data) for data, report in reports.items())
        shutil.copytree(best, tmp_path / "work" / f"shard{number}")
    run("backup", "combine", "-o", tmp_path / "work" / "recovered", *sorted((tmp_path / "work").iterdir()))
    (tmp_path / "work").rename(tmp_path / "copy")
    for member in [*sharded[0].members, *sharded[1].members]:
        shutil.rmtree(member.data)
    restore(tmp_path / "copy" / "recovered", sharded)
    sharded.heal()
    assert on_owners(sharded, "GET") == [b"second"] * len(KEYS)

    on_owners(sharded, "SET", "third")
    sharded.move(0, 12_000, 1)
    sharded[1].kill(sharded[1].leader())
    sharded.heal()
    sharded.rebalance()
    for shard in sharded.shards:
        shard.wait_converged()
    run("backup", "-p", port, "-o", tmp_path / "second")
    sharded.close()
    restore_and_check(tmp_path / "second", tmp_path / "from-second", b"third")
    restore_and_check(tmp_path / "stale", tmp_path / "from-stale", b"first")


@pytest.mark.soak
def test_a_backup_does_not_need_a_removed_shard_that_still_has_sessions(make_sharded, tmp_path):
    sharded = make_sharded(3)
    with RaftKV(sharded.addresses) as client:
        client.set(sharded.key_in(2), "opens a session")
        sharded.remove(2)
        on_owners(sharded, "SET", "first")
        with sharded.connect(1) as connection:
            connection.request("ACL", "SETUSER", "ada")
        assert sharded.status()["shards"][2]["state"] == "draining"
        sharded[2].kill(0)
        run("backup", "-p", sharded[0].ports[0], "-o", tmp_path / "backup")
        sharded.heal()
    restore_and_check(tmp_path / "backup", tmp_path / "new", b"first")


@pytest.mark.soak
def test_a_cluster_that_is_restored_with_one_shard_becomes_unsharded(make_sharded, tmp_path):
    old, new = make_sharded(1, spares=1), ShardedCluster(tmp_path / "new", ports=free_ports)
    assert not is_sharded(Endpoint("127.0.0.1", old[0].ports[0]))
    old.add(1)
    with RaftKV(old.addresses) as db:
        db.mset(dict.fromkeys(KEYS, "kept"))  # the cluster stays sharded while this can be retried
        old.remove(1)
        assert is_sharded(Endpoint("127.0.0.1", old[0].ports[0]))
        run("backup", "-p", old[0].ports[0], "-o", tmp_path / "backup")
    new.prepare()
    restore(tmp_path / "backup", new)
    try:
        new.heal()
        wait_until(lambda: not is_sharded(Endpoint("127.0.0.1", new[0].ports[0])), "the cluster is unsharded")
        with new.connect(0) as connection:
            assert connection.request("MGET", *KEYS) == [b"kept"] * len(KEYS)
    finally:
        new.close()


def test_slots_that_moved_to_a_lost_shard_come_from_the_backup(make_sharded, tmp_path):
    sharded, backup, combined = make_sharded(2), tmp_path / "backup", tmp_path / "combined"
    on_owners(sharded, "SET", "first")
    with sharded.connect(0) as connection:
        connection.request("ACL", "SETUSER", "ada")
    run("backup", "-p", sharded[0].ports[0], "-o", backup)
    sharded.move(0, 16_000, 1)
    sharded[0].stop(0)
    sharded[1].kill(0)
    run("backup", "combine", "-o", combined, sharded[0].members[0].data, *backup.glob("*.backup"))
    assert "of them from" in run("backup", "verify", combined)
    restore_and_check(combined, tmp_path / "new", b"first")
