"""What a stopped or halted member does on a tick, and the severity of its reports."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftkv.consensus.core import Timing
from raftkv.consensus.node import SHARED_WAKE_UP_SLACK_S, TICKS_PER_HEARTBEAT, TIMER_SLACK_S, RaftNode

TIMING = Timing(heartbeat_s=1 / 16)


class Node(RaftNode):
    """A RaftNode with only a clock, a loop, and a replica that counts ticks."""

    def __init__(self):
        self.now, self.ticks, self.timers = 128.0, 0, []
        self._clock = SimpleNamespace(monotonic=lambda: self.now)
        self._timing, self._loop = TIMING, SimpleNamespace(call_later=lambda *item: self.timers.append(item))
        self._stopped, self._tick_scheduled = False, False
        self.reports, self._reported_halt, self._snapshot_waiters, self._snapshot_error = [], "", [], ""
        levels = ("info", "warning", "error")
        self._report = SimpleNamespace(**{level: partial(self._reported, level) for level in levels})
        core = SimpleNamespace(
            halted="", committed=0, applied=0, dispute="", is_leader=False, log=SimpleNamespace(failed=None)
        )
        self.replica = SimpleNamespace(tick=self._count, core=core, has_more_to_do=False)

    def _reported(self, level, event, **_fields):
        self.reports.append((level, event))

    def _count(self):
        self.ticks += 1

    def tick_after(self, seconds):
        self.now += seconds
        self._tick()
        return self.ticks


def test_a_node_that_was_stopped_meanwhile_ticks_no_more():
    node = Node()
    node._stopped = True
    assert node.tick_after(10.0) == 0
    assert node.timers == []


def test_a_halted_node_fails_snapshot_requests():
    node, results = Node(), []
    node._snapshot_waiters = [lambda index, error: results.append((index, str(error)))]
    node.replica.core.halted = "entry 7 is damaged"
    node.tick_after(0.0)
    node.take_snapshot(lambda index, error: results.append((index, str(error))))
    assert results == 2 * [(0, "MISCONF entry 7 is damaged")]


def test_problems_that_need_an_operator_are_warnings_or_errors():
    node = Node()
    node.replica.core.halted = "entry 7 is damaged"
    node.tick_after(0.0)
    node.tick_after(0.0)
    node._on_readmission_blocked("no quorum")
    node._reported_attempt, node.on_snapshot = 0.0, []
    node.replica.snapshots = SimpleNamespace(failure="No space left on device", newest=None, started=0.0)
    node._on_snapshot(9, False)
    assert node.reports == [
        ("error", "node stopped serving"),
        ("warning", "a damaged member cannot be readmitted"),
        ("warning", "snapshot failed and will be retried"),
    ]


def idle_node():
    """Return a node whose periodic tick is a whole heartbeat interval away, and the list of its timers' delays."""
    node, delays = Node(), []

    def call_later(delay_s, *_callback):
        delays.append(delay_s)
        return SimpleNamespace(cancel=lambda: delay_s in delays and delays.remove(delay_s))

    node._loop = SimpleNamespace(call_later=call_later, call_soon=lambda _callback: None)
    node._timer = None
    node.links, node._timeouts, node.replica.partial_frames = Mock(), Mock(), Mock()
    node.replica.sleep_s, node.replica.rest = lambda: TIMING.heartbeat_s, lambda: False
    node._on_timer()
    assert delays == [TIMING.heartbeat_s + TIMER_SLACK_S]
    return node, delays


def test_an_idle_node_ticks_often_again_as_soon_as_it_has_work():
    node, delays = idle_node()
    node._schedule_tick()
    assert delays == [TIMING.heartbeat_s / TICKS_PER_HEARTBEAT]


def test_a_periodic_tick_that_finds_more_work_leaves_one_timer():
    node, delays = idle_node()
    delays.clear()  # the timer fires
    node.replica.has_more_to_do = True
    node._on_timer()
    assert len(delays) == 1


@pytest.mark.parametrize("is_resting", [True, False])
def test_only_a_resting_leader_postpones_its_timer_when_the_process_is_awake_anyway(is_resting):
    node, delays = idle_node()
    node.replica.core.is_leader, node.replica.rest = True, lambda: is_resting
    node.share_wake_up()
    assert delays == [TIMING.heartbeat_s + (SHARED_WAKE_UP_SLACK_S if is_resting else TIMER_SLACK_S)]
