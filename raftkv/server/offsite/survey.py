"""Keeps the first and the last restorable time current."""

from __future__ import annotations

from functools import partial
from typing import Final

from raftkv.backups.channel import Result, Survey, SurveyDirectory
from raftkv.server.connections import ConnectionHost
from raftkv.server.disk import Archiver
from raftkv.server.offsite.job import JobSlot

INTERVAL_S: Final = 300.0
PAUSE_S: Final = 5.0
"""The minimum time between two surveys, once something is restorable."""


class Surveyor:
    """Lists the storage now and then. In between, the last restorable time follows the archiver."""

    def __init__(self, node: ConnectionHost, archiver: Archiver | None) -> None:
        self._node = node
        self._archiver = archiver
        self._slot = JobSlot()
        self.reset()

    def reset(self) -> None:
        self._slot.cancel()
        self.found: Result | None = None
        self.error = ""
        self._due = self._pause_until = 0.0
        self._seen: object = None
        self._seen_ms = 0

    def step(self, request: Survey | SurveyDirectory, reached_ms: int, changes: object = None) -> None:
        """Start a survey if one is due, if the archive has a new base or copy, or if the arguments have changed.

        ``reached_ms`` counts only while nothing is restorable.
        """
        now, seen = self._node.clock.monotonic(), (request, changes, self._archive_shape)
        has_changed = seen != self._seen or (reached_ms != self._seen_ms and not self.times(reached_ms))
        if self._slot.is_free and now >= self._pause_until and (now >= self._due or has_changed):
            self._seen, self._seen_ms, self._due = seen, reached_ms, now + INTERVAL_S
            self._slot.start(request, partial(self._done, self._archive_shape))

    @property
    def _archive_shape(self) -> object:
        state = None if self._archiver is None else self._archiver.state
        return state and (state.run, state.base_index, state.reached_ms > 0, state.eventual and state.eventual.copy)

    def times(self, reached_ms: int) -> tuple[int, ...]:
        """Return the first and the last restorable time, if any. The archive has been written up to ``reached_ms``."""
        found = self.found
        if found is None or not found.last_ms:
            return ()
        return found.first_ms, found.last_ms if found.warning else max(found.last_ms, reached_ms)

    def _done(self, shape: object, result: Result) -> None:
        now = self._node.clock.monotonic()
        self.error = result.error
        if result.error:
            self._node.log.warning("cannot list or prune the backups and the archive", reason=result.error)
            self._due = self._pause_until = now + INTERVAL_S / 10
            return
        self.found, self._pause_until = result, now + (PAUSE_S if result.last_ms else 0)
        if result.warning and self._archiver is not None and self._archive_shape == shape:
            self._archiver.begin_again(result.warning)
