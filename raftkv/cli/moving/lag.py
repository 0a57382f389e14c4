"""How far the cluster is behind, by Redis' own account: a silent stream alone could be a broken link."""

from __future__ import annotations

from collections import deque
from typing import Final

QUIET_S: Final = 2.0
"""For so long Redis must have taken no write before switching over is called safe."""
MARKS_MAX: Final = 100_000
"""With more the oldest go, and a lag of many hours is shown too small."""


class Lag:
    """Of one link. Times are monotonic seconds."""

    def __init__(self, now: float, offset: int) -> None:
        self._marks: deque[tuple[float, int]] = deque(maxlen=MARKS_MAX)
        """When Redis was asked, and its offset, of those that the cluster has not reached."""
        self._offset = offset
        self._wrote_at = now
        self.complete_at = -1.0
        """The cluster has all that Redis had at this time."""

    def mark(self, asked_at: float, offset: int) -> None:
        """Redis has said how far it is."""
        self._marks.append((asked_at, offset))

    def committed(self, now: float, offset: int, *, wrote: bool) -> None:
        """The cluster has the stream up to ``offset``."""
        self._offset = offset
        if wrote:
            self._wrote_at = now
        while self._marks and self._marks[0][1] <= offset:
            self.complete_at = self._marks.popleft()[0]

    @property
    def behind_bytes(self) -> int:
        return self._marks[-1][1] - self._offset if self._marks else 0

    def behind_s(self, now: float) -> float:
        """The oldest change that is missing is at least so old."""
        return now - self._marks[0][0] if self._marks else 0.0

    def is_safe(self, now: float) -> bool:
        """Whether the writers seem to have stopped, and the cluster had everything a moment ago."""
        return self.complete_at - self._wrote_at >= QUIET_S and now - self.complete_at < QUIET_S / 2
