"""Transactions with an idempotency key, whose watched keys change or move."""

from __future__ import annotations

from functools import partial

import pytest

from raftkv.machine.shards.transaction_orders import Once
from raftkv.server.shards import MoveSlots, Task
from raftkv.store.slots import key_slot
from tests.unit.server.shards.harness import World
from tests.unit.server.shards.test_transaction_recovery import key_in, start


def finished(world, results):
    world.until(lambda: results)
    return results[0]


@pytest.mark.parametrize("has_committed", [False, True])
def test_a_changed_watch_gets_its_reply_when_the_idempotency_key_has_moved(has_committed, monkeypatch):
    world = World(3)
    world.tasks = []
    world.wait(2)
    keys = key_in(world, 0), key_in(world, 1)
    slot, node = key_slot(keys[1]), world.node(2)
    watch = node.control.transactions.watch(0, keys)
    watches = tuple(world.call(partial(Task, node.control.replica.call_later, watch)))
    commands = [[b"INCR", key] for key in keys]
    options = {"watches": watches, "once": Once(b"n" * 16, b"f" * 16, 60_000, 1 << 20, slot)}
    # Either an earlier attempt changes the watched keys, or another client does.
    finished(world, start(world, 2, *commands, **(options if has_committed else {})))

    world.change(MoveSlots(slot, slot, 0))
    world.finish()
    owner = node.view.owner
    monkeypatch.setattr(node.view, "owner", lambda asked: 1 if asked == slot else owner(asked))  # it has not heard yet

    reply = finished(world, start(world, 2, *commands, **options))
    assert isinstance(reply, bytes), repr(reply)
    assert reply.endswith(b":1\r\n*2\r\n:1\r\n:1\r\n" if has_committed else b"*-1\r\n")
    assert world[0].run([b"GET", keys[0]], [b"GET", keys[1]]) == [b"1", b"1"]
