"""The time limit and SCRIPT KILL, in fixed and random schedules. test_apply_failures.py has further cases."""

from __future__ import annotations

from unittest import mock

import pytest

from chaos.sim.faults import apply_failures
from chaos.sim.faults.apply_failures import kill_script
from chaos.sim.profiles import PROFILES
from chaos.sim.shards.simulation import simulate_shards
from chaos.sim.simulation import simulate
from persistence.apply_progress import ApplyProgress
from raftkv.consensus.repair import apply_recovery, slow_scripts
from raftkv.consensus.repair.apply_recovery import ApplyRecovery
from raftkv.consensus.repair.rebuild import rebuild
from raftkv.consensus.snapshots.manager import Snapshots
from raftkv.consensus.transport.messages import ApplyStatus
from raftkv.errors import AbortedError, ScriptInterruptedError
from tests.repetition import soak_after
from tests.simulation.repair_cluster import cluster
from tests.simulation.test_apply_failures import finish, force, paused, send, was_applied


def interruptions(group):
    return [member.replica.core.counters.get("scripts_interrupted", 0) for member in group.members.values()]


def interrupted(*members):
    return lambda: all(member.replica.apply_recovery.has_interrupted_script for member in members)


def test_a_finite_script_gets_more_time_until_it_ends():
    with cluster() as group:
        group.write(3)
        for key, total in ((b"bug", 2), (b"next", 4)):
            request = send(group, how="slow", attempts=2, key=key)
            finish(group, request)
            assert request.outcome == [[1, 1, 1]]
            assert interruptions(group) == [total] * 3
        assert not any("state_repairs_started" in member.replica.core.counters for member in group.members.values())


@pytest.mark.parametrize("to_leader", [True, False])
def test_a_kill_on_one_member_aborts_the_script_on_all(to_leader):
    with cluster() as group:
        group.write(3)
        member = group.leader() if to_leader else group.followers()[0]
        assert not member.replica.apply_recovery.kill_script()
        request = send(group, how="slow", attempts=2)
        group.until(interrupted(member))
        kill_script(member)
        finish(group, request)
        assert isinstance(request.outcome[0][1], AbortedError)
        assert interruptions(group) == [1, 1, 1]
        request = send(group, how="slow", attempts=1, key=b"next")  # the kill is not remembered
        finish(group, request)
        assert request.outcome == [[1, 1, 1]]


def kill_what_one_member_has_finished(group):
    """Return whether the log is still free of an abort record."""
    group.write(3)
    leader, (fast, other) = group.leader(), group.followers()
    fast.replica._handlers[ApplyStatus] = lambda *_: None  # its peers never learn that it applied the entry
    send(group, [leader.id, other.id], how="slow")
    group.until(lambda: was_applied(group, fast) and interrupted(leader)())
    kill_script(leader)
    group.run(3)
    return not leader.replica.apply_recovery.aborts.by_entry


def test_a_script_is_not_aborted_while_one_member_may_have_finished_it():
    with cluster() as group:
        assert kill_what_one_member_has_finished(group)
    with cluster() as group, mock.patch.object(ApplyRecovery, "_holdouts", return_value=[]):
        assert not kill_what_one_member_has_finished(group)


def test_a_member_that_restarts_between_two_attempts_needs_no_operator():
    with cluster() as group:
        group.write(3)
        request = send(group, how="slow")
        group.until(interrupted(*group.members.values()))
        group.bounce(group.followers()[0])
        finish(group, request)
        assert not was_applied(group, group.leader())


def replay_slowly(group):
    """Restart the only member after a quick script, which is endless in the replay."""
    group.write(3)
    member = group.leader()
    with mock.patch("chaos.sim.faults.apply_failures._run_for"):
        finish(group, send(group, how="slow"))
    group.bounce(member)
    group.run(5)
    return member


def test_a_script_that_has_ended_before_is_not_interrupted_in_a_replay():
    with cluster(nodes=1) as group:
        assert was_applied(group, replay_slowly(group))
        assert interruptions(group) == [0]


def test_without_the_record_of_applied_entries_the_operator_decides():
    with (
        cluster(nodes=1) as group,
        mock.patch.object(ApplyProgress, "finish"),
        mock.patch.object(ApplyProgress, "start"),
        mock.patch.object(group.leader().progress, "_complete_after", None),
    ):
        member = replay_slowly(group)
        assert paused(member)()
        assert "an earlier process may have applied it" in member.replica.core.apply_paused
        assert force(group) is None


def assert_the_operator_decides(group, member):
    group.run(5)
    assert not any(one.replica.apply_recovery.aborts.by_entry for one in group.members.values())
    assert "an earlier process may have applied it" in member.replica.core.apply_paused


