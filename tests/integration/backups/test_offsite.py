"""Scheduled backups and the shared archive, with real nodes and a real S3 server."""

import json
import time
import urllib.request

import pytest

from chaos.cluster import wait_until
from chaos.patches import Patch
from chaos.shards import ShardedCluster
from persistence.storage import Storage
from raftkv.offline.repository import read_group
from raftkv.tls.authority import Authority
from tests.certificates import node_files
from tests.injected.backups import die_during_first_backup, stall_backups
from tests.integration.backups.helpers import (
    ask,
    contents,
    fill,
    info,
    moment,
    new_key,
    restored,
    run,
    scheduled,
    wait_archived,
    wait_backed_up,
    workers,
    writing,
)
from tests.integration.shards.test_transaction_backups import TOTAL, banking, total_of_new_cluster
from tests.ports import free_ports


def restore_members(cluster, source, name, nodes, *words):
    """Restore some members of a cluster that has not started, and return the cluster ids that they get."""
    peers, ids = ",".join(f"{member.node_id}=127.0.0.1:{member.peer_port}" for member in cluster.members), set()
    for node in nodes:
        member = cluster.members[node]
        member.data.parent.mkdir(parents=True, exist_ok=True)
        given = ["--data", member.data, "--id", member.node_id, "--peers", peers, "--cluster-id", name, "--json"]
        cluster.extra_args[node] = ["--cluster-id", json.loads(run("restore", source, *given, *words))["cluster_id"]]
        ids.add(cluster.extra_args[node][1])
    return ids


def wait_for_errors(cluster, node, text):
    wait_until(lambda: all(text in info(cluster, node)[name] for name in ("backup_error", "archive_error")), text, 90)


def test_the_prefix_alone_restores_any_point_after_leaders_were_killed(store, make_cluster, tmp_path):
    prefix, identity = store.url("shop data/ü") + "/", ["--identity", tmp_path / "key"]
    settings = {"archive_dir": prefix, "backup_to": prefix, "archive_file_s": 1, "fsync": "no"}
    settings["backup_recipients"] = new_key(tmp_path / "key")
    cluster = make_cluster(3, **settings)
    first_backup = wait_backed_up(cluster)
    with writing(cluster) as load:
        ask(cluster, "SET", "k", "before")
        before = moment()
        ask(cluster, "SET", "k", "after")
        cluster.kill(killed := cluster.leader())
        load.wait_for_writes()
        cluster.start(killed)
        cluster.wait_ready()
        cluster.stop(stopped := cluster.leader())
        load.wait_for_writes()
        cluster.start(stopped)
        cluster.wait_ready()
    wait_archived(cluster)
    assert wait_backed_up(cluster) == first_backup
    with urllib.request.urlopen(f"http://127.0.0.1:{cluster.http_ports[stopped]}/metrics") as response:
        samples = dict(line.split() for line in response.read().decode().splitlines() if line.startswith("raftkv_bac"))
    assert float(samples["raftkv_backup_last_success_timestamp_seconds"]) == first_backup
    assert float(samples["raftkv_backup_interval_seconds"]) == 86_400
    wait_until(lambda: [len(workers(pid)) for pid in cluster.pids].count(0) == 2, "only the leader has a process")
    pids = cluster.pids
    cluster.kill(0, 1, 2)
    wait_until(lambda: not any(map(workers, pids)), "no process outlives its node")

    assert len(scheduled(prefix)) == 1
    assert len(json.loads(run("archive", "ls", prefix, "--json", *identity))) == 1
    assert "no gaps" in run("archive", "verify", prefix, *identity)
    assert "verified" in run("backup", "verify", prefix, *identity)
    assert "is encrypted" in run("restore", prefix, "--data", tmp_path / "none", code=2)
    assert restored(prefix, tmp_path / "early", "--to-time", before, *identity)["k"] == b"before"
    old_files = {key: store.client().get(key).bytes().to_bytes() for key in store.keys("shop data")}
    assert all(data.startswith(b"age-encryption.org/v1") for key, data in old_files.items() if ".json" not in key)

    # A new cluster gets the same prefix. Restoring a member later gives the same state, although that has new files.
    new = make_cluster(3, start=False, **settings | {"backup_keep": 1})
    ids = restore_members(new, prefix, "again", [0, 1, 2], *identity)
    assert set(load.acknowledged) <= contents(new.members[0].data).keys()
    new.heal()
    ask(new, "SET", "k", "new")
    wait_backed_up(new)
    wait_archived(new)
    new.kill(0, 1, 2)
    new.members[2].data.rename(tmp_path / "aside")
    assert ids == restore_members(new, prefix, "again", [2], *identity) == {new.extra_args[0][1]}
    assert {key: store.client().get(key).bytes().to_bytes() for key in old_files} == old_files
    assert restored(prefix, tmp_path / "newest", *identity)["k"] == b"new"
    assert restored(prefix, tmp_path / "still-early", "--to-time", before, *identity)["k"] == b"before"


