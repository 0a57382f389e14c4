"""Recovery from a failed apply, in hand-written schedules. The ``apply_failures`` profile searches random ones."""

from __future__ import annotations

from unittest import mock

import pytest

from chaos.sim.checkers.invariants import Violation
from chaos.sim.faults.apply_failures import HOW, WHEN, BuggyRequest
from chaos.sim.faults.basic import cut_off
from persistence.apply_progress import ApplyProgress
from raftkv.consensus.transport.messages import ApplyStatus
from raftkv.errors import AbortedError
from raftkv.machine.machine import StateMachine
from tests.simulation.repair_cluster import cluster


def send(group, victims=None, when="during", how="exception", key=b"bug", **options):
    request = BuggyRequest(key, when, how, group.ids if victims is None else victims, **options)
    request.send(group.leader())
    return request


def finish(group, request):
    group.until(request.outcome.__len__)
    group.settle()
    group.write(3)
    group.check()
    for member in group.members.values():
        if member.up:
            request.check(member)


def was_applied(group, member):
    return group.get(member, b"bug:2") == b"1"


def paused(*members):
    return lambda: all(member.up and "failed at" in member.replica.core.apply_paused for member in members)


def force(group):
    leader, outcome = group.leader(), []
    recovery = leader.replica.apply_recovery
    leader.call(recovery.force_abort, recovery.paused_at, lambda _result, error: outcome.append(error))
    group.until(outcome.__len__)
    return outcome[0]


@pytest.mark.parametrize("how", HOW)
@pytest.mark.parametrize("when", WHEN)
@pytest.mark.parametrize("nodes", [1, 3])
def test_a_command_that_fails_everywhere_is_aborted_and_its_neighbours_succeed(nodes, when, how):
    with cluster(nodes=nodes, snapshot_entries=8) as group:
        group.write(12)
        request = send(group, when=when, how=how)
        finish(group, request)
        assert not was_applied(group, group.leader())
        assert group.get(group.leader(), b"bug:first") == group.get(group.leader(), b"bug:last") == b"1"
        if how != "kill":
            first, error, last = request.outcome[0]
            assert (first, last) == (1, 1)
            assert "internal error" in str(error)
            assert error.definite


@pytest.mark.parametrize("how", HOW)
def test_a_transaction_is_aborted_as_a_whole(how):
    with cluster() as group:
        group.write(3)
        request = send(group, how=how, atomic=True)
        finish(group, request)
        assert group.get(group.leader(), b"bug:first") is None


@pytest.mark.parametrize("how", HOW)
@pytest.mark.parametrize("when", WHEN)
@pytest.mark.parametrize("who", ["follower", "leader", "all but one follower"])
def test_the_result_of_any_replica_that_applied_the_entry_stands(who, when, how):
    with cluster() as group:
        group.write(5)
        leader, follower = group.leader(), group.followers()[0]
        victims = {"follower": [follower], "leader": [leader], "all but one follower": [leader, follower]}[who]
        request = send(group, [victim.id for victim in victims], when, how)
        group.until(
            lambda: all(victim.up and victim.replica.core.counters.get("state_repairs_completed") for victim in victims)
        )
        finish(group, request)
        assert all(was_applied(group, member) for member in group.members.values())


def test_a_transient_memory_error_causes_no_abort_and_no_repair():
    with cluster() as group:
        group.write(5)
        request = send(group, how="memory", attempts=1)
        finish(group, request)
        assert request.outcome == [[1, 1, 1]]
        assert not any("state_repairs_started" in member.replica.core.counters for member in group.members.values())


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_bug_of_the_fast_path_is_survived_more_than_once_between_snapshots(nodes):
    original = StateMachine._apply_entry

    def fail_in_bulk(machine, entry, found):
        if machine.runner.stepper is None and b"bulk" in entry:
            raise ValueError
        return original(machine, entry, found)

    with cluster(nodes=nodes) as group, mock.patch.object(StateMachine, "_apply_entry", fail_in_bulk):
        group.write(3)
        for key in (b"bulk1", b"bulk2"):
            request = send(group, [], key=key)
            group.until(request.outcome.__len__)
            group.settle()
            assert request.outcome == [[1, 1, 1]]
        assert group.leader().replica.core.counters["apply_failures"] == 2
        group.check()


