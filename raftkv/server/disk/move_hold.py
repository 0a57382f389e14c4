"""Postpones the moves of slots away from this shard while a backup or an export copies the cluster."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raftkv.errors import RaftKVError
from raftkv.server.runtime import Component

Done = Callable[[Any, RaftKVError | None], None]


class MoveHold(Component):
    """The leases that clients have taken with RAFT.BACKUP HOLD."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._leases: dict[int, float] = {}
        """The end of each lease, by client id."""
        self._postponed: list[Done] = []

    def hold(self, client: int, seconds: float) -> None:
        """Take or renew a lease."""
        self._leases[client] = self._monotonic() + seconds

    def release(self, client: int) -> None:
        self._leases.pop(client, None)

    def before_move(self, _target: int, done: Done) -> None:
        """Call ``done`` once no lease is left."""
        self._postponed.append(done)
        self.step()

    def step(self) -> None:
        if self._postponed and max(self._leases.values(), default=0.0) <= self._monotonic():
            postponed, self._postponed = self._postponed, []
            for done in postponed:
                done(None, None)