def test_a_cluster_records_whether_it_was_founded_empty(make_cluster, tmp_path):
    prefix = tmp_path / "prefix"
    for name in ("founded", "restored"):
        cluster = make_cluster(1, start=False, backup_to=prefix, fsync="no")
        cluster.extra_args[0] = ["--cluster-id", name]
        if name == "restored":
            restore_members(cluster, prefix, name, [0])
        cluster.heal()
        wait_backed_up(cluster)
        cluster.kill(0)
        (folder,) = prefix.glob(f"{name}_*")
        assert read_group(str(folder), Storage()).founded_empty == (name == "founded")


def test_the_next_leader_takes_the_backup_during_which_one_was_killed(store, make_cluster, tmp_path):
    cluster, prefix = make_cluster(3, fsync="no"), store.url("killed")
    fill(cluster, 24)
    cluster.kill(0, 1, 2)
    cluster.env |= {"RAFTKV_BACKUP_TO": prefix, "RAFTKV_BACKUP_KEEP": "1"}
    cluster.patches = dict.fromkeys(range(3), Patch.of(die_during_first_backup, str(tmp_path)))
    cluster.start_all()
    (leader,) = wait_until(lambda: {0, 1, 2} - set(cluster.running), "the leader dies", 90)
    assert (tmp_path / "died").exists()
    cluster.kill(leader)
    cluster.wait_ready()
    wait_backed_up(cluster)
    (backup,) = scheduled(prefix)
    assert backup["keys"] == 24
    assert json.loads(run("backup", "verify", prefix, "--json"))["node_id"] != cluster.members[leader].node_id
    assert len(store.keys("killed")) == 5, "the group, one claim, the backup, its record and the receipt"


def test_a_store_that_hangs_delays_no_write_and_costs_no_backup(store, make_cluster, tmp_path, monkeypatch):
    monkeypatch.setenv("AWS_TIMEOUT", "500ms")
    prefix = store.url("hanging")
    settings = {"archive_file_s": 1, "backup_interval_s": 2, "backup_keep": 2, "fsync": "no"}
    cluster = make_cluster(1, archive_dir=prefix, backup_to=prefix, **settings)
    wait_backed_up(cluster)
    with writing(cluster) as load:
        with store.frozen():
            wait_for_errors(cluster, 0, "does not answer in time")
            written = len(load.acknowledged)
            load.wait_for_writes(100)
            assert written > 100
        wait_backed_up(cluster, after=time.time())
    assert load.failures == 0
    assert load.slowest_s < 2  # a request to the store takes longer, with its retries
    wait_archived(cluster)
    wait_until(lambda: info(cluster, 0)["backup_error"] == info(cluster, 0)["archive_error"] == "", "no error")
    assert info(cluster, 0)["archive_gaps"] == "0"
    ask(cluster, "SET", "last", "write")
    assert cluster.stop(0) == 0
    monkeypatch.delenv("AWS_TIMEOUT")
    assert {*load.acknowledged, "last"} <= restored(prefix, tmp_path / "new").keys()


def test_a_deleted_prefix_is_reported_and_written_again(store, make_cluster, tmp_path):
    prefix, stalled = store.url("deleted"), tmp_path / "stalled"
    cluster = make_cluster(2, start=False, archive_dir=prefix, backup_to=prefix, archive_file_s=1, fsync="no")
    cluster.patches = dict.fromkeys(range(2), Patch.of(stall_backups, str(stalled)))
    cluster.heal()
    ask(cluster, "SET", "k", "v")
    wait_backed_up(cluster)
    wait_archived(cluster)
    stalled.touch()
    for key in store.keys("deleted"):
        store.client().delete(key)

    def is_reported(node):
        fields = info(cluster, node)
        return fields["backup_last_success_time"] == "0" and "the storage" in fields["backup_error"]

    wait_until(lambda: is_reported(0) and is_reported(1), "the loss, although the cluster is idle", 60)
    stalled.unlink()
    wait_backed_up(cluster)
    wait_archived(cluster)
    wait_until(lambda: info(cluster, 0)["backup_error"] == info(cluster, 0)["archive_error"] == "", "no error")
    cluster.kill(0, 1)
    assert restored(prefix, tmp_path / "new") == {"k": b"v"}


