"""Pre-vote, leader stickiness and election timing, added around pysyncobj's elections.

In basic Raft a partitioned node keeps incrementing its term, and deposes a healthy leader when it rejoins (thesis 9.6).
A partitioned leader keeps acting as leader (thesis 6.2).

This module works around these pysyncobj defects (consensus.md 4, 7d, 9):

* A stale node can depose the leader. **Pre-vote** polls the voters first, without changing their state.
* A node in contact with its leader votes for other candidates. **Stickiness** refuses such votes, except for a
  leadership transfer, which is valid only for the next term. A restarted node does not know when it last heard from a
  leader, so it assumes that the last contact was at startup.
* An append with a stale term gets no reply, so a node with a higher term cannot rejoin. That node now replies with a
  **term notice**.
* An isolated leader stays leader for 30 s. pysyncobj's **check-quorum** is shortened to one election timeout.
* A removed node can depose the leader. **Non-voters never campaign.**

A majority is not always enough if some of its members have restarted (:mod:`raftkv.consensus.restart`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftkv.consensus.core import Core
from raftkv.consensus.restart import Grant, RestartGuard
from raftkv.consensus.transport.messages import PreVote, RequestVote, RestartedVote, TermNotice, TimeoutNow

BETTER_LOG_WAITS: Final = 3
"""A candidate that has seen a better log waits this many times as long for absent voters, so that the other one wins."""
TERM_JUMP: Final = 1 << 16
"""A term that must be new exceeds the clock, in microseconds, and the current term by one to two times this. Such terms
are below 2**53, and so exact in JSON, until the year 2255.
"""


class ElectionGuard:
    """Runs the election timer and pre-vote, and filters incoming and outgoing votes."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._contact = self._silent_since = core.monotonic() if core.log.last_index else -1e9
        self._deadline: float | None = None
        self._timeout_s = self._random = 0.0
        """The election timeout, and the number from 0 to 1 that was drawn for it."""
        self._draw_timeout()
        self._pre_vote_term = 0
        self.restart = RestartGuard(core)
        self._pre_votes: dict[str, Grant] = {}
        self._votes: dict[str, Grant] = {}
        self._majority_since: float | None = None
        """Since when every pre-vote has had a majority."""
        self._best_log = (0, 0)
        """The highest (last term, last index) of another candidate since the last contact with a leader."""
        self.waiting = ""
        """Why this node cannot be elected although a majority would vote for it; empty if that is not so."""
        self.on_waiting: Callable[[str], None] = lambda _reason: None
        self._transfer_term = -1
        """The term in which this node campaigns because of a leadership transfer."""
        self.leader_timed_out = False
        """Whether the last message from the leader is older than the maximum election timeout."""
        self.elections = 0
        self.is_barred: Callable[[], bool] = lambda: False
        """Returns whether this node must not become the leader, whatever votes it gets."""
        self.outdated_voters: Callable[[], str] = lambda: ""
        """Returns why this node's configuration is too old to elect a leader, or an empty string."""
        self.needs_all_voters: Callable[[], bool] = lambda: False
        """Returns whether a campaign needs the pre-vote of every voter instead of a majority."""

    # ------------------------------------------------------------ time
    def on_leader_contact(self) -> None:
        """Record a valid message from the current term's leader."""
        self._contact = self._silent_since = now = self._core.monotonic()
        self._deadline = now + self._timeout_s
        self.leader_timed_out = False
        self._pre_vote_term, self._majority_since, self._best_log, self.waiting = 0, None, (0, 0), ""

    def on_elected(self) -> None:
        self._majority_since, self._best_log, self.waiting = None, (0, 0), ""
        self.restart.on_elected()

    def postpone(self) -> None:
        """Restart the election timers, because a message from the leader may be on its way. Votes are not affected."""
        self._silent_since = now = self._core.monotonic()
        self._deadline = now + self._timeout_s

    def discount_pause(self, seconds: float, now: float) -> None:
        """Extend the election timers by ``seconds``, during which this node was paused and could not receive
        messages.
        """
        self._silent_since = min(now, self._silent_since + seconds)
        if self._deadline is not None:
            self._deadline = min(now + self._core.timing.election_max_s, self._deadline + seconds)

    def restart_timer(self) -> None:
        """Restart the election timer with a new random timeout."""
        self._draw_timeout()
        self._deadline = self._core.monotonic() + self._timeout_s

    def expire_timer(self) -> None:
        """Start a pre-vote at the next tick."""
        self._deadline = self._core.monotonic()

    def _draw_timeout(self) -> None:
        timing, self._random = self._core.timing, self._core.rng.random()
        self._timeout_s = timing.election_min_s + (timing.election_max_s - timing.election_min_s) * self._random

    @property
    def deadline(self) -> float:
        """The monotonic time at which the election timer expires."""
        return self._deadline or 0.0

    @property
    def since_contact_s(self) -> float:
        """The time since the last message from the leader."""
        return self._core.monotonic() - self._contact

    @property
    def has_leader_contact(self) -> bool:
        """Whether the leader sent a message within the minimum election timeout. If so, other candidates get
        no vote.
        """
        return self.since_contact_s < self._core.timing.election_min_s

    def tick(self, now: float) -> None:
        """Start a pre-vote if the election timer had expired at ``now``."""
        if now - self._silent_since >= self._core.timing.election_max_s:
            self.leader_timed_out = True
        if self._deadline is None or self._core.engine.is_leader or not self._core.is_voter:
            self.restart_timer()
        elif now >= self._deadline:
            self.restart_timer()
            self._start_pre_vote()

    # ------------------------------------------------------------ pre-vote
    def _start_pre_vote(self) -> None:
        core = self._core
        if outdated := self.outdated_voters():
            self._report_waiting(outdated)
        elif not core.is_majority(len(self._pre_votes)):
            self._majority_since, self.waiting = None, ""
        elif not self.restart.is_sufficient(self._pre_votes) and self._majority_since is not None:
            self._report_waiting(
                f"the election waits for {', '.join(self.restart.absent(self._pre_votes))}, because a voter that stopped "
                "uncleanly may have lost entries; start the missing members, or see the runbook for quorum loss"
            )
        self._pre_vote_term = core.term + 1
        self._pre_votes = {}
        core.count("pre_votes")
        request = PreVote(self._pre_vote_term, core.log.last_index, core.log.last_term)
        for peer in core.peers:
            core.wire.send(peer, request)
        self._campaign_if_granted()

    def _report_waiting(self, reason: str) -> None:
        if reason != self.waiting:
            self.waiting = reason
            self._core.count("elections_delayed")
            self.on_waiting(reason)

    def on_pre_vote(self, peer: str, message: PreVote) -> None:
        """Grant the pre-vote if there is no recent leader contact and the candidate's log is at least as up to date."""
        core = self._core
        if message.term <= core.term:
            core.wire.send(peer, TermNotice(core.term))
            return
        if core.engine.is_leader or self.has_leader_contact:
            core.count("pre_vote_refused")
            return
        theirs, ours = (message.last_term, message.last_index), (core.log.last_term, core.log.last_index)
        if theirs >= ours:
            self._best_log = max(self._best_log, theirs)
            core.wire.send(peer, self.restart.grant(peer, message.term, is_pre_vote=True))
            if core.is_distant(peer) and (theirs > ours or peer < core.node_id):
                # The pre-votes of distant nodes often overlap. If both went on, they would split the vote,
                # so the node with the shorter log or the higher id gives up its own.
                self._pre_vote_term = 0
        elif core.is_majority(1) and peer in core.peers:
            # The candidate lags, as a spare follower does under load, and its vote is enough to elect this node. So
            # campaign now instead of when this node's own timer expires. In a larger group that could split the vote.
            self.expire_timer()

    def on_pre_vote_granted(self, peer: str, message: Grant) -> None:
        if self._pre_vote_term == message.term and peer in self._core.peers:
            self._pre_votes[peer] = message
            self._campaign_if_granted()

    def _campaign_if_granted(self) -> None:
        core = self._core
        wanted = self._pre_vote_term
        granted = self._pre_votes.keys() & core.peers
        if self.is_barred() or (self.needs_all_voters() and len(granted) < len(core.peers)):
            return
        if wanted != core.term + 1 or not core.is_voter or core.engine.is_leader or not core.is_majority(len(granted)):
            return
        restart, grants = self.restart, self._pre_votes
        if not restart.is_certain(grants):
            if restart.absent(grants) and not (self._has_waited() and restart.is_sufficient(grants)):
                return
            self._skip_forgotten_terms()
        self._pre_vote_term = 0
        self._campaign()

    def _has_waited(self) -> bool:
        """Return whether the absent voters have had enough time to campaign since this node first had a majority."""
        core = self._core
        if self._majority_since is None:
            self._majority_since = core.monotonic()
        waits = BETTER_LOG_WAITS if self._best_log > (core.log.last_term, core.log.last_index) else 1
        return core.monotonic() - self._majority_since >= waits * core.timing.restart_wait_s

    def _skip_forgotten_terms(self) -> None:
        core = self._core
        if core.timing.restart_wait_s:
            self.adopt_term(core.node_id, max(core.term, 1000 * core.wall_ms()) + int(TERM_JUMP * (1 + self._random)))

    def _campaign(self) -> None:
        """Make pysyncobj start an election at its next tick, by delivering a ``timeout_now`` message to it."""
        core = self._core
        self.elections += 1
        core.transport.deliver(core.engine._getLeader(), {"type": "timeout_now", "term": core.term})

    # ------------------------------------------------------------ votes
    def send_request(self, peer: str, term: int, last_index: int, last_term: int) -> bool:
        """Send a RequestVote on behalf of pysyncobj. This node's vote for itself is already durable in the write-ahead
        log.
        """
        return self._core.wire.send(peer, RequestVote(term, last_index, last_term, term == self._transfer_term))

    def send_vote(self, peer: str, term: int) -> bool:
        """Send a vote that pysyncobj has granted. The vote is already on disk: ``JournalAdapter.setCurrentTerm`` synced
        the term and vote earlier.
        """
        self.restart_timer()
        return self._core.wire.send(peer, self.restart.grant(peer, term, is_pre_vote=False))

    def on_request_vote(self, peer: str, message: RequestVote) -> None:
        """Pass a RequestVote to pysyncobj, or drop it if this node is the leader or has recently heard from the leader.

        A request that is part of a leadership transfer is never dropped.
        """
        core = self._core
        if not message.transfer and (core.engine.is_leader or self.has_leader_contact):
            core.count("sticky")
            return
        core.deliver(
            peer,
            {
                "type": "request_vote",
                "term": message.term,
                "last_log_index": message.last_index,
                "last_log_term": message.last_term,
            },
        )

    def on_vote(self, peer: str, message: Grant) -> None:
        """Pass the votes to pysyncobj once they win the election. It would count duplicates, and trust every voter."""
        core, term = self._core, message.term
        if peer not in core.peers or term != core.term or self.is_barred():
            return
        self._votes = {voter: vote for voter, vote in self._votes.items() if vote.term == term} | {peer: message}
        if core.is_majority(len(self._votes)) and self.restart.is_sufficient(self._votes):
            for voter in self._votes:
                core.deliver(voter, {"type": "response_vote", "term": term})

    def on_restarted_vote(self, peer: str, message: RestartedVote) -> None:
        (self.on_pre_vote_granted if message.is_pre_vote else self.on_vote)(peer, message)

    # ------------------------------------------------------------ terms
    def adopt_term(self, peer: str, term: int) -> None:
        """Make pysyncobj adopt ``term`` and step down, if ``term`` is higher than its own.

        This is done by passing pysyncobj a fake RequestVote for that term. The request's last log term is -1, so the
        vote is never granted.
        """
        if term > self._core.term:
            self._core.count("term_adopted")
            self._core.deliver(peer, {"type": "request_vote", "term": term, "last_log_index": 0, "last_log_term": -1})

    def on_term_notice(self, peer: str, message: TermNotice) -> None:
        self.adopt_term(peer, message.term)

    def on_timeout_now(self, peer: str, message: TimeoutNow) -> None:
        """Campaign immediately, because the leader is transferring leadership to this node."""
        core = self._core
        if message.term >= core.term and peer == core.engine.leader_id and core.is_voter:
            self._transfer_term = message.term + 1
            self.elections += 1
            core.deliver(peer, {"type": "timeout_now", "term": message.term})
