"""One direction of an emulated link: a drop-tail queue, a bottleneck and a propagation delay. It does no I/O."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from random import Random


@dataclass(frozen=True, slots=True)
class Shape:
    """The properties of a link, which are the same in both directions."""

    round_trip_s: float
    bytes_per_s: float
    jitter_s: float = 0.0
    """Each packet is delayed by up to this much more. Packets stay in order."""
    queue_s: float = 0.1
    """The capacity of the bottleneck's queue, as the time that it takes to drain. Further packets are dropped."""


class Link:
    """The packets on their way from one member to another."""

    def __init__(self, shape: Shape, rng: Random) -> None:
        self._shape = shape
        self._rng = rng
        self._busy_until = 0.0
        self._packets: deque[tuple[float, bytes]] = deque()

    def send(self, packet: bytes, now: float) -> None:
        """Queue ``packet``, or drop it if the queue is full."""
        shape = self._shape
        if self._busy_until - now > shape.queue_s:
            return
        self._busy_until = max(now, self._busy_until) + len(packet) / shape.bytes_per_s
        delay_s = shape.round_trip_s / 2 + shape.jitter_s * self._rng.random()
        self._packets.append((self._busy_until + delay_s, packet))

    @property
    def next_arrival(self) -> float | None:
        """When the next packet arrives, or None if there is none."""
        return self._packets[0][0] if self._packets else None

    def arrived(self, now: float) -> list[bytes]:
        """Remove and return the packets that have arrived."""
        packets, found = self._packets, []
        while packets and packets[0][0] <= now:
            found.append(packets.popleft()[1])
        return found
