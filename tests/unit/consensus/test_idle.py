"""An idle member ticks only when a heartbeat or an election is due."""

from __future__ import annotations

import pytest


def idle_s(replica):
    replica.idle_s()  # the first call after a write still sees the log grow
    return replica.idle_s()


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
    assert idle_s(follower) == heartbeat_s
    follower.election._deadline = follower.core.monotonic() + heartbeat_s / 4
    assert idle_s(follower) == pytest.approx(heartbeat_s / 4)


def test_a_member_with_work_in_progress_does_not_wait(trio):
    leader = trio.replica()
    trio.run("propose n1 SET k 1")
    assert idle_s(leader) == 0
    trio.run("settle")
    assert idle_s(leader) > 0
    leader.take_snapshot()
    assert idle_s(leader) == 0
