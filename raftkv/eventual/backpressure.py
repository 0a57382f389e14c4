"""Slows a node's writes down to the pace of its slowest connected peer.

While a peer has too many operations to acknowledge, local writes need credit, which its acknowledgements earn. Waiting
for it to catch up instead would stop all writes whenever a peer returns from a pause.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from typing import Final

SILENT_S: Final = 0.5
"""A peer that has sent nothing for this long, not even a heartbeat, is paused, dead or cut off."""
STALLED_S: Final = 2.0
"""A peer that has acknowledged nothing for this long, and does not say that it is busy, may not be receiving."""
WAIT_S: Final = 1.0
"""The longest that a write waits for credit."""


@dataclass(slots=True)
class Credit:
    """The number of operations that this node may write before it waits for one peer."""

    operations: float = 0.0
    heard_s: float = -inf
    position: int = 0
    """The acknowledged backlog position that has been counted."""
    progress_s: float = -inf

    def is_spent(self, acked: int, head: int, limit: int, writers: int, now: float) -> bool:
        """Count the peer's acknowledgements up to position ``acked``, and return whether writes must wait for more."""
        if head - acked <= limit:
            self.operations, self.progress_s = 0.0, now
        elif acked > self.position:
            # All writers together earn less than the peer has applied, so its lag shrinks.
            earned = (acked - self.position) / (writers + 1)
            self.operations, self.progress_s = min(self.operations + earned, limit), now
        if now - self.heard_s > SILENT_S or now - self.progress_s > STALLED_S:
            self.operations = 0.0
        self.position = acked
        return self.operations < 0
