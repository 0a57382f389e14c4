"""Each check of the `memory` profile finds an injected bug.

test_simulation.py shows that the profile passes without them.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from chaos.sim.profiles import PROFILES
from chaos.sim.workloads.memory import POLICIES
from raftkv.machine import forced_eviction
from raftkv.machine.expiry import Expiry
from raftkv.machine.growth import GrowthLimit
from raftkv.machine.memory import MemoryState
from raftkv.machine.runner import Runner
from raftkv.server.memory.budget import MemoryBudget
from tests.simulation.engines import Simulator

SHORT = replace(PROFILES["memory"], storm_s=2.0, calm_s=0.5)


def seeds_of(policy):
    return range(POLICIES.index(policy), 60, len(POLICIES))


def nothing(*_):
    return None


def removes_none(*_):
    return 0


def forgets_growth(restore, memory, *args):
    restore(memory, *args)
    memory._runner.growth.grown = 0


def by_local_use(_by_slot, databases, _rng):
    database = databases[0]
    ledger = database.ledger
    return ((0, key) for key in sorted(database.keys(), key=lambda key: ledger.row(key)[1] % 7 if ledger else 0))


def any_key(evict, memory, context, wanted):
    evictable, memory.evictable = memory.evictable, b"ANY"
    freed = evict(memory, context, wanted)
    memory.evictable = evictable
    return freed


def writes_anyway(run_any, runner, context, argv):
    reply = run_any(runner, context, argv)
    if argv[0] == b"SET":
        context.db.set(argv[1], argv[2])
    return reply


BUGS = (
    ("noeviction", MemoryBudget, "_renew_ceiling", lambda *_: [], "above maxmemory"),
    ("allkeys-lru", GrowthLimit, "admit", nothing, "above maxmemory"),
    ("noeviction", MemoryState, "restore", forgets_growth, "memory state"),
    ("allkeys-lru", forced_eviction, "_by_slot", by_local_use, "memory state"),
    ("volatile-lru", MemoryState, "_evict_forced", any_key, "wrong victim"),
    ("noeviction", Runner, "_run_any", writes_anyway, "refused write"),
    ("allkeys-lru", Expiry, "after", removes_none, "expiry behind"),
)
"""(policy, owner, patched attribute, bug, expected violation). A bug receives the function that it replaces."""


@pytest.mark.parametrize("case", BUGS, ids=lambda case: f"{case[2]}-{case[4]}")
def test_an_injected_bug_is_found(finds, monkeypatch, case):
    policy, owner, name, bug, kind = case
    original = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *args: bug(original, *args))
    finds(Simulator(SHORT, seeds_of(policy)), kind)


def test_a_forced_eviction_of_a_protected_key_is_found(finds, monkeypatch):
    set_ceiling = MemoryState._set_ceiling
    monkeypatch.setattr(MemoryState, "_set_ceiling", lambda memory, ceiling, *_: set_ceiling(memory, ceiling, b"ANY"))
    finds(Simulator(replace(PROFILES["protected"], storm_s=2.0, calm_s=0.5)), "wrong victim")
