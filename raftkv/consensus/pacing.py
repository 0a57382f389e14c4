"""Decides how many batches may wait for the network at the same time.

A batch, such as a log entry or a ReadIndex round, has a fixed cost in CPU time, so requests should share one. While the
previous batch is in flight, waiting for it costs a request up to one round trip. On a fast network that is little, and
one batch in flight is best. On a slow one, batches are spread evenly over the round trip.

The limit follows from the network's round-trip time alone. If a batch takes longer because a CPU or a disk is busy,
the limit is reached, and the requests that wait form larger batches.
"""

from __future__ import annotations

import math
from typing import Final

BATCH_INTERVAL_S: Final = 0.0005
"""The shortest interval between batches that overlap."""
DEPTH_MAX: Final = 32
"""The most batches in flight. With this many, a request waits for at most 3% of a round trip."""


def pipeline_depth(round_trip_s: float) -> int:
    """Return how many batches may be in flight on a network with this round-trip time."""
    return max(1, min(DEPTH_MAX, int(round_trip_s / BATCH_INTERVAL_S)))


def pause_s(in_flight: int, round_trip_s: float, since_last_s: float) -> float:
    """Return how long the next batch must wait, if the last began ``since_last_s`` ago. The result is 0 if it may
    begin now, and infinite if it must wait until a batch in flight ends.
    """
    if not in_flight:
        return 0.0
    depth = pipeline_depth(round_trip_s)
    return math.inf if in_flight >= depth else max(0.0, round_trip_s / depth - since_last_s)
