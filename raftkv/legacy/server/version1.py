"""A peer that runs the first release."""

from raftkv.legacy import amends
from raftkv.rules import Rule
from raftkv.server.writes.lineage import Lineage


@amends(Lineage._shows_version_1)
def _shows_version_1(newer: Rule, lineage: Lineage, peer: str, version: int) -> bool:
    # Only a voter counts, because a learner cannot have written the log. A joining node knows no voters yet, so it counts
    # any peer.
    voters = lineage._raft.replica.membership.latest.voters
    return newer(lineage, peer, version) or peer in voters or not voters
