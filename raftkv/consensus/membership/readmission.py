"""Readmits a node after disk corruption, as a new member under its old node id.

A server that has lost part of its log may have forgotten entries it acknowledged and votes it cast, so it must not
continue as the same voter. The cluster treats it as one server that left and a new one with the same id.

The node's data directory gets a new disk id (a random id of the directory) and remembers the old ids (``former``). The
node reports these ids to the leader. The leader makes **one** configuration change: the member becomes a learner with
the new disk id, and the former ids count as removed. That removes one voter and adds one learner, so any two majorities
still overlap. The node then catches up and is promoted like any other learner.

A node with an empty directory does not know its former id. If autopilot maintains the member, a peer that refuses the
node tells it that id, and the node continues in the same way.

Until the node is readmitted:

* A peer refuses the returning node while the peer's configuration lists a different disk id for that node. Otherwise
  the node's votes and acknowledgements would count as the old voter's
  (:meth:`raftkv.consensus.membership.manager.Membership.admit`). This also applies to open links, if a new leader rolls
  the change back or the peer had no configuration when it accepted the link: messages are dropped and the links are
  reopened.
* The returning node does not consider itself a voter because of a configuration that names one of its old disk ids
  (:meth:`Core.is_own_disk`).
* Like a removal, the change is refused if it leaves no reachable majority. If two of three nodes are corrupted at once
  they do not recover automatically, because committed entries may have existed only on them.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from raftkv.consensus.core import Core
from raftkv.consensus.membership.configuration import Configuration, Member, Readmit

REQUEST_TTL_S: Final = 5.0
"""A node's request to be readmitted after disk corruption expires after this long.

A waiting node renews the request sooner, with each peer connection that it opens or accepts.
"""


@dataclass(frozen=True, slots=True)
class _Request:
    change: Readmit
    at: float


class Readmission:
    """Tracks the members that have asked to rejoin with a new data directory id after disk corruption."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._requests: dict[str, _Request] = {}

    def request(self, change: Readmit) -> None:
        """Record a readmission request from an authenticated member."""
        self._requests[change.node_id] = _Request(change, self._core.monotonic())
        self._core.changed = True

    def forget(self, peer: str) -> None:
        """Drop the pending request of ``peer`` to rejoin after disk corruption.

        Call this when ``peer`` connects and the Raft configuration already lists the id of the peer's current data
        directory.
        """
        self._requests.pop(peer, None)

    def is_waiting(self, peer: str) -> bool:
        request = self._requests.get(peer)
        return request is not None and request.at > self._core.monotonic() - REQUEST_TTL_S

    def next(self, latest: Configuration) -> Readmit | None:
        """Return the next membership change that lets a node with a repaired disk rejoin, or None."""
        for peer, request in self._requests.items():
            change = request.change
            if self.is_waiting(peer) and is_former(latest.get(peer), change.disk, change.former):
                return change
        return None


def is_former(member: Member | None, disk: str, former: tuple[str, ...]) -> bool:
    """Return whether ``member``, a node's record in the Raft configuration, is outdated: the record still names a data
    directory that the node abandoned after corruption.

    ``disk`` is the id of the node's current data directory, and ``former`` holds the ids of its earlier ones. A voter
    with no recorded id also counts as outdated, because a readmitted node becomes a voter only once its new id is
    recorded.
    """
    if member is None or not former or member.disk == disk:
        return False
    return member.disk in former if member.disk else member.voter
