"""Postpones moves of slots away from this shard, and transactions across slots, while a backup or an export copies the cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class MoveHold:
    """The leases that clients have taken with RAFT.BACKUP HOLD and PAUSE."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._leases: dict[int, float] = {}
        """The end of each lease, by client id."""
        self.pauses: dict[int, Callable[[], None]] = {}
        """The function that gives up each client's turn in the lock queue."""

    def hold(self, client: int, seconds: float) -> None:
        """Take or renew a lease."""
        self._leases[client] = self._monotonic() + seconds

    def release(self, client: int) -> None:
        self._leases.pop(client, None)
        self.resume(client)

    def pause(self, client: int, end_turn: Callable[[], None], seconds: float) -> None:
        """Keep a turn in the lock queue for at most ``seconds``."""

        def expire() -> None:
            if self.pauses.get(client) is end_turn:
                self.resume(client)

        self.pauses[client] = end_turn
        asyncio.get_running_loop().call_later(seconds, expire)

    def resume(self, *clients: int) -> None:
        """End the pauses of these clients."""
        for client in clients:
            if (end_turn := self.pauses.pop(client, None)) is not None:
                end_turn()

    def allows_moves(self) -> bool:
        """Return whether no lease is in force."""
        return all(end <= self._monotonic() for end in self._leases.values())
