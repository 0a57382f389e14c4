"""Ensures that no log entry is acknowledged or counted towards a commit before it is on disk.

pysyncobj acknowledges entries from memory, so a power loss could lose acknowledged writes (consensus.md, fault 3).

Log writes overlap with replication, so there are two checks. A follower delays each AppendEntries reply until the
acknowledged entries are durable. pysyncobj always counts the leader as holding every entry, so the leader caps its
followers' acknowledgements at the leader's own durable index. Terms and votes bypass these checks: they change rarely,
so :mod:`raftkv.consensus.journal` syncs them immediately.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from threading import Lock

from raftkv.consensus.core import Core
from raftkv.consensus.transport.messages import AppendReply


class DurabilityGuard:
    """Prevents log entries from being acknowledged or committed before they are on this node's disk.

    A follower delays its AppendEntries replies. A leader delays counting its followers' acknowledgements.
    """

    def __init__(self, core: Core) -> None:
        self._core = core
        self._held: deque[tuple[int, str, AppendReply]] = deque()
        self._release_lock = Lock()
        self._acked: dict[str, int] = {}
        self._term = -1

    def reply(self, peer: str, message: AppendReply) -> bool:
        """Send a follower's reply once everything written so far is durable."""
        log = self._core.log
        if log.durable_sequence >= log.sequence and not self._held:
            return self._core.wire.send(peer, message)
        self._held.append((log.sequence, peer, message))
        log.request_sync()
        return True

    def on_durable(self) -> None:
        """Release the replies and acknowledgements that were waiting for the log to become durable."""
        self.release_replies(self._send)
        self.update_match_indexes()

    def release_replies(self, send: Callable[[str, AppendReply], bool]) -> bool:
        """Send, in order, the delayed AppendEntries replies whose entries are now on disk.

        Return False if ``send`` refuses a reply. That reply stays queued.

        The log's sync thread calls this after each sync, with a thread-safe ``send``, so that the leader gets the
        replies without waiting for this node's event loop. The event loop may change the term during the call. That is
        harmless, because it is equivalent to a term change while the reply is on the network.
        """
        core, held = self._core, self._held
        if not held:  # whoever holds a reply back later also requests another sync
            return True
        with self._release_lock:
            durable = core.log.durable_sequence
            while held and held[0][0] <= durable:
                _, peer, message = held[0]
                if message.term == core.term and not core.halted and not send(peer, message):
                    return False
                held.popleft()
        return True

    def _send(self, peer: str, message: AppendReply) -> bool:
        self._core.wire.send(peer, message)
        return True  # a dropped reply is not retried

    @property
    def awaits_disk(self) -> bool:
        """Whether a follower has acknowledged entries that are not yet durable on this leader."""
        durable = self._core.log.durable_index
        return any(acked > durable for acked in self._acked.values())

    def on_elected(self) -> None:
        """If the new leader is the only voter, sync its first log entry now, because pysyncobj commits that entry
        immediately.
        """
        if self._core.is_sole_voter:
            self._core.log.sync()
            self._core.engine.commit()

    def on_acknowledged(self, peer: str, match_index: int) -> None:
        """Record that ``peer`` durably holds the log up to ``match_index``, and update the engine's match index."""
        core = self._core
        if self._term != core.term:
            self._term = core.term
            self._acked.clear()
        if match_index >= self._acked.get(peer, 0):
            self._acked[peer] = match_index
            if peer in core.peers:  # a learner's acknowledgements count once it is promoted
                self._update_match_index(peer)

    def forget(self, peer: str) -> None:
        """Discard the acknowledgements of a member that was removed or has lost entries."""
        if self._acked.pop(peer, 0) and peer in self._core.peers:
            self._core.engine.match_index[peer] = 0

    def update_match_indexes(self) -> None:
        """Update the engine's match index for every voter, after the durable index or the voter set has changed."""
        core = self._core
        # Acknowledgements from an earlier term of this leader do not count.
        if core.is_leader and self._term == core.term:
            for peer in core.peers:
                if peer in self._acked:
                    self._update_match_index(peer)

    def _update_match_index(self, peer: str) -> None:
        core = self._core
        engine, counted = core.engine, self._acked[peer]
        if counted > core.log.durable_index:
            core.awaits_disk = True
            counted = min(counted, core.log.durable_index)  # a sync may have finished before the flag was set
        # Without an entry of this term nothing can commit, and pysyncobj would scan the log to find that out.
        if counted >= engine.noop_index and counted > engine.match_index[peer]:
            engine.match_index[peer] = counted
            core.may_commit |= counted > core.committed
