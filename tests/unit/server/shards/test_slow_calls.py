"""A transaction waits for a leader that is slow, but not for one that has failed."""

from __future__ import annotations

import math

import pytest

from raftkv.server.shards.messages import Method
from raftkv.server.shards.tasks import Task
from tests.unit.server.shards.harness import World
from tests.unit.server.shards.test_groups import replies, submit
from tests.unit.server.shards.twin_world import key_on

NEVER = Method("never answered", None, None, leader_only=True, repeatable=False)


@pytest.fixture
def world():
    world = World(3, size=3)
    world.wait(2)
    return world


def test_a_transaction_commits_on_a_leader_that_misses_every_timeout(world):
    world[1].when_led = lambda done, work: world.later(1.3, lambda: done(work(), None))
    assert replies(world, [submit(world, ["MSET", key_on(world, 1), 1, key_on(world, 2), 1])]) == [b"OK"]
    assert world.node(0).control.transactions.counters.retries == 0


@pytest.mark.parametrize(
    ("fault", "patience_s", "expected_s"),
    [
        (lambda world: None, math.inf, 4),
        (lambda world: None, 2.5, 2.5),
        (lambda world: None, 0, 1),
        (lambda world: world[1].kill_leader(), math.inf, 1),
        (lambda world: world.unreachable.add(world[1].cluster_id), math.inf, 1),
    ],
)
def test_how_long_an_unanswered_call_takes(world, fault, patience_s, expected_s):
    world[1].nodes[0].control.rpc.register(NEVER, lambda _request, _done: fault(world))
    errors, began = [], world.now
    call = world.node(0).control.rpc.request(1, NEVER, None, 1.0, began + patience_s)
    Task(world.later, call, lambda _result, error: errors.append(error))
    world.until(lambda: errors)
    assert world.now - began == pytest.approx(expected_s, abs=0.1)
    world.wait(5)
    assert [error.code for error in errors] == ["UNKNOWN"]
