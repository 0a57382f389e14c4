"""An eviction function keeps its protected keys through slot moves and rollbacks, unless a bug is injected."""

from contextlib import contextmanager
from dataclasses import replace

import pytest

from chaos.sim.profiles import PROFILES
from chaos.sim.shards.eviction import simulate_eviction
from raftkv.commands import atomicity
from raftkv.machine.shards import transfer

PROTECTED = replace(PROFILES["protected"], storm_s=3.0, fault_gap_s=2.0)


@pytest.mark.parametrize(
    ("seed", "nodes", "profile"),
    [(1, 1, PROTECTED), *(pytest.param(seed, 3, PROFILES["protected"], marks=pytest.mark.soak) for seed in (1, 2, 3))],
)
def test_protected_keys_survive(seed, nodes, profile):
    result = simulate_eviction(seed, profile, nodes)
    assert not result.violation, "\n".join([result.violation, *result.notes])
    assert all(result.guards[name] for name in ("evicted_keys", "moves_given", "rolled_back_scripts"))


def moved_keys_are_not_counted(monkeypatch):
    unobserved = transfer._unobserved

    @contextmanager
    def without_ledger(database):
        ledger, database.ledger = database.ledger, None
        with unobserved(database):
            yield database
        database.ledger = ledger

    monkeypatch.setattr(transfer, "_unobserved", without_ledger)


def a_refused_script_keeps_its_writes(monkeypatch):
    end = atomicity.end
    monkeypatch.setattr(atomicity, "end", lambda savepoint, **_: end(savepoint, is_refused=False))


@pytest.mark.parametrize(
    ("bug", "kind"), [(moved_keys_are_not_counted, "not counted"), (a_refused_script_keeps_its_writes, "wrong victim")]
)
def test_an_injected_bug_is_found(monkeypatch, bug, kind):
    bug(monkeypatch)
    assert any(simulate_eviction(seed, PROTECTED, 1).violation.startswith(kind) for seed in range(1, 6))
