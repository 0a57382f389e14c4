"""A deadline removes only the data that it was set on, and data that has expired everywhere stays gone."""

from __future__ import annotations

from random import Random

import pytest

from chaos.sim.variants.eventual import DATABASE, EventualSimulation
from raftkv.eventual.chunks import CHUNKED
from raftkv.eventual.operations import LIFETIMES
from tests.repetition import each_once, in_soak, scaled

WRITES = {
    "counter": "INCRBY k {}",
    "set": "SADD k {}",
    "list": "RPUSH k {}",
    "hash": "HSET k f{0} {0}",
    "hash counter": "HINCRBY k f {}",
    "zset": "ZADD k {0} m{0}",
    "zset counter": "ZINCRBY k {} m",
}
HISTORIES = {
    "created after the expiry": ("cut; n3 100; n3 PEXPIRE k 300; wait; n1 1", 1, False),
    "created before the expiry": ("cut; n1 1; n2 2; n3 100; n3 PEXPIRE k 300; wait", 3, False),
    "next window": ("n1 10; n1 PEXPIRE k 600; cut; n3 100; wait; n1 1; n1 EXPIRE k 99", 1, True),
    "known writer": ("n3 10; n3 PEXPIRE k 600; n3 20; cut; n3 100; wait; n1 1; n1 EXPIRE k 99", 1, True),
    "isolated window": ("n1 10; n1 PEXPIRE k 600; cut; n1 20; n2 100; wait; n3 1; n3 EXPIRE k 99", 1, True),
    "overlapping windows": ("cut; n3 100; n3 PEXPIRE k 300; n1 1; n1 EXPIRE k 99; wait", 1, True),
    "recreated without a TTL": ("n1 10; n1 PEXPIRE k 600; cut; n3 100; wait; n1 1", 1, False),
    "deleted on one side": ("n1 10; n1 PEXPIRE k 600; cut; n3 100; n1 DEL k; wait", 0, False),
    "restarts": ("n1 10; n1 PEXPIRE k 600; cut; n3 100; wait; n1 1; restart", 1, False),
    "written after an unseen deadline": ("n2 10; cut; n3 PEXPIRE k 300; wait; n1 1", 1, False),
    "shortened elsewhere": ("n2 10; n2 EXPIRE k 99; cut; n3 PEXPIRE k 300; wait; n1 1", 1, True),
    "extended": ("cut; n3 100; n3 PEXPIRE k 300; n3 EXPIRE k 99; wait; n1 1", 101, True),
    "extended elsewhere": ("n1 10; n1 PEXPIRE k 600; cut; n3 100; n1 EXPIRE k 99; wait", 110, True),
    "met in time": ("cut; n3 100; n3 PEXPIRE k 600; n1 1; n1 EXPIRE k 99; heal; wait; restart; n2 2", 103, True),
    "set on another's writes": ("cut; n3 1; n2 10; n2 20; n1 PEXPIRE k 300; wait", 1, False),
    "renewed by another": ("cut; n3 1; n2 10; n2 EXPIRE k 9; n2 20; n1 PEXPIRE k 300; wait", 1, False),
    "written under a longer TTL": (
        "n2 10; n2 PEXPIRE k 1800; cut; split; n1 PEXPIRE k 300; wait; n2 100; wait; n3 1",
        1,
        False,
    ),
    "outlived a delete": ("n1 10; n1 PEXPIRE k 900; cut; n3 100; n1 DEL k; heal; wait; restart", 100, False),
}
"""Histories for :func:`play`, each with the sum of the writes that remain and whether the key has a TTL."""


def play(world, history, write=WRITES["counter"]):
    """Run the steps of ``history``. ``n1 5`` writes 5 on n1, ``cut`` isolates n3, and ``split`` parts n1 from n2."""
    for step in history.split(";"):
        match step.split():
            case ["cut"]:
                world.settle(0.05)
                world.sever("n1", "n3")
                world.sever("n2", "n3")
            case ["split"]:
                world.sever("n1", "n2")
            case ["heal"]:
                world.settle(0.3)
            case ["wait"]:
                world.step(1)
            case ["restart"]:
                for name in world.names:
                    world.crash(name, lost=(0,))
            case [name, number]:
                world.members[name].run(*write.format(number).split())
            case [name, *words]:
                world.members[name].run(*words)
        world.step()
        world.step()


