"""Survivors that take the place of a shard, with any prefix of its log, at any moment of a move or a transaction."""

from itertools import count

import pytest

from raftkv.errors import RaftKVError
from raftkv.machine.catalog import Run, catalog_group
from raftkv.machine.shards import orders
from raftkv.offline.cuts import conflicts, progress_of
from raftkv.offline.shard_survivor import Survivor, summarize
from raftkv.server.catalog import CatalogControl
from raftkv.server.shards import MoveSlots, Remove, Task
from raftkv.store.slots import key_slot
from raftkv.util.callbacks import ignore
from raftkv.versions import V10
from tests.unit.server.shards.harness import Node, RaftGroup, World
from tests.unit.server.shards.test_identity import restart
from tests.unit.server.shards.test_transaction_recovery import key_in, start


def record_log(group):
    group.log, apply = [], group.machine.apply
    group.machine.apply = lambda index, entry: (group.log.append(entry), apply(index, entry))[1]


def make_world(shards=2, size=1):
    world = World(1, spares=shards - 1, size=size)
    world.tasks = []
    for group in world.groups:
        group.incarnation = f"first{group.index}"
        record_log(group)
    for index in range(1, shards):
        world.add(index)
        world.finish()
    publish(world)
    return world


def lose(world, number, entries=None):
    """Stop a shard, and return a stopped survivor that has the first ``entries`` of its log."""
    group = RaftGroup(world, number, 1)
    for node in *world[number].nodes, *group.nodes:
        node.up = False
    group.cluster_id, group.incarnation = "new", "second"
    group.machine.index = 1  # the recording begins after an entry without effect
    for entry in world[number].log[:entries]:
        group.machine.apply(group.machine.index + 1, entry)
    return group


def approve(world, group):
    control = world.node(0 if group.index else 1).control
    survivor = Survivor(summarize(group.machine), group.leader, group.cluster_id, group.incarnation)
    steps = control.replacement.run(survivor, dry_run=False)
    return world.call(lambda done: Task(control.replica.call_later, steps, done))


def recover(world, group):
    approval = approve(world, group)
    assert group.apply(orders.order_group(orders.SetDirectory(approval.directory)))
    group.nodes = [Node(group, group.leader, "elsewhere")]
    world.groups[group.index] = group
    publish(world)
    return approval


def is_recovered(world, group):
    try:
        recover(world, group)
    except RaftKVError as error:
        if "does not fit" not in error.message:
            raise
        return False
    return True


@pytest.mark.extended
@pytest.mark.parametrize("lost", [0, 1])
@pytest.mark.parametrize("work", ["move", "transaction"])
def test_a_survivor_is_refused_or_leaves_the_cluster_consistent(work, lost):
    refused = 0
    for logged in count(1):
        for kept in range(logged + 1):
            world = make_world(2 if work == "move" else 3)
            keys = key_in(world, 0), key_in(world, 1)
            for number, key in enumerate(keys):
                world[number].run(["SET", key, 0])
            world.wait(0.5)
            log, before, deadline = world[lost].log, len(world[lost].log), world.now + 2
            if work == "move":
                world.node(0).control.administer(MoveSlots(key_slot(keys[0]), key_slot(keys[0]), 1), ignore)
            else:
                start(world, 2, *([b"INCR", key] for key in keys))
            world.until(lambda w=world, log=log, end=before + logged, at=deadline: len(log) >= end or w.now > at)
            if world.now > deadline:
                assert refused
                return
            survivor = lose(world, lost, before + kept)
            world.wait(1)
            if not is_recovered(world, survivor):
                assert kept < logged
                refused += 1
                continue
            world.wait(8)
            assert not world.finish()["errors"]
            assert world.slots()
            assert not [*conflicts({group.index: progress_of(group.machine) for group in world.groups})]
            values = [world[world.node(0).view.owner(key_slot(key))].run(["GET", key]) for key in keys]
            assert values in ([[b"0"]] * 2, [[b"1"]] * 2)


