"""Tests when a node raises and clears its NOSPACE alarm, and when it allocates its space reserve."""

from __future__ import annotations

import errno
import threading
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chaos.disk import Disk
from persistence.files import DiskSpace, OsFiles
from persistence.reserve import Reserve
from raftkv.machine.alarms import NOSPACE, Alarms, clear_command, raise_command
from raftkv.server.disk.space import PROPOSE_RETRY_S, SpaceAlarmPolicy, SpacePoller
from raftkv.server.telemetry.timing import WARN_EVERY_S, SlowSyncs

MIB = 1 << 20
LOW, HIGH = 10 * MIB, 20 * MIB


class Member:
    """A stub of node n1, whose alarm proposals are applied at once unless ``leaderless`` is set."""

    def __init__(self):
        self.disk = Disk(Random(1))
        self.disk.make_dir("data")
        self.reserve = Reserve("data", MIB, self.disk)
        self.alarms = Alarms()
        self.directives = []
        self.leaderless = False
        self.now = 100.0
        self.shortage = ""
        self.keeper = SpaceAlarmPolicy("n1", self.reserve, lambda: self.alarms, self.order, lambda: self.shortage)

    def order(self, argv):
        self.directives.append(argv)
        if not self.leaderless:
            self.alarms.apply(argv, 1)

    def check_space(self, free, after=PROPOSE_RETRY_S):
        self.now += after
        self.keeper.update(self.now, free, LOW, HIGH)
        return self.alarms.nospace_alarm("n1") is not None


def test_an_alarm_is_raised_below_the_low_mark_and_cleared_above_the_high_mark():
    member = Member()
    assert [member.check_space(free) for free in (HIGH, LOW, LOW - 1, LOW + 1, HIGH, HIGH + 1, LOW, LOW - 1)] == [
        False,
        False,
        True,
        True,
        True,
        False,
        False,
        True,
    ]
    assert member.directives[:2] == [
        raise_command("n1", NOSPACE, "10.00M free, below disk_low_bytes 10.00M"),
        clear_command("n1", NOSPACE),
    ]


def test_a_snapshot_that_does_not_fit_keeps_the_alarm_raised():
    member = Member()
    member.shortage = "a snapshot of 9 bytes from the leader: Disk quota exceeded"
    assert member.check_space(2 * HIGH)
    assert member.alarms.nospace_alarm("n1").reason == member.shortage
    assert member.check_space(2 * HIGH), "a quota does not show in the free space"
    member.shortage = ""
    assert not member.check_space(2 * HIGH)


@settings(deadline=None)
@given(st.lists(st.integers(0, 2 * HIGH)))
def test_the_alarm_changes_only_when_a_mark_is_crossed(looks):
    member = Member()
    stood = False
    for free in looks:
        stands = member.check_space(free)
        assert stands == (free < LOW or (stood and free <= HIGH))
        stood = stands


def test_a_lost_proposal_is_retried_periodically():
    member = Member()
    member.leaderless = True
    for _ in range(10):
        member.check_space(0, after=PROPOSE_RETRY_S / 4)
    assert len(member.directives) == 3


def test_a_disk_full_error_raises_the_alarm_regardless_of_reported_free_space():
    member = Member()
    member.reserve.record_shortage(OSError(errno.EDQUOT, "x"), "preparing a segment of the log")
    assert member.check_space(10 * HIGH)
    assert member.alarms.nospace_alarm("n1").reason == "preparing a segment of the log: Disk quota exceeded"
    assert member.check_space(10 * HIGH), "it stands until the reserve could be made"
    assert member.reserve.allocate()
    assert not member.check_space(10 * HIGH)


def test_an_alarm_that_an_operator_cleared_comes_back_while_there_is_no_room():
    member = Member()
    assert member.check_space(0)
    member.alarms.clear("n1", NOSPACE)
    assert member.check_space(0)


def test_alarms_of_other_nodes_are_cleared_only_after_their_removal():
    member = Member()
    member.alarms.raise_("n2", NOSPACE, "x", 1)
    assert not member.check_space(10 * HIGH)
    member.keeper.clear_removed_members(member.now + 9, ["n1", "n2"])
    assert member.directives == []
    member.keeper.clear_removed_members(member.now + 9, ["n1", "n3"])
    assert member.directives == [clear_command("n2", NOSPACE)]


# ------------------------------------------------------------ polling
def watch(member, report=lambda _: None):
    return SpacePoller("data", member.reserve, member.disk, lambda: LOW, report)


def test_the_reserve_is_made_when_it_leaves_more_than_the_low_mark():
    member = Member()
    member.disk.capacity_bytes = LOW + MIB - 1
    assert watch(member).poll() == DiskSpace(LOW + MIB - 1, LOW + MIB - 1)
    assert not member.reserve.held
    member.disk.capacity_bytes = LOW + MIB
    assert watch(member).poll() == DiskSpace(LOW + MIB, LOW)
    assert member.reserve.held
    assert watch(member).poll().free == LOW


@pytest.mark.parametrize("found", [0, MIB // 4, 2 * MIB])
def test_a_reserve_of_the_wrong_size_is_resized(found):
    """A process killed during allocation left a partial file, or the setting has changed."""
    member = Member()
    Reserve("data", found or MIB, member.disk).allocate()
    if not found:
        member.disk.open("data/reserve", create=True)
    member.disk.capacity_bytes = LOW + MIB
    member.reserve = Reserve("data", MIB, member.disk)
    assert (member.reserve.held, member.reserve.held_bytes) == (True, found)
    assert watch(member).poll().free == LOW
    assert member.reserve.held_bytes == member.disk.used_bytes == MIB
    member.disk.capacity_bytes = 2 * MIB
    member.reserve = Reserve("data", MIB, member.disk)
    watch(member).poll()
    assert member.reserve.held_bytes == MIB, "a complete reserve needs no more space"


def test_a_released_reserve_is_allocated_again():
    member = Member()
    watch(member).poll()
    member.reserve.release_if_full(OSError(errno.ENOSPC, "x"), "a write")
    assert member.reserve.spent
    watch(member).poll()
    assert (member.reserve.held, member.reserve.spent, member.reserve.shortage) == (True, False, "")


@pytest.mark.parametrize("failure", [errno.EIO, errno.ESTALE])
def test_a_polling_error_does_not_stop_the_thread(tmp_path, failure):
    looks, looked = [], threading.Event()

    class Failing(OsFiles):
        def space(self, path):
            looks.append(path)
            looked.set()
            raise OSError(failure, "no")

    watching = SpacePoller("data", Reserve(str(tmp_path), 0, OsFiles()), Failing(), lambda: 0, lambda _: None)
    watching.start()
    assert looked.wait(30)
    assert watching._thread.is_alive()
    watching.stop()
    watching._thread.join(5)
    assert not watching._thread.is_alive()


# ------------------------------------------------------------ slow syncs
def test_slow_syncs_are_reported_in_batches():
    syncs = SlowSyncs(0.1)
    for seconds in (0.05, 0.3, 0.1, 0.2):
        syncs.observe(seconds)
    assert syncs.take_report(50.0) == (2, 0.3)
    syncs.observe(0.15)
    assert syncs.take_report(50.0 + WARN_EVERY_S / 2) is None
    assert syncs.take_report(50.0 + WARN_EVERY_S) == (1, 0.15)
    assert syncs.take_report(99.0) is None
    assert syncs.total == 3


def test_none_is_slow_when_there_is_no_bound():
    syncs = SlowSyncs(0.0)
    syncs.observe(9.0)
    assert syncs.take_report(1.0) is None
