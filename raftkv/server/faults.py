"""Simulated network partitions, for the FAULT command."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from math import ceil

from raftkv.server.telemetry import History, Logger


class FaultInjector:
    """The links that this node has cut. A cut blocks both directions, and each has its own expiry."""

    def __init__(self, sever: Callable[[set[str]], None], history: History, log: Logger) -> None:
        """``sever`` blocks exactly the given peers."""
        self._sever = sever
        self._history = history
        self._log = log
        self._loop = asyncio.get_running_loop()
        self._cuts: dict[str, tuple[float, asyncio.TimerHandle] | None] = {}
        """For a timed cut, when it ends and the timer that ends it."""

    def cuts(self) -> dict[str, int | None]:
        """Return the peers that are cut off, each with the milliseconds left, or None if the cut is not timed."""
        now = self._loop.time()
        return {
            peer: None if expiry is None else max(0, ceil((expiry[0] - now) * 1000))
            for peer, expiry in sorted(self._cuts.items())
        }

    def add(self, peers: Collection[str], ms: int) -> None:
        """Cut the links to ``peers`` for ``ms`` milliseconds, or until they are removed if ``ms`` is 0."""
        for peer in sorted(peers):
            if peer not in self._cuts:
                self._history.record("cut", peer)
            elif (expiry := self._cuts[peer]) is not None:
                expiry[1].cancel()
            seconds = ms / 1000
            self._cuts[peer] = (
                (self._loop.time() + seconds, self._loop.call_later(seconds, self.remove, [peer])) if ms else None
            )
        self._apply(ms)

    def remove(self, peers: Collection[str]) -> None:
        """End the cuts of the links to ``peers``, if there are any."""
        healed = sorted(self._cuts.keys() & peers)
        for peer in healed:
            if (expiry := self._cuts.pop(peer)) is not None:
                expiry[1].cancel()
            self._history.record("heal", peer)
        if healed:
            self._apply(0)

    def replace(self, peers: Collection[str], ms: int) -> None:
        """Like :meth:`add`, but also end all other cuts."""
        self.remove(self._cuts.keys() - peers)
        self.add(peers, ms)

    def _apply(self, ms: int) -> None:
        self._log.warning("fault injection: partitioned from", peers=",".join(sorted(self._cuts)) or "nobody", ms=ms)
        self._sever(set(self._cuts))
