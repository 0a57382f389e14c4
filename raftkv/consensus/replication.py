"""Log replication on the leader, including the filtering of stale replies.

``next_index`` is the leader's guess of where a follower's log continues, and ``match_index`` is what it knows (figure
2). Entries are pipelined optimistically from ``next_index``. A follower whose position is unknown is probed with one
append at a time, as in etcd's raft.

Only the fastest followers that a majority needs get each entry at once. The *spare* followers get at most one append
per ``timing.spare_delay_s``, which saves them and the leader most of the work per entry. A spare follower that
acknowledges an entry before one of the others takes its place, so a stalled follower delays one commit by that interval.

This module works around these pysyncobj defects (consensus.md 1, 12):

* An acknowledgement from an earlier term can raise ``match_index``. Replies now echo (term, sequence), and replies from
  other terms are ignored.
* After a conflict, every in-flight append is rejected, and each rejection resends the window. Only the rejection of an
  append sent after the last reset now counts.
* In-flight entries are resent repeatedly. Each follower now has its own position and a bounded window.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final

from raftkv.consensus.core import Core
from raftkv.consensus.durability import DurabilityGuard
from raftkv.consensus.transport.messages import AppendEntries, AppendReply, Heartbeat
from raftkv.util.callbacks import ignore

WINDOW_BYTES: Final = 16 * 1024 * 1024
"""The limit on bytes in flight to one follower. While its window is full, the follower gets only heartbeats."""
APPEND_ENTRIES_MAX: Final = 64
APPEND_BYTES_MAX: Final = 4 * 1024 * 1024
"""The size limit of one append, unless a single entry is larger."""
SLOWEST_LINK_BYTES_S: Final = 1024 * 1024
"""The slowest assumed link speed. Data in flight is not considered lost while such a link could still be sending it."""
SLOW_START_ROUND_TRIPS: Final = 8
"""The round trips that TCP may need in addition, to open its congestion window and to recover lost packets."""

COMMIT_NOTICE_S: Final = 0.002
"""The delay before the leader announces a new commit index that no append has carried to the followers."""
TIMER_SLACK_S: Final = 0.001
"""The event loop rounds delays to milliseconds, so a timer can fire this much too early."""

FIRST_SENT: Final = 2
"""The first log index that is replicated. pysyncobj creates an identical entry 1 on every node, so that entry is never
sent.
"""


@dataclass(slots=True)
class Progress:
    """The leader's replication state for one follower in one term."""

    next_index: int
    match_index: int = 0
    probing: bool = True
    probe_sent: float = -1e9
    reset_sequence: int = 0
    """Rejections of appends up to this sequence number are ignored, because those appends were sent before
    ``next_index`` was last reset.
    """
    joined_sequence: int = 0
    """Replies to appends up to this sequence number are ignored, because those appends were sent before the follower
    last joined the cluster or lost entries.
    """
    removed_at: int = 0
    """The log index of the configuration that removes this follower, or 0. Replication continues until the follower
    learns that this entry is committed.
    """
    notified_sequence: int = 0
    """The sequence number of the first append that tells the follower that its removal is committed."""
    in_flight: deque[tuple[int, int]] = field(default_factory=deque)
    """(last index, bytes) of each unacknowledged append."""
    in_flight_bytes: int = 0
    last_sent: float = -1e9
    backlog_check_due: float = 0.0
    """When to check again whether appends wait in the link's queue, where they do not count as heartbeats."""
    last_reply: float = -1e9
    last_progress: float = 0.0
    sent_commit: int = 0
    needs_snapshot: bool = False
    hold_until: float = 0.0
    """Until this time, new entries are held back if this is a spare follower."""
    reading_until: float = 0.0
    """Until this time, the follower counts as serving linearizable reads, and nothing is held back."""

    def restart(self, next_index: int) -> None:
        """Forget what is in flight and probe from ``next_index``."""
        self.next_index = max(next_index, self.match_index + 1, FIRST_SENT)
        self.probing = True
        self.probe_sent = -1e9
        self.in_flight.clear()
        self.in_flight_bytes = 0


