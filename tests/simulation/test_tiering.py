"""The `tiering` profile finds injected bugs, and sends snapshots between nodes with and without a tier.

test_simulation.py shows that the profile passes without the bugs.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from chaos.sim.cluster.member import SimMember
from chaos.sim.profiles import PROFILES
from chaos.sim.simulation import simulate
from raftkv.machine.machine import StateMachine
from raftkv.store.cold import ColdStore
from raftkv.store.keyspace import Database
from tests.repetition import scaled
from tests.simulation.engines import Simulator

SHORT = replace(PROFILES["tiering"], storm_s=3.0, calm_s=0.3)
WRONG_DATA = {"stale read", "lost write", "digest", "halt", "reply", "invented"}


def installs_an_earlier_value():
    earlier = {}

    def bug(install, database, key, stub, value):
        stale = earlier.setdefault((database, key), value) if type(value) is bytes else value
        return install(database, key, stub, stale)

    return bug


def skips_verification():
    def bug(read, store, stubs):
        return read(store, stubs) if store.engine.fault != "damaged" else store.engine.read([s.record for s in stubs])

    return bug


def deletes_after_reading():
    def bug(install, database, key, stub, value):
        installed = install(database, key, stub, value)
        stub.store.engine.delete([stub.record])
        return installed

    return bug


def forgets_garbage_during_a_stall():
    def bug(collect, store, limit):
        if store.engine.fault == "stalled":
            store.take_freed()
        return collect(store, limit)

    return bug


BUGS = (
    (Database, "install", installs_an_earlier_value, "tier_slow", WRONG_DATA),
    (ColdStore, "read", skips_verification, "tier_damaged", WRONG_DATA),
    (Database, "install", deletes_after_reading, "tier_slow", {"record lost"}),
    (ColdStore, "collect", forgets_garbage_during_a_stall, "tier_stalled", {"record leaked"}),
)
"""(owner, patched attribute, factory of the bug, fault, expected violations). A bug receives what it replaces."""


@pytest.mark.parametrize("case", BUGS, ids=lambda case: case[2].__name__)
def test_an_injected_bug_is_found(finds, monkeypatch, case):
    owner, name, make_bug, fault, kinds = case
    original, bug = getattr(owner, name), make_bug()
    monkeypatch.setattr(owner, name, lambda *args: bug(original, *args))
    finds(Simulator(replace(SHORT, faults={fault: 1}), range(1, 11)), kinds)


@pytest.mark.soak
def test_snapshots_travel_between_nodes_with_and_without_a_tier(monkeypatch):
    adopt, seen = StateMachine.adopt, set()

    def noting(machine, staging):
        receiver = SimMember.running
        leader = receiver.world.leader()
        if leader is not None and receiver.world.checks.boots.get(receiver.key, (0,))[0] == receiver.incarnation:
            seen.add((leader.tier is not None, receiver.tier is not None))
        adopt(machine, staging)

    monkeypatch.setattr(StateMachine, "adopt", noting)
    for seed in range(1, 21):
        assert not simulate(seed, replace(SHORT, faults={"kill": 1}, fault_gap_s=1.5, tiering=0.5, clients=3)).violation
        if seen >= {(True, False), (False, True), (True, True)}:
            return
    pytest.fail(f"only these pairs of (sender, receiver) had a tier: {seen}")


@pytest.mark.soak
@pytest.mark.parametrize("more", [{"scripts": True}, {"expiring": 2}, {"pipelines": 3, "waiting": 1}, {"relaxed": 0.6}])
def test_other_workloads(more):
    for seed in range(1, 1 + scaled(3)):
        assert not simulate(seed, replace(PROFILES["tiering"], **more)).violation, seed
