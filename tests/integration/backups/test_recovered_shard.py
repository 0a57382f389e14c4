"""Restores after ``raftkv recover`` has replaced a shard by a survivor that lacked entries."""

import shutil

import pytest

from chaos.cluster import wait_until
from tests.integration.backups.helpers import ask, contents, info, moment, run, wait_archived, wait_backed_up
from tests.integration.shards.test_shard_recovery import recover, start_recovered


@pytest.mark.parametrize("lost", [0, 1])
def test_the_longer_log_of_the_old_members_is_not_taken_for_the_newer(make_sharded, tmp_path, lost):
    def write(value, times):
        with cluster.connect(lost) as connection:
            for _ in range(times):
                connection.request("SET", key, value)
        written = moment()
        ask(cluster[1 - lost], "SET", other, value)
        ask(shard, "SET", key, value)
        for group in cluster.shards:
            wait_archived(group)
        run("backup", "-p", shard.ports[0], "-o", tmp_path / value)
        return written

    def restored(source, name, *words):
        layout = "--shard=0:n0=127.0.0.1:1", "--shard=1:n1=127.0.0.1:2", "--id", f"n{lost}", "--cluster-id", name
        run("restore", source, "--data", tmp_path / name, *layout, *words)
        return contents(tmp_path / name)[key]

    prefix = tmp_path / "prefix"
    cluster = make_sharded(2, backup_to=prefix, archive_dir=prefix, archive_file_s=1, fsync="no")
    shard, data = cluster[lost], cluster[lost].members[0].data
    key, other = cluster.key_in(lost), cluster.key_in(1 - lost)
    wait_archived(cluster[0])
    wait_archived(cluster[1])
    shard.pause(0)
    shutil.copytree(data, tmp_path / "survivor")
    shard.resume(0)
    before = write("old", 300)
    shard.kill(0)
    shutil.rmtree(data)
    shutil.move(tmp_path / "survivor", data)
    assert recover(cluster, lost, 0).returncode == 0
    start_recovered(shard, 0)
    after = write("new", 1)
    wait_backed_up(*cluster.shards, after=float(before))
    wait_until(lambda: int(info(cluster[0], 0)["restorable_last_time"]) > float(after), "a restorable time")

    assert restored(prefix, "latest") == b"new"
    assert restored(prefix, "earlier", "--to-time", before) == b"old"
    run(
        "backup",
        "combine",
        "-o",
        tmp_path / "both",
        *tmp_path.glob("new/*.backup"),
        tmp_path / f"old/shard-{lost}.backup",
    )
    assert restored(tmp_path / "both", "combined") == b"new"
