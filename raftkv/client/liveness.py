"""Failure detection for blocked commands.

A node sends nothing while a command is blocked, so silence does not tell an empty list from a frozen or isolated node.
The client therefore probes such a node on another connection. All commands that are blocked on a node share its probes.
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
        self._lock = threading.Lock()

    def start_probe(self, address: str) -> bool:
        """Return whether the caller should probe the node now. At most one caller per interval does."""
        with self._lock:
            now = self._monotonic()
            if now - self._started.get(address, -math.inf) < self._interval_s:
                return False
            self._started[address] = now
            return True

    def record(self, address: str, *, passed: bool) -> None:
        """Record the result of a probe."""
        (self._passed if passed else self._failed)[address] = self._monotonic()

    def passed_since(self, address: str, moment: float) -> bool:
        """Return whether the node has passed a probe after ``moment``."""
        return self._passed.get(address, -math.inf) > moment

    def failed_since(self, address: str, moment: float) -> bool:
        """Return whether the node has failed a probe after ``moment``."""
        return self._failed.get(address, -math.inf) > moment
