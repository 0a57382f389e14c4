"""FT.DROP as a transaction on all shards."""

from raftkv.machine.catalog import Run, catalog_group
from raftkv.versions import LATEST, V10
from tests.unit.server.shards.twin_world import TwinWorld, forget_version, key_on, run


def test_nothing_is_dropped_until_all_shards_have_the_version_and_the_same_indexes(monkeypatch):
    def define(line, shards):
        world[0].apply(catalog_group(Run(0, line.split())))
        for order in world[0].machine.catalog.content().orders_after(None):
            for shard in shards:
                world[shard].apply(catalog_group(order))

    def keys():
        return [group.keys() for group in world.groups]

    world = TwinWorld()
    world.load(*(["HSET", key_on(world, shard, prefix), "f", "v"] for shard in range(3) for prefix in "ab"))
    for line in (b"FT.CREATE a PREFIX 1 a SCHEMA f TAG", b"FT.CREATE b PREFIX 1 b SCHEMA f TAG", b"FT.ALIASADD x a"):
        define(line, (1, 2))
    define(b"FT.ALIASUPDATE x b", (1,))
    assert (run(world, ["FT.DROP", "x"], timeout_s=0.05).code, keys()) == ("TRYAGAIN", [2, 2, 2])
    world.assert_idle()

    define(b"SCRIPT FLUSH", (1, 2))
    monkeypatch.setattr(world.node(0).view, "cluster_version", lambda shard: V10 if shard == 2 else LATEST)
    assert ("cluster version 11" in run(world, ["FT.DROP", "x"]).message, keys()) == (True, [2, 2, 2])

    forget_version(world, 2)
    assert ("cluster version 11" in run(world, ["FT.DROP", "x"]).message, keys()) == (True, [2, 2, 2])

    monkeypatch.undo()
    assert (run(world, ["FT.DROP", "x"]), keys()) == (b"OK", [1, 1, 1])
