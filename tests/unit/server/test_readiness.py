"""A leader wakes one waiter for each element."""

from __future__ import annotations

from types import SimpleNamespace

from raftkv.commands.registry import Context
from raftkv.machine.machine import StateMachine
from raftkv.server.shards.transactions.readiness import Condition, Poll, Readiness
from raftkv.store.database.savepoint import Savepoint
from raftkv.store.slots import OWNED, SLOTS


def test_a_pop_that_is_rolled_back_wakes_no_second_waiter():
    machine, soon, woken, handlers = StateMachine(), [], [], []
    replica = SimpleNamespace(
        machine=machine,
        state=machine.shards,
        clock=SimpleNamespace(monotonic=float),
        call_later=lambda delay_s, function: delay_s or soon.append(function),
    )
    Readiness(replica, SimpleNamespace(register=lambda _method, handler: handlers.append(handler)))

    def run(*argv):
        machine.keyspace.local = False
        machine.runner.run_one(Context(machine.keyspace), [*argv])

    def settle():
        while soon:
            soon.pop()()

    run(b"RPUSH", b"jobs", b"x")
    machine.keyspace.slot_states = bytearray([OWNED]) * SLOTS
    for node, waited_ms in (("older", 2), ("newer", 1)):
        poll = Poll(node, [(Condition(0, b"jobs", (b"BLPOP", b"jobs", b"0")), [waited_ms])])
        handlers[0](poll, lambda _counts, _error, node=node: woken.append(node))
    settle()
    assert woken == ["older"]

    savepoint = Savepoint(machine.keyspace)
    run(b"LPOP", b"jobs")
    savepoint.roll_back()
    settle()
    assert woken == ["older"]
    run(b"RPUSH", b"jobs", b"y")
    settle()
    assert woken == ["older", "newer"]
