"""A stalled disk: when it is detected, which voter the leader transfers to, and which messages are dropped."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftkv.consensus.stall import CHECK_GAP_S_MAX, COOLDOWN_S, StallGuard
from raftkv.consensus.transport.messages import (
    AppendEntries,
    AppendReply,
    Heartbeat,
    PreVote,
    PreVoteGranted,
    ReadProbe,
    RequestVote,
    SnapshotChunk,
    TermNotice,
    TimeoutNow,
    Vote,
)
from tests.unit.consensus.fake_core import TIMING
from tests.unit.consensus.test_leadership import Leader

STALL_S = TIMING.stall_s


class Stalled(Leader):
    """The long-standing leader n1, with five durable entries. ``wait`` updates its guard as often as a node ticks."""

    def __init__(self):
        super().__init__()
        self.stall = StallGuard(self.core, self.replication, self.transfer)
        self.handed = []
        self.transfer.start = lambda target, done, *, committed: self.handed.append((target, committed))
        self.stall.tick()
        self.wait(COOLDOWN_S)

    def wait(self, seconds, step=1 / 64):
        end = self.now + seconds
        while self.now < end:
            self.now += step
            self.hold("n2", self.replication.progress["n2"].match_index)
            self.hold("n3", self.replication.progress["n3"].match_index)
            self.stall.update()
            self.stall.tick()
        return self.stall.stalled


@pytest.fixture
def node():
    return Stalled()


def test_an_idle_disk_is_not_stalled(node):
    assert not node.wait(10 * STALL_S)
    assert node.stall.waits_s == 0.0


def test_a_disk_is_stalled_once_a_write_has_waited_for_the_timeout(node):
    node.write(3, durable=False)
    assert not node.wait(STALL_S - 1 / 8)
    assert node.wait(1 / 4)
    node.log.sync()
    node.stall.update()
    assert (node.stall.stalled, node.stall.waits_s) == (False, 0.0)


def test_a_slow_disk_that_makes_progress_is_not_stalled(node):
    for _ in range(8):
        node.write(3, durable=False)
        assert not node.wait(STALL_S / 2)
        node.log.sync()
        node.write(3, durable=False)
        node.stall.update()


def test_time_that_this_process_was_paused_hardly_counts(node):
    node.write(3, durable=False)
    node.wait(1 / 8)
    assert not node.wait(100.0, step=100.0)
    assert node.stall.waits_s <= 1 / 8 + CHECK_GAP_S_MAX


def test_the_leader_transfers_to_a_voter_that_holds_the_stalled_entries(node):
    node.write(3, durable=False)
    node.replication.progress["n3"].match_index = 6
    node.wait(STALL_S + 1 / 8)
    assert node.handed == [("n3", False)]
    node.wait(COOLDOWN_S - 1)
    assert node.handed == [("n3", False)], "once, and then a rest"
    node.wait(2)
    assert len(node.handed) == 2


def test_no_transfer_happens_without_a_voter_that_holds_the_stalled_entries(node):
    node.write(3, durable=False)
    assert node.wait(STALL_S + 1)
    assert node.handed == []
    assert node.core.counters["stalled_without_successor"] == 1
    node.replication.progress["n4"].match_index = 6
    node.wait(2 * COOLDOWN_S)
    assert node.handed == [], "a learner is no successor"


def test_a_new_leader_waits_for_the_cooldown_first(node):
    node.change_term(4, leads=False, leader="n2")
    node.stall.tick()
    node.change_term(5, leads=True)
    node.write(5, durable=False)
    node.replication.progress["n2"].match_index = 6
    assert node.wait(COOLDOWN_S - 1 / 8)
    assert node.handed == []
    node.wait(1 / 4)
    assert node.handed == [("n2", False)]


def test_a_stalled_follower_starts_no_transfer(node):
    node.change_term(4, leads=False, leader="n2")
    node.write(4, durable=False)
    assert node.wait(STALL_S + 1)
    assert node.handed == []


def test_a_zero_timeout_disables_stall_detection(node):
    node.core.timing = replace(TIMING, stall_s=0.0)
    node.write(3, durable=False)
    assert not node.wait(10 * STALL_S)


@pytest.mark.parametrize(
    ("message", "refused"),
    [
        (RequestVote(3, 5, 3, False), True),
        (Vote(3), True),
        (PreVote(4, 5, 3), True),
        (PreVoteGranted(4), True),
        (TimeoutNow(3), True),
        (SnapshotChunk(3, 9, 3, 10, b"seal", 0, b"x"), True),
        (TermNotice(4), True),
        (Heartbeat(4, 1, 5), True),
        (AppendEntries(4, 1, 5, 5, 3, []), True),
        (ReadProbe(4, 1), True),
        (Heartbeat(3, 1, 5), False),
        (AppendEntries(3, 1, 5, 5, 3, []), False),
        (AppendReply(3, 1, 6, False, True), False),
        (ReadProbe(3, 1), False),
    ],
)
def test_messages_that_would_block_on_the_disk_are_dropped(node, message, refused):
    """In term 3, these are the messages that bring a higher term, involve a vote or offer leadership."""
    assert node.stall.must_drop(message) is refused


def test_a_long_heartbeat_interval_does_not_delay_the_detection(node):
    """A member that only waits for its disk ticks once per heartbeat interval."""
    node.core.timing = replace(TIMING, heartbeat_s=STALL_S / 4)
    node.write(3, durable=False)
    assert node.wait(1.25 * STALL_S, step=STALL_S / 4)
