"""Decides which votes can elect a leader while some voters have restarted, and may have forgotten entries.

Raft elects only a node that holds every committed entry, because one of its voters has acknowledged that entry and
refuses a shorter log. That fails if the voter has forgotten the entry. So from its start until it has caught up with a
leader, a member marks its votes (:class:`RestartedVote`). A candidate needs a majority as always, and one of these:

1. The voters that are absent or have restarted are no majority. Then every committed entry was acknowledged by one of the
   others, which has compared its log with the candidate's.
2. No voter is absent. Then no better log exists, which lets a cluster return after all its members lost power.
3. The first rule holds once the restarted voters without a sign of loss are trusted. A member has such a sign after an
   unclean stop with unsynced entries, or with an invalid last record (:mod:`persistence.loss_marker`). It does not matter
   to a candidate that is known to hold all that was committed up to that member's term.

An old copy of a whole disk shows no sign of loss, so the third rule can fork the history. The candidate therefore first
gives the absent voters time to win by the second rule. That rule can fork it too, since a learner, or a member that joined
after the copies were taken, may hold later entries. So without the first rule, a candidate takes its term from the clock.
That exceeds the terms which the copies have forgotten, so index and term still identify an entry, and no member of one
history can mistake the entries of the other for its own. The clock may have gone back with the disk, or may be behind a
term that a wrong clock has set. So the candidate also skips a random number of terms.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TypeAlias

from raftkv.consensus.core import Core
from raftkv.consensus.transport.messages import PreVoteGranted, RestartedVote, Vote

Grant: TypeAlias = Vote | PreVoteGranted | RestartedVote


class RestartGuard:
    """Tracks whether this member has caught up since its start, and evaluates the votes that it gets as a candidate."""

    def __init__(self, core: Core) -> None:
        self._core = core
        term = core.log.hard_state.term
        self.lost_term = term if core.log.may_lack_entries else 0
        """The last term in which this member may have acknowledged entries that it no longer has, or 0."""
        self.has_caught_up = not (core.log.may_lack_entries or (term and core.timing.restart_wait_s))
        self._led_term = 0
        self.understands: Callable[[str], bool] = lambda _peer: True
        """Returns whether a peer's release knows :class:`RestartedVote`."""
        self.has_lost_disk: Callable[[str], bool] = lambda _peer: False
        """Returns whether a voter is back without its data, so that waiting for it is pointless."""

    def on_caught_up(self) -> None:
        """Record that the log holds every entry that was committed with the help of an earlier process."""
        self.has_caught_up, self.lost_term = True, 0
        self._core.log.mark_complete()

    def on_elected(self) -> None:
        self._led_term = self._core.term
        self.on_caught_up()

    def grant(self, candidate: str, term: int, *, is_pre_vote: bool) -> Grant:
        """Return the message with which this member grants ``candidate`` its vote or pre-vote."""
        if self.has_caught_up or not (candidate == self._core.node_id or self.understands(candidate)):
            return PreVoteGranted(term) if is_pre_vote else Vote(term)
        return RestartedVote(term, self.lost_term, is_pre_vote)

    def absent(self, grants: Mapping[str, Grant]) -> list[str]:
        """Return the other voters that may have a better log than this candidate."""
        return [peer for peer in self._core.peers if peer not in grants and not self.has_lost_disk(peer)]

    def is_certain(self, grants: Mapping[str, Grant]) -> bool:
        """Return whether ``grants``, by voter, meet the first rule."""
        return self._suffice(grants, lambda _vote: False)

    def is_sufficient(self, grants: Mapping[str, Grant]) -> bool:
        """Return whether ``grants`` meet any of the rules."""
        # A leader holds what was committed up to its term, and an entry of a term follows all that earlier ones committed.
        complete_term = max(self._led_term, self._core.log.last_term - 1)
        return self._suffice(grants, lambda vote: vote.lost_term <= complete_term) or not self.absent(grants)

    def _suffice(self, grants: Mapping[str, Grant], is_trusted: Callable[[RestartedVote], bool]) -> bool:
        core = self._core
        votes = [grants[peer] for peer in core.peers if peer in grants]
        votes.append(self.grant(core.node_id, core.term, is_pre_vote=False))
        trusted = sum(not isinstance(vote, RestartedVote) or is_trusted(vote) for vote in votes)
        return 2 * trusted >= len(core.peers) + 1
