"""A leader with a slow or hung disk steps down, but only if that helps. All times are virtual."""

from __future__ import annotations

import pytest

from chaos.sim.simulation import pinned
from raftkv.consensus.placement import AFTER_STALL_S
from tests.simulation.test_placement import World

HUNG_S = 1e6


@pytest.fixture(autouse=True)
def _deterministic():
    with pinned():
        yield


def led_by_n1(size=3):
    """Return a cluster that prefers n1 as its leader, then n2, and so on."""
    world = World(*range(size, 0, -1))
    world.until_leads("n1")
    world.run(5)
    return world


def set_sync(world, seconds, *nodes):
    for node in nodes:
        world.members[node].slow_disk = seconds / world.profile.fsync_s


@pytest.mark.parametrize("sync_s", [0.25, 0.6])
def test_a_slow_leader_steps_down_until_its_disk_has_recovered(sync_s):
    world = led_by_n1()
    set_sync(world, sync_s, "n1")
    world.until_leads("n2", 20)
    world.stays(2 * AFTER_STALL_S)
    assert world.placement("n2").has_stalled("n1")
    assert not world.placement("n2").has_stalled("n3")
    set_sync(world, world.profile.fsync_s, "n1")
    world.until_leads("n1", 3 * AFTER_STALL_S)
    world.stays()


@pytest.mark.parametrize("sync_s", [0.5, HUNG_S])
def test_a_preferred_voter_whose_disk_is_no_better_is_passed_over(sync_s):
    world = led_by_n1(5)
    set_sync(world, sync_s, "n1", "n2")
    world.until(lambda: world.leader_id not in {"n1", ""}, 20)
    assert world.leader_id == "n3"
    committed = world.leader().replica.core.committed
    world.run(1)
    assert world.leader().replica.core.committed > committed


@pytest.mark.parametrize(("size", "slow"), [(1, 1), (2, 1), (3, 2), (3, 3)])
@pytest.mark.parametrize("sync_s", [0.1, 0.5])
def test_the_leader_stays_if_every_quorum_has_a_slow_disk(size, slow, sync_s):
    world = led_by_n1(size)
    set_sync(world, sync_s, *world.ids[:slow])
    world.stays(40)
    assert not world.leader().replica.stall.slow_disk.is_slow


def test_the_leader_stays_if_its_disk_is_slow_only_now_and_then():
    world = led_by_n1()
    for _ in range(6):
        set_sync(world, 0.5, "n1")
        world.stays(2)
        set_sync(world, world.profile.fsync_s, "n1")
        world.stays(10)


def test_the_leader_stays_if_its_event_loop_is_as_late_as_its_syncs():
    world = led_by_n1()
    set_sync(world, 0.4, "n1")
    for _ in range(200):
        world.members["n1"].charge(0.19)
        world.stays(0.2)
