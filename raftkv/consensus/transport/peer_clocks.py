"""Tracks the peers' wall clocks, which they report in their pings."""

from __future__ import annotations

from collections.abc import Callable, Iterable


class PeerClocks:
    """The last report of each peer. It outlives the link, so that a node that is cut off can still doubt its own clock."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._offsets_ms: dict[str, float] = {}

    def on_report(self, peer: str, wall_ms: int) -> None:
        self._offsets_ms[peer] = wall_ms - 1000 * self._monotonic()

    def estimates_ms(self, peers: Iterable[str]) -> list[float]:
        """Return the current time on the clock of each of ``peers`` that has reported it."""
        now_ms = 1000 * self._monotonic()
        return [now_ms + self._offsets_ms[peer] for peer in peers if peer in self._offsets_ms]