def test_a_survivor_whose_give_was_never_committed_is_refused():
    world = make_world()
    world[1].after_order = lambda order: isinstance(order, orders.Stage) and world.unreachable.add("c0")
    world.change(MoveSlots(0, 0, 1))
    world.until(lambda: world.unreachable)
    survivor, move = lose(world, 0), world[0].state.outgoing.id
    survivor.apply(orders.order_group(orders.Give(move, 1)))
    world[1].apply(orders.order_group(orders.Discard(0, move)))
    with pytest.raises(RaftKVError, match="lacks the keys of slot 0"):
        approve(world, survivor)


def test_a_late_take_from_an_old_member_gives_no_slot_a_second_owner():
    world = make_world()
    world[1].after_order = lambda order: isinstance(order, orders.Stage) and world.unreachable.add("c0")
    world.change(MoveSlots(0, 0, 1))
    world.until(lambda: world.unreachable)
    approve(world, lose(world, 0))
    world[1].apply(orders.order_group(orders.Take(0, world[0].state.outgoing.id, 0, 0, 1, 0, 1)))
    assert world[1].state.map.owner(0) == 0


@pytest.mark.parametrize("lost", [0, 1])
def test_all_old_members_stop_serving_when_they_return(lost):
    world = make_world(size=3)
    old, survivor = world[lost], lose(world, lost)
    approve(world, survivor)  # an interrupted attempt
    recover(world, survivor)
    world.groups.append(old)
    restart(old)
    world.until(lambda: all("has replaced" in node.control.rpc.identity.loss for node in old.nodes), 5)
    world.wait(5)
    status = world.status(1 - lost)
    assert (status["errors"], len(status["shards"][lost]["members"])) == ([], 1)


def define(group, name):
    code = b"#!lua name=%s\nredis.register_function('%s', function() return 1 end)" % (name, name)
    group.apply(catalog_group(Run(0, [b"FUNCTION", b"LOAD", code])))


def publish(world):
    for group in world.groups:
        if not hasattr(group, "catalog"):
            group.catalog = CatalogControl(group.nodes[0].control, ignore)
    world[0].catalog.step()
    world.wait(1)


@pytest.mark.parametrize("uncommitted", range(3))
def test_a_shard_0_that_lacks_a_definition_is_refused(uncommitted):
    world = make_world()
    before = len(world[0].log)
    define(world[0], b"acknowledged")
    publish(world)
    survivor = lose(world, 0, before)
    for number in range(uncommitted):
        define(survivor, b"other%d" % number)
    with pytest.raises(RaftKVError, match=r"definitions .* differ"):
        approve(world, survivor)
    recover(world, lose(world, 0))


def test_another_shard_gets_the_definitions_again():
    world = make_world()
    before = len(world[1].log)
    define(world[0], b"acknowledged")
    publish(world)
    assert "older users" in recover(world, lose(world, 1, before)).warnings[0]
    assert summarize(world[1].machine).catalog == summarize(world[0].machine).catalog


def test_a_shard_0_adopts_the_newer_directory_of_the_others():
    world = make_world(3)
    before, slot = len(world[0].log), world[1].state.map.owners.index(1)
    world.change(MoveSlots(slot, slot, 2))
    world.finish()
    assert "adopts" in recover(world, lose(world, 0, before)).warnings[0]
    world.until(lambda: world[0].state.map.owner(slot) == 2)


def test_a_survivor_that_has_missed_a_removal_is_refused():
    world = make_world(3)
    share = world[2].state.map.ranges()[-1]
    world.change(MoveSlots(share.first, share.last, 1))  # so that the removal moves slots only to shard 0
    world.finish()
    before = len(world[1].log)
    world.change(Remove(2))
    world.finish()
    with pytest.raises(RaftKVError, match="missed the removal of shard 2"):
        approve(world, lose(world, 1, before))
    recover(world, lose(world, 1))


def test_nothing_changes_while_the_shard_has_a_leader_or_another_has_none():
    world = make_world(3)
    with pytest.raises(RaftKVError, match="needs no recovery"):
        approve(world, world[1])
    survivor = lose(world, 1)
    world.unreachable.add("c2")
    with pytest.raises(RaftKVError, match="once shard 2 answers"):
        approve(world, survivor)
    assert not world[0].state.directory.abandoned


def test_every_shard_needs_cluster_version_11():
    world = World(0)
    world.start(version=V10)
    record_log(world.start())
    world.add(1)
    world.finish()
    with pytest.raises(RaftKVError, match="needs cluster version 11"):
        approve(world, lose(world, 1))
