"""Groups that have a shard's cluster id, node ids and addresses, but not its data."""

import pytest

from raftkv.server.shards import ShardIdentity
from raftkv.versions import V9
from tests.unit.server.shards.harness import RaftGroup, World


def empty(world, index):
    for node in world[index].nodes:
        node.up = False
    world.groups[index] = RaftGroup(world, index, 1)


def check_of(world, index):
    return world.node(index).control.rpc.identity


def recorded(group):
    return [shard.incarnation or None for shard in group.state.directory.shards]


@pytest.mark.parametrize("lost", [0, 1])
def test_an_emptied_shard_learns_of_its_loss_from_the_others(lost):
    world = World(2)
    empty(world, lost)
    world.until(lambda: check_of(world, lost).loss, 5)
    assert "original data directories" in world.status(1 - lost)["shards"][lost]["error"]
    assert world.events.count("shard has lost its data") == 1
    assert not check_of(world, 1 - lost).loss


def test_another_incarnation_of_a_shard_is_refused():
    world = World(2)
    world[0].incarnation, world[1].incarnation = "zero", "one"
    world.until(lambda: recorded(world[1]) == ["zero", "one"])
    world[1].incarnation = "restored again"
    assert "not in incarnation one of shard 1" in world.status()["shards"][1]["error"]
    world.until(lambda: check_of(world, 1).loss)
    assert recorded(world[0]) == ["zero", "one"]


@pytest.mark.parametrize("old", [0, 1])
def test_a_shard_stores_no_incarnations_before_its_upgrade(old):
    world = World(0)
    groups = [world.start(version=V9) if index == old else world.start() for index in range(2)]
    latest, groups[1 - old].incarnation = groups[1 - old].version, "new"
    world.add(1)
    world.finish()
    assert b"incarnation" not in groups[old].state.packed()
    groups[old].version, groups[old].incarnation = latest, "new"
    groups[old].run(["DEL", "nothing"])
    world.until(lambda: all(recorded(group) == ["new", "new"] for group in groups))


def test_a_node_that_is_only_behind_keeps_serving():
    world = World(2)
    state, check = world[1].state, check_of(world, 1)
    state.number = None
    assert check.refusal(world.node(0).view.identity(1))
    state.number = 1
    world.wait(1)
    assert "shard has lost its data" not in world.events


def test_a_caller_with_an_old_directory_does_not_stop_a_group_that_was_added_again():
    world = World(1, spares=1)
    check, former = check_of(world, 1), ShardIdentity("cluster", 7, "old", is_live=True)
    assert check.refusal(former)
    world.until(lambda: check.loss)
    world.add(1)
    world.finish()
    assert check.refusal(former)
    world.wait(1)
    assert not check.loss


def test_a_group_serves_again_once_the_others_expect_it():
    """This happens when a whole cluster is restored from one backup a second time, shard by shard."""
    world = World(2)
    check, expected = check_of(world, 1), world.node(0).view.identity(1)
    world[1].incarnation = "second"
    assert check.refusal(expected._replace(incarnation="first"))
    world.until(lambda: check.loss)
    assert not check.refusal(expected)
    assert check.loss
    assert not check.refusal(expected._replace(incarnation="second"))
    assert not check.loss
