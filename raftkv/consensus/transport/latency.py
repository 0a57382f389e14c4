"""Measures the round-trip time of each peer link.

Each node pings every peer, and keeps the shortest of the last few round trips. The minimum excludes the time that
messages spend in queues and behind a busy event loop, so it is the part of a request's latency that only the network
explains. Nothing that safety depends on reads it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from raftkv.consensus.transport.messages import Ping, Pong

SAMPLES: Final = 8
"""How many round trips count. A rise in latency shows after this many pings, and a fall after one."""
PING_S: Final = 1.0
FIRST_PINGS_S: Final = 0.1
"""The interval between the first pings of a link, which the peer can answer only once it has dialled back."""


class RoundTrips:
    """The round-trip times between this node and its peers."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._samples: dict[str, deque[float]] = {}
        self.seconds: dict[str, float] = {}
        """The round-trip time of each connected peer that has answered a ping."""

    def ping(self, wall_ms: int) -> Ping:
        """Return a ping to send now."""
        return Ping(self._now_us(), wall_ms)

    @staticmethod
    def interval_s(pings_sent: int) -> float:
        """Return how long to wait after that many pings on one connection."""
        return FIRST_PINGS_S if pings_sent < SAMPLES else PING_S

    def on_pong(self, peer: str, pong: Pong) -> None:
        elapsed_us = self._now_us() - pong.sent_us
        if elapsed_us >= 0:  # otherwise it answers a ping from before this machine restarted
            samples = self._samples.setdefault(peer, deque(maxlen=SAMPLES))
            samples.append(elapsed_us / 1e6)
            self.seconds[peer] = min(samples)

    def forget(self, peer: str) -> None:
        """Discard the measurements of a link that has closed."""
        self._samples.pop(peer, None)
        self.seconds.pop(peer, None)

    def _now_us(self) -> int:
        return int(self._monotonic() * 1e6)
