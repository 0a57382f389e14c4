"""What a change of the shards checks before it logs its plan."""

import pytest

from raftkv.access.scripts import as_unrestricted
from raftkv.errors import RaftKVError
from raftkv.history.state import History
from raftkv.server.shards import Memory, Remove
from raftkv.versions import LATEST, V8
from tests.unit.cold_values import spill
from tests.unit.server.shards.harness import World
from tests.unit.server.shards.test_control import fill
from tests.unit.server.shards.twin_world import key_on


def library(body, flags=""):
    register = f"redis.register_function{{function_name='f', callback=function(keys) {body} end, flags={{{flags}}}}}"
    return ["FUNCTION", "LOAD", f"#!lua name=lib\n{register}"]


def rule(source, target):
    return [["TS.CREATE", source], ["TS.CREATE", target], ["TS.CREATERULE", source, target, "AGGREGATION", "sum", 10]]


HOOK = as_unrestricted(b"HOOK.ADD audit k* AFTER f".split(), LATEST)


@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        ([library("redis.call('INCR', 'count')"), HOOK], "hook 'audit'"),
        ([library("return 1"), HOOK, ["SCHEMA.SET", "s", "k*", "{}"], *rule("{a}1", "{a}2")], None),
        ([library("return 1", "'no-cluster'")], "library 'lib'"),
        (rule("a", "b"), "'a' to 'b'"),
    ],
)
def test_the_first_add_names_what_would_stop_working(commands, expected):
    world = World(spares=1)
    assert not any(isinstance(reply, RaftKVError) for reply in world[0].run(*commands))
    for _ in ("in memory", "cold"):
        assert [expected in text for text in world.add(1, dry_run=True).warnings] == [True] * bool(expected)
        spill(world[0].machine.keyspace)


def test_a_new_shard_that_is_old_and_small():
    world = World()
    fill(world[0], 100, 1000)
    world.start(version=V8).free_bytes = 10_000
    old, small = world.add(1, dry_run=True).warnings
    assert ("cluster version 8" in old, "does not fit" in small) == (True, True)


def test_a_removal_that_does_not_fit_is_refused():
    world = World(shards=2)
    fill(world[1], 100, 1000)
    world[0].free_bytes = 10_000
    assert "shard 0 would receive" in world.change(Remove(1, dry_run=True)).warnings[0]
    with pytest.raises(RaftKVError, match=r"does not fit.*nothing was done"):
        world.change(Remove(1))
    assert world.status()["phase"] == "idle"
    world[0].free_bytes = 100_000
    assert not world.change(Remove(1)).warnings


@pytest.mark.parametrize(
    ("limit", "tiers", "indexed", "warns"),
    [
        pytest.param(30_000, False, False, True, id="eviction"),
        pytest.param(80_000, False, False, False, id="room for the keys"),
        pytest.param(80_000, False, True, True, id="no room for their index entries"),
        pytest.param(30_000, True, False, False, id="values go to disk"),
        pytest.param(30_000, True, True, True, id="index entries do not"),
    ],
)
def test_a_new_shard_must_hold_its_keys_and_their_index_entries(limit, tiers, indexed, warns):
    world = World(spares=1)
    if indexed:
        world[0].run(["FT.CREATE", "index", "SCHEMA", "text", "TEXT"])
    words = [" ".join(f"word{number}x{at}" for at in range(80)) for number in range(100)]
    world[0].run(*(["HSET", f"k{number}", "text", text] for number, text in enumerate(words)))
    world[1].memory = Memory(0, limit, tiers)
    assert ["shard 1 would need" in text for text in world.add(1, dry_run=True).warnings] == [True] * warns


@pytest.mark.parametrize(
    ("age_s", "writes", "size", "expected"),
    [
        pytest.param(3600, 1, 1, None, id="the same horizon"),
        pytest.param(3600, 30, 1, "shard 1 begins 10", id="a later horizon"),
        pytest.param(10, 5, 1, None, id="versions that are too old anyway"),
        pytest.param(3600, 1, 5000, "shard 1 is not recording", id="an overflow"),
        pytest.param(3600, 1, 3000, "exceed its BYTES", id="too many versions"),
    ],
)
def test_a_plan_warns_if_the_target_would_lose_history(age_s, writes, size, expected):
    world = World(shards=2)
    for group in world.groups:
        History.keep(group.machine.keyspace, 0, b"key", 1000 * age_s, 4000)
        group.run(["SET", key_on(world, group.index), 1])
    for group in world.groups:
        group.skew_ms = 100_000
    for _ in range(writes):
        world[1].run(["SET", key_on(world, 1), "x" * size])
    world[0].run(["SET", key_on(world, 0), 2])
    warnings = world.change(Remove(1, dry_run=True)).warnings
    assert [expected in text and "shard 0 would lose" in text for text in warnings] == [True] * bool(expected), warnings
