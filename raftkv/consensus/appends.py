"""Handles AppendEntries on a follower, before the message reaches pysyncobj.

Raft truncates a follower's log only where an entry conflicts with the leader's (same index, different term), and
commits only entries that have been checked against that leader's log (figure 2, AppendEntries 3 to 5).

:class:`AppendGuard` works around these pysyncobj defects (consensus.md 2, 5a, 6, 12):

* Every append truncates the log after ``prev``, so a delayed or duplicated append removes matching, acknowledged
  entries. The guard strips the matching prefix first, so only a real conflict truncates.
* The leader's commit index is applied to an unverified log tail. The guard caps it at the last verified entry.
* After a conflict the leader backs up one entry at a time, and resends its window each time. The guard skips the whole
  conflicting term at once.

Disks can go back in time (:mod:`raftkv.consensus.restart`). So the guard relies neither on what an earlier process has
acknowledged, nor on the leader having the entries that are committed here.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from raftkv.consensus.core import Core
from raftkv.consensus.durability import DurabilityGuard
from raftkv.consensus.election import ElectionGuard
from raftkv.consensus.transport.messages import AppendEntries, AppendReply, Entry, Heartbeat, TermNotice

if TYPE_CHECKING:
    from raftkv.consensus.engine import EngineMessage

DIVERGED: Final = (
    "the leader lacks entries that this node has committed, because the disks of other members went back in time"
)


class AppendGuard:
    """Checks each AppendEntries on a follower before pysyncobj sees it, so that matching entries are never truncated
    and unverified entries are never committed.
    """

    def __init__(self, core: Core, election: ElectionGuard, durability: DurabilityGuard) -> None:
        self._core = core
        self._election = election
        self._durability = durability
        self._replying_to: AppendEntries | None = None
        """The append that the engine is handling."""
        self._last_accepted = ("", -1, 0)
        """The leader, term and sequence number of the last accepted message."""
        self.on_diverged: Callable[[], None] = lambda: None
        """Called after this node has halted because its committed entries conflict with the leader's log."""

    def accept_leader(self, peer: str, term: int) -> bool:
        """Return whether to accept ``peer`` as the leader of ``term``. A peer with a stale term is sent a
        TermNotice.
        """
        core = self._core
        if term < core.term:
            core.wire.send(peer, TermNotice(core.term))
            return False
        if core.is_leader and term == core.term:
            core.halt(f"two leaders in term {term}: this node and {peer}")
            return False
        self._election.on_leader_contact()
        return True

    def on_heartbeat(self, peer: str, message: Heartbeat) -> None:
        """Handle a heartbeat. The leader sends these, without a log position, while entries or a snapshot are in
        flight.

        The reply neither acknowledges nor requests entries. It only counts towards the leader's check-quorum.
        """
        core = self._core
        if self.accept_leader(peer, message.term):
            self._last_accepted = (peer, message.term, message.sequence)
            matches = core.log.last_term == message.term  # an older tail may be that of an old copy of this disk
            self.follow(peer, message.term, min(message.commit, core.log.last_index) if matches else core.committed)
            core.wire.send(peer, self._heartbeat_reply(message.term, message.sequence))

    def _heartbeat_reply(self, term: int, sequence: int) -> AppendReply:
        return AppendReply(term, sequence, self._core.committed + 1, reset=False, success=False)

    def repeat_reply(self, peer: str) -> bool:
        """Repeat the heartbeat reply to ``peer``. Return False, without sending, unless it leads the current term."""
        leader, term, sequence = self._last_accepted
        if (leader, term) != (peer, self._core.term):
            return False
        self._core.wire.send(peer, self._heartbeat_reply(term, sequence))
        return True

    def repeatable_reply(self) -> tuple[tuple[str, AppendReply], ...]:
        """Return ``((leader, heartbeat reply),)``, or ``()`` if this follower has lost contact with the leader.

        While the event loop is busy, a background thread resends this reply so that the leader still hears from this
        node.
        """
        peer, term, sequence = self._last_accepted
        has_leader = term == self._core.term and self._election.has_leader_contact
        return ((peer, self._heartbeat_reply(term, sequence)),) if has_leader else ()

    def on_append(self, peer: str, message: AppendEntries) -> None:
        """Check an AppendEntries against the local log, keep matching entries, and pass only new entries to
        pysyncobj.
        """
        if self.accept_leader(peer, message.term):
            self._last_accepted = (peer, message.term, message.sequence)
            self._compare(peer, message)

    def _compare(self, peer: str, message: AppendEntries) -> None:
        core = self._core
        log, prev, prev_term, entries = core.log, message.prev_index, message.prev_term, message.entries
        if prev == log.last_index and prev_term == log.last_term and message.term == core.term:
            self._extend(peer, message, entries)  # nothing overlaps, so there is nothing more to compare
            return
        committed = core.committed
        entries = list(entries)
        if prev <= committed and self._conflicts_with_committed(message):
            core.halt(DIVERGED)
            self.on_diverged()
            return
        if prev + len(entries) <= committed:
            verified = committed if log.term_at(committed) == message.term else prev + len(entries)
            self._acknowledge(peer, message, verified)
            return
        if prev < committed:
            entries = entries[committed - prev :]
            prev, prev_term = committed, log.term_at(committed) or 0
        if log.term_at(prev) != prev_term:
            # The logs conflict. pysyncobj replies with a rejection, which send() below rewrites so that the leader
            # skips the whole conflicting term.
            self._to_engine(peer, message, prev, prev_term, [], committed)
            return
        while entries and log.term_at(entries[0][1]) == entries[0][2]:
            payload, prev, prev_term = entries.pop(0)
            if log.entry(prev)[0] != payload:
                core.halt(
                    f"entry {prev} of term {prev_term} differs from the leader's: the Log Matching property is violated"
                )
                return
        if not entries:
            self._acknowledge(peer, message, prev)
            return
        if log.last_index > prev:
            core.count("conflict_truncations")
        elif message.term == core.term:  # the entries extend the log without a conflict
            self._extend(peer, message, entries)
            return
        self._to_engine(peer, message, prev, prev_term, entries, min(message.commit, entries[-1][1]))

    def _conflicts_with_committed(self, message: AppendEntries) -> bool:
        """Compare the terms at the last index of ``message`` that is committed here."""
        log, committed = self._core.log, self._core.committed
        overlap = message.entries[: committed - message.prev_index]
        index, term = overlap[-1][1:] if overlap else (message.prev_index, message.prev_term)
        if index > log.first_index:  # the first entry may be a snapshot's placeholder
            return log.term_at(index) != term
        return term > (log.term_at(committed) or 0)

    def _extend(self, peer: str, message: AppendEntries, entries: Sequence[Entry]) -> None:
        """Append ``entries`` to a log that matches the leader's up to its end, and acknowledge them."""
        core = self._core
        for entry in entries:
            core.journal.add(*entry)
        self._acknowledge(peer, message, core.log.last_index)

    def _acknowledge(self, peer: str, message: AppendEntries, verified: int) -> None:
        """Accept ``peer`` as leader and acknowledge the log up to index ``verified``, which is known to match the
        leader's.

        The commit index advances to the leader's, but not beyond ``verified``.
        """
        self.follow(peer, message.term, min(message.commit, verified))
        restart = self._election.restart
        # A new leader's commit index may be too low, but its first entry follows all that was committed before.
        if not restart.has_caught_up and verified >= message.commit and self._core.log.last_term == message.term:
            restart.on_caught_up()
        self._durability.reply(peer, AppendReply(message.term, message.sequence, verified + 1, False, True))

    def follow(self, peer: str, term: int, commit: int) -> None:
        """Accept ``peer`` as the leader of ``term``, and raise the commit index to ``commit``, which is in the log."""
        core = self._core
        if term != core.term or peer != core.engine.leader_id:
            core.deliver(peer, {"type": "append_entries", "term": term, "commit_index": commit})
        elif commit > core.committed:
            core.committed = commit

    def _to_engine(
        self, peer: str, message: AppendEntries, prev: int, prev_term: int, entries: list[Entry], commit: int
    ) -> None:
        delivered: EngineMessage = {
            "type": "append_entries",
            "term": message.term,
            "commit_index": commit,
            "entries": entries,
            "prevLogIdx": prev,
            "prevLogTerm": prev_term,
        }
        self._replying_to = message
        try:
            self._core.deliver(peer, delivered)
        finally:
            self._replying_to = None

    def send(self, peer: str, next_index: int, *, reset: bool, success: bool) -> bool:
        """Send pysyncobj's reply to the AppendEntries that it is handling, once the log is durable."""
        message = self._replying_to
        if message is None:
            return False
        if reset and not success and next_index == message.prev_index:
            next_index = self._skip_conflicting_term(next_index)
        return self._durability.reply(peer, AppendReply(message.term, message.sequence, next_index, reset, success))

    def _skip_conflicting_term(self, next_index: int) -> int:
        log = self._core.log
        term, committed = log.term_at(next_index), self._core.committed
        while next_index - 1 > committed and log.term_at(next_index - 1) == term:
            next_index -= 1
        return next_index
