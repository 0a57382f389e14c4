"""A backup that lacks writes to eventual databases is stored, but counts as good nowhere."""

import json
import shutil
import time

from chaos.cluster import wait_until
from tests.forks import FORKS
from tests.integration.backups.helpers import info, run
from tests.integration.cli.test_shards import shards
from tests.integration.eventual.nodes import wait_served


def test_the_schedule_reports_an_error_while_a_member_is_down(make_cluster, tmp_path):
    prefix = tmp_path / "prefix"
    cluster = make_cluster(backup_to=prefix, backup_interval_s=1, backup_keep=1, eventual=1)
    wait_served(cluster)
    wait_until(lambda: int(info(cluster, cluster.leader())["backup_last_success_time"]), "a backup", 60)
    cluster.kill(down := cluster.follower())
    wait_until(lambda: f"writes of n{down + 1}" in info(cluster, cluster.leader())["backup_error"], "the error", 60)
    success_s = int(info(cluster, cluster.leader())["backup_last_success_time"])
    cluster.kill(*cluster.running)

    oldest, *_, newest = json.loads(run("backup", "ls", prefix, "--json"))
    assert (oldest["complete"], newest["complete"], success_s) == (True, False, oldest["finished_ms"] // 1000)
    assert newest["last_restorable_ms"] == oldest["stamp_ms"]
    assert "INCOMPLETE" in run("backup", "ls", prefix)
    assert "INCOMPLETE" in run("backup", "verify", prefix, code=3)
    assert "may lack" in run("restore", prefix, "--data", tmp_path / "new", "--strict", code=2)
    assert "INCOMPLETE" in run("restore", prefix, "--data", tmp_path / "new")

    cluster.start_all()
    cluster.wait_ready()
    wait_served(cluster)
    wait_until(lambda: int(info(cluster, 0)["backup_last_success_time"]) > success_s, "a complete backup", 60)
    wait_until(lambda: not info(cluster, 0)["backup_error"], "no error", 60)


def test_the_schedule_repeats_a_backup_when_the_member_returns_and_not_before(make_cluster, tmp_path):
    prefix = tmp_path / "prefix"
    cluster = make_cluster(backup_to=prefix, eventual=1)
    wait_served(cluster)
    wait_until(lambda: int(info(cluster, cluster.leader())["backup_last_success_time"]), "a backup", 60)
    cluster.kill(*cluster.running)
    shutil.rmtree(*prefix.glob("*/backups"))
    for node in (0, 1):
        cluster.start(node)
    wait_until(lambda: "writes of n3" in info(cluster, cluster.leader())["backup_error"], "the error", 60)
    time.sleep(5)  # in which a blind schedule would try again
    cluster.start(2)
    wait_until(lambda: not info(cluster, cluster.leader())["backup_error"], "a complete backup", 60)
    assert [(item["name"][:8], item["complete"]) for item in json.loads(run("backup", "ls", prefix, "--json"))] == [
        ("00000002", True)
    ]


def test_one_shard_makes_a_sharded_backup_incomplete(make_sharded, tmp_path):
    sharded = make_sharded(2, 3)
    shards(sharded, "eventual", 1)
    sharded[1].kill(sharded[1].follower())
    assert "may lack" in run("backup", "-p", sharded[0].ports[0], "-o", tmp_path / "backup", code=3)
    assert '"complete": false' in run("backup", "verify", tmp_path / "backup", "--json", code=3)
    assert json.loads(run("backup", "info", tmp_path / "backup", "--json"))["complete"] is False
    files = sorted((tmp_path / "backup").glob("*.backup"))
    combined = FORKS.run("backup", "combine", "-o", str(tmp_path / "combined"), *map(str, files))
    assert (combined.returncode, "INCOMPLETE" in combined.stderr) == (0, True)
    files[1].unlink()
    assert json.loads(run("backup", "info", tmp_path / "backup", "--json"))["complete"] is None
