"""Followers that never have the RAM for two states discard theirs for every incoming snapshot."""

from __future__ import annotations

import errno
from contextlib import contextmanager
from itertools import cycle
from unittest import mock

import pytest

from raftkv.consensus.repair.apply_recovery import ApplyRecovery
from raftkv.consensus.snapshots.receiver import SnapshotReceiver
from tests.simulation import test_apply_failures as failures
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


def test_a_snapshot_is_not_loaded_while_the_discarded_state_takes_memory():
    with cluster(snapshot_entries=10, retain_bytes=0, segment_bytes=8192) as group:
        group.write(3)
        group.shut_down(member := group.followers()[0])
        group.write(250)
        member.start()
        recovery, receiver = member.replica.apply_recovery, member.replica.snapshots.receiver
        recovery.has_data_to_free = lambda: True
        with mock.patch.object(receiver, "_load_slice") as load:
            group.until(lambda: receiver.is_complete)
            group.write(3)
        assert not load.called
        recovery.has_data_to_free = lambda: False
        group.until(lambda: receiver.installed_total)


@contextmanager
def two_without_state(group):
    """Yield two followers that have discarded their states, and install no snapshot until the block ends."""
    group.write(3)
    behind = group.followers()[:2]
    for member in behind:
        group.shut_down(member)
    group.write(250)
    with mock.patch.object(SnapshotReceiver, "_finish"):
        for member in behind:
            member.start()
        group.until(lambda: all("make room" in member.replica.core.apply_paused for member in behind))
        yield behind


@pytest.fixture
def five():
    with cluster(nodes=5, snapshot_entries=10, retain_bytes=0, segment_bytes=8192) as group:
        yield group


def test_followers_without_a_state_report_no_failure_and_hold_back_an_abort(five):
    with two_without_state(five) as behind:
        request, leader = failures.send(five), five.leader()
        five.run(3)
        recovery = leader.replica.apply_recovery
        assert recovery.failed_index == leader.replica.core.applied + 1
        assert [member.replica.apply_recovery.failed_index for member in behind] == [0, 0]
        assert sorted(recovery.waiting_for) == sorted(member.id for member in behind)
        assert not recovery.aborts.by_entry
    failures.finish(five, request)


@pytest.mark.parametrize("victims", ["leader", "all"])
def test_no_write_is_lost_while_two_followers_have_no_state(five, victims):
    with two_without_state(five):
        five.write(3)
        down = [five.leader()] if victims == "leader" else [*five.members.values()]
        for member in down:
            five.crash(member, power=True)
        if victims == "leader":
            five.until(five.leader)  # with a vote of one of the two
        for member in down:
            member.start()
        five.write(3)
    five.check()
    assert len(five.acknowledged) == 259


def test_an_operator_cannot_abort_an_entry_that_a_follower_without_a_state_has_applied():
    with cluster() as group:
        group.write(3)
        leader, (applier, other) = group.leader(), group.followers()
        with mock.patch.object(ApplyRecovery, "_send_status"):  # or it would repair the others at once
            request = failures.send(group, [leader.id, other.id])
            group.until(lambda: failures.paused(leader, other)() and failures.was_applied(group, applier))
        with mock.patch.object(SnapshotReceiver, "is_receiving", True):
            group.until(lambda: applier.replica.core.state_invalid)
            group.run(1)
            assert f"was applied by {applier.id}" in str(failures.force(group))
        failures.finish(group, request)
        assert failures.was_applied(group, leader)
