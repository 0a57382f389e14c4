"""Concurrent transactions across shards take turns for memory, and are refused only before their decision."""

from __future__ import annotations

import pytest

from raftkv.machine.batch import OPEN, Group, SessionRequest
from raftkv.machine.memory import jobs_group
from raftkv.machine.shards.transaction_orders import Commit, Confirm, Forget, Once
from raftkv.server.shards import Task, Transaction
from raftkv.store.jobs import JobLimits
from raftkv.store.slots import key_slot
from raftkv.versions import LATEST
from tests.unit.machine.test_shard_transactions import Participant, attempt
from tests.unit.server.shards.harness import World
from tests.unit.server.shards.test_transaction_limits import run
from tests.unit.server.shards.test_transaction_recovery import key_in
from tests.unit.server.shards.twin_world import forget_version

MIB = 1 << 20


@pytest.fixture
def world():
    world = World(2)
    world.keys = [key_in(world, 0), key_in(world, 1)]
    world.counters = [b"{%b}n" % key for key in world.keys]
    world.until(lambda: world.node(0).control.view.cluster_version(1) == LATEST)
    run(world, [[b"SET", key, bytes(MIB)] for key in world.keys])
    allowances = world.allowances = world.node(0).control.transactions.allowances
    allowances.memory.set_limit(8 * MIB, lambda: False)
    yield world
    assert allowances.first_bytes == allowances.large_bytes == allowances.request_bytes == len(allowances.line) == 0


def run_together(world, requests):
    control, results = world.node(0).control, []
    for commands in requests:
        steps = control.transactions.run(Transaction(0, commands, is_multi=True))
        Task(control.replica.call_later, steps, lambda reply, error: results.append(error or len(reply)))
    world.until(lambda: len(results) == len(requests))
    return results


@pytest.mark.parametrize("kind", ["read", "logged read", "write", "copy"])
def test_large_transactions_run_once_and_do_not_hold_up_small_ones(world, kind):
    commands = {
        "read": [[b"MGET", *world.keys]],
        "logged read": [[b"EVAL_RO", b"return redis.call('GET', KEYS[1])", b"1", key] for key in world.keys],
        "write": [*([b"INCR", key] for key in world.counters), [b"MGET", *world.keys]],
        "copy": [[b"EVAL_RO", b"return redis.call('MGET', unpack(KEYS))", b"2", *world.keys]],
    }[kind]
    sizes = run_together(world, [commands] * 5 + [[[b"MGET", b"a", b"b"]]])
    assert [size // MIB for size in sizes] == [0, 2, 2, 2, 2, 2]
    finished = world.now
    world.until(lambda: not any(world[shard].machine.transactions.outcomes.large for shard in (0, 1)))
    assert world.now < finished + 1
    assert run(world, [[b"MGET", *world.counters]]).count(b"5") == (2 if kind == "write" else 0)


@pytest.mark.parametrize("is_once", [False, True])
def test_replies_that_are_too_large_only_together_change_nothing(world, is_once):
    once = Once(b"n" * 16, b"f" * 16, 60_000, MIB, key_slot(world.keys[0])) if is_once else None
    reply = run(
        world, [*([b"INCR", key] for key in world.counters), [b"MGET", *world.keys * (3 if is_once else 7)]], once
    )
    assert b"nothing was done" in reply[:200]
    assert run(world, [[b"EXISTS", *world.counters]]) == b"*1\r\n:0\r\n"


def test_the_limit_on_replies_holds_before_the_coordinator_has_heard_a_shards_version(world):
    forget_version(world, 1)
    reply = run(world, [*([b"INCR", key] for key in world.counters), [b"MGET", *world.keys * 7]])
    assert b"nothing was done" in reply[:200]
    assert run(world, [[b"EXISTS", *world.counters]]) == b"*1\r\n:0\r\n"


def test_a_large_transaction_does_not_start_while_client_buffers_are_full(world):
    world.allowances.when_room = lambda _action: None
    assert run(world, [[b"GETDEL", key] for key in world.keys]).code == "TRYAGAIN"
    assert run(world, [[b"EXISTS", *world.keys]]) == b"*1\r\n:2\r\n"


def test_the_confirmed_replies_of_sessions_give_way_to_newer_ones():
    shard = Participant(restarts=False)
    shard.version = LATEST
    shard.apply(jobs_group(JobLimits(False, (), MIB, 0, MIB)))
    for number in range(1, 9):
        identity = bytes.fromhex(shard.apply(Group(OPEN, 0, 0, b"", numbers=(9000,))).decode())
        shard.decide(number, "INCR a", session=SessionRequest(identity, 1, 0))
        shard.order(Confirm([(attempt(number), bytes(200_000))]))
    assert sum(len(session.replies[1][0]) for session in shard.machine.sessions.by_id.values()) < MIB // 2


def test_a_retry_needs_room_for_its_stored_reply(world):
    once = Once(b"n" * 16, b"f" * 16, 60_000, 9 * MIB, key_slot(world.keys[1]))
    commands = [[b"GETDEL", key] for key in world.keys]
    assert [len(run(world, commands, once)) // MIB for _ in range(2)] == [2, 2]
    world.allowances.when_room = lambda _action: None
    assert run(world, commands, once).code == "TRYAGAIN"


def test_the_commands_that_wait_are_bounded(world):
    results = run_together(world, [[[b"SET", key, bytes(MIB // 2)] for key in world.keys]] * 6)
    assert [getattr(result, "code", "") for result in results] == ["TRYAGAIN"] * 2 + [""] * 4


@pytest.mark.parametrize("restarts", [False, True])
def test_a_part_waits_while_the_shard_keeps_the_replies_of_others(restarts):
    shard = Participant(restarts)
    shard.version = LATEST
    shard.run("SETRANGE a 400000 x", "SETRANGE b 400000 x")
    shard.apply(jobs_group(JobLimits(False, (), MIB, 0, MIB)))
    assert [shard.prepare(1, "GETDEL a").state, shard.prepare(2, "GETDEL b").state] == ["prepared", "full"]
    shard.order(Commit(attempt(1)))
    assert (shard.decide(3, "GETDEL b").state, shard.read("EXISTS b")) == ("full", 1)
    shard.order(Forget([attempt(1)]))
    assert shard.order(Commit(attempt(1))).replies is None
    assert shard.decide(4, "GETDEL b").state == shard.prepare(1, "GETDEL a").state == "committed"
