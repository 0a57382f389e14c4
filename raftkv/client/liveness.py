"""Failure detection for blocked commands.

A node sends nothing while a command is blocked, so silence does not tell an empty list from a frozen or isolated node.
The client therefore probes such a node on another connection. All commands that are blocked on a node share its probes.

Leaving a node is a last resort, because the command may lose its position in the queue, and because the abandoned attempt
can displace the retry below cluster version 5. So a node that replies is left only if two probes in a row find it
without a leader, which an ordinary election does not cause.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable


class Liveness:
    """Schedules the probes of each node and remembers their results. Thread-safe."""

    def __init__(self, interval_s: float, monotonic: Callable[[], float]) -> None:
        self._interval_s = interval_s
        self._monotonic = monotonic
        self._started: dict[str, float] = {}
        self._passed: dict[str, float] = {}
        self._failed: dict[str, float] = {}
        self._leaderless: dict[str, float] = {}
        self._lock = threading.Lock()

    def start_probe(self, address: str) -> bool:
        """Return whether the caller should probe the node now. At most one caller per interval does."""
        with self._lock:
            now = self._monotonic()
            if now - self._started.get(address, -math.inf) < self._interval_s:
                return False
            self._started[address] = now
            return True

    def record_reply(self, address: str, *, has_leader: bool) -> None:
        """Record that a node replied to a probe."""
        now = self._monotonic()
        if has_leader:
            self._passed[address] = now
            self._leaderless.pop(address, None)
            return
        if now - self._leaderless.get(address, -math.inf) < 3 * self._interval_s:
            self._failed[address] = now
        self._leaderless[address] = now

    def record_failure(self, address: str) -> None:
        """Record that a node did not reply to a probe."""
        self._failed[address] = self._monotonic()

    def passed_since(self, address: str, moment: float) -> bool:
        """Return whether the node has passed a probe after ``moment``."""
        return self._passed.get(address, -math.inf) > moment

    def failed_since(self, address: str, moment: float) -> bool:
        """Return whether the node has failed a probe after ``moment``."""
        return self._failed.get(address, -math.inf) > moment
