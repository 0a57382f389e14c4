"""S3 prefixes that the previous release wrote are restored whole, and continued through a rolling upgrade."""

import json
import time

import pytest

from chaos.cluster import wait_until
from tests.integration.backups.helpers import (
    ask,
    info,
    moment,
    new_key,
    restored,
    run,
    scheduled,
    wait_archived,
    writing,
)
from tests.integration.conftest import wait_for_version
from tests.integration.consensus.test_previous_release import held_back
from tests.integration.consensus.test_upgrades import lead
from tests.integration.releases import CURRENT, PREVIOUS
from tests.integration.shards.test_transaction_backups import TOTAL, banking, total_of_new_cluster
from tests.repetition import in_soak

SETTINGS = {"archive_file_s": 1, "backup_interval_s": 5, "backup_keep": 1000, "fsync": "no"}


def data_files(store, name):
    """Return the ETag of each backup and archive file."""
    found = store.client().list(name).collect()
    return {item["path"]: item["e_tag"] for item in found if item["path"].endswith((".backup", ".entries"))}


def wait_for_backup(cluster):
    now, leader = time.time(), cluster.leader()
    wait_until(lambda: int(info(cluster, leader)["backup_last_success_time"]) > now, "another backup", 90)


def assert_one_history(prefix, shards, *identity):
    assert len(json.loads(run("archive", "ls", prefix, "--json", *identity))) == shards
    run("archive", "verify", prefix, *identity)
    run("backup", "verify", prefix, *identity)


@pytest.mark.parametrize("kind", [in_soak("plain"), "encrypted"])
def test_every_stage_of_a_rolling_upgrade_under_load_can_be_restored(store, make_cluster, releases, tmp_path, kind):
    name, stages = f"upgrade-{kind}", {}
    prefix, identity, settings = store.url(name), [], dict(SETTINGS)
    if kind == "encrypted":
        identity, settings["backup_recipients"] = ["--identity", tmp_path / "key"], new_key(tmp_path / "key")
    cluster = releases.found(make_cluster(start=False, archive_dir=prefix, backup_to=prefix, **settings), PREVIOUS)

    def reach(stage):
        ask(cluster, "SET", "stage", stage)
        stages[stage] = (set(load.acknowledged), moment())
        load.wait_for_writes()
        wait_archived(cluster)

    with writing(cluster) as load:
        wait_for_backup(cluster)  # an earlier time may not be restorable
        reach("old")
        wait_for_backup(cluster)
        wait_for_backup(cluster)  # the first may have begun before this stage
        old_backup, old_files = scheduled(prefix)[-1]["path"], data_files(store, name)
        assert stages["old"][0] <= restored(prefix, tmp_path / "untouched", *identity).keys()
        releases.restart(cluster, 0, CURRENT)
        for leader, stage in enumerate(("new-leader", "old-leader")):
            lead(cluster, leader)
            reach(stage)
            wait_for_backup(cluster)
        done = releases.forks(PREVIOUS).run(*map(str, ("restore", prefix, "--data", tmp_path / "back", *identity)))
        assert done.returncode == 0, done.stderr
        for node in (1, 2):
            releases.restart(cluster, node, CURRENT)
        wait_for_version(cluster)
        reach("new")
        wait_for_backup(cluster)
    wait_archived(cluster)
    cluster.wait_converged()
    assert ask(cluster, "EXISTS", *load.acknowledged) == len(load.acknowledged)
    status = info(cluster, cluster.leader())
    assert (status["archive_error"], status["backup_error"], status["archive_gaps"]) == ("", "", "0")
    cluster.kill(0, 1, 2)

    assert old_files.items() < data_files(store, name).items()
    assert_one_history(prefix, 1, *identity)
    assert stages["old"][0] <= restored(old_backup, tmp_path / "backup", *identity).keys()
    for stage, (acknowledged, when) in stages.items():
        found = restored(prefix, tmp_path / stage, "--to-time", when, *identity)
        assert found["stage"] == stage.encode()
        assert acknowledged <= found.keys()
    assert {*load.acknowledged} <= restored(prefix, tmp_path / "newest", *identity).keys()


def test_retention_takes_over_the_backups_of_the_previous_release(store, make_cluster, releases, tmp_path):
    prefix, settings = store.url("upgrade-retention"), SETTINGS | {"backup_interval_s": 1, "backup_keep": 2}
    cluster = releases.found(make_cluster(1, start=False, archive_dir=prefix, backup_to=prefix, **settings), PREVIOUS)
    for step in ((CURRENT, *held_back(PREVIOUS)), (PREVIOUS,), (CURRENT,)):
        ask(cluster, "INCR", "steps")
        wait_for_backup(cluster)
        old = {key for key in store.keys("upgrade-retention") if "/backups/" in key}
        releases.restart(cluster, 0, *step)
    assert old
    wait_until(lambda: old.isdisjoint(store.keys("upgrade-retention")), "the old backups are deleted", 90)
    assert cluster.stop(0) == 0
    assert_one_history(prefix, 1)
    assert restored(prefix, tmp_path / "new") == {"steps": b"3"}


def test_a_sharded_prefix_holds_whole_transactions_at_every_stage(store, make_sharded, releases, tmp_path):
    prefix, moments, backups = store.url("upgrade-sharded"), [], []
    sharded = make_sharded(0, proxy=True, archive_dir=prefix, backup_to=prefix, **SETTINGS)
    for shard in (sharded.prepare(), sharded.prepare()):
        releases.found(shard, PREVIOUS).wait_founded()
    sharded.add(1)
    with banking(sharded) as bank:
        wait_for_backup(sharded[0])  # the next one begins after the accounts were opened
        for shard in (None, *sharded.shards):
            if shard:
                releases.restart(shard, 0, CURRENT)
                wait_for_version(shard)
            wait_for_backup(sharded[0])
            backups.append(scheduled(prefix)[-1]["path"])
            bank.wait_for_transfers()
            moments.append(moment())
            bank.wait_for_transfers()
        for shard in sharded.shards:
            wait_archived(shard)
        for shard in sharded.shards:
            shard.kill(0)

    assert_one_history(prefix, 2)
    layout, states = ["--shard=0:a=h:1", "--shard=1:b=h:2", "--cluster-id", "again"], []
    sources = [[prefix, "--to-time", when] for when in moments] + [[path] for path in backups]
    for number, (source, *point) in enumerate(sources):
        a, b = (restored(source, tmp_path / f"{node}{number}", "--id", node, *layout, *point) for node in "ab")
        assert sum(map(int, (a | b).values())) == TOTAL
        states.append(a | b)
    assert states[0] != states[1] != states[2]
    assert total_of_new_cluster(prefix, tmp_path / "new", 2) == TOTAL
