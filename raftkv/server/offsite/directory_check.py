"""Finds out, without writing, whether another history has claimed a shard's directories."""

from __future__ import annotations

from typing import Final

from raftkv.backups.channel import Check, Destination, Result
from raftkv.server.offsite.job import JobSlot
from raftkv.util.clock import Clock

INTERVAL_S: Final = 10.0


class DirectoryCheck:
    """Repeats the check while a leader waits for the other shards."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._slot = JobSlot()
        self.reset()

    def reset(self) -> None:
        self._slot.cancel()
        self.result: Result | None = None
        self._due = 0.0

    def step(self, destinations: tuple[Destination, ...]) -> None:
        if self._slot.is_free and self._clock.monotonic() >= self._due:
            self._slot.start(Check(destinations), self._done)

    def _done(self, result: Result) -> None:
        self.result, self._due = result, self._clock.monotonic() + INTERVAL_S
