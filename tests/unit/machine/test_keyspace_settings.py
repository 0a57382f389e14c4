"""The settings of the whole keyspace: their copies, and how they combine with those of a shard and of a node."""

import pytest

from raftkv.config import Settings
from raftkv.machine.batch import encode_group, header
from raftkv.machine.catalog import catalog_group
from raftkv.machine.components import control_group
from raftkv.machine.memory import settings_group
from raftkv.machine.required_versions import group_requirement
from raftkv.machine.settings import EVICTION_POLICY, NOTIFICATIONS, SETTINGS, configure_group
from raftkv.machine.shards.orders import Enlist
from raftkv.server.memory.limits import effective_settings
from raftkv.versions import LATEST, V10, V11
from tests.unit.machine.shard_machines import DIRECTORY, ShardMachine, code_of, group_of

TURN_ON = configure_group({NOTIFICATIONS: "KEA"})


def publish(home, other):
    return [other.apply(catalog_group(order)) for order in home.machine.catalog.content().orders_after(None)][-1]


def classes(shard):
    return shard.machine.settings.get(NOTIFICATIONS, "own")


def policy(shard, own="noeviction"):
    return effective_settings(Settings(maxmemory_policy=own), shard.machine.memory.settings).maxmemory_policy


def test_a_new_shard_drops_its_own_settings_and_cannot_change_the_copy():
    home, other = ShardMachine(0), ShardMachine()
    other.apply(TURN_ON)
    other.order(Enlist(1, DIRECTORY))
    publish(home, other)
    assert (code_of(other.apply(TURN_ON)), classes(other)) == ("TRYAGAIN", "own")
    for value, expected in (("", ""), ("Ex", "Ex"), (None, "own")):
        home.apply(configure_group({NOTIFICATIONS: value}))
        publish(home, other)
        other.restart()
        assert classes(home) == classes(other) == expected


def test_settings_need_version_11():
    home, other = ShardMachine(0), ShardMachine(1)
    home.apply(TURN_ON)
    other.version = V10
    assert "cannot be read" in str(publish(home, other))
    assert group_requirement(TURN_ON).version == V11


@pytest.mark.parametrize("args", [(), (b"\xc1",), (b"\x81\xa1\xff\xc0",), (b"\x80", b"\x80")])
def test_a_malformed_change_is_refused(args):
    assert "cannot be read" in str(ShardMachine().apply(control_group(SETTINGS, *args)))


def test_a_change_is_announced_after_its_entry_and_after_loading():
    machine, seen = ShardMachine().machine, []
    machine.settings.on_change = lambda: seen.append(machine.keyspace[0].size)
    machine.apply(1, header(1000, LATEST) + encode_group(TURN_ON) + encode_group(group_of("SET k v")))
    machine.apply(2, header(1000, LATEST) + encode_group(group_of("SET other v")))
    machine.load([*machine.dump()])
    assert seen == [1, 2]


def test_the_latest_policy_wins():
    home, other = ShardMachine(0), ShardMachine(1)
    for _ in range(2):
        home.apply(configure_group({EVICTION_POLICY: "allkeys-lru"}))
        publish(home, other)
        assert policy(home) == policy(other) == "allkeys-lru"
        other.apply(settings_group({EVICTION_POLICY: "volatile-ttl"}))
        home.apply(TURN_ON)
        publish(home, other)
        assert policy(other) == "volatile-ttl"
    home.apply(settings_group({EVICTION_POLICY: ""}))
    assert policy(home) == "noeviction"
    home.apply(configure_group({EVICTION_POLICY: None}))
    publish(home, other)
    assert policy(other) == "noeviction"


def test_the_policy_of_all_shards_does_not_turn_tiering_off():
    home, other = ShardMachine(0), ShardMachine(1)
    other.apply(settings_group({EVICTION_POLICY: "tier"}))
    home.apply(configure_group({EVICTION_POLICY: "allkeys-lru"}))
    publish(home, other)
    assert policy(home, own="tier") == policy(other) == "tier"
