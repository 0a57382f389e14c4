"""Followers that never have the RAM for two states discard theirs for every incoming snapshot."""

from __future__ import annotations

import errno
from itertools import cycle

import pytest

from raftkv.consensus.repair.apply_recovery import ApplyRecovery
from raftkv.consensus.snapshots.receiver import SnapshotReceiver
from tests.simulation.repair_cluster import cluster
from tests.simulation.test_simulation import run_full
from tests.simulation.test_state_repair import finish, spoil, start

DISCARDS = "states_discarded_for_snapshots"
OTHERS = ["compactions", "stale_snapshots", "tiering", "rot", "waiting", "catching_up"]


@pytest.fixture(autouse=True)
def without_room(monkeypatch):
    create = ApplyRecovery.__init__

    def short_of_memory(recovery, *args):
        create(recovery, *args)
        recovery.lacks_memory = lambda: True

    monkeypatch.setattr(ApplyRecovery, "__init__", short_of_memory)


@pytest.mark.parametrize(
    ("profile", "seeds"),
    [("snapshots", 1), *(pytest.param(name, 5, marks=pytest.mark.soak) for name in ("snapshots", *OTHERS))],
)
def test_histories_stay_valid(profile, seeds):
    results = [run_full(seed, profile, 3) for seed in range(1, 1 + seeds)]
    assert any(result.guards[DISCARDS] for result in results)


@pytest.mark.parametrize("seeds", [1, pytest.param(10, marks=pytest.mark.soak)])
def test_the_state_is_rebuilt_if_the_transfer_fails(monkeypatch, seeds):
    install, fails = SnapshotReceiver._finish, cycle((True, False))

    def fail_sometimes(receiver, transfer):
        if next(fails):
            raise OSError(errno.EIO, "injected")
        install(receiver, transfer)

    monkeypatch.setattr(SnapshotReceiver, "_finish", fail_sometimes)
    assert sum(run_full(seed, "snapshots", 3).guards["rebuilds"] for seed in range(1, 1 + seeds))


def test_a_repair_makes_room_too():
    with cluster() as group:
        group.write(20)
        group.settle()
        member = next(member for member in group.members.values() if member is not group.leader())
        spoil(group, member)
        start(member, group.leader())
        finish(group, member)
        assert member.replica.core.counters[DISCARDS] == 1
