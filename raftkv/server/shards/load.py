"""Counts one node's sampled key accesses by slot, for as long as autopilot keeps asking for them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from raftkv.server.shards.messages import LOAD, Load
from raftkv.server.shards.mover import Mover
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.rpc import Rpc
from raftkv.server.shards.tasks import Done


class LoadMeter:
    """Each request ends one period of counting, and begins the next."""

    def __init__(self, replica: Replica, rpc: Rpc, mover: Mover) -> None:
        self._replica, self._mover = replica, mover
        self._counts, self._samples = Counter[int](), 0
        self._began = self._until = 0.0
        self.is_sampling: Callable[[], bool] = lambda: True
        rpc.register(LOAD, self._serve)

    def record(self, database: int, key: bytes, weight: int) -> None:
        """Count a sample that stands for ``weight`` accesses."""
        machine = self._replica.machine
        if self._until and self._replica.clock.monotonic() < self._until and database not in machine.eventual:
            self._counts[machine.keyspace.placement[database](key)] += weight
            self._samples += 1

    def _serve(self, keep_s: float, done: Done) -> None:
        now, counts = self._replica.clock.monotonic(), dict(self._counts) if self.is_sampling() else None
        seconds = now - self._began if now < self._until else 0.0
        load = Load(seconds, counts, self._samples, not self._mover.may_start_move())
        self._counts, self._samples, self._began, self._until = Counter(), 0, now, now + keep_s
        done(load, None)