def test_partial_state_is_never_read_and_the_state_before_the_entry_can_be_snapshotted():
    with cluster() as group:
        group.write(2)
        group.shut_down(group.followers()[0])
        leader, seen = group.leader(), []
        leader.replica.apply_recovery.on_failure = lambda _error: leader.await_applied(
            0, lambda error: seen.append((error, group.get(leader), group.get(leader, b"bug:first")))
        )
        send(group)
        group.until(seen.__len__)
        assert seen == [(None, b"value:1", None)]
        leader.call(leader.replica.take_snapshot)
        group.until(lambda: leader.replica.snapshots.index == leader.replica.apply_recovery.paused_at - 1)


def test_replicas_that_fail_at_different_entries_help_each_other():
    with cluster() as group:
        group.write(3)
        leader, follower = group.leader(), group.followers()[0]
        requests = [send(group, [leader.id, follower.id], key=b"first"), send(group, key=b"second")]
        for request in requests:
            finish(group, request)
        assert (group.get(leader, b"first:2"), group.get(leader, b"second:2")) == (b"1", None)


def test_with_a_voter_down_the_cluster_waits_for_it_or_for_the_operator():
    with cluster() as group:
        group.write(3)
        away, other = group.followers()
        group.shut_down(away)
        request = send(group)
        group.run(3)
        assert paused(group.leader(), other)()
        assert group.leader().replica.apply_recovery.waiting_for == [away.id]
        assert force(group) is None
        finish(group, request)
        away.start()
        finish(group, request)


def test_a_voter_that_comes_back_completes_the_decision():
    with cluster() as group:
        group.write(3)
        away = group.followers()[0]
        group.shut_down(away)
        request = send(group)
        group.run(1)
        away.start()
        finish(group, request)
        assert isinstance(request.outcome[0][1], AbortedError)


def test_a_replica_that_applied_what_the_operator_aborted_is_repaired():
    with cluster() as group:
        group.write(3)
        leader, (away, other) = group.leader(), group.followers()
        away.replica._handlers[ApplyStatus] = lambda *_: None  # its peers never learn that it applied the entry
        request = send(group, [leader.id, other.id])
        group.until(lambda: was_applied(group, away))
        cut_off(group, [away.id], 3.0)
        group.until(paused(leader, other))
        assert force(group) is None
        finish(group, request)
        assert not was_applied(group, away)
        assert away.replica.core.counters["state_repairs_completed"] == 1


def test_the_operator_cannot_abort_an_entry_that_has_not_failed():
    with cluster() as group:
        group.write(3)
        assert "is not waiting for a decision" in str(force(group))


def restart_after_reporting(group):
    """Cut a follower's power after it reports a transient failure. Return whether it then applies the entry."""
    group.write(3)
    away, other = group.followers()
    group.shut_down(away)
    send(group, attempts=1)
    group.until(paused(group.leader(), other))
    group.bounce(other, power=True)
    group.run(2)
    return was_applied(group, other)


def test_a_report_is_a_promise_that_survives_a_power_cut():
    with cluster() as group:
        assert not restart_after_reporting(group)
    with cluster() as group, mock.patch.object(ApplyProgress, "make_promise"):
        assert restart_after_reporting(group)


def test_an_acknowledged_entry_that_fails_on_replay_everywhere_is_not_aborted_automatically():
    with cluster() as group:
        group.write(3)
        group.settle()
        index, original = group.leader().machine.index, StateMachine._expire_state

        def regression(machine):
            if machine.index == index:
                raise ValueError
            original(machine)

        with mock.patch.object(StateMachine, "_expire_state", regression):
            for member in group.members.values():
                group.bounce(member)
            group.run(5)
            for member in group.members.values():
                assert "has applied it before" in member.replica.core.apply_paused
                assert not member.replica.apply_recovery.aborts.by_entry
        group.bounce(group.followers()[0])  # with the bug fixed; the others are repaired from it
        group.check()


