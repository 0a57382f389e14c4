"""In C, a keyspace reuses its outermost savepoint, and scripts reuse a budget. Nothing may reach the next request."""

from __future__ import annotations

import sys
from operator import attrgetter

import pytest

from raftkv.commands.request_memory import RequestMemory, new_budget
from raftkv.commands.scripts.runtime import ScriptRuntime
from raftkv.store.database.savepoint import Savepoint
from raftkv.store.keyspace import Keyspace
from tests.unit.machine.test_request_memory import limited, loop


def test_a_rollback_keeps_what_the_previous_savepoint_committed():
    keyspace, old, effects = Keyspace(), bytes(1000), []
    database, references = keyspace[0], sys.getrefcount(old)
    database.set(b"deleted", old)
    database.set(b"long", bytes(20_000))
    Savepoint(keyspace)
    database.delete(b"deleted")
    database.patch(b"long", 1, [(0, b"x")])
    keyspace.after_commit(effects.append, 1)
    keyspace.commit_savepoints()
    assert sys.getrefcount(old) == references
    Savepoint(keyspace).commit()
    Savepoint(keyspace).roll_back()
    assert (database.get(b"deleted"), database.get(b"long")[:1], effects) == (None, b"x", [1])


def test_a_savepoint_that_has_ended_cannot_commit_a_later_one():
    keyspace = Keyspace()
    first = Savepoint(keyspace)
    first.commit()
    second = Savepoint(keyspace)
    first.commit()
    assert second.is_open


@pytest.mark.parametrize("size", [100, 30_000])
def test_each_script_of_an_entry_begins_with_a_budget_like_a_new_one(monkeypatch, size):
    node, run, budgets = limited(), ScriptRuntime.run, []

    def run_checked(self, ctx, *args):
        budgets.append([attrgetter(*RequestMemory.__slots__)(one) for one in (ctx.memory, new_budget(ctx))])
        assert budgets[-1][0] == budgets[-1][1]
        return run(self, ctx, *args)

    monkeypatch.setattr(ScriptRuntime, "run", run_checked)
    node.apply(*[loop("redis.call('SET', n, v) redis.call('PUBLISH', 'c', v)", 1, size)] * 3)
    assert len(budgets) >= 3
