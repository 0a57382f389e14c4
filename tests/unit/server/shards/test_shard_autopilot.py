"""Autopilot's plans beside operators, backups and failures."""

import pytest
from msgspec import UNSET

from raftkv.errors import RaftKVError
from raftkv.server.shards import Cancel, Memory, MoveSlots, Place, Rebalance, Remove, SetAutopilot
from raftkv.server.shards.autopilot import STALE_S, STALL_S
from raftkv.server.shards.messages import LOAD
from raftkv.store.slots import SLOTS, key_slot
from raftkv.versions import V10
from tests.unit.server.shards.harness import World
from tests.unit.server.shards.twin_world import run

ON = SetAutopilot(enabled=True, interval_s=1)
KEYS = [b"key:%d" % number for number in range(200)]


def skewed(shards=2, size=1, value=b"x" * 20_000):
    world = World(shards, size=size)
    world[0].run(*(["SET", key, value] for key in KEYS if not world[0].state.map.owner(key_slot(key))))
    return world


def plans(world):
    return world[0].state.directory.autopilot.plans


def verdict(world):
    return world.status(via=1)["autopilot"]["verdict"]


def stalled():
    world = skewed()
    world.change(ON)
    world.until(lambda: plans(world))
    world[1].free_bytes = 0
    world.wait(1)
    return world


def test_it_is_off_by_default_and_says_what_it_moved():
    world = skewed()
    world.wait(200)
    assert (world.status()["autopilot"], world[1].keys()) == (None, 0)
    world.change(ON, via=1)
    world.wait(10)
    (plan,) = plans(world)
    assert plan.routes == ((0, 1),)
    assert plan.reason.startswith("to even out memory (memory by shard 0: 100%, 1: 0%")
    assert abs(world[0].keys() - world[1].keys()) < 5
    assert verdict(world).startswith("even")
    assert world.events.count("autopilot moves slots") == 1


def test_the_rate_limit_and_the_record_survive_failovers():
    world = skewed(size=3)
    world.change(SetAutopilot(enabled=True, interval_s=5, bytes_max=100_000))
    world.until(lambda: plans(world))
    world[0].elect("s0-n1")
    world.until(lambda: len(plans(world)) == 3, 60)
    first, second, third = plans(world)
    assert min(second.time_ms - first.time_ms, third.time_ms - second.time_ms) >= 5000
    assert all(0 < plan.bytes <= 100_000 and not plan.cancelled for plan in plans(world))


@pytest.mark.parametrize("all_sample", [True, False])
def test_the_load_of_followers_counts_if_all_members_take_samples(all_sample):
    world = skewed(size=3, value=b"x")
    world.node(1).control.load.is_sampling = lambda: all_sample
    world.change(ON)
    for _ in range(10):
        for key in (key for key in KEYS if key_slot(key) < SLOTS // 2):
            world.node(0).control.load.record(0, key, 10)
        world.wait(0.5)
    assert ["out load" in plan.reason for plan in plans(world)] == [True] * all_sample


def test_stale_counts_are_not_used():
    world, loads = World(2), []
    serve = world.node(0).control.rpc._handlers[LOAD.name][1]
    for seconds in 0, 1, STALE_S + 1:
        world.stall(seconds)
        serve(STALE_S, lambda load, _error: loads.append(round(load.seconds)))
    assert loads == [0, 1, 0]


@pytest.mark.parametrize("obstacle", ["does not report", "a backup", "does not fit"])
def test_it_waits_and_says_why(obstacle):
    world = skewed(size=3)
    world[1].nodes[1].up = obstacle != "does not report"
    world[1].nodes[0].control.mover.may_start_move = lambda: obstacle != "a backup"
    world[1].free_bytes = 0 if obstacle == "does not fit" else None
    world.change(ON)
    world.wait(4.9)
    assert obstacle in verdict(world)
    assert not plans(world)


def test_a_target_keeps_a_margin():
    world = skewed()
    world[1].memory = Memory(used=700_000, limit=1_000_000)
    world.change(ON)
    world.until(lambda: plans(world))
    assert plans(world)[0].bytes <= 100_000


def test_placed_keys_stay():
    world = World(2)
    for prefix in b"a:", b"b:":
        world.change(Place((prefix,), (), 0))
        world.finish()
        world[0].run(["SET", prefix, "x" * 1_000_000])
    world.change(ON)
    world.wait(4.9)
    assert "no slot" in verdict(world)
    assert not plans(world)


@pytest.mark.parametrize("change", [MoveSlots(0, SLOTS - 1, 0), Rebalance()])
def test_an_operators_layout_is_not_undone(change):
    world = skewed()
    world.change(ON)
    assert world.change(change).autopilot_paused_by
    world.wait(20)
    assert not plans(world)
    world.change(SetAutopilot(enabled=True))
    assert world.status()["autopilot"].items() >= {"paused_by": "", "interval_s": 1}.items()


def test_an_operators_change_during_a_reading_wins():
    world = skewed()
    world.change(ON)
    balancer = world.node(0).control.balancer
    start = balancer._start

    async def late(*args):
        await world.node(0).control._administer(MoveSlots(0, 0, 1))
        await start(*args)

    balancer._start = late
    world.wait(10)
    assert (plans(world), world[0].state.directory.autopilot.paused_by) == ((), "move")


def test_an_operators_stalled_removal_is_not_cancelled():
    world = skewed(3)
    world.change(ON)
    world.until(lambda: plans(world))
    world.finish()
    world.change(Remove(2))
    world[0].free_bytes = world[1].free_bytes = 0
    world.wait(3 * STALL_S)
    world[0].free_bytes = world[1].free_bytes = None
    world.wait(15)
    assert world.slots()[2] == 0


@pytest.mark.parametrize("change", [Cancel(), SetAutopilot(enabled=False)])
def test_an_operator_can_stop_its_plan(change):
    world = stalled()
    with pytest.raises(RaftKVError, match="autopilot is moving slots"):
        world.change(Rebalance(force=True))
    world.change(change)
    world.finish()
    world[1].free_bytes = None
    world.wait(10)
    assert not world[1].keys()


def test_a_stalled_plan_is_cancelled_and_other_slots_are_tried():
    world = stalled()
    (stuck,) = world[0].state.directory.plan
    world.until(lambda: not world[0].state.directory.plan, 3 * STALL_S)
    assert plans(world)[0].cancelled
    world[1].free_bytes = None
    world.until(lambda: plans(world)[1:])
    assert all(item.last < stuck.first for item in world[0].state.directory.plan)


def test_a_shard_of_an_older_version_does_not_store_the_settings():
    world = World()
    world.start(version=V10)
    world.add(1)
    world.finish()
    revision = world.change(ON).revision
    world.until(lambda: world[1].state.directory.revision == revision)
    assert world[1].state.directory.autopilot is UNSET


def test_shard_0_needs_version_11():
    world = World(0)
    for _ in range(2):
        world.start(version=V10)
    world.add(1)
    with pytest.raises(RaftKVError, match="needs cluster version 11"):
        world.change(ON)


def test_branch_commands_wait_for_a_plan():
    world = skewed()
    world.change(ON)
    world.until(lambda: world[0].machine.keyspace.rebalancing)
    assert run(world, ["BRANCH.CREATE", "b"]) == 15
    assert world[1].keys()


def test_a_branch_command_does_not_wait_beyond_its_timeout():
    error = run(stalled(), ["BRANCH.CREATE", "b"], timeout_s=2)
    assert (error.code, error.definite) == ("TRYAGAIN", True)
    assert "slots are moving" in error.message
