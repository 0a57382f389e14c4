"""Transactions across shards with large replies, full disks and odd keys."""

from __future__ import annotations

from unittest import mock

import pytest

from raftkv.machine.alarms import NOSPACE, raise_command
from raftkv.machine.batch import ALARM, Group
from raftkv.machine.shards.transaction_orders import Once
from raftkv.protocol.encoder import encode_command
from raftkv.server.shards import Task, Transaction
from raftkv.store.slots import key_slot
from tests.unit.server.shards.harness import World
from tests.unit.server.shards.test_transaction_recovery import key_in, start


@pytest.fixture
def world():
    return World(2)


def run(world, commands, once=None):
    control, results = world.node(0).control, []
    steps = control.transactions.run(Transaction(0, commands, is_multi=True, once=once))
    Task(control.replica.call_later, steps, lambda reply, error: results.append(error or reply))
    world.until(lambda: results)
    return results[0]


def test_a_reply_that_is_too_large_as_a_whole_is_not_kept(world, monkeypatch):
    monkeypatch.setattr("raftkv.server.shards.transactions.completion.SESSION_REPLY_BYTES_MAX", 1500)
    keys = key_in(world, 0), key_in(world, 1)
    run(world, [[b"SET", key, b"x" * 1000] for key in keys])
    once, commands = Once(b"n" * 16, b"f" * 16, 60_000, 1 << 20, key_slot(keys[1])), [[b"GETDEL", key] for key in keys]
    assert run(world, commands, once).count(b"x") == 2000
    world.until(lambda: not world[1].machine.transactions.decisions)
    assert b"was applied, but its reply was too large" in run(world, commands, once)


def test_the_status_names_the_keys_of_a_part_that_locks_whole_slots():
    world = World(3)
    world.tasks = []
    near, far = b"\xff{%b}" % key_in(world, 0), key_in(world, 1)
    start(world, 2, [b"EVAL", b"return 1", b"1", near], [b"INCR", far])
    world.until(lambda: world[0].machine.transactions.prepared)
    world[2].kill_leader()
    world[1].kill_leader()
    world.until(world.node(0).control.recovery.in_doubt)
    assert world.node(0).control.recovery.in_doubt()[0].keys == [near.decode(errors="backslashreplace")]


@pytest.mark.parametrize("full", [0, 1])
def test_a_shard_with_a_disk_alarm_does_not_log_the_writes_that_it_refuses(world, full):
    keys = key_in(world, 0), key_in(world, 1)
    world[full].apply(Group(ALARM, 0, 1, encode_command(raise_command("n1", NOSPACE, "test"))))
    with mock.patch.object(world[full], "apply", wraps=world[full].apply) as apply:
        assert b"NOSPACE" in run(world, [[b"SET", key, b"payload"] for key in keys])
    assert not any(b"payload" in call.args[0].data for call in apply.call_args_list)
    assert run(world, [[b"DEL", *keys]]) == b"*1\r\n:0\r\n"


def test_a_computed_reply_without_effects_is_kept_under_its_idempotency_key(world):
    world.wait(2)  # the coordinator learns that it may follow patterns
    numbers, weight = key_in(world, 0), b"{%b}" % key_in(world, 0)
    run(world, [[b"RPUSH", numbers, weight], [b"SET", weight, b"old"]])
    once = Once(b"n" * 16, b"f" * 16, 60_000, 1 << 20, key_slot(numbers))
    commands = [[b"SORT", numbers, b"ALPHA", b"GET", b"*"]]
    assert run(world, commands, once).endswith(b":0\r\n*1\r\n*1\r\n$3\r\nold\r\n")
    run(world, [[b"SET", weight, b"new"]])
    assert run(world, commands, once).endswith(b":1\r\n*1\r\n*1\r\n$3\r\nold\r\n")
