"""An abort is automatic only if every member that could have replied knows that it never applied the entry."""

from __future__ import annotations

from unittest import mock

import pytest

from chaos.sim.faults import apply_failures
from raftkv.consensus.repair.apply_recovery import ApplyRecovery
from raftkv.consensus.transport.messages import ApplyStatus
from raftkv.replicator import Add, Remove
from tests.simulation.repair_cluster import cluster
from tests.simulation.test_apply_failures import finish, force, send, was_applied


def assert_waits(group, reason):
    group.run(8)
    assert not any(one.replica.apply_recovery.aborts.by_entry for one in group.members.values() if one.up)
    assert reason in group.leader().replica.core.apply_paused
    assert "RAFT.ABORT" in group.leader().replica.core.apply_paused


def working_on(*members):
    """Hide the bug on these members."""
    return mock.patch.object(apply_failures, "_is_victim", lambda member, _victims: member not in members)


def apply_only_on(group, member, how="exception"):
    member.replica._handlers[ApplyStatus] = lambda *_: None  # its peers never learn that it applied the entry
    with working_on(member):
        request = send(group, how=how)
        group.until(lambda: group.leader().replica.core.apply_paused)
        group.submit()  # its append carries the commit index even to a follower that has acknowledged nothing
        group.until(lambda: was_applied(group, member))
    return request


@pytest.mark.parametrize("how", apply_failures.HOW)
@pytest.mark.parametrize("restarts", [0, 1])
def test_an_acknowledged_entry_survives_a_power_cut_on_all_voters(how, restarts):
    with cluster() as group:
        group.write(3)
        members = group.members.values()
        with working_on(*members):
            request = send(group, how=how)
            finish(group, request)
        for member in members:
            group.bounce(member, power=True)
        for member in [*members] * restarts:
            group.run(3)
            group.bounce(member)
        assert_waits(group, "an earlier process may have applied it")
        with working_on(*members):
            group.bounce(group.followers()[0])
            finish(group, request)


@pytest.mark.parametrize("how", apply_failures.HOW)
def test_an_entry_after_a_power_cut_needs_no_operator(how):
    with cluster() as group:
        group.write(3)
        for member in group.members.values():
            group.bounce(member, power=True)
        group.run(5)
        finish(group, send(group, how=how))
        assert not was_applied(group, group.leader())


@pytest.mark.parametrize("how", ["exception", "slow"])
def test_a_follower_that_applied_an_entry_before_it_reached_its_disk_prevents_the_abort(how):
    with cluster() as group:
        group.write(3)
        group.run(1)
        fast = group.followers()[0]
        with mock.patch.object(fast.log, "request_sync"):
            apply_only_on(group, fast, how)
        index = group.leader().replica.apply_recovery.paused_at
        group.bounce(fast, power=True)
        assert (fast.log.last_index, fast.log.may_lack_entries) == (index - 1, False)
        assert_waits(group, f"{fast.id} may have applied it")


def test_an_unreachable_learner_prevents_the_abort():
    with cluster(reserve=1) as group:
        group.shut_down(group.members["n4"])
        group.run(2)
        leader, learner = group.leader(), group.operator.start_new()
        leader.call(leader.replica.membership.change, Add(learner.id, learner.address, promote=False), lambda *_: None)
        group.run(3)
        assert leader.replica.core.learners == (learner.id,)
        group.settle()
        request = apply_only_on(group, learner)
        group.shut_down(learner)
        leader.replica.apply_recovery.is_connected = lambda peer: group.members[peer].up
        assert_waits(group, f"waits for {learner.id}")
        assert group.leader().replica.apply_recovery.waiting_for == [learner.id]
        with working_on(learner):
            learner.start()
            finish(group, request)
        assert was_applied(group, group.leader())


def test_removing_the_member_that_applied_an_entry_does_not_abort_it():
    with cluster() as group:
        group.write(3)
        group.run(2)
        leader, gone = group.leader(), group.followers()[0]
        request = apply_only_on(group, gone)
        group.shut_down(gone)
        leader.call(leader.replica.membership.change, Remove(gone.id), lambda *_: None)
        assert gone.id not in leader.replica.core.peers
        assert_waits(group, "was removed")
        assert force(group) is None
        finish(group, request)


def test_an_entry_of_a_release_without_the_record_is_not_aborted_for_killing_the_process():
    reason = "an older release may have applied it"
    with cluster() as group, mock.patch.object(ApplyRecovery, "_unrecorded_apply", return_value=reason):
        group.write(3)
        send(group, how="kill")
        assert_waits(group, reason)
