"""Keeps one batch in flight while a shard is congested, so that the commands which arrive meanwhile share the next.

A batch costs its shard as much as dozens of commands, so ever more small ones would use up a busy leader. The sign of
congestion is that batches take much longer than they can. An idle or a distant shard does not show it, and nothing waits.
"""

from __future__ import annotations

import math
from asyncio import TimerHandle
from collections.abc import Callable
from functools import partial
from typing import Final, TypeAlias

SLOW_FACTOR: Final = 2
SLOW_MARGIN_S: Final = 0.001
ROUND_TRIPS: Final = 8
IN_A_ROW: Final = 4
"""This many batches must exceed that multiple of the shortest duration by that margin, and by as many round trips as a
transaction across shards may take.
"""
WAIT_S_MIN, WAIT_S_MAX = 0.05, 1.0
"""The batch in flight may be slow for a reason of its own, such as a locked key. So others wait for it only for twice as
long as batches have taken lately, within these bounds.
"""

Start: TypeAlias = Callable[[Callable[[], None]], None]
"""Sends a batch, and calls the function when it has been answered. Further calls are ignored."""


class CongestionWindow:
    """The batches of one kind."""

    def __init__(
        self,
        monotonic: Callable[[], float],
        call_later: Callable[[float, Callable[[], None]], TimerHandle],
        round_trip_s: Callable[[], float],
    ) -> None:
        self._monotonic, self._call_later, self._round_trip_s = monotonic, call_later, round_trip_s
        self._waiting: list[Start] = []
        self._awaited: set[int] = set()
        """The batches in flight, unless others have waited too long for them."""
        self._timer: TimerHandle | None = None
        self._number = self._slow = self._alone = 0
        self._shortest_s = math.inf
        self._usual_s = self._last_s = 0.0

    def submit(self, start: Start) -> None:
        """Call ``start`` now, or after the batches in flight."""
        if self._slow < IN_A_ROW or not self._awaited:
            self._start(start)
            return
        self._waiting.append(start)
        if self._timer is None:
            wait_s = min(max(WAIT_S_MIN, 2 * self._usual_s), WAIT_S_MAX)
            self._timer = self._call_later(wait_s, partial(self._stop_waiting, wait_s))

    def _stop_waiting(self, waited_s: float) -> None:
        self._usual_s = waited_s
        self._start_waiting()

    def _start(self, start: Start) -> None:
        self._number += 1
        is_alone = not self._awaited
        self._awaited.add(self._number)
        start(partial(self._end, self._number, [self._monotonic()], is_alone))

    def _start_waiting(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        waiting, self._waiting, self._timer = self._waiting, [], None
        self._awaited.clear()
        for start in waiting:
            self._start(start)

    def _end(self, number: int, began: list[float], was_alone: bool) -> None:
        if not began:
            return
        took_s, slow_s = self._monotonic() - began.pop(), SLOW_FACTOR * self._shortest_s + SLOW_MARGIN_S
        self._alone = self._alone + 1 if was_alone and number == self._number and not self._waiting else 0
        may_have_moved = self._alone >= IN_A_ROW  # nothing of ours has slowed these down
        self._shortest_s = min(took_s, slow_s if may_have_moved else self._shortest_s)
        self._slow = self._slow + 1 if took_s > slow_s + ROUND_TRIPS * self._round_trip_s() else 0
        self._usual_s, self._last_s = min(took_s, self._last_s), took_s  # one slow batch is not usual
        self._awaited.discard(number)
        if self._waiting and not (self._awaited and self._slow):
            self._start_waiting()
