"""The groups of all nodes share their rounds, and each runs exactly once if the leader that coordinates them fails."""

from __future__ import annotations

import pytest

from raftkv.server.shards import MoveSlots, Task, delegation
from raftkv.server.shards.transactions.coordinator import DELEGATED_REPLY_BYTES
from raftkv.store.slots import key_slot
from tests.unit.server.shards.harness import DELAY_S, World
from tests.unit.server.shards.test_groups import entries, replies, submit
from tests.unit.server.shards.twin_world import direct, key_on


@pytest.fixture
def world():
    world = World(3, size=3)
    world.wait(2)  # every node learns the shards' versions
    return world


@pytest.fixture
def keys(world):
    return [key_on(world, shard) for shard in range(3)]


def increments(world, keys, via=(0, 1), each=2):
    return [submit(world, *(["INCR", key] for key in keys), via=shard) for shard in via for _ in range(each)]


def leader(world):
    return next(node for node in world[2].nodes if node.node_id == world[2].leader).control


def intercept(world, handler):
    """Replace the handler of the decider's leader, and return it."""
    control = leader(world)
    control.rpc._handlers[delegation.DELEGATE.name] = delegation.DELEGATE, handler
    return control.groups.submit_delegated


def assert_ran_once(world, keys, outcomes):
    assert sorted(replies(world, outcomes)) == [[count + 1] * len(keys) for count in range(len(outcomes))]
    world.wait(5)
    assert [direct(world, "GET", key) for key in keys] == [b"%d" % len(outcomes)] * len(keys)
    assert not any(
        group.machine.transactions.prepared or group.machine.transactions.decisions for group in world.groups
    )


def test_the_groups_of_two_nodes_share_their_entries(world, keys):
    before, outcomes = entries(world), increments(world, keys)
    replies(world, outcomes)
    assert entries(world) - before == 5
    assert_ran_once(world, keys, outcomes)
    assert [world.node(shard).control.transactions.counters.several_shards for shard in range(3)] == [2, 2, 0]


def test_a_node_without_concurrent_writes_coordinates_them_itself(world, keys, monkeypatch):
    monkeypatch.delattr(delegation.Delegator, "run")
    for count in 1, 2:
        assert replies(world, increments(world, keys, via=[0], each=1)) == [[count] * 3]


@pytest.mark.parametrize("steps", range(14))
def test_clients_get_their_replies_whenever_the_leader_fails(world, keys, steps):
    outcomes = increments(world, keys)
    world.wait(steps * DELAY_S)
    world[2].kill_leader()
    assert_ran_once(world, keys, outcomes)


@pytest.mark.parametrize("is_confirmed", [False, True])
def test_a_lost_answer_is_recovered_from_the_shards(world, keys, monkeypatch, is_confirmed):
    serve = intercept(world, lambda group, _done: serve(group, lambda *_answer: None))
    monkeypatch.setattr(delegation, "_CALL_S", 1.0 if is_confirmed else 0.1)
    monkeypatch.setattr("raftkv.server.shards.slow_calls.EXTENSION_S_MAX", 0)
    outcomes = increments(world, keys)
    replies(world, outcomes)
    assert bool(world[2].machine.transactions.decisions) is not is_confirmed
    assert_ran_once(world, keys, outcomes)


def test_a_late_request_does_not_run_after_its_node_has_run_the_group(world, keys):
    serve = intercept(world, lambda *request: world.later(3, lambda: serve(*request)))
    assert_ran_once(world, keys, increments(world, keys))


def test_a_leader_that_would_not_decide_hands_the_group_back(world, keys, monkeypatch):
    held, slot = [], key_slot(keys[2].encode())
    monkeypatch.setattr(delegation, "_CALL_S", 20.0)
    serve = intercept(world, lambda group, _done: held.append(group))
    outcomes = increments(world, keys)
    world.change(MoveSlots(slot, slot, 1))
    world.finish()
    assert len(held) == 2
    for group in held:
        serve(group, lambda *_answer: None)
    assert_ran_once(world, keys, outcomes)


def test_large_replies_stay_out_of_the_log(world, keys):
    direct(world, "SET", large := key_on(world, 0, "large"), value := b"x" * DELEGATED_REPLY_BYTES)
    readers = [submit(world, ["GET", large], ["SET", key_on(world, 2, "other"), 1]) for _ in range(2)]
    assert_ran_once(world, keys, increments(world, keys, via=[1]))
    assert replies(world, readers) == [[value, b"OK"]] * 2
    assert len(world[2].machine.transactions.packed()) < len(value)


def test_clients_that_keep_writing_end_up_in_one_group(world, keys):
    early = increments(world, keys, via=[0])
    world.until(lambda: world[0].machine.transactions.prepared)
    waiting = increments(world, keys, via=[0])
    replies(world, early)
    world.wait(DELAY_S)
    replies(world, waiting + increments(world, keys, via=[0]))
    assert world[2].machine.transactions.decided[0] == 2


def test_a_leader_that_stops_finishes_its_groups_and_takes_no_more(world, keys):
    outcomes = increments(world, keys)
    world.until(lambda: world[0].machine.transactions.prepared)
    control = leader(world)
    world.call(lambda done: Task(world.later, control.groups.drain(), done))
    assert not any(group.machine.transactions.prepared for group in world.groups)
    assert_ran_once(world, keys, outcomes + increments(world, keys))
    assert world[2].machine.transactions.decided[0] == 3


@pytest.mark.parametrize("is_congested", [False, True])
def test_a_congested_node_does_not_compete_with_a_leader_that_had_no_time(world, keys, is_congested):
    def decline_once(group, done):
        offers.append(group)
        return serve(group, done) if len(offers) > 1 else done(delegation.NOT_STARTED, None)

    offers, serve = [], intercept(world, decline_once)
    world.node(0).control.transactions.latency.on_backlog(2.0 if is_congested else 0.0)
    assert_ran_once(world, keys, increments(world, keys, via=[0]))
    assert len(offers) == 1 + is_congested