@pytest.mark.parametrize("is_written_back", [True, False])
@pytest.mark.parametrize("restarts", [0, 1])
def test_a_power_cut_does_not_get_an_acknowledged_script_aborted(is_written_back, restarts):
    with cluster(nodes=1) as group:
        group.write(3)
        member = group.leader()
        # The kernel may write the record to disk while it says that the entry has begun.
        with mock.patch.object(
            apply_failures, "_run_for", side_effect=lambda *_: is_written_back and member.progress._sync()
        ):
            finish(group, send(group, how="slow"))
        group.bounce(member, power=True)
        for _ in range(restarts):
            group.until(interrupted(member))
            group.bounce(member)
        assert_the_operator_decides(group, member)


def test_the_end_of_a_script_that_an_earlier_process_interrupted_survives_a_power_cut():
    with cluster(nodes=1) as group, mock.patch.object(Snapshots, "request"):
        group.write(3)
        member = group.leader()
        send(group, how="slow")
        group.until(interrupted(member))
        member.progress._sync()
        with mock.patch.object(apply_failures, "_run_for"):
            group.bounce(member)
            group.until(lambda: was_applied(group, member))
        group.bounce(member, power=True)
        group.settle()
        assert was_applied(group, member)


def test_a_member_that_has_lost_the_entry_itself_leaves_the_decision_to_the_operator():
    with cluster(everysec=True) as group:
        group.write(3)
        group.run(2)
        fast = group.followers()[0]
        fast.replica._handlers[ApplyStatus] = lambda *_: None
        run_for = apply_failures._run_for
        with mock.patch.object(apply_failures, "_run_for", lambda one, seconds: one is fast or run_for(one, seconds)):
            send(group, how="slow")
            group.until(lambda: was_applied(group, fast))
        index = fast.replica.core.applied
        group.bounce(fast, power=True)
        assert fast.log.last_index < index
        assert_the_operator_decides(group, fast)


def test_a_script_whose_steps_are_cheap_is_interrupted_only_at_the_time_limit():
    with cluster(nodes=1) as group:
        scripts = group.leader().replica.apply_recovery.scripts
        scripts.cpu_s, scripts.limit_s = mock.Mock(side_effect=[0, 40, 60]), 60
        check = scripts.watch_logged()
        assert not check(499_000_000)
        with pytest.raises(ScriptInterruptedError):
            check(10**12)


@pytest.mark.parametrize(("limit_s", "expected"), [(60, [5, 20, 35]), (30, [5, 25]), (8, [8])])
def test_the_attempts_share_the_time_limit(monkeypatch, limit_s, expected):
    monkeypatch.setattr(apply_failures, "TIME_LIMIT_S", limit_s)
    with cluster(nodes=1) as group:
        group.write(3)
        causes = []
        group.leader().replica.apply_recovery.on_failure = lambda error: causes.append(str(error.__cause__))
        finish(group, send(group, how="slow"))
        assert causes == [f"a script was interrupted after {seconds} seconds" for seconds in expected]


def test_slow_scripts_in_a_row_do_not_make_the_rebuilds_longer():
    with (
        cluster(nodes=1) as group,
        mock.patch.object(apply_recovery, "rebuild", wraps=rebuild) as rebuilds,
        mock.patch.object(slow_scripts, "LISTEN_S", 1.0),
    ):
        group.write(3)
        for request in [send(group, how="slow", attempts=2, key=b"key%d" % number) for number in range(4)]:
            finish(group, request)
        replayed = [index for call in rebuilds.call_args_list for index in call.args[3]]
        assert rebuilds.call_count == 8
        assert len(replayed) == len(set(replayed))


def test_a_rebuild_yields_after_each_slow_entry():
    log = mock.Mock(entries=lambda first, size, _bytes: [(b"", index, 1) for index in range(first, first + size)])
    aborts = mock.Mock()
    steps = rebuild(mock.Mock(), None, log, range(1, 4), aborts, lambda: aborts.replay.call_count)
    assert [aborts.replay.call_count for _ in steps] == [1, 2, 3]


@pytest.mark.parametrize("seed", soak_after(1, range(1, 13)))
def test_slow_scripts_and_kills_keep_the_guarantees_among_crashes(monkeypatch, seed):
    monkeypatch.setattr(apply_failures, "WEIGHTS", (1, 0, 0, 4))
    result = simulate(seed, "apply_failures")
    assert not result.violation, "\n".join([result.violation, *result.tail[-60:]])


@pytest.mark.parametrize("seed", soak_after(1, range(3, 9)))
def test_slow_scripts_keep_the_guarantees_of_a_sharded_cluster(monkeypatch, seed):
    monkeypatch.setattr(apply_failures, "WEIGHTS", (1, 0, 0, 4))
    result = simulate_shards(seed, PROFILES["apply_failures"], 3, 2)
    assert not result.violation, "\n".join([result.violation, *result.tail[-60:]])
