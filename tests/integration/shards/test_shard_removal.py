"""A removal must not make the remaining shards evict keys unasked."""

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