def test_an_abort_is_honoured_when_the_log_is_replayed_without_the_bug():
    with cluster() as group:
        group.write(3)
        with mock.patch("raftkv.consensus.snapshots.manager.Snapshots.request"):
            request = send(group, attempts=1)
            finish(group, request)
            for member in group.members.values():
                group.bounce(member, power=True)
            finish(group, request)
        assert not was_applied(group, group.leader())
        assert not any(member.replica.core.counters.get("state_repairs_started") for member in group.members.values())


def test_a_client_that_keeps_sending_failing_commands_causes_three_aborts():
    with cluster() as group:
        group.write(3)
        requests = [send(group, key=b"bug%d" % number) for number in range(30)]
        for request in requests:
            finish(group, request)
            assert isinstance(request.outcome[0][1], AbortedError)
        assert group.leader().replica.core.counters["aborts_applied"] == 3


def test_a_failure_in_expiry_suspends_expiry_and_nothing_else():
    with cluster() as group:
        group.write(3)
        group.settle()
        first = group.leader().log.last_index + 1

        def broken(machine):
            if machine.index >= first:
                raise ValueError

        with mock.patch.object(StateMachine, "_expire_state", broken):
            group.write(10)
            group.check()
        assert len(group.acknowledged) == 13
        assert group.leader().replica.core.counters["aborts_applied"] == 1


def test_the_final_check_catches_a_replica_that_continues_with_partial_state():
    with cluster(nodes=1) as group:
        group.write(1)
        with (
            mock.patch("raftkv.consensus.repair.apply_recovery.rebuild", return_value=iter(())),
            mock.patch.object(StateMachine, "discard", return_value=None),
            pytest.raises(Violation, match="failed apply"),
        ):
            finish(group, send(group))


def test_a_rebuild_continues_while_the_abort_record_waits_for_a_quorum():
    with cluster() as group:
        group.write(3)
        leader = group.leader()
        group.shut_down(group.followers()[0])
        with mock.patch("raftkv.consensus.repair.apply_recovery.RELEASE_UNITS", 1):  # holds the rebuild back
            send(group)
            group.until(paused(leader))
        group.shut_down(group.followers()[0])
        recovery = leader.replica.apply_recovery
        leader.call(recovery.force_abort, recovery.paused_at, lambda _result, _error: None)
        group.until(lambda: not leader.replica.core.state_invalid, 2.0)
        assert leader.replica.core.apply_paused
        assert not recovery.has_more_to_do


def test_a_replica_that_needs_a_repair_waits_until_it_has_a_source():
    with cluster() as group:
        group.write(3)
        late = group.followers()[0]
        with mock.patch.object(late.machine, "confirm_abort", return_value=False) as confirm:
            request = send(group)
            group.until(lambda: late.replica.apply_recovery.aborts.by_entry, step=0.0002)
            with mock.patch.object(late.replica.apply_recovery, "understands", return_value=False):
                group.run(0.1)
            assert not late.replica.has_more_to_do
            assert confirm.call_count == 1
            assert "the cluster aborted part of it" in late.replica.core.apply_paused
            assert late.replica.core.state_invalid
            assert not late.replica.state_repair.active
            finish(group, request)
        assert late.replica.core.counters["state_repairs_completed"] == 1


def test_a_snapshot_from_the_leader_ends_the_wait_for_a_repair_source():
    with cluster(snapshot_entries=8) as group:
        group.write(3)
        late = group.followers()[0]
        core, recovery = late.replica.core, late.replica.apply_recovery
        with mock.patch.object(late.machine, "confirm_abort", return_value=False):
            request = send(group)
            group.until(lambda: recovery.aborts.by_entry, step=0.0002)
            with mock.patch.object(recovery, "understands", return_value=False):
                group.until(lambda: "the cluster aborted part of it" in core.apply_paused)
                cut_off(group, [late.id], 5.0)
                group.write(60)
                group.until(lambda: not core.apply_paused)
            finish(group, request)
        assert not core.state_invalid
        assert "state_repairs_started" not in core.counters


def test_a_kill_is_remembered_while_an_earlier_abort_is_replayed():
    with cluster() as group, mock.patch("raftkv.consensus.snapshots.manager.Snapshots.request"):
        group.write(3)
        finish(group, send(group, key=b"first"))
        finish(group, send(group, key=b"second", how="kill"))
        assert group.get(group.leader(), b"second:last") == b"1"
