"""A replica's state is replaced by another member's snapshot, while its log, term and vote stay."""

from __future__ import annotations

import itertools

import pytest

from chaos.disk import Killed, PowerCut
from persistence.snapshot_file import NAME, index_and_term
from persistence.snapshots import REPLACED_MAX
from tests.simulation.repair_cluster import cluster


@pytest.fixture
def group():
    with cluster() as made:
        made.write(20)
        made.settle()
        yield made


def snapshot(group, member):
    index = member.replica.core.applied
    member.call(member.replica.take_snapshot)
    group.until(lambda: member.replica.snapshots.index >= index)
    return member.replica.snapshots.newest.name


def spoil(group, member):
    """Make both the state and the newest snapshot wrong."""
    group.corrupt(member)
    return snapshot(group, member)


def start(member, *sources, index=0):
    member.call(member.replica.state_repair.start, [source.id for source in sources], index, "test")
    assert member.replica.state_repair.active
    assert member.replica.core.apply_paused == "test"


def finish(group, member):
    group.until(lambda: not member.replica.state_repair.active)
    group.check()


def snapshots_in(member, directory="data/snapshots"):
    return [name for name in member.disk.listdir(directory) if NAME.fullmatch(name)]


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("writes", [0, 5])
def test_a_follower_repairs_a_replica_and_the_old_snapshot_is_kept(group, role, writes):
    """Without writes, the snapshot that repairs has the same name as the one that it replaces."""
    source, other = group.followers()
    member = group.leader() if role == "leader" else other
    old = spoil(group, member)
    wrong = member.replica.snapshots.newest.size_bytes
    group.write(writes)
    group.settle()
    start(member, source, index=3)
    finish(group, member)
    assert snapshots_in(member) == [source.replica.snapshots.newest.name]
    assert snapshots_in(member, "data/snapshots/replaced") == [old]
    assert member.disk.open_read(f"data/snapshots/replaced/{old}").size() == wrong
    group.until(lambda: not source.replica.snapshots.sender.peers, 1.0)
    group.write(3)
    group.bounce(member, power=True)
    group.check()


def test_a_paused_replica_still_makes_up_the_majority(group):
    member, source = group.followers()
    group.corrupt(member)
    group.crash(source, power=False)
    start(member, source)
    applied, written = member.replica.core.applied, len(group.acknowledged)
    group.write(10)
    assert len(group.acknowledged) == written + 10
    assert member.replica.core.applied == applied
    source.start()
    finish(group, member)


def test_a_repaired_leader_immediately_fails_proposals_that_the_snapshot_covers(group):
    leader = group.leader()
    start(leader, group.followers()[0], index=leader.log.last_index + 1)
    outcome = group.submit()
    finish(group, leader)
    group.until(outcome.__len__, 0.1)


def test_the_applied_index_does_not_go_back_to_an_older_snapshot_of_the_source(group):
    member, source = group.followers()
    snapshot(group, source)
    group.write(5)
    group.settle()
    applied = member.replica.core.applied
    start(member, source, index=3)
    finish(group, member)
    assert member.replica.snapshots.index >= applied


def test_the_snapshot_covers_an_index_that_is_not_committed_yet(group):
    member, source = group.followers()
    index = member.replica.core.applied + 4
    start(member, source, index=index)
    group.run(1.0)
    assert member.replica.state_repair.active
    group.write(4)
    finish(group, member)
    assert member.replica.snapshots.index >= index


@pytest.mark.parametrize("trouble", ["paused", "down", "killed while sending", "unreadable content"])
def test_the_next_source_is_tried(group, trouble):
    member, first = group.followers()
    second, used = group.leader(), []
    member.replica.state_repair.on_repaired.append(lambda source, _index: used.append(source))
    group.corrupt(member)
    if trouble == "paused":
        snapshot(group, first)
        first.replica.core.apply_paused, first.replica.core.state_invalid = "in doubt", True
    elif trouble == "down":
        group.shut_down(first)
    elif trouble == "unreadable content":
        first.machine.dump = lambda: iter([b"\0\0\0\1\xc1"])
    start(member, first, second)
    if trouble == "killed while sending":
        group.until(lambda: member.replica.snapshots.receiver.is_receiving, step=0.0001)
        group.shut_down(first)
    group.until(used.__len__)
    first.replica.core.apply_paused, first.replica.core.state_invalid = "", False
    group.check()
    assert used == [second.id]


def test_a_snapshot_of_the_wrong_state_that_is_being_written_does_not_outlive_the_repair(group):
    member, source = group.followers()
    group.corrupt(member)
    member.snapshot_s = lambda: 2.0
    member.call(member.replica.take_snapshot)
    group.until(lambda: member.replica.snapshots.is_writing)
    start(member, source)
    finish(group, member)
    group.run(2.0)
    group.bounce(member)
    group.check()


def test_no_snapshot_is_taken_while_apply_is_paused(group):
    member, outcomes = group.followers()[0], []
    member.replica.snapshots.on_written = lambda _index, written: outcomes.append(written)
    member.replica.core.apply_paused, member.replica.core.state_invalid = "in doubt", True
    member.call(member.replica.take_snapshot)
    group.run(1.0)
    assert (outcomes, snapshots_in(member)) == ([False], [])
    assert "in doubt" in member.replica.snapshots.failure


def test_a_replica_behind_the_leaders_log_catches_up_and_is_repaired():
    with cluster(snapshot_entries=10, retain_bytes=0, segment_bytes=8192) as group:
        group.write(3)
        member, source = group.followers()
        group.shut_down(member)
        group.write(250)
        assert group.leader().log.first_index > member.log.last_index
        member.start()
        start(member, source)
        finish(group, member)


def test_unrequested_chunks_are_refused(group):
    member, source = group.followers()
    spoil(group, source)
    assert source.replica.snapshots.sender.offer(member.id, 1)
    group.until(lambda: not source.replica.snapshots.sender.peers, 1.0)
    assert (group.get(member), snapshots_in(member)) == (b"value:1", [])


def test_only_the_newest_replaced_snapshots_are_kept(group):
    member, source = group.followers()
    for _ in range(REPLACED_MAX + 3):
        before = snapshots_in(member)
        group.write(1)
        group.settle()
        start(member, source)
        finish(group, member)
    kept = snapshots_in(member, "data/snapshots/replaced")
    assert (len(kept), max(kept, key=index_and_term)) == (REPLACED_MAX, before[0])


@pytest.mark.parametrize(
    ("fault", "writes"),
    [
        (Killed, 0),
        (PowerCut, 1),
        pytest.param(Killed, 1, marks=pytest.mark.soak),
        pytest.param(PowerCut, 0, marks=pytest.mark.soak),
    ],
)
def test_a_crash_at_any_file_operation_loses_nothing(fault, writes):
    outcomes = set()
    for step in itertools.count(1):
        with cluster(step) as group:
            group.write(12)
            group.settle()
            member, source = group.followers()
            spoil(group, member)
            group.write(writes)
            group.settle()
            disk_id, last = member.disk_id, member.log.last_index
            member.disk.arm(step, fault)
            start(member, source)
            group.until(lambda item=member: not item.up or not item.replica.state_repair.active)
            if member.up:
                break
            member.start()
            assert (member.disk_id, member.log.last_index) == (disk_id, last)
            group.settle()
            outcomes.add(group.get(member))
            if group.get(member) == b"wrong":
                start(member, source)
            finish(group, member)
            assert len(snapshots_in(member)) == len(snapshots_in(member, "data/snapshots/replaced")) == 1
    assert outcomes == {b"wrong", b"value:1"}
