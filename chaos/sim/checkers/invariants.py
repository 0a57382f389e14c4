"""Invariants checked after every simulation step: Raft's safety properties (paper, figure 3) and their
preconditions.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from operator import attrgetter
from typing import Final

from chaos.sim.cluster.node import Node
from raftkv.consensus.transport.messages import AppendEntries, AppendReply, Message, RequestVote, RestartedVote, Vote

COMPARED_MAX: Final = 2000
"""How many of the newest committed entries a new leader's log is compared with."""

_checked_state: Final = attrgetter("term", "engine.is_leader", "committed", "applied", "log.last_index", "halted")
"""Reads, in one call, all the core state that :meth:`InvariantChecker.after_step` checks, since it runs very often."""


class Violation(BaseException):
    """An invariant violation. Derives from BaseException so that the code under test cannot swallow it."""

    def __init__(self, kind: str, text: str) -> None:
        self.kind = kind
        self.text = text
        super().__init__(f"{kind}: {text}")


class InvariantChecker:
    """Observes every step of every node, and raises Violation when an invariant breaks."""

    def __init__(
        self, on_leader: Callable[[Node, int], None] = lambda _member, _term: None, *, everysec: bool = False
    ) -> None:
        """``on_leader`` is called with each newly elected leader and its term. With ``everysec``, a restarted node may
        lack entries that it has acknowledged.
        """
        self._everysec = everysec
        self.on_leader = on_leader
        self.leaders: dict[int, str] = {}
        self.elections = 0
        self._votes: dict[tuple[str, int], str] = {}
        self._entries: dict[tuple[int, int], int] = {}
        self._committed: dict[int, tuple[int, int]] = {}
        self._commit_terms: dict[int, int] = {}
        self._terms: dict[str, int] = {}
        self._progress: dict[str, tuple[int, int]] = {}
        self._leading: dict[str, int] = {}
        self._acknowledged: dict[str, tuple[int, int]] = {}
        self._voters: dict[str, tuple[str, ...]] = {}
        """Each member's voters as of its previous step."""
        self._last_checked: dict[str, tuple[object, ...]] = {}
        """Each member's state when it last passed the checks. An unchanged state is not checked again."""
        self._committed_in: dict[int, int] = {}
        """The last index that each term's leader committed."""
        self.highest = 0
        """The highest index applied on any node."""
        self.boots: dict[str, tuple[int, int]] = {}
        """For each node: its last incarnation that finished booting, and the highest applied index at that time."""

    # -- events
    def on_send(self, member: Node, peer: str, message: Message) -> None:
        """Check an outgoing message: one vote per term, log matching, and durability before acknowledgement."""
        if isinstance(message, AppendEntries):
            for payload, index, term in message.entries:
                self._match(member, index, term, payload)
        elif isinstance(message, AppendReply):
            if message.success:
                self._acknowledge(member, message.term, message.next_index - 1)
        elif isinstance(message, Vote) or (isinstance(message, RestartedVote) and not message.is_pre_vote):
            self._vote(member, message.term, peer)
        elif isinstance(message, RequestVote):
            self._vote(member, message.term, member.id)

    def _acknowledge(self, member: Node, term: int, index: int) -> None:
        if member.durable_index() < index:
            raise Violation(
                "acknowledged too early",
                f"{member.id} acknowledges entry {index}, but is durable only up to {member.durable_index()}",
            )
        before = self._acknowledged.get(member.key, (0, 0))
        self._acknowledged[member.key] = max(before, (term, index))
        self._last_checked.pop(member.key, None)

    def _vote(self, member: Node, term: int, candidate: str) -> None:
        first = self._votes.setdefault((member.key, term), candidate)
        if first != candidate:
            raise Violation("vote doubled", f"{member.id} voted in term {term} for {first} and for {candidate}")
        if member.durable_sequence() < member.log.sequence:
            raise Violation(
                "vote too early", f"{member.id} votes in term {term} for {candidate} before the vote is durable"
            )

    def _match(self, member: Node, index: int, term: int, payload: bytes) -> None:
        checksum = zlib.crc32(payload)
        if self._entries.setdefault((index, term), checksum) != checksum:
            raise Violation(
                "log matching",
                f"{member.id} sends an entry {index} of term {term} that differs from an earlier one with that index "
                "and term",
            )

    def on_apply(self, member: Node, index: int, entry: bytes) -> None:
        """Check that the entry that ``member`` is about to apply is next in index order, and that no node has applied a
        different entry at that index.
        """
        term = member.log.term_at(index) or 0
        value = (term, zlib.crc32(entry))
        known = self._committed.setdefault(index, value)
        if known != value:
            raise Violation(
                "state machine safety",
                f"{member.id} applies entry {index} of term {term}, but an entry of term {known[0]} was already "
                "applied at that index",
            )
        if index != member.replica.core.applied + 1:
            raise Violation("order", f"{member.id} applies {index} after {member.replica.core.applied}")
        self.highest = max(self.highest, index)

    def on_boot(self, member: Node) -> None:
        """Forget what the checker has recorded about a restarted node's volatile state. A commit index is not durable,
        so it may decrease across a restart.
        """
        self._progress[member.key] = (0, 0)
        if self._everysec:
            self._acknowledged.pop(member.key, None)
        self._leading.pop(member.key, None)
        self._voters.pop(member.key, None)
        self._last_checked.pop(member.key, None)
        self.boots[member.key] = (member.incarnation, self.highest)

    def after_step(self, member: Node) -> None:
        """Check the invariants after one step of a node."""
        core = member.replica.core
        state = _checked_state(core)
        if state == self._last_checked.get(member.key):
            return
        if core.halted:
            if not (member.disk_faulted or member.corrupted or member.wiped or self._is_removed(member)):
                raise Violation("halt", f"{member.id} stopped: {core.halted}")
            self._last_checked[member.key] = state  # a removed node may restart and forget its removal
            return
        term = core.term
        if term < self._terms.get(member.key, 0):
            raise Violation("term lost", f"{member.id} is in term {term} after {self._terms[member.key]}")
        self._terms[member.key] = term
        promised = self._acknowledged.get(member.key)
        if promised is not None and promised[0] == term and member.log.last_index < promised[1]:
            text = (
                f"{member.id}'s log ends at {member.log.last_index} after it acknowledged {promised[1]} in the same "
                "term"
            )
            raise Violation("acknowledged entries lost", text)
        committed, applied = core.committed, core.applied
        before = self._progress.get(member.key, (0, 0))
        if (committed, applied) != before:
            self._progressed(member, before, (committed, applied))
        if core.engine.is_leader and self._leading.get(member.key) != term:
            self._leading[member.key] = term
            self._elected(member, term)
        self._voters[member.key] = core.voters
        self._last_checked[member.key] = state

    @staticmethod
    def _is_removed(member: Node) -> bool:
        """Return whether a committed configuration has removed the node, in which case it must halt."""
        return any(
            member.disk_id in node.replica.membership.applied.removed
            for node in member.others.values()
            if hasattr(node, "replica")
        )

    def _progressed(self, member: Node, before: tuple[int, int], now: tuple[int, int]) -> None:
        if now[0] < before[0] or now[1] < before[1]:
            raise Violation("commit lost", f"{member.id} went from (committed, applied) {before} to {now}")
        self._progress[member.key] = now
        term = member.log.term_at(now[0])
        if term is not None and self._commit_terms.setdefault(now[0], term) != term:
            was = self._commit_terms[now[0]]
            raise Violation(
                "commit", f"{member.id} commits entry {now[0]} of term {term}, but it was committed with term {was}"
            )
        if now[0] > before[0] and member.replica.core.is_leader and term == member.replica.core.term:
            self._committed_in[term] = now[0]
            self._held_by_majority(member, now[0], term)

    def _held_by_majority(self, leader: Node, index: int, term: int) -> None:
        """Check that an entry that the leader has just committed is durable on a majority of the voters.

        A leader may change the voters right after a commit, within the same simulation step. A majority of either the
        old or the new voters is therefore accepted.
        """
        now = leader.replica.core.voters
        lacking = [self._lacking(leader, voters, index, term) for voters in (now, self._voters.get(leader.key, now))]
        if all(lacking):
            text = (
                f"{leader.id} commits entry {index} of term {term}, which {', '.join(lacking[0])} do not hold durably"
            )
            raise Violation("commit without a majority", text)

    def _lacking(self, leader: Node, voters: tuple[str, ...], index: int, term: int) -> list[str]:
        """Return an empty list if a majority of ``voters`` hold the entry at ``index`` and ``term``, and otherwise the
        voters that lack it.

        A voter that is down, may have lost unsynced entries, or whose disk has changed since it acknowledged the entry,
        is assumed to hold the entry.
        """
        # A voter that was readmitted as a learner in this step acknowledged with a different disk.
        known = {member.node_id: member.disk for member in leader.replica.membership.latest.members if member.voter}
        lacking = [
            node.id
            for node in map(leader.others.__getitem__, voters)
            if node.up
            and not (self._everysec and node.log.may_lack_entries)
            and (known.get(node.id, "") or node.disk_id * (not node.former)) == node.disk_id
            and (node is leader or node.replica.core.applied < index)
            and not (node.durable_index() >= index and node.log.term_at(index) == term)
        ]
        return lacking if 2 * len(lacking) >= len(voters) else []

    def _elected(self, member: Node, term: int) -> None:
        self.elections += 1
        self.on_leader(member, term)
        other = self.leaders.setdefault(term, member.id)
        if other != member.id:
            raise Violation("two leaders", f"{other} and {member.id} in term {term}")
        log = member.log
        if not member.replica.core.is_voter:
            raise Violation("leader without a vote", f"{member.id} is the leader of term {term}")
        # Only entries committed in earlier terms count: a candidate may win late, after later terms began (5.4.3).
        complete = max((index for committed, index in self._committed_in.items() if committed < term), default=0)
        if log.last_index < complete:
            raise Violation(
                "leader completeness",
                f"{member.id} is the leader with last index {log.last_index}, below the committed index {complete}",
            )
        # After a snapshot, the log begins with a placeholder for the entry before the snapshot's last.
        for index in range(max(log.first_index + 1, complete - COMPARED_MAX), complete + 1):
            known = self._committed.get(index)
            if known is not None and log.term_at(index) != known[0]:
                raise Violation(
                    "leader completeness",
                    f"{member.id} is the leader of term {term} with entry {index} of term {log.term_at(index)}, not "
                    f"{known[0]}",
                )
