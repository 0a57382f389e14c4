"""Groups that have a shard's cluster id, node ids and addresses, but not its data."""

import pytest

from raftkv.machine.shards.orders import Give
from raftkv.server.shards import MoveSlots, ShardIdentity
from raftkv.server.shards.identity import LostMove
from raftkv.versions import V9
from tests.unit.server.shards.harness import Node, RaftGroup, World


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
    assert (
        check.refusal(world.node(0).view.identity(1))
        == "is not in shard 1 of this cluster, or has yet to apply its log"
    )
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


def restart(group, packed=None):
    """Restart all members, with the shard state ``packed`` if that is given."""
    for node in group.nodes:
        node.up = False
    group.state.restore(packed or group.state.packed(), group.machine.keyspace)
    group.elect(group.leader)
    group.nodes = [Node(group, node.node_id, f"host{at}") for at, node in enumerate(group.nodes)]


def refusing(world):
    """Return how many members of each shard refuse, once the news has spread."""
    world.wait(8)
    return [sum(bool(node.control.rpc.identity.loss) for node in group.nodes) for group in world.groups]


def move(world, source, target):
    slot = world[source].state.map.owners.index(source)
    world.change(MoveSlots(slot, slot, target))
    world.finish()
    return slot


@pytest.mark.extended
@pytest.mark.parametrize(("source", "target"), [(0, 1), (1, 2), (2, 0)])
@pytest.mark.parametrize("old", range(3))
@pytest.mark.parametrize("all_restart", [False, True])
def test_a_shard_that_went_back_refuses_only_if_it_took_part_in_a_move(source, target, old, all_restart):
    world = World(3, size=2)
    copy = world[old].state.packed()
    slot = move(world, source, target)
    assert "shard has lost its data" not in world.events
    for group in world.groups if all_restart else ():
        restart(group)
    restart(world[old], copy)
    took_part = old in (source, target)
    assert refusing(world) == [2 if took_part and number == old else 0 for number in range(3)]
    error = world.status((old + 1) % 3)["shards"][old]["error"]
    assert (f"lost a move of slot {slot} to shard {target}" in error) == took_part


def test_a_move_that_only_its_source_remembers_is_noticed():
    world = World(3)
    copies = [group.state.packed() for group in world.groups]
    move(world, 2, 1)
    for group, copy in zip(world.groups, [*copies[:2], None], strict=True):
        restart(group, copy)
    assert refusing(world) == [0, 1, 0]


@pytest.mark.parametrize("loses_keys", [False, True])
def test_a_target_refuses_if_it_has_lost_the_keys_of_an_open_move(loses_keys):
    world = World(2, size=2)
    copy = world[1].state.packed()
    world[0].after_order = lambda order: isinstance(order, Give) and world.unreachable.add("c1")
    world.change(MoveSlots(0, 0, 1))
    world.until(lambda: world.unreachable)
    restart(world[0])
    restart(world[1], copy if loses_keys else None)
    assert refusing(world) == [0, 0]
    world.unreachable.clear()
    assert refusing(world) == [0, 2 if loses_keys else 0]


def test_a_shard_0_that_has_forgotten_a_shard_does_not_remove_it_from_the_others():
    world = World(2, spares=1)
    copy = world[0].state.packed()
    world.add(2)
    world.finish()
    current = world[0].state.packed()
    restart(world[0], copy)
    assert refusing(world) == [1, 0, 0]
    assert [len(group.state.directory.shards) for group in world.groups] == [2, 3, 3]
    world[0].state.restore(current, world[0].machine.keyspace)
    assert refusing(world) == [0, 0, 0]


def test_a_second_restore_is_not_held_to_the_moves_of_the_first():
    world = World(2)
    backup = [group.state.packed() for group in world.groups]
    world[0].incarnation = world[1].incarnation = "first"
    move(world, 0, 1)
    for number in (1, 0):
        world[number].incarnation = "second"
        restart(world[number], backup[number])
        world.wait(8)
        assert not isinstance(check_of(world, number).replaced, LostMove)
        assert world.node(number).view.hints() == world[number].state.map.ranges()
