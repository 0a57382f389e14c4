"""The log's part in creating and spreading eventual databases."""

from msgspec.structs import replace

from raftkv.errors import CommandError
from raftkv.machine.full_digest import full_digest
from raftkv.machine.modes import modes_group
from raftkv.machine.shards import orders
from raftkv.machine.shards.transfer import UnreadPart
from raftkv.store.slots import FOREIGN, FROZEN, OWNED
from tests.unit.machine.shard_machines import DIRECTORY, SLOT, ShardMachine


def publish(shard, **fields):
    return shard.order(orders.SetDirectory(replace(DIRECTORY, revision=shard.shards.directory.revision + 1, **fields)))


def test_a_reservation_keeps_a_database_empty_until_it_is_withdrawn_or_final():
    shard = ShardMachine(0)
    assert shard.order(orders.Reserve(3)).code == "TRYAGAIN"
    publish(shard, spreading=3)
    shard.run("SET a 1", database=3)
    assert "holds keys" in shard.order(orders.Reserve(3)).message
    shard.run("DEL a", database=3)
    shard.order(orders.Reserve(3))
    for _ in range(2):
        assert shard.run("SET a 1", "RPUSH a 1", "GET a", database=3) == ["TRYAGAIN"] * 3
        shard.restart()
    publish(shard)
    assert shard.run("INCR a", "INCR a", database=3) == [1, 2]
    assert (shard.machine.eventual, full_digest(shard.machine)[1]) == ((), [])

    publish(shard, spreading=4)
    shard.order(orders.Reserve(4))
    publish(shard, spread=(4,))
    for _ in range(2):
        assert shard.machine.eventual == shard.shards.directory.eventual == (4,)
        assert "is eventual" in shard.error("SET a 1", database=4)
        shard.restart()


def test_a_database_with_an_index_is_not_reserved():
    shard = ShardMachine(0)
    shard.define("FT.CREATE idx SCHEMA name TAG")
    publish(shard, spreading=0)
    assert "indexes" in shard.order(orders.Reserve(0)).message


def test_spreading_moves_only_the_eventual_keys_and_skips_no_slot():
    source, target, received = ShardMachine(), ShardMachine(1, replace(DIRECTORY, eventual=(3,))), []
    source.apply(modes_group([3]))
    source.order(orders.Enlist(0, DIRECTORY))
    source.run("SET a 1")
    source.move(target)
    for shard in (source, target):
        publish(shard, spreading=3)
    assert isinstance(source.freeze(slot=SLOT + 1), CommandError)
    move = source.freeze()
    assert publish(source) == 0
    for shard in (source, target):
        shard.restart()
    assert [shard.shards.eventual_states(3)[SLOT] for shard in (source, target)] == [FROZEN, FOREIGN]
    assert (source.run("INCR a"), target.run("INCR a")) == (["WRONGSHARD"], [2])

    target.shards.on_eventual_keys = received.append
    part = UnreadPart([b"operation"]).encode([])
    assert isinstance(target.order(orders.Stage(0, move, SLOT - 1, SLOT, 0, part)), CommandError)
    target.order(orders.Stage(0, move, SLOT, SLOT, 0, part))
    source.finish(target, orders.Give(move, 1))
    for shard in (source, target):
        shard.restart()
    assert [shard.shards.eventual_states(3)[SLOT] for shard in (source, target)] == [FOREIGN, OWNED]
    assert (received, source.run("INCR a"), target.run("INCR a")) == ([[b"operation"]], ["WRONGSHARD"], [3])
