"""Leadership transfer without losing requests (Raft thesis 3.10).

The leader stops accepting proposals (callers keep them for the next leader), waits until the target holds the whole log
and all of it is committed, and then sends the target TimeoutNow. If the target does not take over in time, the leader
resumes. A leader that cannot commit because its disk is stalled leaves committing to the target.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

from raftkv.consensus.core import Core
from raftkv.consensus.transport.messages import TimeoutNow
from raftkv.errors import NodeStoppedError, NoLeaderError, RaftKVError

if TYPE_CHECKING:
    from raftkv.consensus.reads.lease import Lease
    from raftkv.consensus.replication import Replication

Done = Callable[[RaftKVError | None], None]

TRANSFER_ROUND_TRIPS: Final = 3
"""A transfer takes one round trip for the last entries, one for the election, and one to start and announce it."""


class LeadershipTransfer:
    """Runs leadership transfers, one at a time."""

    def __init__(self, core: Core, replication: Replication, lease: Lease) -> None:
        self._core = core
        self._replication = replication
        self._lease = lease
        self.target = ""
        """The intended new leader; empty when no transfer is in progress."""
        self.rank: Callable[[str], int] = lambda _peer: 0
        """Returns how suitable a voter is as the successor. Higher is better."""
        self._wait_for_commit = True
        self._deadline = 0.0
        self._timeout_now_sent_at = -1e9
        self._waiting: list[Done] = []

    def best_successor(self, among: Iterable[str] | None = None) -> str:
        """Return the reachable voter with the highest rank, and then match index, or an empty string if there is none."""
        progress = self._replication.progress
        voters = self._core.peers if among is None else [peer for peer in among if peer in self._core.peers]
        alive = [peer for peer in voters if peer in progress and self._replication.is_alive(peer)]
        return max(alive, key=lambda peer: (self.rank(peer), progress[peer].match_index, peer), default="")

    def start(self, target: str, done: Done, *, committed: bool = True) -> None:
        """Transfer leadership to ``target``, or to :meth:`best_successor` if ``target`` is empty.

        If ``committed`` is true, wait until the whole log is committed first. ``done`` gets None once another node
        leads, or an error if this node is still the leader or knows of no leader.
        """
        core = self._core
        target = target or self.target or self.best_successor()
        if not core.is_leader:
            done(NoLeaderError("this node is not the leader; send the request to the leader"))
        elif target == core.node_id:
            done(None)
        elif not target:
            done(NoLeaderError("no other voter is reachable; this node remains the leader", code="ERR"))
        elif target not in core.peers:
            what = "a learner, which cannot become the leader" if target in core.learners else "not a member"
            done(NoLeaderError(f"'{target}' is {what}; the voters are: {', '.join(core.voters)}", code="ERR"))
        elif self.target and self.target != target:
            done(NoLeaderError(f"leadership is being transferred to {self.target}", code="TRYAGAIN"))
        else:
            self._waiting.append(done)
            if not self.target:
                self.target = target
                self._wait_for_commit = committed
                # A leader with a stalled disk cannot learn of its successor, so it holds back writes until check-quorum
                # makes it step down.
                self._deadline = core.monotonic() + core.timing.election_max_s * (1 if committed else 2)
                self._deadline += TRANSFER_ROUND_TRIPS * core.round_trips.get(target, 0.0)
                self._timeout_now_sent_at = -1e9
            core.changed = True

    def tick(self) -> None:
        """Send TimeoutNow once the target is ready, or give up at the deadline.

        Called frequently while a transfer is in progress.
        """
        if not self.target:
            return
        core = self._core
        now = core.monotonic()
        if core.halted:
            self._finish(NodeStoppedError(core.halted))
        elif not core.is_leader:
            # After stepping down, the engine learns of the new leader a moment later.
            if core.engine.leader_id:
                self._finish(None)
            elif now > self._deadline:
                self._finish(NoLeaderError("this node has stepped down, and no new leader is known yet"))
        elif now > self._deadline:
            self._finish(
                NoLeaderError(f"{self.target} did not take over in time; this node remains the leader", code="ERR")
            )
        elif now - self._timeout_now_sent_at >= core.timing.heartbeat_s and self._is_ready():
            self._timeout_now_sent_at = now
            self._lease.revoke_for_term()
            core.wire.send(self.target, TimeoutNow(core.term))

    def _is_ready(self) -> bool:
        core = self._core
        progress = self._replication.progress.get(self.target)
        last = core.log.last_index
        holds_all = progress is not None and progress.match_index == last
        return holds_all and (last == core.committed or not self._wait_for_commit)

    def _finish(self, error: RaftKVError | None) -> None:
        self.target = ""
        waiting, self._waiting = self._waiting, []
        for done in waiting:
            done(error)
