"""The client's view of one shard: the known nodes, the leader, and the nodes that recently failed."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import Any, Final

from raftkv.routing.members import Suspects

NODES_MAX: Final = 64
"""Maximum number of discovered addresses, in addition to the seed addresses."""
AVOID_S: Final = 2.0
"""How long an unreachable node is tried last."""
LEADER_CHECK_S: Final = 15.0
"""Interval between leader checks. Followers forward requests silently, so a leader change is otherwise not noticed."""
LEADER_SEARCH_S: Final = 0.2
"""Interval between leader checks while no leader is known."""

STATUS: Final = [b"RAFT.STATUS", b"role", b"leader", b"halted", b"client_addresses"]
"""The command whose reply :meth:`Nodes.learn` parses."""


def can_serve(status: Any) -> bool:
    """Return False if a node's RAFT.STATUS says that it has halted or knows no leader."""
    if not isinstance(status, dict):
        return True  # the user may lack the permission, but the node has replied
    return not status.get(b"halted") and bool(status.get(b"role") == b"leader" or status.get(b"leader"))


class Nodes:
    """The known nodes, as host:port addresses. Shared by all operations of a client, and thread-safe."""

    def __init__(self, given: Sequence[str], monotonic: Callable[[], float]) -> None:
        """Start from the seed addresses ``given``. The other members are discovered later."""
        self.leader: str | None = None
        self._given = tuple(given)
        self._monotonic = monotonic
        self.known = list(dict.fromkeys(given))
        self.suspects = Suspects(monotonic, AVOID_S)
        self._checked = monotonic()
        self._next_index = 0
        self._lock = threading.Lock()

    @property
    def check_at(self) -> float:
        """The time after which the next request should also ask which node is the leader."""
        return self._checked + (LEADER_CHECK_S if self.leader else LEADER_SEARCH_S)

    def check_soon(self) -> None:
        """Make the next request ask for the node's status."""
        self._checked -= LEADER_CHECK_S + LEADER_SEARCH_S

    def pick(self, *, spread: bool = False) -> str:
        """Return the leader if it is known and healthy, otherwise the next node in round-robin order.

        With ``spread``, always use round-robin order. Nodes that recently failed come last.
        """
        leader = self.leader
        if leader is not None and not spread and leader not in self.suspects:
            return leader
        with self._lock:
            count = len(self.known)
            order = [self.known[(self._next_index + step) % count] for step in range(count)]
            self._next_index = (self._next_index + 1) % count
            return self.suspects.put_last(order)[0]

    def learn(self, address: str, status: Any) -> str:
        """Update the view from a node's RAFT.STATUS. Return why that node has halted, or an empty string."""
        if isinstance(status, list):
            status = dict(zip(status[::2], status[1::2], strict=False))
        if not isinstance(status, dict):
            self._checked = self._monotonic()  # or a user who may not run the command would send it with every request
            return ""
        halted: str = status.get(b"halted", b"").decode("utf-8", "replace")
        members = [item.decode() for item in status.get(b"client_addresses", ())]
        if halted:
            self.failed(address)
            with self._lock:  # this may be a removed node and the only one known, so keep the members it lists
                self._set_members([*self.known, *members])
            return halted
        with self._lock:
            self._checked = self._monotonic()
            is_leader = status.get(b"role") == b"leader"
            leader = address if is_leader else status.get(b"leader", b"").decode()
            if leader:  # a node without a leader may have a stale member list
                self._set_members(members)
            if leader and leader not in self.suspects:
                self._set_leader(leader)
            elif self.leader == address or leader in self.suspects:
                self.leader = None  # it stepped down, or its followers have not noticed yet that it is gone
        return ""

    def failed(self, address: str) -> None:
        """Record that a node failed, so that it is tried last for a while."""
        with self._lock:
            self.suspects.add(address)
            if self.leader == address:
                self.leader = None

    def set_leader(self, leader: str) -> None:
        """Record the leader that a redirect named."""
        with self._lock:
            self._set_leader(leader)

    def forget_leader(self, address: str) -> None:
        """Forget the leader if it is ``address``, which has just rejected a request."""
        with self._lock:
            if self.leader == address:
                self.leader = None

    def _set_members(self, members: list[str]) -> None:
        """Replace the known nodes with ``members`` plus the seed addresses."""
        if members:
            self.known = list(dict.fromkeys([*members[:NODES_MAX], *self._given]))

    def _set_leader(self, leader: str) -> None:
        self.leader = leader
        if leader not in self.known and len(self.known) < NODES_MAX + len(self._given):
            self.known.append(leader)
