"""The leader's clock, which continues from the previous leader's time.

Entries and reads are timestamped by the leader, but the members' clocks differ. If each leader used its own wall clock,
every leader change would expire keys early or late by the skew. After a leader whose clock was far ahead, time would
stand still until the other clocks caught up, and nothing would expire.

Each node therefore keeps two bounds on the cluster's time. They advance with its monotonic clock and drift apart by
:data:`SLEW`. A follower narrows them by sampling the leader's time while any key has a TTL. **The leader uses its wall
clock, limited to these bounds.** If all clocks are correct, the bounds always contain the true time, because a delay
only widens them. A clock that differs from the previous leader's is approached gradually.

Time jumps only forwards, and can never take a jump back, because keys have expired. So the leader ignores its own clock
while that is far ahead of the majority's.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from raftkv.errors import RaftKVError
from raftkv.replicator import ReadReady
from raftkv.util.clock import Clock

SLEW: Final = 0.01
"""The fraction by which time runs faster or slower than the monotonic clock until it matches the wall clock."""
JUMP_MS: Final = 10_000
"""If the wall clock is further ahead than this, time jumps to it: the machine was suspended, or its clock was unset."""
SAMPLE_INTERVAL_S: Final = 1.0


class LeaderTime:
    """The :class:`raftkv.util.clock.Clock` that the leader uses to timestamp entries and reads."""

    def __init__(self, clock: Clock, newest_stamp_ms: Callable[[], int]) -> None:
        """``newest_stamp_ms`` returns the timestamp of the last applied log entry. This clock never reports an earlier
        time.
        """
        self._clock = clock
        self.monotonic = clock.monotonic
        self.host_ms = clock.wall_ms
        self._newest_stamp_ms = newest_stamp_ms
        self.peer_clocks_ms: Callable[[], list[float]] = list
        """Returns the other members' wall clocks, as far as they are known."""
        self._earliest_ms, self._latest_ms = 0.0, math.inf
        self._since = clock.monotonic()
        """The monotonic time at which the bounds held."""
        self._next_sample_at = self._since
        self._led_at = -math.inf
        self._uncertainty_ms = math.inf
        """The distance between the bounds after the last sample."""

    @property
    def is_known(self) -> bool:
        """Whether this node has sampled a leader's clock since startup. A node that becomes leader without a sample
        timestamps entries from its own wall clock.
        """
        return self._uncertainty_ms < math.inf

    def wall_ms(self) -> int:
        """Return the current time, which never decreases. Only the leader may call this."""
        began = self.monotonic()
        own_ms = float(self._clock.wall_ms())  # comparing a float with a large integer is slow
        error_ms = self._advance(began)
        self._led_at = self._since
        if own_ms - self._earliest_ms > JUMP_MS:
            own_ms = self._credible_ms(own_ms)
            if own_ms - self._latest_ms >= JUMP_MS:
                self._latest_ms = math.inf
        earliest_ms, latest_ms = _limit(own_ms, own_ms + error_ms, self._earliest_ms, self._latest_ms)
        if (now_ms := int(earliest_ms)) < (stamp_ms := self._newest_stamp_ms()):
            now_ms, earliest_ms, latest_ms = stamp_ms, stamp_ms, max(latest_ms, stamp_ms)
        self._earliest_ms, self._latest_ms = earliest_ms, latest_ms
        return now_ms

    def _advance(self, began: float) -> float:
        """Move the bounds to the present. Return how far behind a clock reading can be that was taken after ``began``."""
        now = self.monotonic()
        passed_ms, self._since = 1000.0 * (now - self._since), now
        self._earliest_ms += (1.0 - SLEW) * passed_ms
        self._latest_ms += (1.0 + SLEW) * passed_ms
        return 1000.0 * (now - began) + 1.0  # readings are rounded down

    def _credible_ms(self, own_ms: float) -> float:
        """Return the time that a majority of the known clocks have reached, if ``own_ms`` is far ahead of it."""
        clocks = sorted([own_ms, *self.peer_clocks_ms()], reverse=True)
        majority_ms = clocks[len(clocks) // 2]
        return majority_ms if own_ms - majority_ms > JUMP_MS else own_ms

    def follow(self, read_barrier: Callable[[ReadReady], None]) -> None:
        """Sample the leader's time if a sample is due. Call this frequently while another node leads."""
        requested_at = self.monotonic()
        if requested_at < self._next_sample_at:
            return
        self._next_sample_at = requested_at + SAMPLE_INTERVAL_S

        def on_sample(leader_ms: int, error: RaftKVError | None) -> None:
            if error is None and self._led_at < requested_at:  # otherwise the sample may be this node's own time
                self._adopt_sample(leader_ms, requested_at)

        read_barrier(on_sample)

    def _adopt_sample(self, leader_ms: int, requested_at: float) -> None:
        """Narrow the bounds with ``leader_ms``, which the leader read at some moment after ``requested_at``."""
        own_ms = self._clock.wall_ms()
        error_ms = self._advance(requested_at)
        earliest_ms, latest_ms = _limit(self._earliest_ms, self._latest_ms, leader_ms, leader_ms + error_ms)
        self._uncertainty_ms = latest_ms - earliest_ms
        # A clock that is clearly ahead would always pick the upper bound, and keys should expire late rather than early.
        is_ahead = own_ms - latest_ms > self._uncertainty_ms
        self._earliest_ms, self._latest_ms = earliest_ms, earliest_ms if is_ahead else latest_ms


def _limit(first: float, last: float, low: float, high: float) -> tuple[float, float]:
    """Return the part of ``first..last`` within ``low..high``, or the nearer limit twice if there is none."""
    # This runs for every entry and read round, so it compares instead of calling min() and max().
    if last < low:
        return low, low
    if first > high:
        return high, high
    return low if first < low else first, high if last > high else last  # noqa: FURB136 -- see above
