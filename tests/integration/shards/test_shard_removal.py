"""A removal must not make the remaining shards evict keys unasked."""

import re

import pytest

from raftkv.client import RaftKV
from raftkv.store.memory import ACCOUNTING_BYTES
from tests.forks import FORKS


def test_a_removal_that_would_evict_keys_is_refused(make_sharded):
    cluster = make_sharded(2, maxmemory="8mb", maxmemory_policy="allkeys-lru")
    for number in range(2):
        with cluster.connect(number) as connection:
            connection.request("SET", cluster.key_in(number), b"x" * (5 << 20))
    done = FORKS.run("shards", "remove", "1", "--address", cluster[0].addresses[0])
    assert (done.returncode, "would evict keys" in done.stderr) == (1, True), done.stderr
    assert [shard["keys"] for shard in cluster.status()["shards"]] == [1, 1]


def test_the_warning_counts_the_latest_write(make_sharded):
    cluster = make_sharded(2, maxmemory="8mb", maxmemory_policy="allkeys-lru")
    keys, value = [cluster.key_in(number) for number in range(2)], b"x" * (5 << 20)
    with cluster.connect(0) as first, cluster.connect(1) as second:
        second.request("SET", keys[1], value)
        for _ in range(3):
            first.request("SET", keys[0], value)
            assert b"would evict keys" in first.request("RAFT.SHARDS", "REMOVE", 1, "DRYRUN")
            first.request("DEL", keys[0])
            assert b"would evict keys" not in first.request("RAFT.SHARDS", "REMOVE", 1, "DRYRUN")


@pytest.mark.parametrize(
    ("database", "command"),
    [(0, "SET k{} value EX 9999"), (0, "SET {:0200} value"), (1, "INCR k{}"), (1, "SADD k{} a b c d e f")],
    ids=["TTLs", "long names", "eventual counters", "eventual sets"],
)
def test_a_plan_counts_what_maxmemory_counts(make_sharded, database, command):
    cluster = make_sharded(2, fsync="no", maxmemory="100mb")
    if database:
        assert FORKS.run("shards", "eventual", "1", "--address", cluster[0].addresses[0]).returncode == 0
    with RaftKV(cluster.addresses, db=database) as client, cluster.connect(1) as leaving:
        for number in range(1000):
            client.execute(*command.format(number).split())
        used = int(re.search(rb"used_memory:(\d+)", leaving.request("INFO", "memory"))[1])
    plan = cluster.admin("REMOVE", 1, "DRYRUN")
    assert plan["bytes"] + ACCOUNTING_BYTES * plan["keys"] == pytest.approx(used, rel=0.05)
