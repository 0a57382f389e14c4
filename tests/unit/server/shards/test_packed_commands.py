"""Packed commands in transactions across shards, and pipelines that stop at a refusal."""

from __future__ import annotations

import pytest

from raftkv.errors import BusyError
from raftkv.machine.batch import IN_ORDER, OPEN, PLAIN, Group, SessionRequest
from raftkv.machine.packed import pack
from raftkv.machine.results import NOT_RUN
from raftkv.machine.runner import Runner
from raftkv.protocol.encoder import encode_commands
from raftkv.server.shards import Transaction
from raftkv.server.shards.tasks import Task
from raftkv.store.placement import Placement, PlacementRule
from raftkv.store.slots import FROZEN, SLOTS, key_slot
from tests.unit.server.shards.harness import World

KEYS = [b"key%d" % at for at in range(20)]


@pytest.fixture
def world():
    world = World(2)
    world.wait(2)
    return world


def transact(world, commands, *, is_packed=True):
    logged = [pack(encode_commands(commands), len(commands), 3, ())] if is_packed else commands
    steps = world.node(0).control.transactions.run(Transaction(0, logged, 3, is_multi=True))
    return world.call(lambda done: Task(world.later, steps, done))


@pytest.mark.parametrize("has_fast_path", [True, False])
def test_packed_commands_reply_as_parsed_ones_do(world, monkeypatch, has_fast_path):
    lines = (
        b"SET %b 1",
        b"INCRBYFLOAT %b 0.5",
        b"LPOP %b",
        b"GET %b",
        b"DEL %b",
        b"HSET %b a b",
        b"HGETALL %b",
        b"DEL %b",
    )
    commands = [(line % key).split() for line in lines for key in KEYS]
    expected = transact(world, commands, is_packed=False)
    monkeypatch.setattr(Runner, "has_fast_path", lambda _runner, **_: has_fast_path)
    assert transact(world, commands) == expected
    assert transact(world, [[b"GET", key] for key in KEYS]) == b"*20\r\n" + b"_\r\n" * 20
    world.wait(0.1)
    assert not any(group.machine.keyspace.locked_slots for group in world.groups)


@pytest.mark.parametrize("has_fast_path", [True, False])
def test_packed_commands_whose_replies_are_too_large_change_nothing(world, monkeypatch, has_fast_path):
    monkeypatch.setattr("raftkv.machine.shards.transactions.REPLY_BYTES_MAX", 1000)
    monkeypatch.setattr(Runner, "has_fast_path", lambda _runner, **_: has_fast_path)
    commands = [[b"SET", key, b"x" * 500, b"get"] for key in KEYS * 2]
    assert transact(world, commands).startswith(b"-EXECABORT")
    assert [group.keys() for group in world.groups] == [0, 0]


def test_a_shard_finds_the_slots_of_packed_commands_under_its_own_rules(world):
    """The coordinator has not heard of the rule, which takes the keys to its own shard."""
    keys = [key for key in KEYS if world[0].state.map.owner(key_slot(key)) == 1]
    slot = next(slot for slot in range(SLOTS) if world[0].state.map.owner(slot) == 0)
    world[1].machine.keyspace.placement = Placement((PlacementRule(slot, (b"key",)),))
    with pytest.raises(BusyError):
        transact(world, [[b"INCR", key] for key in keys])
    assert world[1].keys() == 0


def test_an_ordered_pipeline_stops_at_a_refusal(world):
    own, foreign = (next(key for key in KEYS if world[0].state.map.owner(key_slot(key)) == at) for at in (0, 1))
    session = bytes.fromhex(world[0].apply(Group(OPEN, 0, 0, b"", numbers=(60_000,))).decode())
    data = encode_commands([[b"INCR", own], [b"INCR", foreign], [b"INCR", own]])
    replies, _ = world[0].apply(Group(PLAIN, 0, 3, data, (), SessionRequest(session, 1, 0), (2, IN_ORDER)))
    assert replies == b":1\r\n-WRONGSHARD %d\r\n%b" % (key_slot(foreign), NOT_RUN)


def test_packed_commands_do_not_wait_for_a_slot_that_moves(world):
    for group in world.groups:
        group.machine.keyspace.rebalancing = True
        group.machine.keyspace.slot_states[key_slot(KEYS[0])] = FROZEN
    began = world.now
    assert transact(world, [[b"INCR", key] for key in KEYS]).startswith(b"-EXECABORT")
    assert (world.now - began < 1, [group.keys() for group in world.groups]) == (True, [0, 0])
