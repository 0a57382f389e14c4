"""Tells from the handshakes whether this node's configuration is too old to elect a leader. No I/O.

In Raft, a node that lacks a committed change of members gets no majority. It does if the voters that it knows run on old
copies of their disks. Indexes cannot show that, because the copies may have appended entries of their own. Disk ids can:
a disk stays a voter until it is recorded as removed, and never returns.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from raftkv.consensus.membership.configuration import REMOVED_MAX, Configuration
from raftkv.consensus.membership.incarnation import Ancestry, shorten

FORGOTTEN: Final = "forgotten member"
"""The reason why a leader refuses a member that it neither lists nor has removed."""


def has_later_voters(peer: Ancestry, own: Configuration) -> bool:
    """Return whether the peer's voters prove that ``own`` lacks a committed change."""
    if not own.index:
        return False
    voters = set(shorten(member.disk for member in own.members if member.voter))
    learners = set(shorten(member.disk for member in own.members if not member.voter))
    added = set(peer.voters).difference(voters, shorten(own.removed), learners.intersection(peer.promoted))
    if len(own.removed) >= REMOVED_MAX and peer.committed_index <= own.index:
        added.clear()  # the peer may be so far behind that the full list has dropped its voters
    return bool(added or voters.intersection(peer.removed))


def why_outdated(own: Configuration, disk: str, last_term: int, peers: Mapping[str, tuple[str, Ancestry]]) -> str:
    """Return why a node must leave the election to later voters, or an empty string. ``peers`` has each one's disk id.

    It does so only if they can win: with its vote, or without the nodes that share its configuration. Otherwise the
    cluster has already continued from the copies, and a member that returns must not stop it.
    """
    later = {peer: theirs for peer, (_, theirs) in peers.items() if has_later_voters(theirs, own)}
    for peer, theirs in sorted(later.items()):
        ours = shorten([disk, *own.removed, *(peers[other][0] for other in peers.keys() - later.keys())])
        candidates = set(theirs.voters).difference(ours)  # none if only a learner has kept its disk
        if candidates and (theirs.last_term >= last_term or 2 * len(candidates) > len(theirs.voters)):
            return (
                f"the election waits for the voters of {peer}, because this node's data is from before a change of "
                "members; start those voters, or see the runbook for quorum loss"
            )
    return ""


def describe_forgotten(nodes: Iterable[str]) -> str:
    """Explain to an operator why a leader refuses ``nodes``."""
    return (
        f"the cluster runs on disks from before {', '.join(nodes)} joined, and lacks the later writes. Stop that node, "
        "move its data directory aside and add it again; or keep its data instead (see the quorum loss runbook)"
    )
