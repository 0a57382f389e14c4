"""The estimates of a shard's memory, when a few values are large."""

import pytest
from msgspec.structs import astuple

from raftkv.server.shards import sizes
from raftkv.server.shards.tasks import Task
from raftkv.store.slots import key_slot
from raftkv.store.usage import MemoryUsage
from tests.unit.server.shards.harness import World

LARGE = b"x" * 1_000_000


def filled(keys, large):
    world = World()
    world[0].run(*(["SET", key, LARGE if at in large else "small"] for at, key in enumerate(keys)))
    return world


@pytest.mark.parametrize("large", [range(1), range(100, 105)])
def test_the_status_counts_a_few_large_values(large):
    (shard,) = filled([f"key:{number}" for number in range(3000)], large).status()["shards"]
    assert shard["bytes"] == pytest.approx(len(large) * len(LARGE), abs=len(LARGE) / 2)


def test_one_large_value_in_a_sample_is_not_multiplied(monkeypatch):
    monkeypatch.setattr(sizes, "TOTAL_SAMPLES", 100)
    keys = sorted((b"key:%d" % number for number in range(3000)), key=key_slot)
    (shard,) = filled(keys, [0]).status()["shards"]
    assert shard["bytes"] == pytest.approx(len(LARGE), abs=len(LARGE) / 2)


def test_the_status_misses_no_value_once_memory_is_accounted(monkeypatch):
    monkeypatch.setattr(sizes, "TOTAL_SAMPLES", 100)
    world = filled(sorted((b"key:%d" % number for number in range(3000)), key=key_slot), range(2995, 3000))
    usage = MemoryUsage(world[0].machine.keyspace.databases[0], 0)
    assert 100_000 < world.status()["shards"][0]["bytes"] < len(LARGE), "the ledger is not complete yet"
    usage.count(3000)
    assert world.status()["shards"][0]["bytes"] == pytest.approx(5 * len(LARGE), rel=0.1)


@pytest.mark.parametrize("large", [range(3), range(997, 1000)])
def test_plans_count_the_large_values_of_a_crowded_slot(large):
    world = filled([f"{{tag}}{number}" for number in range(1000)], large)
    replica = world.node(0).control.replica
    ((_, _, by_slot),) = map(astuple, world.call(lambda done: Task(replica.call_later, sizes.measure(replica), done)))
    assert sum(by_slot) == pytest.approx(3 * len(LARGE), rel=0.1)
