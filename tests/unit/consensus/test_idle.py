"""An idle member ticks only when a heartbeat or an election is due."""

from __future__ import annotations

import pytest

from raftkv.replicator import Promote


def idle_s(replica):
    replica.tick()
    return replica.idle.wait_s()


def test_an_idle_leader_waits_until_its_next_heartbeat(trio):
    leader = trio.replica()
    heartbeat_s = leader.core.timing.heartbeat_s
    last_sent = min(progress.last_sent for progress in leader.replication.progress.values())
    assert idle_s(leader) == pytest.approx(last_sent + heartbeat_s - leader.core.monotonic())
    assert 0 < idle_s(leader) <= heartbeat_s


def test_an_idle_follower_waits_a_heartbeat_interval_but_not_past_its_election_timeout(trio):
    trio.run("advance n1 100", "settle")
    follower = trio.replica("n2")
    heartbeat_s = follower.core.timing.heartbeat_s
    assert idle_s(follower) == pytest.approx(heartbeat_s)
    follower.election._deadline = follower.core.monotonic() + heartbeat_s / 4
    assert idle_s(follower) == pytest.approx(heartbeat_s / 4)


def test_a_member_with_a_snapshot_in_progress_does_not_wait(trio):
    leader = trio.replica()
    assert idle_s(leader) > 0
    leader.take_snapshot()
    assert idle_s(leader) == 0


def count_ticks(replica, monkeypatch):
    ticks, tick = [], replica.tick
    monkeypatch.setattr(replica, "tick", lambda: (ticks.append(replica.core.monotonic()), tick()))
    return ticks


def test_a_resting_leader_skips_ticks_but_keeps_its_followers(trio, monkeypatch):
    trio.run("run 1500")
    leader = trio.replica()
    ticks = count_ticks(leader, monkeypatch)
    for _ in range(5):
        trio.run("advance n1 20")
    assert len(ticks) <= 1
    assert {flight.target for flight in trio.script.stage.network.flights} == {"n2", "n3"}
    trio.run("run 2000")
    assert (leader.core.is_leader, leader.core.term) == (True, 1)


def test_resting_delays_neither_check_quorum_nor_an_election(trio):
    trio.run("run 1500")
    leader, follower = trio.replica(), trio.replica("n2")
    assert leader.idle.is_resting or follower.idle.is_resting
    wait_ms = 1000 * (follower.election.deadline - follower.core.monotonic())
    trio.run(f"advance n2 {int(wait_ms) + 21}")
    assert follower.core.counters["pre_votes"] == 1
    trio.run(f"advance n1 {int(1000 * leader.core.timing.election_max_s) + 21}")
    assert not leader.core.is_leader


def test_a_resting_group_wakes_less_often_and_does_not_take_that_for_a_pause(trio):
    trio.run("run 1500")
    leader, follower = trio.replica(), trio.replica("n2")
    timing = leader.core.timing
    assert timing.heartbeat_s < leader.sleep_s() <= timing.election_min_s / 4
    assert follower.sleep_s() == pytest.approx(timing.election_min_s / 2)
    deadline = follower.election.deadline
    trio.script.stage.members["n2"].clock.now += timing.election_min_s / 2
    assert follower.rest()
    assert follower.election.deadline == deadline


def test_a_leader_that_has_a_write_to_replicate_stops_resting(trio):
    trio.run("run 1500", "propose n1 SET k 1")
    leader = trio.replica()
    assert not leader.rest()
    leader.tick()
    assert leader.sleep_s() <= leader.core.timing.heartbeat_s


def run_timer(trio, node_id, seconds):
    """Run only a member's periodic timer, while it keeps hearing from the others. Scripts run more ticks than that."""
    replica, clock = trio.replica(node_id), trio.script.stage.members[node_id].clock
    core, end = replica.core, clock.now + seconds
    while clock.now < end:
        clock.now += core.timing.heartbeat_s
        for peer in core.other_members:
            replica.replication.contact[peer] = core.engine.last_response[peer] = core.monotonic()
        if not core.is_leader:
            replica.election.on_leader_contact()
        if not replica.rest():
            replica.tick()


def test_an_idle_leader_can_promote_a_learner(trio):
    trio.run("join n4", "add n1 n4", "run 300")
    run_timer(trio, "n1", 3.5)
    leader, errors = trio.replica(), []
    leader.membership.change(Promote("n4"), lambda _result, error: errors.append(error))
    trio.run("settle")
    assert errors == [None]


def test_a_follower_that_waits_for_its_disk_notices_the_stall_in_time(trio):
    trio.run("stall n2", "propose n1 SET k 1")
    follower = trio.replica("n2")
    trio.run("deliver n1->n2")
    follower.core.committed = follower.core.log.last_index  # a spare follower gets entries that are already committed
    run_timer(trio, "n2", follower.core.timing.stall_s + 0.2)
    assert follower.stall.stalled


def test_a_pause_during_a_long_sleep_leaves_the_leader_time_to_be_heard(trio):
    trio.run("run 1500")
    follower = trio.replica("n2")
    follower.rest()
    follower.sleep_s()
    timing, left_s = follower.core.timing, follower.election.deadline - follower.core.monotonic()
    trio.script.stage.members["n2"].clock.now += 10
    follower.tick()
    assert follower.election.deadline - follower.core.monotonic() >= left_s - 2 * timing.heartbeat_s - 1e-6


@pytest.mark.parametrize("node_id", ["n1", "n2"])
def test_a_pause_in_the_middle_of_a_tick_causes_no_election(trio, monkeypatch, node_id):
    trio.run("run 200")
    member = trio.script.stage.members[node_id]
    replica, update = member.replica, member.replica.stall.update

    def pause():
        member.clock.now += 10
        update()

    with monkeypatch.context() as patch:
        patch.setattr(replica.stall, "update", pause)
        member.call(replica.tick)
    member.call(replica.tick)
    assert replica.leader_id == "n1"
    assert replica.core.counters.get("pre_votes", 0) == (node_id == "n1")
