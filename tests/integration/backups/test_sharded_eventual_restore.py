"""Backups and archives of eventual databases that are spread over shards."""

import json

from chaos.cluster import wait_until
from chaos.shards import ShardedCluster
from persistence.storage import Storage
from raftkv.offline.eventual_archive import EventualArchive
from raftkv.offline.restorable import restorable, stored_clusters
from tests.integration.backups.helpers import contents, moment
from tests.integration.cli.test_shards import shards
from tests.integration.eventual.nodes import cluster_wait
from tests.integration.shards.test_shard_backup import restore, run
from tests.integration.shards.test_sharded_eventual import LAST, content, fill, proxy_of
from tests.ports import free_ports


def wait_archived(prefix):
    now_ms = 1000 * float(moment())

    def is_stored():
        storage = Storage()
        logs = [
            item.log(group)
            for item in stored_clusters(prefix, storage)
            for group in item.groups
            if group.shard is not None
        ]
        ends = [min(EventualArchive(log, storage).last_ms, restorable(log, storage).last_ms) for log in logs]
        return len(ends) == 2 and min(ends) > now_ms

    wait_until(is_stored, "the archives of both shards", 60)


def test_backups_and_archives_restore_the_keys_of_all_shards(make_sharded, store, tmp_path):
    prefix = store.url("spread")
    sharded = make_sharded(2, proxy=True, archive_dir=prefix, archive_file_s=1)
    shards(sharded, "eventual", 1)
    wait_archived(prefix)
    proxy = proxy_of(sharded)
    fill(proxy)
    before = content(proxy)
    run("backup", "-p", sharded[0].ports[0], "-o", tmp_path / "backup")
    sharded.move(0, 12_000, 1)
    proxy.incr("counter")
    after = content(proxy)
    wait_archived(prefix)
    sharded.close()
    for at, (source, expected) in enumerate(((tmp_path / "backup", before), (prefix, after))):
        new = ShardedCluster(tmp_path / f"new-{at}", ports=free_ports, proxy=True)
        for _ in range(2):
            new.prepare()
        restore(source, new)
        try:
            new.heal()
            assert cluster_wait(lambda new=new: content(proxy_of(new)), "the keys") == expected
            new.move(0, LAST, 0)
            assert content(proxy_of(new)) == expected
        finally:
            new.close()


def test_a_combined_backup_has_the_eventual_writes_since_the_last_entry(make_sharded, tmp_path):
    prefix = tmp_path / "prefix"
    sharded = make_sharded(2, proxy=True, archive_dir=prefix, backup_to=prefix, archive_file_s=1)
    shards(sharded, "eventual", 1)
    wait_archived(str(prefix))
    proxy = proxy_of(sharded)
    proxy.set("k", "wanted")
    wanted = moment()
    proxy.set("k", "later")
    wait_archived(str(prefix))
    sharded.close()

    def combine(name, time):
        sources = (f"{log}@{time}" for log in prefix.glob("*/log"))
        return json.loads(run("backup", "combine", "-o", tmp_path / name, "--json", *sources))["complete"]

    assert combine("then", wanted)
    layout = ("--cluster-id", "new", "--shard", "0:a=127.0.0.1:1", "--shard", "1:b=127.0.0.1:2", "--strict")
    for node in "ab":
        run("restore", tmp_path / "then", "--data", tmp_path / node, "--id", node, *layout)
    assert contents(tmp_path / "a", 1) | contents(tmp_path / "b", 1) == {"k": b"wanted"}
    for file in prefix.glob("*/log/eventual/*/*.entries"):
        file.unlink()
    assert not combine("lost", wanted)
