"""The digests of a simulated cluster compare the fast and the general command paths."""

from __future__ import annotations

from chaos.sim.cluster.fast_path import FastPathMachine, machine_of
from chaos.sim.explore.plan import Plan
from chaos.sim.explore.search import run
from raftkv.store.keyspace import Database


def test_a_cluster_has_members_on_both_paths():
    assert {type(machine_of(f"n{number}", 8)) for number in range(1, 4)} == {FastPathMachine, FastPathMachine.__base__}


def test_a_fast_path_that_behaves_differently_is_detected(monkeypatch):
    run_from_bytes = Database.run

    def with_a_ghost(self, data, at, most, proto, *, writes):
        self.set(b"ghost", b"which no client asks for")
        return run_from_bytes(self, data, at, most, proto, writes=writes)

    monkeypatch.setattr(Database, "run", with_a_ghost)
    assert "digest: states differ" in run(Plan(1, "storm")).violation