_last_sent: Final[Callable[[Progress], float]] = attrgetter("last_sent")


class Replication:
    """Replicates the leader's log. Keeps one Progress per follower, reset in every term."""

    def __init__(self, core: Core, durability: DurabilityGuard) -> None:
        self._core = core
        self._durability = durability
        self._sequence = 0
        self._term = -1
        self.progress: dict[str, Progress] = {}
        self.contact: dict[str, float] = {}
        self._down: set[str] = set()
        self.leaving: tuple[str, ...] = ()
        """Removed members that have not yet learned of their removal."""
        self.on_left: Callable[[], None] = ignore
        self._fastest: list[str] = []
        """The voters that form a majority with this leader and get each entry at once."""
        self.on_flush_due: Callable[[float], object] = ignore
        """Arranges one call of :meth:`flush` after the given number of seconds."""
        self.window_bytes = WINDOW_BYTES
        """A node with little RAM lowers it."""
        self.since_backlog_s: Callable[[str], float] = lambda _peer: math.inf
        """Returns the time since entries or snapshot chunks last waited in the link to a peer; 0 while they do."""
        self.is_flush_planned = False
        self.commit_when_planned = 0
        """The commit index when the last call of :meth:`flush` was planned."""

    # ------------------------------------------------------------ links
    def link_up(self, peer: str) -> None:
        """Restart replication to a reconnected peer, because data in flight may have been lost."""
        self._down.discard(peer)
        self._core.changed = True
        progress = self.progress.get(peer)
        if progress is not None:
            # Without a match index, keep the guess: going back to the start would trigger a snapshot transfer.
            progress.restart(progress.match_index + 1 if progress.match_index else progress.next_index)

    def link_down(self, peer: str) -> None:
        self._down.add(peer)

    def record_contact(self, peer: str) -> None:
        """Record that something arrived from ``peer``."""
        self.contact[peer] = self._core.monotonic()

    # ------------------------------------------------------------ sending
    def send_all(self) -> None:
        """On the leader, send each follower the entries it lacks, and any heartbeats that are due."""
        core = self._core
        if core.halted:
            return
        now = core.monotonic()
        if self._term != core.term:
            self._begin_term(now)
        for peer, progress in self.progress.items():
            if now >= progress.hold_until or peer in self._fastest:
                self._send(peer, progress, now)
            elif not self.is_flush_planned:
                self.plan_flush(progress.hold_until - now)
        if self.leaving:
            self._drop_removed()

    def _begin_term(self, now: float) -> None:
        core = self._core
        self._term = core.term
        self.progress = {peer: Progress(core.log.last_index + 1, last_progress=now) for peer in core.other_members}
        self.leaving = ()
        self._reset_fastest()
        self._durability.on_elected()

    def _reset_fastest(self) -> None:
        peers = self._core.peers
        self._fastest = list(peers[: (len(peers) + 1) // 2])

    def reset_progress(self, peer: str) -> None:
        """Discard the replication progress of ``peer``, because its node id now belongs to a different node or to one
        that lost its data.
        """
        self.progress.pop(peer, None)

    def members_changed(self, index: int) -> None:
        """Update the tracked followers for the configuration in entry ``index``."""
        core = self._core
        if not core.is_leader or self._term != core.term:
            return
        for peer in core.other_members:
            progress = self.progress.get(peer)
            if progress is None or progress.removed_at:
                self._durability.forget(peer)
                start = core.log.last_index + 1
                self.progress[peer] = Progress(start, last_progress=core.monotonic(), joined_sequence=self._sequence)
        self.leaving = tuple(peer for peer in self.progress if peer not in core.other_members)
        for peer in self.leaving:
            self.progress[peer].removed_at = self.progress[peer].removed_at or index
        self._reset_fastest()
        self._durability.update_match_indexes()

    def _drop_removed(self) -> None:
        """Stop tracking removed members that are unreachable, once their removal is committed."""
        for peer in self.leaving:
            if self._core.committed >= self.progress[peer].removed_at and not self.is_alive(peer):
                self._forget(peer)

    def _forget(self, peer: str) -> None:
        del self.progress[peer]
        self._durability.forget(peer)
        self.leaving = tuple(item for item in self.leaving if item != peer)
        self.on_left()

    def voters_with(self, index: int) -> tuple[str, ...]:
        """Return the other voters that have acknowledged the log up to ``index``."""
        progress = self.progress
        return tuple(peer for peer in self._core.peers if peer in progress and progress[peer].match_index >= index)

    def is_alive(self, peer: str) -> bool:
        """Return whether ``peer`` has sent something within the minimum election timeout, and this node's link to
        ``peer`` is up.
        """
        is_recent = self._core.monotonic() - self.contact.get(peer, -1e9) < self._core.timing.election_min_s
        return is_recent and peer not in self._down

    def _send(self, peer: str, progress: Progress, now: float) -> None:
        core = self._core
        log = core.log
        due = now - progress.last_sent >= core.timing.heartbeat_s
        if peer in self._down and not due:
            return
        if progress.in_flight and self.is_lost(peer, progress.in_flight_bytes, now - progress.last_progress):
            # An append or reply was lost: go back to the match index, which may have been compacted.
            progress.restart(progress.match_index + 1)
            core.count("flight_restarts")
        if progress.next_index <= log.first_index or progress.needs_snapshot:
            progress.needs_snapshot = True
            if due:
                self._heartbeat(peer, progress, now)
            return
        if progress.probing:
            if now - progress.probe_sent >= core.timing.heartbeat_s:
                progress.probe_sent = now
                self._append(peer, progress, [], now)
            return
        while progress.next_index <= log.last_index and progress.in_flight_bytes < self.window_bytes:
            index = progress.next_index
            entries = [log.entry(index)] if index == log.last_index else self._next_batch(index)
            if not self._append(peer, progress, entries, now):
                return
            due = False
        if progress.in_flight and now >= progress.backlog_check_due:
            progress.backlog_check_due = now + core.timing.heartbeat_s
            due = due or not self.since_backlog_s(peer)
        if due and progress.in_flight:
            self._heartbeat(peer, progress, now)
        elif due:
            self._append(peer, progress, [], now)

    def last_sent(self) -> float:
        """Return the monotonic time since which some follower has been sent nothing."""
        return min(map(_last_sent, self.progress.values()), default=math.inf)

    def is_lost(self, peer: str, size: int, waited_s: float) -> bool:
        """Return whether to resend ``size`` bytes that ``peer`` has not acknowledged for ``waited_s``.

        The time counts only once the data has left this process. A copy would otherwise queue behind the original, and
        make a slow link slower still.
        """
        timeout_s = self._core.timing.election_max_s + size / SLOWEST_LINK_BYTES_S
        if waited_s <= timeout_s:
            return False
        timeout_s += SLOW_START_ROUND_TRIPS * self._core.round_trips.get(peer, 0.0)
        return min(waited_s, self.since_backlog_s(peer)) > timeout_s

    def _heartbeat(self, peer: str, progress: Progress, now: float) -> None:
        """Send a Heartbeat message. Unlike an empty AppendEntries, it has no previous log index to match, so it can
        safely overtake entries or a snapshot in flight.
        """
        core = self._core
        self._sequence += 1
        progress.last_sent = now
        commit = min(core.committed, progress.match_index)
        if core.wire.send(peer, Heartbeat(core.term, self._sequence, commit)):
            progress.sent_commit = max(progress.sent_commit, commit)

    def last_heartbeat(self) -> tuple[Heartbeat, tuple[tuple[str, Progress], ...]]:
        """Return a heartbeat that the heartbeat thread may resend, and the (follower, Progress) pairs to send it to.

        The thread can safely read the Progress objects later. Each term gets new ones, so these never describe a term
        other than the heartbeat's.
        """
        core = self._core
        followers = tuple(self.progress.items()) if core.is_leader and self._term == core.term else ()
        return Heartbeat(self._term, self._sequence, 0), followers

    def _next_batch(self, next_index: int) -> list[tuple[bytes, int, int]]:
        log = self._core.log
        count = min(APPEND_ENTRIES_MAX, log.last_index - next_index + 1)
        limit = min(APPEND_BYTES_MAX, self.window_bytes)
        entries = log.entries(next_index, count, limit)
        size = 0
        for at, entry in enumerate(entries):
            size += len(entry[0])
            if size > limit and at:
                return entries[:at]
        return entries

    def _append(self, peer: str, progress: Progress, entries: list[tuple[bytes, int, int]], now: float) -> bool:
        core = self._core
        prev = progress.next_index - 1
        prev_term = core.log.term_at(prev)
        if prev_term is None:
            core.halt(f"entry {prev} before the one to send to {peer} is missing from the log")
            return False
        self._sequence += 1
        commit = core.committed
        sent = core.wire.send(peer, AppendEntries(core.term, self._sequence, commit, prev, prev_term, entries))
        progress.last_sent = now
        if not sent:
            return False
        progress.sent_commit = commit
        if (
            progress.removed_at
            and not progress.notified_sequence
            and min(commit, prev + len(entries)) >= progress.removed_at
        ):
            progress.notified_sequence = self._sequence
        if entries:
            if not progress.in_flight:
                progress.last_progress = now
            if now >= progress.reading_until:
                progress.hold_until = now + core.timing.spare_delay_s
            size = 0
            for entry in entries:
                size += len(entry[0])
            last = prev + len(entries)
            progress.next_index = last + 1
            progress.in_flight.append((last, size))
            progress.in_flight_bytes += size
        return True

    # ------------------------------------------------------------ what is sent late
    def plan_flush(self, delay_s: float = COMMIT_NOTICE_S) -> None:
        """Arrange a call of :meth:`flush`. The caller has checked that none is planned."""
        self.is_flush_planned, self.commit_when_planned = True, self._core.committed
        self.on_flush_due(delay_s)

    def flush(self) -> None:
        """Send the entries that were held back from spare followers, and the commit index to the followers that no
        append has brought it to since this call was planned or within :data:`COMMIT_NOTICE_S`. Plan another call if
        anything remains to be sent.
        """
        core = self._core
        self.is_flush_planned = False
        if not core.is_leader or self._term != core.term:
            return
        now, entries_due, notice_due = core.monotonic(), math.inf, math.inf
        for peer, progress in self.progress.items():
            if not self._accepts_entries(peer, progress):
                continue
            if progress.next_index <= core.log.last_index:
                if progress.hold_until - now <= TIMER_SLACK_S:
                    self._send(peer, progress, now)
                if progress.hold_until - now > TIMER_SLACK_S:
                    entries_due = min(entries_due, progress.hold_until)
            elif self._may_notify(peer, progress):
                has_paused = now - progress.last_sent >= COMMIT_NOTICE_S
                if progress.sent_commit < (core.committed if has_paused else self.commit_when_planned):
                    self._append(peer, progress, [], now)
            if progress.sent_commit < core.committed:
                notice_due = now + COMMIT_NOTICE_S
        # While entries are held back, writes are so frequent that the next append will carry the commit index.
        due = entries_due if entries_due < math.inf else notice_due
        if due < math.inf:
            self.plan_flush(due - now)

    def on_read_request(self, peer: str, commit: int = 0) -> None:
        """Send ``peer`` all entries and the commit index now, and hold nothing back for a while. It has asked for a
        read index, and its reads wait until it has applied that index. The reply itself commits the entries up to
        ``commit``, if ``peer`` holds them.
        """
        core, progress = self._core, self.progress.get(peer)
        if progress is None or not core.is_leader or self._term != core.term:
            return
        now = core.monotonic()
        progress.hold_until, progress.reading_until = 0.0, now + core.timing.heartbeat_s
        if progress.sent_commit < commit <= progress.match_index:
            progress.sent_commit = commit
        if self._accepts_entries(peer, progress):
            self._send(peer, progress, now)
            if progress.sent_commit < core.committed and not progress.probing and self._may_notify(peer, progress):
                self._append(peer, progress, [], now)

    def _may_notify(self, peer: str, progress: Progress) -> bool:
        """Return whether an empty append may carry the commit index to ``peer`` now.

        On a fast network it waits for the replies to the appends in flight, because the commit index is about to rise
        again. It also waits while appends are queued in the link: it would overtake them, and be rejected.
        """
        return not progress.in_flight or (self._core.is_distant(peer) and self.since_backlog_s(peer) > 0)

    def _accepts_entries(self, peer: str, progress: Progress) -> bool:
        is_behind = progress.needs_snapshot or progress.next_index <= self._core.log.first_index
        return not (progress.probing or is_behind or peer in self._down)

    # ------------------------------------------------------------ replies
    def on_reply(self, peer: str, message: AppendReply) -> None:
        """Handle a follower's reply to an append.

        The reply is ignored if it is from another term, or if it answers an append sent before the follower last joined
        the cluster.
        """
        core = self._core
        progress = self.progress.get(peer)
        if message.term != core.term or not core.is_leader or progress is None or self._term != core.term:
            core.count("stale_replies")
            return
        if message.sequence <= progress.joined_sequence:
            core.count("stale_replies")
            return
        if progress.notified_sequence and message.sequence >= progress.notified_sequence and message.success:
            self._forget(peer)
            return
        if peer in core.peers:
            core.engine.last_response[peer] = progress.last_reply = core.monotonic()
        if message.success:
            self._advance(peer, progress, message.next_index - 1)
        elif message.reset:
            self._reset(peer, progress, message)

    def _reset(self, peer: str, progress: Progress, message: AppendReply) -> None:
        self._core.changed = True
        if message.sequence <= progress.reset_sequence:
            self._core.count("stale_resets")
            return
        progress.reset_sequence = self._sequence
        if message.next_index <= progress.match_index:
            self._forget_match(peer, progress)
        progress.restart(message.next_index)

    def _forget_match(self, peer: str, progress: Progress) -> None:
        """Start afresh with a follower that has less than it acknowledged, as after a power cut. What it still has may
        be an old copy with another leader's entries, so none of it is known to match.
        """
        self._core.count("follower_lost_acknowledged_data")
        progress.match_index, progress.joined_sequence = 0, self._sequence
        self._durability.forget(peer)

    def _advance(self, peer: str, progress: Progress, acked: int) -> None:
        core = self._core
        if acked > core.log.last_index:
            core.halt(f"{peer} acknowledged {acked}, beyond this leader's last entry in its own term")
            return
        if progress.probing or progress.in_flight_bytes >= self.window_bytes:
            core.changed = True  # there may be more to send now
            progress.probing = False
        if acked >= progress.next_index:
            progress.next_index = acked + 1
        flight = progress.in_flight
        while flight and flight[0][0] <= acked:
            progress.in_flight_bytes -= flight.popleft()[1]
        if acked > progress.match_index:
            progress.match_index = acked
            progress.last_progress = core.monotonic()
            if peer not in self._fastest and peer in core.peers:
                self._replace_slowest(peer, acked)
        self._durability.on_acknowledged(peer, acked)

    def _replace_slowest(self, peer: str, acked: int) -> None:
        """Let the spare voter ``peer`` take the place of a follower that has acknowledged less."""
        for place, other in enumerate(self._fastest):
            progress = self.progress.get(other)
            if progress is None or progress.match_index < acked:
                self._fastest[place] = peer
                self._core.count("fastest_follower_changes")
                return