def total(member):
    (kind, value), _ = member.content().get(b"k", (("string", 0), 0))
    return int(value) if kind == "string" else sum(int(item[1] if type(item) is tuple else item) for item in value)


def assert_everywhere(world, wanted, has_ttl):
    for member in world.members.values():
        assert (total(member), member.run("PTTL", "k") >= 0) == (wanted, has_ttl)
        assert member.digests() == world.members["n1"].digests()
        assert not member.store.unresolved
        assert not member.exchange.counters.repaired


@pytest.mark.parametrize("limits", [{"drain_batch": 1}, {"drain_threshold": 1}], ids=["operations", "full sync"])
@each_once(name=HISTORIES, kind=WRITES)
def test_what_remains_after_a_partition(name, kind, limits):
    history, wanted, has_ttl = HISTORIES[name]
    world = EventualSimulation(1, **limits)
    play(world, f"{history}; heal; heal", WRITES[kind])
    assert_everywhere(world, wanted, has_ttl)


@pytest.mark.parametrize("old", ["SET k 100 PX 300", "SADD k 100; n3 PEXPIRE k 300"])
@pytest.mark.parametrize("new", ["SET k 1", "INCR k", "RPUSH k 1"])
@pytest.mark.parametrize("order", ["n3 {old}; wait; n1 {new}", "n1 {new}; n3 {old}; wait"])
def test_an_expired_value_neither_hides_nor_removes_another(old, new, order):
    world = EventualSimulation(1)
    play(world, f"cut; {order.format(old=old, new=new)}; heal")
    assert_everywhere(world, 1, has_ttl=False)


@pytest.mark.parametrize("kind", WRITES)
def test_writes_during_the_catch_up_survive_and_revive_nothing(kind):
    world = EventualSimulation(1, drain_batch=1)
    play(world, "n1 10; n1 PEXPIRE k 600; cut; n3 100; wait; n1 1; n1 EXPIRE k 99" + "; n3 INCR x" * 9, WRITES[kind])
    world.settle(0.02)
    assert world.members["n1"].store.unresolved
    play(world, "n1 2; n1 EXPIRE k 99; heal; heal", WRITES[kind])
    assert_everywhere(world, 3, has_ttl=True)


def test_values_that_met_before_the_upgrade_stay_together():
    world = EventualSimulation(1, form=CHUNKED)
    play(world, "cut; n3 100; n3 PEXPIRE k 600; n1 1; n1 EXPIRE k 99; heal; n1 2; wait; restart")
    assert {entry[0] for member in world.members.values() for entry in member.entries} == {CHUNKED}
    world.members["n1"].store.format = LIFETIMES
    play(world, "heal; restart; heal")
    assert {member.store.format for member in world.members.values()} == {LIFETIMES}
    assert_everywhere(world, 103, has_ttl=True)


@pytest.mark.parametrize("seeds", [range(7), in_soak(range(7, 14 + scaled(300)))], ids=str)
def test_a_fixed_window_rate_limiter_counts_the_hits_of_open_windows(seeds):
    for seed in seeds:
        random, write = Random(seed), list(WRITES.values())[seed % len(WRITES)]
        world, hits = EventualSimulation(seed, drain_threshold=random.choice((2, 10_000))), {}
        for number in range(30):
            if number % 10 == 2:
                play(world, "cut")
            member = world.members[random.choice(world.names)]
            member.transaction([write.format(1 << number).split(), ("EXPIRE", "k", 35, "NX")])
            hits[1 << number] = member.run("PEXPIRETIME", "k")
            for seconds in (0.005, 0.005, random.choice((0, 10, 20))):
                world.step(seconds)
            if number % 10 == 9:
                play(world, "heal; heal")
                current = [hit for hit, at_ms in hits.items() if at_ms > world.wall.ms]
                assert {total(item) for item in world.members.values()} == {sum(current)}, f"seed {seed}"
                hits = dict.fromkeys(current, member.run("PEXPIRETIME", "k"))
        world.step(40)
        world.settle(1.5)
        assert not any(any(item.store.views[DATABASE].entries) for item in world.members.values()), f"seed {seed}"
