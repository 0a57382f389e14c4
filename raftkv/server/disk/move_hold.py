"""Postpones the moves of slots away from this shard while a backup or an export copies the cluster."""

from __future__ import annotations

from collections.abc import Callable


class MoveHold:
    """The leases that clients have taken with RAFT.BACKUP HOLD."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._leases: dict[int, float] = {}
        """The end of each lease, by client id."""

    def hold(self, client: int, seconds: float) -> None:
        """Take or renew a lease."""
        self._leases[client] = self._monotonic() + seconds

    def release(self, client: int) -> None:
        self._leases.pop(client, None)

    def allows_moves(self) -> bool:
        """Return whether no lease is in force."""
        return all(end <= self._monotonic() for end in self._leases.values())
