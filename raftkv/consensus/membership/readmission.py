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
"""Readmission requests expire after this long. A waiting node renews its request sooner, each time it is dialled or
dials.
"""


@dataclass(frozen=True, slots=True)
class _Request:
    change: Readmit
    at: float


class Readmission:
    """Tracks the members that have requested readmission with a new disk id."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._requests: dict[str, _Request] = {}

    def request(self, change: Readmit) -> None:
        """Record a readmission request from an authenticated member."""
        self._requests[change.node_id] = _Request(change, self._core.monotonic())
        self._core.changed = True

    def forget(self, peer: str) -> None:
        """Drop the request of ``peer``, which has connected with its registered disk id."""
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
    """Return whether ``member`` is an earlier incarnation of the node that now has ``disk`` and once had ``former``.

    A voter with no registered disk id also counts as one, because a node is only promoted once its disk id is known.
    """
    if member is None or not former or member.disk == disk:
        return False
    return member.disk in former if member.disk else member.voter
