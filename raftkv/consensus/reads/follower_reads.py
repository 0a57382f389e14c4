"""Follower reads in one round trip, without clocks.

With up to three voters, a voting follower and the leader are a majority. The follower's request then does the work of a
ReadIndex round (:mod:`raftkv.consensus.reads.read_index`), and the leader replies with its commit index at once.

**The argument.** A read must see every write that was acknowledged before the read began. Let T be the leader's term.
Its commit index covers the writes of T and all earlier terms, so it remains to show that no later term had a leader when
the read began. After that moment, the follower sent a request with a term of at most T, and the leader received it while
still in term T. Terms never decrease, and a node stores a term before it votes in it. So neither had voted in a later
term, and every majority contains one of them.

The conditions, of which :func:`confirms_leader` checks the first five. If one of these fails, the request waits for a
ReadIndex round, or is refused by a node that does not lead.

* **The receiver leads.** Another node's commit index may lag.
* **The leader has committed an entry of its term.** Until then its commit index may lag too.
* **The request's term is not above the leader's.** Otherwise the follower may have voted for a successor. A follower
  also forgets its leader when its term rises, but safety does not rest on that behaviour of pysyncobj.
* **The follower is a voter** in the leader's latest configuration. Elections do not need a learner or a removed member.
* **The two are a majority** of that configuration. With four or more voters, the request does not count as one of the
  acknowledgements either: that would save no round trip.
* **The request was sent after the read began.** So a read never joins a request in flight, and a reply answers only the
  request with its number and earlier ones. Delayed and duplicated messages are then harmless.
* **The request confirms only the follower's own reads.** The leader cannot tell how long ago it was sent, so it neither
  counts towards another read's round nor extends the lease.
* **The follower remembers its terms.** They are synced before use, and a member that has lost its disk is not admitted
  as the old voter (:meth:`Membership.admit`). It is readmitted as a learner.

These cases need no condition of their own:

* **Membership changes**, committed or not. The first leader of a later term holds the entry that this leader committed
  in T, so its log is a prefix of this leader's with everything that is committed. Changes happen one at a time, so it was
  elected under this leader's latest configuration or the one before, and their majorities overlap. It does not matter
  which configuration the follower knows.
* **Leadership transfers** bypass stickiness, on which only the lease depends. The successor still needs votes.
* **Halted nodes** send no requests and handle no messages.

**The reply** names the term of the entry at the read index. A follower whose log has that entry knows by the Log Matching
property that it is committed, and applies it without waiting for the next append to say so.
"""

from __future__ import annotations

from raftkv.consensus.core import Core
from raftkv.consensus.transport.messages import FollowerReadReply


def confirms_leader(core: Core, peer: str, term: int) -> bool:
    """Return whether a request that ``peer`` sent in ``term`` proves this node's commit index to be its read index."""
    return (
        core.is_leader
        and core.log.term_at(core.committed) == core.term
        and term <= core.term
        and peer in core.peers
        and core.is_majority(1)
    )


def learn_commit(core: Core, reply: FollowerReadReply) -> None:
    """Raise the commit index to the read index, if the local log has the entry that the leader committed there."""
    if reply.index > core.committed and core.log.term_at(reply.index) == reply.index_term:
        core.committed = reply.index
