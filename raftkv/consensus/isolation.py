"""Detects that this node is isolated: it can reach too few voters to elect a leader.

The cluster may still be available elsewhere, so clients get an immediate error and can try another node instead of
waiting for their deadline. A node that has never known a leader keeps waiting for its peers to start.
"""

from __future__ import annotations

from typing import Final

from raftkv.consensus.core import Core
from raftkv.consensus.replication import Replication

ISOLATION_TIMEOUT_S: Final = 1.0
"""How long a node must lack a majority to count as isolated. A longer election timeout takes precedence."""


class IsolationDetector:
    """Tracks whether this node is isolated. :meth:`update` is called on every tick."""

    def __init__(self, core: Core, replication: Replication) -> None:
        self._core = core
        self._replication = replication
        self._had_leader = False
        """Whether this node has ever known a leader."""
        self._since: float | None = None
        self.is_isolated = False

    def update(self, leader: str) -> bool:
        """Update the state, given the current leader (empty if unknown). Return True if this node just became
        isolated.
        """
        core, before = self._core, self.is_isolated
        if leader or not self._had_leader:
            self._had_leader = self._had_leader or bool(leader)
            self._since, self.is_isolated = None, False
            return False
        reachable = 1 + sum(map(self._replication.is_alive, core.peers))
        if 2 * reachable > len(core.peers) + 1:
            self._since, self.is_isolated = None, False
            return False
        now = core.monotonic()
        self._since = now if self._since is None else self._since
        self.is_isolated = now - self._since >= max(ISOLATION_TIMEOUT_S, core.timing.election_max_s)
        return self.is_isolated and not before
