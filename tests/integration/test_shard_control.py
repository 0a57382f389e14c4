"""Adding, rebalancing and removing shards of real processes."""


def test_a_cluster_grows_and_shrinks(make_sharded):
    cluster = make_sharded(shards=1, spares=2)
    with cluster.connect(0) as connection:
        for number in range(200):
            connection.request("SET", f"k{number}", number)
    for change in (lambda: cluster.add(1), lambda: cluster.add(2), lambda: cluster.remove(1)):
        change()
        cluster.assert_one_owner_per_slot()
    shards = cluster.status(2)["shards"]
    assert [shard["state"] for shard in shards] == ["active", "retired", "active"]
    assert sum(shard["keys"] for shard in shards) == 200
