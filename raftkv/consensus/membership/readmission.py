"""Readmits a node after disk corruption, as a new member under its old node id.

A server that has lost part of its log may have forgotten entries it acknowledged and votes it cast, so it must not
continue as the same voter. The cluster treats it as one server that left and a new one with the same id.

Its data directory gets a new disk id and remembers the old ones (``former``). The node reports them to the leader,
which makes **one** change: the member becomes a learner with the new disk id, and the former ids count as removed. That
removes one voter and adds one learner, so any two majorities still overlap. The node then catches up and is promoted
like any other learner.

Until then:

* A node whose configuration has a different disk id for it refuses it, because its votes and acknowledgements would
  count as the old voter's (:meth:`raftkv.consensus.membership.manager.Membership.admit`). This also applies to open links, if a
  new leader rolls the change back or the peer had no configuration when it accepted the link: messages are dropped and
  the links are reopened.
* Configurations in the log that name its earlier incarnation do not make it a voter (:meth:`Core.is_own_disk`).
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
        """Drop the request of ``peer`` to rejoin after disk corruption.

        Call this when the peer connects with the data directory id that the Raft configuration already lists for it.
        """
        self._requests.pop(peer, None)

    def next(self, latest: Configuration) -> Readmit | None:
        """Return the next readmission that the leader should propose, or None."""
        since = self._core.monotonic() - REQUEST_TTL_S
        for request in self._requests.values():
            change = request.change
            if request.at > since and is_former(latest.get(change.node_id), change.disk, change.former):
                return change
        return None


def is_former(member: Member | None, disk: str, former: tuple[str, ...]) -> bool:
    """Return whether the configuration entry ``member`` still refers to a data directory that its node has given up
    after corruption.

    ``disk`` is the id of the node's current data directory, and ``former`` holds the ids of its earlier ones. A voter
    with no recorded id also counts as outdated, because a readmitted node becomes a voter only once its new id is
    recorded.
    """
    if member is None or not former or member.disk == disk:
        return False
    return member.disk in former if member.disk else member.voter
