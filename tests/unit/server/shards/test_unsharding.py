"""Shard 0 becomes an unsharded cluster when all other shards have retired, and can get new ones."""

import pytest

from raftkv.errors import RaftKVError
from raftkv.machine.batch import OPEN, Group, SessionRequest
from raftkv.machine.catalog import Run, catalog_group
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards import orders
from raftkv.machine.shards.directory import Directory, Shard
from raftkv.server.shards import Rebalance, Remove, Task, Transaction
from raftkv.store.placement import Placement, PlacementRule
from raftkv.store.slots import SLOTS
from raftkv.versions import V10, V11
from tests.unit.machine.shard_machines import ShardMachine, code_of, words
from tests.unit.server.shards.harness import World

ALONE = Directory(1, (Shard(0, "a"), Shard(1, "b", state="retired")))


def unsharded(spares=0, size=1):
    world = World(shards=2, spares=spares, size=size)
    world.change(Remove(1))
    assert not world.finish()["enabled"]
    return world


def transact(world, line, **fields):
    control = world.node(0).control
    steps = control.transactions.run(Transaction(0, [words(line)], 2, **fields))
    return world.call(lambda done: Task(control.replica.call_later, steps, done))


def test_the_last_shard_serves_any_keys_and_the_retired_one_none():
    world = unsharded(size=3)
    assert (world[0].run(["MSET", "a", 1, "b", 2]), world[0].state.number) == (["OK"], None)
    assert code_of(world[1].run(["GET", "a"])[0]) == "WRONGSHARD"
    world[0].kill_leader()
    world.until(lambda: world.node(1).view.shard(0).leader == world[0].leader)
    assert world[1].state.is_retired
    assert [shard["state"] for shard in world.status(via=1)["shards"]] == ["active", "retired"]
    with pytest.raises(RaftKVError, match="not sharded"):
        world.change(Rebalance())
    assert "shard has lost its data" not in world.events


def test_a_later_shard_gets_a_new_number_and_higher_epochs():
    world = unsharded(spares=1)
    world[0].run(["MSET", "a", 1, "b", 2])
    epoch = max(world[0].state.map.epochs)
    assert world.add(2).shard == 2
    assert world.finish()["enabled"]
    assert (world.slots()[1], sum(world.slots()), world[0].keys() + world[2].keys()) == (0, SLOTS, 2)
    assert max(world[2].state.map.epochs) > epoch


def test_a_branch_that_is_placed_apart_from_its_parent_prevents_a_later_shard():
    world = unsharded(spares=1)
    world[0].machine.keyspace.placement = Placement((PlacementRule(0, databases=(0,)),))
    assert not isinstance(world[0].run(["BRANCH.CREATE", "b"])[0], RaftKVError)
    with pytest.raises(RaftKVError, match="cannot become sharded"):
        world.add(2)
    joining = Directory(world[0].state.directory.revision + 1, (Shard(0, "c0"), Shard(2, "c2", state="joining")))
    assert "cannot become sharded" in str(world[0].apply(orders.order_group(orders.SetDirectory(joining))))


def test_it_waits_for_cluster_version_11():
    world = World(shards=0)
    for _ in range(2):
        world.start(version=V10)
    world.add(1)
    world.finish()
    world.change(Remove(1))
    assert world.finish()["enabled"]
    assert code_of(world[0].apply(orders.order_group(orders.Unshard()))) == "ERR"
    world[0].version = V11
    world[0].run(["DEL", "nothing"])
    assert not world.finish()["enabled"]


def test_a_coordinator_from_before_runs_only_what_a_retry_could_not_repeat():
    world = unsharded()
    script = "EVAL \"return redis.call('INCR', 'other')\" 1 declared"
    assert transact(world, script, has_left_slots=True) == b":1\r\n"
    session = world[0].apply(Group(OPEN, 0, 0, b"", numbers=(10_000,)))
    with pytest.raises(RaftKVError, match="TRYAGAIN"):
        transact(world, script, session=SessionRequest(bytes.fromhex(session.decode()), 1, 0))
    assert world[0].run(["GET", "other"]) == [b"1"]


def test_an_unconfirmed_decision_delays_it():
    node = ShardMachine(0, ALONE)
    node.machine.transactions.decisions["id"] = None
    assert node.order(orders.Unshard()) == 0
    assert ShardMachine(0).order(orders.Unshard()) == 0


def test_a_restored_copy_leaves_the_retired_shards_alone():
    world = unsharded()
    before, world[0].cluster_id = world[0].state.directory, "restored"
    world.wait(3)
    after = world[0].state.directory
    assert after.id != before.id
    assert [(shard.cluster_id, len(shard.members)) for shard in after.shards] == [("restored", 1), ("c1", 0)]


@pytest.mark.parametrize("is_fresh", [True, False])
def test_a_snapshot_holds_the_directory_without_the_number(is_fresh):
    node = ShardMachine(0, ALONE)
    assert node.order(orders.Unshard())
    other = StateMachine() if is_fresh else ShardMachine(0, ALONE).machine
    other.load([*node.machine.dump()])
    assert (other.shards.number, other.shards.directory, other.runner.guard) == (None, ALONE, None)
    assert other.digest() == node.machine.digest()
    assert other.shards.checksum not in {0, ShardMachine(0, ALONE).shards.checksum}


def test_a_change_of_rules_that_was_planned_for_shards_is_planned_again():
    node = ShardMachine(0, ALONE)
    assert node.order(orders.Unshard())
    assert not node.order(orders.SetDirectory(Directory(2, ALONE.shards, placing=())))


def test_its_state_is_invalid_while_it_is_rebuilt():
    node = ShardMachine(0, ALONE)
    assert node.order(orders.Unshard())
    snapshot, machine = [*node.machine.dump()], node.machine
    assert machine.shards.is_valid
    machine.discard()
    assert not machine.shards.is_valid
    machine.load(snapshot)
    assert machine.shards.is_valid


def test_history_keeps_its_versions_and_their_order():
    node = ShardMachine(0, ALONE)
    node.apply(catalog_group(Run(0, words("HISTORY.KEEP k"))))
    for value, step in ((1, orders.Unshard()), (2, orders.SetDirectory(Directory(2, (Shard(0, "a"), Shard(2, "c")))))):
        node.now_ms += 1000
        node.run(f"SET k {value}")
        assert node.order(step)
        node.restart()
        node.now_ms += 1000
        assert [node.read(f"HISTORY.AT TIME {2000 * at} GET k") for at in range(1, value + 1)] == [b"1", b"2"][:value]
        assert node.read("HISTORY.AT INDEX 3 GET k") == "ERR"
