"""Decides when this replica interrupts a script that takes too long, and when it gives up on it.

A script runs on the event loop, so a replica hears nothing until it interrupts the script. That counts as a failed apply
(:mod:`raftkv.consensus.repair.apply_recovery`): the replica discards its state and rebuilds it. Meanwhile it reads its
connections, and then it does one of two things:

* It reports the failure if it has received SCRIPT KILL, the script has reached the time limit, or a peer has reported it.
* Otherwise it applies the entry again, and allows the script more time. The attempts share the time limit, and the last
  one gets at least half of it.

No clock decides what a script does. It is aborted by a record in the log, once every member has promised not to run it
again. If any replica finishes it first, that result stands. So members may differ in speed and in their settings.

Rebuilding is expensive, so a script whose steps take their usual time is not interrupted before the time limit.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from persistence.apply_progress import ApplyProgress
from raftkv.consensus.core import Core
from raftkv.errors import ScriptInterruptedError

FIRST_ATTEMPT_S: Final = 5.0
"""As in Redis, SCRIPT KILL is heard only once a script has run this long."""
MOMENT_S: Final = 0.5
"""A script that takes longer is durably marked as unfinished, which costs two syncs."""
GROWTH: Final = 4
"""Each attempt may take this many times as long as the one before."""
STEP_S_MAX: Final = 100e-9
"""A script is slow if its steps take longer than this, which is ten times what they should."""
LISTEN_S: Final = 1.0
"""The least time between two attempts, in which a new client can log in and send SCRIPT KILL."""


class SlowScripts:
    """The watchdogs of one replica's scripts (:data:`raftkv.scripting.program.Watchdog`). Times are CPU seconds."""

    def __init__(self, core: Core, progress: ApplyProgress, on_slow: Callable[[int], None]) -> None:
        """``on_slow`` is called with the index of an entry whose script has run for more than a moment."""
        self._on_slow = on_slow
        self._core = core
        self._progress = progress
        self.cpu_s: Callable[[], float] = core.monotonic
        self.limit_s = math.inf
        self.entry = 0
        """The index of the entry whose script was interrupted, until that script has ended or is aborted."""
        self.must_abort = False
        self.retry_at = 0.0
        self._attempt_s = FIRST_ATTEMPT_S
        self._spent_s = 0.0
        """The time of the earlier attempts at that entry."""

    def watch_local(self) -> Callable[[float], bool]:
        """Start timing a script that runs outside the log, which this node can stop by itself."""
        began = self.cpu_s()
        return lambda _steps: self.cpu_s() - began >= self.limit_s

    def watch_logged(self) -> Callable[[float], bool]:
        """Start timing a script of the entry that is being applied. The check raises ScriptInterruptedError."""
        began, index = self.cpu_s(), self._core.applied + 1
        if index <= self._progress.finished:  # it has ended before, and may have been acknowledged
            return lambda _steps: False
        if index != self.entry:  # a snapshot may have replaced that entry
            self.forget()

        def check(steps: float) -> bool:
            seconds = self.cpu_s() - began
            if seconds < MOMENT_S:
                return False
            self._on_slow(index)
            half_s = self.limit_s / 2
            if seconds >= self.limit_s - min(self._spent_s, half_s):  # the limit may have been lowered meanwhile
                self.must_abort = True
                self._interrupt(index, seconds)
            is_slow = seconds >= max(self._attempt_s, steps * STEP_S_MAX)
            if is_slow and (self.must_abort or self._spent_s + seconds < half_s):
                self._spent_s += seconds
                self._interrupt(index, seconds)
            return False

        return check

    def _interrupt(self, index: int, seconds: float) -> None:
        self.entry = index
        raise ScriptInterruptedError(f"a script was interrupted after {seconds:.0f} seconds")

    def listen(self) -> None:
        """Put off the next attempt. Call this once the state has been rebuilt."""
        self.retry_at = self._core.monotonic() + LISTEN_S

    def allow_more_time(self) -> None:
        """Prepare the next attempt. If the script must be aborted, that attempt only finds its position in the entry."""
        if not self.must_abort:
            self._attempt_s *= GROWTH

    def forget(self) -> None:
        """Note that the interrupted script is over."""
        self.entry, self.must_abort, self._attempt_s, self._spent_s = 0, False, FIRST_ATTEMPT_S, 0.0