def test_a_node_serves_and_stops_without_its_store(store, make_cluster, monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{free_ports(1)[0]}")
    cluster = make_cluster(2, archive_dir=store.url("absent"), backup_to=store.url("absent"), fsync="no")
    with writing(cluster) as load:
        wait_for_errors(cluster, cluster.follower(), "cannot be reached")
    assert load.failures == 0
    assert info(cluster, 0)["backup_last_success_time"] == "0"
    assert (cluster.stop(0), cluster.stop(1)) == (0, 0)


def test_a_sharded_cluster_is_restored_with_whole_transactions(store, make_sharded, tmp_path):
    prefix, key = store.url("sharded"), tmp_path / "key"
    settings = {"archive_dir": prefix, "backup_to": prefix, "archive_file_s": 1, "backup_interval_s": 4, "fsync": "no"}
    sharded = make_sharded(1, spares=1, proxy=True, backup_keep=100, **settings)
    ask(sharded[0], "SET", "account0", "unsharded")
    wait_archived(sharded[0])
    unsharded = moment()
    sharded.add(1)
    with banking(sharded) as bank:
        opened = time.time()
        run("backup", "-p", sharded[1].ports[0], "-o", store.url("by hand"), "--recipient", new_key(key))
        wait_backed_up(*sharded.shards, after=wait_backed_up(*sharded.shards, after=opened))
        # Chosen now, because a later backup may hold exactly the state at the time `during`.
        backup = [item for item in scheduled(prefix) if item["sharded"]][-1]
        bank.wait_for_transfers()
        during = moment()
        bank.wait_for_transfers()
        for shard in sharded.shards:
            wait_archived(shard)
        for shard in sharded.shards:  # the archives end at different times, inside transactions
            shard.kill(0)

    assert "verified" in run("backup", "verify", store.url("by hand") + "/", "--identity", key)
    assert "pass --shard" in run("restore", prefix, "--data", tmp_path / "none", code=2)
    assert restored(prefix, tmp_path / "one", "--to-time", unsharded) == {"account0": b"unsharded"}
    assert len(backup["indexes"]) == 2
    logs = [f"{row['path']}@{during}" for row in json.loads(run("archive", "ls", prefix, "--json"))]
    run("backup", "combine", "-o", store.url("combined/noon"), *logs)
    layout, states = ["--shard=0:a=h:1,b=h:2", "--shard=1:c=h:3", "--cluster-id", "again", "--json"], {}
    sources = {
        "time": [prefix, "--to-time", during],
        "backup": [backup["path"]],
        "combined": [store.url("combined/noon")],
    }
    for name, source in sources.items():
        a, b, c = (tmp_path / f"{name}-{node}" for node in "abc")
        printed = [json.loads(run("restore", *source, "--data", at, "--id", at.name[-1], *layout)) for at in (a, b, c)]
        assert printed[0] | {"node": "b"} == printed[1]
        assert len({item["cluster_id"].partition(".")[2] for item in printed}) == 1
        states[name] = contents(a) | contents(c)
        assert sum(map(int, states[name].values())) == TOTAL
    assert states["time"] == states["combined"] != states["backup"]
    assert total_of_new_cluster(prefix, tmp_path / "new", 2) == TOTAL


def test_a_shared_directory_needs_no_user_and_restores_eventual_databases(make_cluster, tmp_path):
    prefix = tmp_path / "backups"
    settings = {"archive_file_s": 1, "backup_interval_s": 1, "backup_keep": 2, "eventual": 1, "requirepass": "secret"}
    cluster = make_cluster(1, archive_dir=prefix, backup_to=prefix, **settings)
    with cluster.connect(0) as connection:
        connection.request("ACL", "SETUSER", "default", "-raft.backup")
        connection.request("SELECT", 1)
        connection.request("SET", "visits", 7)
    last = wait_backed_up(cluster, after=time.time())
    wait_backed_up(cluster, after=wait_backed_up(cluster, after=last))
    ask(cluster, "SET", "k", "v")
    assert cluster.stop(0) == 0
    assert 2 <= len(scheduled(prefix)) <= 3  # the node may have stopped before retention
    assert scheduled(prefix)[0]["name"] > "00000002"
    assert restored(prefix, tmp_path / "new") == {"k": b"v"}
    assert contents(tmp_path / "new", 1) == {"visits": b"7"}


@pytest.mark.soak
def test_shards_of_three_nodes_lose_no_transfer_while_leaders_are_killed_and_shards_change(store, tmp_path):
    prefix = store.url("soak")
    settings = {"archive_dir": prefix, "backup_to": prefix, "archive_file_s": 1, "backup_interval_s": 8, "fsync": "no"}
    sharded = ShardedCluster(tmp_path / "old", 3, ports=free_ports, proxy=True, backup_keep=2, **settings)
    try:
        authority = Authority(tmp_path)
        for shard in [sharded.prepare() for _ in range(3)]:
            for node, member in enumerate(shard.members):
                files = node_files(authority, member.node_id) | {"tls_peers": "yes", "tls_clients": "no"}
                shard.extra_env[node] |= {f"RAFTKV_{name.upper()}": str(value) for name, value in files.items()}
        sharded.start(3)
        with banking(sharded) as bank:
            sharded.remove(2)
            for at in range(6):
                shard = sharded[at % 2]
                (shard.kill if at < 4 else shard.stop)(shard.leader())
                bank.wait_for_transfers()
                sharded.heal()
                wait_backed_up(sharded[0], sharded[1], after=time.time())
        for shard in sharded.shards[:2]:
            wait_archived(shard)
        for shard in sharded.shards:
            shard.kill(*shard.running)
    finally:
        sharded.close()
    assert "no gaps" in run("archive", "verify", prefix)
    assert len(json.loads(run("archive", "ls", prefix, "--json"))) == 3
    assert total_of_new_cluster(prefix, tmp_path / "new", 2) == TOTAL
    assert total_of_new_cluster(scheduled(prefix)[-1]["path"], tmp_path / "from-backup", 2) == TOTAL
