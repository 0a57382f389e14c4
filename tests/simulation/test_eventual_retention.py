"""An absent member holds up a bounded amount of metadata, and loses only what the documentation says."""

from __future__ import annotations

import pytest

from chaos.sim.variants.eventual import DATABASE, EventualSimulation
from raftkv.eventual.disk_format import VERSION

BUDGET = 20_000


def without_n3(*before, **limits):
    """Return a cluster in which n3 ran ``before`` and was then partitioned."""
    world = EventualSimulation(1, grace_s=0.5, retained_bytes=BUDGET, **limits)
    for words in before:
        world.members["n3"].run(*words.split())
    world.settle(0.3)
    world.sever("n1", "n3")
    world.sever("n2", "n3")
    world.step()
    return world


def churn(world, turns):
    """Create short-lived keys. Return the largest number of keys that a present member tracked."""
    most = 0
    for turn in range(turns):
        node, name = world.members[("n1", "n2")[turn % 2]], world.wall.ms
        node.run("INCR", f"n{name}")
        node.run("DEL", f"n{name}")
        node.run("SET", f"t{name}", "v", "PX", 50)
        world.step(0.05)
        most = max(most, sum(map(len, node.store.views[DATABASE].entries)))
    return most


def stage(world):
    return world.members["n1"].exchange.retention.members["n3"].stage


def everywhere(world, *words):
    first, *others = [member.run(*words) for member in world.members.values()]
    assert others == [first, first]
    return first


def test_metadata_is_bounded_also_across_a_restart():
    world = without_n3()
    assert churn(world, 200) < 100
    world.crash("n1", lost=(0,))
    churn(world, 30)  # the replayed log brings collected tombstones back
    assert churn(world, 200) < 100
    assert stage(world) == "excused"


@pytest.mark.parametrize("threshold", [3, 10_000], ids=["full-sync", "operations"])
def test_an_excused_member_loses_no_write_and_resurrects_nothing(threshold):
    before = ("INCRBY n 5", "HINCRBY h f 5", "SET session v PX 1000", "SADD gone x", "SET short v PX 1000")
    world = without_n3(*before, drain_threshold=threshold)
    world.members["n1"].run("DEL", "n", "h", "gone")
    for words in ("INCRBY n 2", "HINCRBY h f 3", "PERSIST session"):
        world.members["n3"].run(*words.split())
    churn(world, 100)
    assert stage(world) == "excused"
    world.settle(5)
    assert stage(world) == "present"
    assert everywhere(world, "MGET", "n", "session") == [b"2", b"v"]
    assert everywhere(world, "HGET", "h", "f") == b"3"
    for member in world.members.values():
        assert sum(map(len, member.store.views[DATABASE].entries)) == 3
        assert not member.exchange.retention.held_bytes


@pytest.mark.parametrize("form", [1, VERSION])
@pytest.mark.parametrize("is_linked", [False, True], ids=["absent", "linked to the receiver"])
def test_a_deletion_that_arrives_by_full_sync_is_kept_until_every_member_has_it(is_linked, form):
    world = EventualSimulation(1, form=form, drain_threshold=3)
    receiver, deleter, counter = world.members.values()
    counter.run("INCRBY", "n", 5)
    world.settle(1)
    for other in ("n1", "n3"):
        world.sever("n2", other)
    if not is_linked:
        world.sever("n1", "n3")
    deleter.run("DEL", "n")
    for number in range(20):
        deleter.run("SET", "{n}other", number)
    world.heal("n1", "n2")
    for _ in range(12):
        world.step(0.05)
    assert (receiver.run("GET", "n"), counter.run("INCRBY", "n", 2)) == (None, 7)
    world.settle(40)
    assert everywhere(world, "GET", "n") == b"2"
    assert not any(member.exchange.retention.held_bytes for member in world.members.values())


def test_a_member_is_abandoned_only_near_maxmemory_and_all_converge():
    keys = [f"{{c}}{number}" for number in range(50)]
    world = without_n3(*(f"INCR {key}" for key in keys))
    node = world.members["n1"]
    node.run("DEL", *keys)
    world.members["n3"].run("INCR", keys[0])
    world.members["n3"].run("INCR", "new")
    churn(world, 30)
    assert (stage(world), len(node.store.pinned)) == ("excused", 50)
    node.exchange.retention.free_bytes = 0
    for _ in range(20):
        world.step(0.05)
    assert (stage(world), len(node.store.pinned)) == ("abandoned", 0)
    world.settle(5)
    assert everywhere(world, "MGET", keys[0], keys[1], "new") == [None, None, b"1"]
    assert not any(member.exchange.counters.repaired for member in world.members.values())


def test_metadata_is_bounded_while_a_member_is_reached_only_through_another():
    world = without_n3()
    world.heal("n2", "n3")
    assert churn(world, 300) < 150
