"""Measures how far a live import is behind Redis, by polling Redis for its replication offset.

A quiet replication stream does not prove that the import has caught up, because the link may be broken.
"""

from __future__ import annotations

from collections import deque
from typing import Final

QUIET_S: Final = 2.0
"""How long Redis must have been free of writes before the import reports that clients can safely switch to raftkv."""
MARKS_MAX: Final = 100_000
"""Maximum number of offset samples. Older samples are dropped, so a lag of many hours is underreported."""


class Lag:
    """The replication lag of one link. Times are monotonic seconds."""

    def __init__(self, now: float, offset: int) -> None:
        self._marks: deque[tuple[float, int]] = deque(maxlen=MARKS_MAX)
        """The (poll time, Redis offset) samples that the cluster has not reached yet."""
        self._offset = offset
        self._wrote_at = now
        self.complete_at = -1.0
        """The latest time as of which the cluster is known to have all of Redis's data."""

    def mark(self, asked_at: float, offset: int) -> None:
        """Record the offset that Redis reported when polled at ``asked_at``."""
        self._marks.append((asked_at, offset))

    def committed(self, now: float, offset: int, *, wrote: bool) -> None:
        """Record that the raftkv cluster has committed Redis's replication stream up to ``offset``."""
        self._offset = offset
        if wrote:
            self._wrote_at = now
        while self._marks and self._marks[0][1] <= offset:
            self.complete_at = self._marks.popleft()[0]

    @property
    def behind_bytes(self) -> int:
        return self._marks[-1][1] - self._offset if self._marks else 0

    def behind_s(self, now: float) -> float:
        """Return how many seconds, at least, the import is behind: the age of the oldest change in Redis that the
        raftkv cluster lacks.
        """
        return now - self._marks[0][0] if self._marks else 0.0

    def is_safe(self, now: float) -> bool:
        """Return whether it looks safe to switch clients from Redis to raftkv: Redis has had no writes for QUIET_S
        seconds, and the raftkv cluster recently had all of Redis's data.
        """
        return self.complete_at - self._wrote_at >= QUIET_S and now - self.complete_at < QUIET_S / 2
