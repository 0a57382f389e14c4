"""The leader lease: after a majority has confirmed the leader, no other leader can be elected for a while. During that
time, linearizable reads need no ReadIndex round of their own.

A voter refuses to vote for one election timeout after a message from its leader (Raft thesis 6.4.1). A probe round that
was *sent* at ``t`` and acknowledged by a majority therefore excludes other leaders until ``t`` plus the election
timeout on the voters' clocks. The leader measures that time on its own clock, less a margin for drift.

The lease depends on these conditions:

* **Clocks**: the rates of any two members' monotonic clocks differ by less than :data:`DRIFT`, and the clocks keep
  running while a process is stopped. The operator asserts this by enabling ``read_lease``. Without the lease, only
  liveness depends on clocks.
* **Stickiness**: a voter that acknowledged a probe neither votes nor campaigns for an election timeout
  (:class:`ElectionGuard`), and a member that is about to campaign does not acknowledge (:meth:`Replica._on_probe`).
* **Restarts**: a restarted voter assumes that it has just had leader contact (:class:`ElectionGuard`), unless its
  cluster has never had another member.
* **Leadership transfers** bypass stickiness. Once TimeoutNow has been sent there is no lease for the rest of the term,
  because a delayed TimeoutNow can still be obeyed (:meth:`Lease.revoke_for_term`). A TimeoutNow is valid only for an
  election in the next term, so it cannot affect later leases.
* **Membership**: a change of voters changes the majorities and ends the lease (:meth:`Lease.expire`).

With or without a lease, the leader starts a ReadIndex round only after it has committed an entry of its own term.
"""

from __future__ import annotations

from typing import Final

from raftkv.consensus.core import Core

DRIFT: Final = 0.1
"""The fraction of the election timeout that the lease leaves unused, to tolerate clock rate differences."""
RENEW_FRACTION: Final = 0.5
"""Once this fraction of the leader lease has elapsed, a read triggers a quorum round in the background to renew the
lease.
"""


class Lease:
    """This node's leader lease. Never valid unless ``timing.read_lease`` is set."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._term = -1
        self._started_at = -1e9
        self.until = -1e9
        """The monotonic time at which the lease expires, unless it is ended earlier."""
        self._revoked_term = -1

    @property
    def length_s(self) -> float:
        """The lease duration on the leader's clock, measured from when the leader sent the probes that a majority
        acknowledged.
        """
        return self._core.timing.election_min_s * (1.0 - DRIFT)

    def extend(self, sent: float) -> None:
        """Extend the lease, because a majority has acknowledged the probes that this leader sent at time ``sent`` in
        the current term.
        """
        core = self._core
        if core.timing.read_lease and core.term != self._revoked_term:
            self._term = core.term
            self._started_at, self.until = sent, sent + self.length_s

    @property
    def is_valid(self) -> bool:
        """Whether the lease currently guarantees that this node is the only leader."""
        core = self._core
        known = self._term == core.term and self._term != self._revoked_term
        return known and core.monotonic() < self.until and core.is_leader

    @property
    def needs_renewal(self) -> bool:
        """Whether enough of the lease has elapsed that the leader should renew it by probing its followers."""
        return self._core.monotonic() >= self._started_at + RENEW_FRACTION * self.length_s

    def expire(self) -> None:
        """End the lease, because the voters or the leader changed."""
        self.until = -1e9

    def revoke_for_term(self) -> None:
        """Disable the lease for the rest of this term. Call this before sending TimeoutNow, because a leadership
        transfer can elect a new leader before the lease runs out.
        """
        self._revoked_term = self._core.term
