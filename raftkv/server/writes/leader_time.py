"""The leader's clock, which continues from the previous leader's time.

Entries and reads are timestamped by the leader, but the members' clocks differ. If each leader used its own wall clock,
every leader change would expire keys early or late by the skew. After a leader whose clock was far ahead, time would
stand still until the other clocks caught up, and nothing would expire.

A follower therefore samples the leader's time periodically while any key has a TTL. When it becomes leader, it
continues from that sample using its monotonic clock, and slews gradually towards its own wall clock.

Time jumps only forwards, and can never take a jump back: keys have expired, and no slot moves between shards whose times
differ. So the leader ignores its own clock while that is far ahead of the majority's.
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
        self._newest_stamp_ms = newest_stamp_ms
        self.peer_clocks_ms: Callable[[], list[float]] = list
        """Returns the other members' wall clocks, as far as they are known."""
        self._now_ms = 0.0  # without a sample, the first reading jumps to the wall clock
        self._since = clock.monotonic()
        """The monotonic time that corresponds to ``_now_ms``."""
        self._sampled_at = self._next_sample_at = self._since
        self._led_at = -math.inf
        self._uncertainty_ms = math.inf
        """The most by which the last sample lagged the leader's time when it was received."""

    @property
    def is_known(self) -> bool:
        """Whether this node has sampled a leader's clock since startup. A node that becomes leader without a sample
        timestamps entries from its own wall clock.
        """
        return self._uncertainty_ms < math.inf

    def wall_ms(self) -> int:
        """Return the current time, which never decreases. Only the leader may call this."""
        # This runs for every entry and read round, so it compares instead of calling min() and max().
        now = self.monotonic()
        passed_ms = 1000 * (now - self._since)
        self._since = self._led_at = now
        now_ms = self._now_ms + passed_ms
        missing_ms, slew_ms = self._clock.wall_ms() - now_ms, SLEW * passed_ms
        if missing_ms > JUMP_MS:
            missing_ms = self._credible_ms(now_ms + missing_ms) - now_ms
        if missing_ms < -slew_ms:
            now_ms -= slew_ms
        else:
            now_ms += slew_ms if slew_ms < missing_ms <= JUMP_MS else missing_ms
        newest_ms = self._newest_stamp_ms()
        self._now_ms = now_ms if now_ms >= newest_ms else newest_ms  # noqa: FURB136 -- see above
        return int(self._now_ms)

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
        """Set this clock to ``leader_ms``, a reading of the leader's clock, unless a slow round trip makes the reading
        less precise than the previous one.

        The leader took the reading at some moment after ``requested_at``. It is treated as the time now, so keys may
        expire slightly late but never early.
        """
        now = self.monotonic()
        uncertainty_ms = 1000 * (now - requested_at)
        if uncertainty_ms <= self._uncertainty_ms + 1000 * SLEW * (now - self._sampled_at):
            self._now_ms, self._uncertainty_ms = float(leader_ms), uncertainty_ms
            self._since = self._sampled_at = now
